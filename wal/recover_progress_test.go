package wal_test

import (
	"errors"
	"testing"

	"felix/wal"
)

func TestOpenReportsProgressAndCanBeStopped(t *testing.T) {
	runOnDefragmentedLane(t, func(t *testing.T, s *scenario) {
		disk := s.stop()
		calls, lastDone, lastTotal := 0, -1, 0
		s.opts.Progress = func(done, total int) error {
			if done < lastDone || done > total || calls > 0 && total != lastTotal {
				t.Errorf("progress %d of %d follows %d of %d", done, total, lastDone, lastTotal)
			}
			calls++
			lastDone, lastTotal = done, total
			return nil
		}
		s.open(disk)
		s.stop()
		if calls < s.rec.SegmentCount || lastDone < lastTotal*3/4 {
			t.Fatalf("%d calls for %d segments ended at %d of %d", calls, s.rec.SegmentCount, lastDone, lastTotal)
		}

		errStop := errors.New("stop")
		before := disk.OpCount()
		for stopAt := range calls {
			seen := 0
			s.opts.Progress = func(int, int) error {
				seen++
				if seen > stopAt {
					return errStop
				}
				return nil
			}
			if _, _, err := wal.Open("l", s.opts); !errors.Is(err, errStop) || seen != stopAt+1 {
				t.Fatalf("after an error from call %d, Open made %d calls and returned %v", stopAt+1, seen, err)
			}
		}
		if ops := disk.OpCount() - before; ops > 0 {
			t.Errorf("the stopped recoveries changed the disk %d times", ops)
		}
		s.opts.Progress = nil
		s.open(disk)
		s.check()
	})
}
