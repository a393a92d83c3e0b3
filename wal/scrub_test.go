package wal_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"felix/core/pace"
	"felix/wal"
	"felix/wal/faultfs"
)

const (
	scrubInterval = time.Hour
	never         = 1000 * time.Hour
)

func scrubOptions() wal.Options {
	return wal.Options{ScrubInterval: scrubInterval, DefragDelay: never, PurgeAfter: never}
}

// failSector makes the reads of one byte of a file fail with EIO.
func failSector(d *faultfs.Disk, name string, at int64) { failSectorWith(d, name, at, syscall.EIO) }

func failSectorWith(d *faultfs.Disk, name string, at int64, err error) {
	d.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead && op.Path == name && op.Off <= at && at < op.Off+int64(op.Len) {
			return err
		}
		return nil
	})
}

// A scrubTarget is a replica with a record or snapshot slot that a test corrupts.
type scrubTarget struct {
	*replicaModel
	file string
	pos  int64
}

// newScrubTarget stores a record or a slot in a segment that is "active", "sealed" or "defragmented".
func newScrubTarget(t *testing.T, place string, isSlot bool) *scrubTarget {
	m := newReplicaModel(t, 0)
	m.withOptions(func(o *wal.Options) { o.ScrubInterval, o.DefragDelay, o.PurgeAfter = scrubInterval, never, never })
	m.storeRecord()
	m.storeRecord()
	value := m.last().shards[1].records[1]
	if isSlot {
		value = m.newValue(true)
		m.store(&wal.RaftWrite{Entry: m.addEntry(func(shards map[uint64]modelShard) []wal.Batch {
			s := shards[1]
			s.slot, s.slotOffset = value, s.end()
			shards[1] = s
			return []wal.Batch{{Kind: wal.KindSnapshotSlot, Shard: 1, Slot: modelSlot, Base: s.end(), Records: value.payload}}
		})})
	}
	if place != "active" {
		m.storeUntilRoll()
	}
	m.commit(m.last().Index)
	if place == "defragmented" {
		m.mustDefragment()
	}
	advance(time.Second)
	for _, name := range m.disk.FileNames() {
		if at := bytes.Index(m.disk.ReadFile(name), value.payload); at >= 0 {
			return &scrubTarget{m, name, int64(at)}
		}
	}
	t.Fatal("no file holds the value")
	return nil
}

// repairAndVerify sends the data that the replica requests. The corrupt file must then be replaced.
func (s *scrubTarget) repairAndVerify() {
	s.t.Helper()
	for missing := s.lane.MissingRangesOffCore(); len(missing) > 0; missing = s.lane.MissingRangesOffCore() {
		s.backfill(missing[0])
	}
	advance(time.Minute)
	if slices.Contains(s.disk.FileNames(), s.file) {
		s.t.Errorf("%s was not replaced", s.file)
	}
	if stats := s.lane.ScrubStatsOffCore(); stats.CorruptSegments != 1 || stats.Errors != 0 {
		s.t.Errorf("the scrubber reports %+v", stats)
	}
	s.reopen(s.disk)
	if err := s.verify(); err != nil {
		s.t.Error(err)
	}
}

func TestScrubberRestoresReplica(t *testing.T) {
	for name, fault := range map[string]func(*scrubTarget){
		"payload":        func(s *scrubTarget) { s.disk.FlipBit(s.file, s.pos, 0) },
		"group header":   func(s *scrubTarget) { s.disk.FlipBit(s.file, s.pos/4096*4096+9, 0) },
		"segment header": func(s *scrubTarget) { s.disk.FlipBit(s.file, 4096+9, 0) },
		"seal":           func(s *scrubTarget) { s.disk.FlipBit(s.file, int64(len(s.disk.ReadFile(s.file))-4096), 0) },
		"bad sector":     func(s *scrubTarget) { failSector(s.disk, s.file, s.pos) },
		"medium error":   func(s *scrubTarget) { failSectorWith(s.disk, s.file, s.pos, syscall.ENODATA) },
		"dm-integrity":   func(s *scrubTarget) { failSectorWith(s.disk, s.file, s.pos, syscall.EILSEQ) },
		"bad sector without index": func(s *scrubTarget) {
			s.disk.Remove(s.file + ".index")
			failSector(s.disk, s.file, s.pos)
		},
		"removed file":   func(s *scrubTarget) { s.disk.Remove(s.file) },
		"truncated file": func(s *scrubTarget) { s.disk.WriteFile(s.file, s.disk.ReadFile(s.file)[:s.pos]) },
		"misdirected write": func(s *scrubTarget) {
			f, _ := s.disk.Open(s.file, false)
			at := s.pos / 4096 * 4096
			f.Writev([][]byte{s.disk.ReadFile(s.file)[at-4096 : at]}, at)
		},
	} {
		for _, place := range []string{"active", "sealed", "defragmented"} {
			if name == "seal" && place == "active" {
				continue
			}
			for _, isSlot := range []bool{false, true} {
				t.Run(fmt.Sprint(name, "/", place, "/slot=", isSlot), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						s := newScrubTarget(t, place, isSlot)
						fault(s)
						advance(scrubInterval + time.Minute)
						s.repairAndVerify()
					})
				})
			}
		}
	}
}

