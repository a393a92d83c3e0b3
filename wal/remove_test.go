package wal_test

import (
	"strings"
	"sync"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
)

// A large segment is shrunk in steps, but only after its removal is durable. Otherwise a power cut would
// leave a truncated segment.
func TestLargeSegmentIsShrunkAfterItsRemoval(t *testing.T) {
	const segmentBytes = 2 << 20
	opts := wal.Options{SegmentBytes: segmentBytes, FirstSegmentBytes: segmentBytes, SpareSegments: -1}
	runScenario(t, 1<<30, opts, func(t *testing.T, s *scenario) {
		s.addRounds(600, 1, 4000)
		for rolls := s.lane.StatsOffCore().SegmentRolls; rolls == 0; rolls = s.lane.StatsOffCore().SegmentRolls {
			s.addRounds(10, 1, 4000)
		}
		const first = "0000000000000001.seg"
		var mu sync.Mutex
		var sizes []int64
		s.disk.OnOp(func(op faultfs.Op) {
			if op.Kind != faultfs.OpTruncate || !strings.HasSuffix(op.Path, first) {
				return
			}
			if s.disk.Crash(faultfs.DropUnsynced, nil).ReadFile(op.Path) != nil {
				t.Errorf("%s is shrunk to %d bytes while a power cut would restore it", op.Path, op.Off)
			}
			mu.Lock()
			defer mu.Unlock()
			sizes = append(sizes, op.Off)
		})
		s.delete(1)
		advance(500 * time.Millisecond)
		s.disk.OnOp(nil)
		mu.Lock()
		defer mu.Unlock()
		if len(sizes) < 4 || sizes[len(sizes)-1] != 0 {
			t.Errorf("the segment was shrunk to the sizes %v", sizes)
		}
	})
}
