package wal_test

import (
	"errors"
	"maps"
	"slices"
	"testing"
	"time"

	"felix/wal"
)

// A scenarioPin is a pin with the model of the lane at its snapshot.
type scenarioPin struct {
	*wal.Pin
	model  *scenario
	ranges []wal.MissingRange
}

func (s *scenario) pin(previous *wal.Snapshot) scenarioPin {
	s.t.Helper()
	s.flush()
	p, err := s.lane.PinOffCore(previous)
	s.must(err)
	model := &scenario{owner: s.owner, shards: maps.Clone(s.shards)}
	for id, m := range s.shards {
		frozen := *m
		model.shards[id] = &frozen
	}
	had := map[uint64]wal.SnapshotShard{}
	if previous != nil {
		for _, shard := range previous.Shards {
			had[shard.ID] = shard
		}
	}
	var ranges []wal.MissingRange
	for _, id := range slices.Sorted(maps.Keys(s.shards)) {
		m := s.shards[id]
		if from := max(m.start, had[id].End); from < m.end() {
			ranges = append(ranges, wal.MissingRange{Shard: id, From: from, To: m.end()})
		}
		if m.slot != "" && len(had[id].Slots) == 0 {
			ranges = append(ranges, wal.MissingRange{Shard: id, Slot: scenarioSlot})
		}
	}
	return scenarioPin{p, model, ranges}
}

// verify fetches all pinned data and compares it with the model. It returns the first error of FetchInto.
func (p scenarioPin) verify() error {
	t := p.model.t
	t.Helper()
	buffer := append(make([]byte, 0, 1<<10), "an earlier result"...)
	for remaining := slices.Clone(p.ranges); len(remaining) > 0; {
		data, err := p.FetchInto(buffer, remaining)
		if err != nil {
			return err
		}
		p.model.must(wal.CheckBatches(data))
		for b := range wal.Batches(data) {
			i := slices.IndexFunc(remaining, func(r wal.MissingRange) bool {
				return r.Shard == b.Shard && r.Slot == b.Slot && r.From == b.Base && b.End() <= r.To
			})
			if i < 0 {
				t.Fatalf("got [%d, %d) of shard %d, want the beginning of one of %v", b.Base, b.End(), b.Shard, remaining)
			}
			if b.Slot == 0 {
				p.model.checkRecords(b)
			} else if want := p.model.shards[b.Shard].slot; string(b.Records) != want {
				t.Fatalf("the slot of shard %d is %q, want %q", b.Shard, b.Records, want)
			}
			remaining[i].From = b.End()
			if remaining[i].From == remaining[i].To {
				remaining = slices.Delete(remaining, i, i+1)
			}
		}
	}
	return nil
}

func (p scenarioPin) wantError(want error) {
	p.model.t.Helper()
	if err := p.verify(); !errors.Is(err, want) {
		p.model.t.Fatalf("Fetch returned %v, want %v", err, want)
	}
}

// churn writes and trims a few segments, which reuses the lane's spare files.
func (s *scenario) churn() {
	const shard = 99
	for range 4 {
		for range 10 {
			s.add(shard, 5, 4000)
			s.flush()
		}
		s.trim(shard, s.shards[shard].end())
		advance(time.Second)
	}
}

func TestPinOutlastsChangesOfLane(t *testing.T) {
	opts := wal.Options{DefragDelay: time.Second, MaxGroupBytes: 32 << 10}
	runScenario(t, 1<<30, opts, func(t *testing.T, s *scenario) {
		s.setSlot(3, "old value")
		for i := range 30 {
			s.add(1, 1+i%7, 4000)
			s.add(2, 20, i)
			s.add(3, 1, 100)
		}
		s.add(1, 1, 100_000)
		s.trim(2, 7)
		p := s.pin(nil)
		s.add(2, 5, 100)
		s.trim(2, 590)
		s.delete(1)
		s.setSlot(3, "new value")
		s.churn()
		s.churn()
		if stats := s.lane.StatsOffCore(); stats.Defrags == 0 || stats.RecycledSegments == 0 {
			t.Fatalf("the lane has %d defragmentations and %d recycled segments", stats.Defrags, stats.RecycledSegments)
		}
		s.must(p.verify())
		s.check()

		s.restart() // finds released segments from before several checkpoints
		p.wantError(wal.ErrClosed)
		s.check()
		s.defragment()
		if files := s.filesWith(shardMarker(1), ""); len(files) > 0 {
			t.Errorf("the deleted shard is still in %v", files)
		}
	})
}

