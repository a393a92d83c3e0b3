package wal_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
)

// A purgeCase makes data dead in a particular kind of file.
type purgeCase struct {
	name string
	// kill returns a text that only the dead data contains.
	kill func(s *scenario) string
	// suffix is the end of the name of a file that holds the text afterwards.
	suffix string
}

var purgeCases = []purgeCase{
	{"deleted from the active segment", func(s *scenario) string {
		s.addRounds(2, 2, 100)
		s.delete(1)
		return shardMarker(1)
	}, ".seg"},
	{"trimmed within a batch", func(s *scenario) string {
		s.add(1, 500, 20)
		s.trim(1, 1)
		return marker(1, 0)
	}, ".seg"},
	{"replaced snapshot slot", func(s *scenario) string {
		s.setSlot(1, "old value")
		advance(time.Second)
		s.setSlot(1, "new value")
		return "old value"
	}, ".seg"},
	{"sealed segment that is almost entirely live", func(s *scenario) string {
		s.add(9, 1, 100)
		s.addRounds(100, 1, 4000)
		s.delete(9)
		return shardMarker(9)
	}, ".seg"},
	{"defragmented segment", func(s *scenario) string {
		s.add(9, 1, 100)
		s.addRounds(40, 2, 4000)
		s.delete(2)
		s.defragment()
		s.delete(9)
		return shardMarker(9)
	}, ".compacted"},
	{"snapshot slot in a defragmented segment", func(s *scenario) string {
		s.setSlot(1, "old value")
		s.addRounds(20, 2, 4000)
		s.delete(2)
		s.defragment()
		s.setSlot(1, "new value")
		return "old value"
	}, ".compacted"},
	{"spare", killIntoSpares, ".spare"},
	{"recycled next segment", func(s *scenario) string { return killIntoRecycled(s, 1) }, ".seg"},
	{"recycled active segment", func(s *scenario) string { return killIntoRecycled(s, 2) }, ".seg"},
}

// killIntoSpares deletes a shard that fills some segments. The active segment has none of its data.
func killIntoSpares(s *scenario) string {
	s.addRounds(150, 1, 4000)
	for rolls := s.lane.StatsOffCore().SegmentRolls; s.lane.StatsOffCore().SegmentRolls == rolls; s.flush() {
		s.add(2, 4, 4000)
	}
	s.delete(1)
	advance(time.Second)
	return shardMarker(1)
}

// killIntoRecycled is like killIntoSpares, but then writes until the given number of spares are reused.
func killIntoRecycled(s *scenario, files uint64) string {
	text := killIntoSpares(s)
	for ; s.lane.StatsOffCore().RecycledSegments < files; s.flush() {
		s.add(2, 4, 4000)
	}
	return text
}

// forEachPurgeCase calls fn just after the data of each case has died.
func forEachPurgeCase(t *testing.T, purgeAfter time.Duration, fn func(t *testing.T, s *scenario)) {
	for _, tc := range purgeCases {
		t.Run(tc.name, func(t *testing.T) {
			runScenario(t, 1<<30, wal.Options{PurgeAfter: purgeAfter, SpareSegments: 4}, func(t *testing.T, s *scenario) {
				text := tc.kill(s)
				if len(s.filesWith(text, tc.suffix)) == 0 {
					t.Fatalf("no %s file holds %q; it is in %v", tc.suffix, text, s.filesWith(text, ""))
				}
				fn(t, s)
				if files := s.filesWith(text, ""); len(files) > 0 {
					t.Errorf("%q is still in %v", text, files)
				}
				s.check()

				advance(2 * purgeAfter)
				before := s.disk.OpCount()
				advance(3 * purgeAfter)
				if ops := s.disk.OpCount() - before; ops > 0 {
					t.Errorf("the idle lane made %d disk operations", ops)
				}
				s.restart()
				s.check()
			})
		})
	}
}

func TestPurgeWithoutFurtherWrites(t *testing.T) {
	for _, purgeAfter := range []time.Duration{20 * time.Second, time.Hour} {
		t.Run(purgeAfter.String(), func(t *testing.T) {
			// The data of some cases has been dead for a second.
			forEachPurgeCase(t, purgeAfter, func(*testing.T, *scenario) { advance(purgeAfter - 2*time.Second) })
		})
	}
}

func TestRestartsDoNotPostponePurge(t *testing.T) {
	forEachPurgeCase(t, time.Hour, func(_ *testing.T, s *scenario) {
		for range 3 {
			s.restart()
			advance(19 * time.Minute)
		}
	})
}

func TestDefragmentOffCorePurgesAtOnce(t *testing.T) {
	forEachPurgeCase(t, time.Hour, func(t *testing.T, s *scenario) {
		began := time.Now()
		s.must(s.lane.DefragmentOffCore(t.Context()))
		if took := time.Since(began); took > 5*time.Second {
			t.Errorf("the call took %v of simulated time", took)
		}
	})
}