func TestBadSectorIsRepairedBeforeNextPass(t *testing.T) {
	for name, operation := range map[string]func(*wal.Lane) error{
		"read": func(l *wal.Lane) error {
			_, err := l.ReadRecordOffCore(1, 1, nil)
			return err
		},
		"slot": func(l *wal.Lane) error {
			_, _, _, err := l.ReadSnapshotSlotOffCore(1, modelSlot)
			return err
		},
		"fetch": func(l *wal.Lane) error {
			_, err := l.FetchOffCore([]wal.MissingRange{{Shard: 1, From: 1, To: 2}})
			return err
		},
		"defragmentation": func(l *wal.Lane) error { return l.DefragmentOffCore(context.Background()) },
	} {
		for _, hasIndex := range []bool{true, false} {
			t.Run(fmt.Sprint(name, "/index=", hasIndex), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s := newScrubTarget(t, "sealed", name == "slot")
					if !hasIndex {
						s.disk.Remove(s.file + ".index")
					}
					failSector(s.disk, s.file, s.pos)
					if err := operation(s.lane); !errors.Is(err, syscall.EIO) {
						t.Errorf("got %v, want EIO", err)
					}
					advance(time.Second)
					s.repairAndVerify()
				})
			})
		}
	}
}

// A bad sector must not keep a replica from sending its other data to a peer.
func TestFetchSkipsConfirmedBadSector(t *testing.T) {
	for _, isSlot := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := newScrubTarget(t, "sealed", isSlot)
			failSector(s.disk, s.file, s.pos)
			advance(scrubInterval + time.Minute)
			unreadable := s.lane.MissingRangesOffCore()
			if len(unreadable) == 0 {
				t.Fatal("the scrubber has found nothing")
			}
			chunk, err := s.lane.FetchOffCore(append(unreadable, wal.MissingRange{Shard: 1, From: 0, To: 1}))
			if err != nil || len(chunk) == 0 {
				t.Errorf("a fetch that includes %v returns %d bytes and error %v", unreadable, len(chunk), err)
			}
		})
	}
}

// A peer may have only the middle of a corrupt range. The replica must not request that part again.
func TestPartialRepairSplitsCorruptRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScrubTarget(t, "sealed", false)
		middle, err := s.lane.FetchOffCore([]wal.MissingRange{{Shard: 1, From: 2, To: 3}})
		if err != nil {
			t.Fatal(err)
		}
		for i := range int64(3) {
			s.disk.FlipBit(s.file, s.pos+i*4096, 0)
		}
		advance(scrubInterval + time.Minute)
		s.retry(func() error { return s.lane.BackfillOffCore(middle) })
		want := []wal.MissingRange{{Shard: 1, From: 1, To: 2}, {Shard: 1, From: 3, To: 4}}
		if got := s.lane.MissingRangesOffCore(); !slices.Equal(got, want) {
			t.Errorf("the replica requests %v, want %v", got, want)
		}
	})
}