func TestPinHoldsOnlyNewData(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{SpareSegments: -1}, func(t *testing.T, s *scenario) {
		s.setSlot(1, "old slot")
		s.addRounds(100, 1, 4000)
		s.churn()
		previous := s.lane.SnapshotOffCore()
		s.addRounds(3, 2, 100)
		s.setSlot(2, "new slot")
		p := s.pin(previous)
		s.add(1, 1, 100)
		s.delete(1, 2)
		s.churn()
		s.must(p.verify())
		if files := s.filesWith(marker(1, 0), ""); len(files) > 0 {
			t.Errorf("the data of the previous snapshot is still in %v", files)
		}
		for _, r := range []wal.MissingRange{
			{Shard: 1, From: 99, To: 101}, {Shard: 1, From: 100, To: 104}, {Shard: 1, Slot: scenarioSlot}, {Shard: 7, To: 1},
		} {
			if _, err := p.Fetch([]wal.MissingRange{r}); err == nil {
				t.Errorf("fetched %v, which is not pinned", r)
			}
		}
	})
}

func TestPinFreesDeadData(t *testing.T) {
	const purgeAfter = 10 * time.Minute
	tests := []struct {
		name string
		end  func(s *scenario, p scenarioPin)
		want error
	}{
		{"release", func(_ *scenario, p scenarioPin) { p.Release() }, wal.ErrPinExpired},
		{"lease", func(*scenario, scenarioPin) { advance(wal.PinLease) }, wal.ErrPinExpired},
		{"full disk", func(s *scenario, _ scenarioPin) { takeFreeSpace(s.disk) }, wal.ErrPinRevoked},
		{"requested purge", func(s *scenario, _ scenarioPin) { s.defragment() }, wal.ErrPinRevoked},
		{"due purge", func(s *scenario, p scenarioPin) {
			for range 9 {
				advance(purgeAfter / 10)
				s.must(p.Renew())
			}
		}, wal.ErrPinRevoked},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			runScenario(t, 1<<30, wal.Options{SpareSegments: -1, PurgeAfter: purgeAfter}, func(t *testing.T, s *scenario) {
				s.addRounds(150, 1, 4000)
				p := s.pin(nil)
				defer p.Release()
				s.delete(1)
				advance(10 * time.Second)
				s.must(p.verify())
				test.end(s, p)
				advance(time.Second)
				if files := s.filesWith(marker(1, 0), ""); len(files) > 0 {
					t.Errorf("the deleted shard is still in %v", files)
				}
				p.wantError(test.want)
			})
		})
	}
}

func TestRevokedPinReadsLiveData(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		s.setSlot(1, "old value")
		s.addRounds(40, 2, 4000)
		s.delete(2)
		p := s.pin(nil)
		s.defragment()
		s.must(p.verify())
		s.setSlot(1, "new value") // at the same offset
		p.wantError(wal.ErrPinRevoked)
	})
}

func TestPinReportsCorruption(t *testing.T) {
	for _, text := range []string{marker(2, 1), "slot value"} {
		runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
			s.setSlot(2, "slot value")
			s.addRounds(3, 2, 100)
			s.corrupt(s.filesWith(text, ".seg")[0], text)
			err := s.pin(nil).verify()
			if corrupt, ok := errors.AsType[*wal.CorruptionError](err); !ok || corrupt.Shard != 2 {
				t.Errorf("with a corrupt %q, Fetch returned %v", text, err)
			}
		})
	}
}

func TestPinReportsHole(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		s.addRounds(200, 1, 4000)
		lost := s.filesWith(marker(1, 90), ".seg")[0]
		s.must(s.stop().Remove(lost))
		s.open(s.disk)
		err := s.pin(nil).verify()
		if corrupt, ok := errors.AsType[*wal.CorruptionError](err); !ok || corrupt.From > 90 || corrupt.To <= 90 {
			t.Errorf("Fetch returned %v", err)
		}
	})
}

func TestPinsAreLimited(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		for range 8 {
			s.pin(nil)
		}
		if _, err := s.lane.PinOffCore(nil); !errors.Is(err, wal.ErrTooManyPins) {
			t.Errorf("the ninth pin returned %v", err)
		}
		advance(wal.PinLease)
		s.pin(nil)
		s.stop()
		for _, closed := range []*wal.Lane{s.lane, wal.NewPlaceholder()} {
			if _, err := closed.PinOffCore(nil); !errors.Is(err, wal.ErrClosed) {
				t.Errorf("a closed lane returned %v", err)
			}
		}
	})
}