// slowDefrag runs fn on a lane on which shard 1 is deleted and defragmentation takes about a minute.
func slowDefrag(t *testing.T, fn func(t *testing.T, s *scenario)) {
	runScenario(t, 1<<30, wal.Options{DefragBytesPerSec: 8 << 10}, func(t *testing.T, s *scenario) {
		for range 12 {
			s.add(1, 1, 100)
			s.add(2, 40, 1000)
		}
		s.delete(1)
		fn(t, s)
	})
}

func TestDefragmentOffCoreContinuesAfterCancellation(t *testing.T) {
	slowDefrag(t, func(t *testing.T, s *scenario) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := s.lane.DefragmentOffCore(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("got %v, want the error of the context", err)
		}
		advance(5 * time.Minute)
		if files := s.filesWith(shardMarker(1), ""); len(files) > 0 {
			t.Errorf("the deleted shard is still in %v", files)
		}
		s.check()
	})
}

func TestConcurrentDefragmentOffCore(t *testing.T) {
	slowDefrag(t, func(t *testing.T, s *scenario) {
		const calls = 3
		results := make(chan error, calls)
		for shard := uint64(11); shard < 11+calls; shard++ {
			s.add(shard, 1, 100)
			s.add(2, 1, 100)
			s.delete(shard)
			go func() {
				err := s.lane.DefragmentOffCore(t.Context())
				if files := append(s.filesWith(shardMarker(1), ""), s.filesWith(shardMarker(shard), "")...); len(files) > 0 {
					err = errors.Join(err, fmt.Errorf("deleted data is still in %v", files))
				}
				results <- err
			}()
			advance(time.Second)
		}
		for range calls {
			if err := <-results; err != nil {
				t.Error(err)
			}
		}
		s.check()
	})
}

func TestCloseInterruptsDefragmentOffCore(t *testing.T) {
	slowDefrag(t, func(t *testing.T, s *scenario) {
		result := make(chan error, 1)
		go func() { result <- s.lane.DefragmentOffCore(t.Context()) }()
		advance(time.Second)
		s.stop()
		if err := <-result; !errors.Is(err, wal.ErrClosed) {
			t.Errorf("the interrupted call returned %v", err)
		}
		if err := s.lane.DefragmentOffCore(t.Context()); !errors.Is(err, wal.ErrClosed) {
			t.Errorf("a call on the closed lane returned %v", err)
		}
		if files := s.files(".new"); len(files) > 0 {
			t.Errorf("the unfinished output %v remains", files)
		}
		s.open(s.disk)
		s.check()
	})
}

func TestDefragmentOffCoreOnFullDisk(t *testing.T) {
	// The RESERVE file of such a small disk is too small for the live data of a segment.
	runScenario(t, 3<<20, wal.Options{}, func(t *testing.T, s *scenario) {
		s.add(9, 1, 100)
		s.addRounds(100, 1, 4000)
		s.delete(9)
		taken := takeFreeSpace(s.disk)
		if err := s.lane.DefragmentOffCore(t.Context()); !errors.Is(err, wal.ErrDiskFull) {
			t.Fatalf("got %v, want ErrDiskFull", err)
		}
		s.disk.ConsumeSpace(-taken)
		s.defragment()
		if files := s.filesWith(shardMarker(9), ""); len(files) > 0 {
			t.Errorf("the deleted shard is still in %v", files)
		}
		s.check()
	})
}

func TestCorruptBatchDoesNotStopDefrag(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		s.addRounds(60, 3, 4000)
		bad := s.filesWith(marker(2, 5), ".seg")[0]
		s.corrupt(bad, marker(2, 5))
		s.delete(1)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := s.lane.DefragmentOffCore(ctx)
		if err == nil || !strings.Contains(err.Error(), strings.TrimPrefix(bad, "l/")) {
			t.Fatalf("got %v, want an error that names %s", err, bad)
		}
		synctest.Wait()
		if files := s.filesWith(shardMarker(1), ""); len(files) != 1 || files[0] != bad {
			t.Errorf("the deleted shard is in %v, want only %s", files, bad)
		}
		if len(s.filesWith(marker(2, 6), ".compacted")) == 0 {
			t.Error("the batch after the corrupt batch was not copied")
		}
		if read := s.measureReads(func() { advance(time.Hour) }); read > 0 {
			t.Errorf("the defragmenter tried again and read %d bytes", read)
		}
		s.restart()
		if _, corrupt := s.replayAll(); corrupt != 1 {
			t.Errorf("%d records are corrupt, want 1", corrupt)
		}

		s.trim(2, 6)
		s.defragment()
		if files := s.filesWith(shardMarker(1), ""); len(files) > 0 {
			t.Errorf("after the corrupt record was trimmed, the deleted shard is still in %v", files)
		}
		s.check()
	})
}