func TestScrubFindingLastsUntilResolved(t *testing.T) {
	for name, resolve := range map[string]func(*scenario){
		"trim":   func(s *scenario) { s.trim(2, 8) },
		"delete": func(s *scenario) { s.delete(2) },
		"readable again": func(s *scenario) {
			s.disk.InjectFaults(nil)
			advance(scrubInterval)
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 1<<30, scrubOptions(), func(t *testing.T, s *scenario) {
				s.addRounds(8, 2, 100)
				s.addRounds(20, 1, 40_000)
				s.restart() // The simulated disk knows an open file by the name under which it was opened.
				file := s.filesWith(marker(2, 7), ".seg")[0]
				failSector(s.disk, file, int64(bytes.Index(s.disk.ReadFile(file), []byte(marker(2, 7)))))
				isReported := func() bool {
					return slices.ContainsFunc(s.lane.ScrubFindingsOffCore(), func(f wal.ScrubFinding) bool {
						return f.Shard == 2 && f.To == 8
					})
				}
				advance(scrubInterval + time.Minute)
				if !isReported() {
					t.Fatalf("the findings are %v", s.lane.ScrubFindingsOffCore())
				}
				s.stop()
				s.owner = openOwner(t, "l", s.opts)
				advance(time.Second)
				if !isReported() {
					t.Error("the finding is gone after a restart")
				}
				resolve(s)
				if isReported() {
					t.Error("the finding remains")
				}
			})
		})
	}
}

// Neighbouring batches share a read, which must not fail because of a bad sector between them.
func TestBadSectorInDeadDataLosesNothing(t *testing.T) {
	opts := scrubOptions()
	opts.SegmentBytes = 1 << 20
	runScenario(t, 1<<30, opts, func(t *testing.T, s *scenario) {
		s.add(1, 1, 80_000)
		s.add(2, 1, 16_000)
		s.add(1, 1, 80_000)
		s.delete(2)
		s.restart() // The simulated disk knows an open file by the name under which it was opened.
		file := s.filesWith(marker(2, 0), ".seg")[0]
		failSector(s.disk, file, int64(bytes.Index(s.disk.ReadFile(file), []byte(marker(2, 0)))+8000))
		s.check()
		advance(scrubInterval + time.Minute)
		if slices.Contains(s.disk.FileNames(), file) || s.lane.ScrubFindingsOffCore() != nil {
			t.Errorf("the files are %v, and the findings %v", s.disk.FileNames(), s.lane.ScrubFindingsOffCore())
		}
		s.check()
	})
}

func TestScrubPassIsPacedAndCompletes(t *testing.T) {
	const rate, step = 64 << 10, 10 * time.Second
	var clockOffset atomic.Int64
	for name, disturb := range map[string]func(*scenario){
		"restarts": (*scenario).restart,
		"restarts and fast writes": func(s *scenario) {
			s.addRounds(30, 1, 30_000)
			s.restart()
		},
		"clock is set back": func(s *scenario) {
			clockOffset.Add(-int64(never))
			s.restart()
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 1<<30, scrubOptions(), func(t *testing.T, s *scenario) {
				s.addRounds(100, 3, 10_000)
				clockOffset.Store(0)
				s.opts.Now = func() time.Time { return time.Now().Add(time.Duration(clockOffset.Load())) }
				s.opts.ScrubInterval = 2 * step
				s.opts.ScrubPause = func(bytes int) time.Duration { return pace.Cost(int64(bytes), rate) }
				var stats wal.ScrubStats
				steps := 0
				for ; stats.CompletedMicros == 0 && steps < 20; steps++ {
					disturb(s)
					advance(step)
					stats = s.lane.ScrubStatsOffCore()
					if stats.ReadBytes > uint64(rate*step.Seconds()) || stats.CorruptSegments > 0 {
						t.Fatalf("after %v: %+v", step, stats)
					}
				}
				if stats.CompletedMicros == 0 || steps < 5 {
					t.Errorf("after %d steps: %+v", steps, stats)
				}
			})
		})
	}
}

func TestScrubFailureLastsUntilACheckSucceeds(t *testing.T) {
	runScenario(t, 1<<30, scrubOptions(), func(t *testing.T, s *scenario) {
		s.addRounds(8, 2, 100)
		file := s.filesWith(marker(2, 7), ".seg")[0]
		at := bytes.Index(s.disk.ReadFile(file), []byte(marker(2, 7)))
		failSectorWith(s.disk, file, int64(at), syscall.EINVAL)
		advance(scrubInterval + time.Minute)
		if err := s.lane.ScrubStatsOffCore().Failure; !errors.Is(err, syscall.EINVAL) {
			t.Errorf("the failure is %v, want EINVAL", err)
		}
		s.disk.InjectFaults(nil)
		advance(time.Minute)
		if err := s.lane.ScrubStatsOffCore().Failure; err != nil {
			t.Errorf("the failure remains: %v", err)
		}
	})
}
