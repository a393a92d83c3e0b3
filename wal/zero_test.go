package wal_test

import (
	"testing"
	"time"

	"felix/wal"
)

// addGroups writes n groups to shard 1, each with one record of size bytes, a millisecond apart.
func (s *scenario) addGroups(n, size int) {
	s.t.Helper()
	for range n {
		s.add(1, 1, size)
		s.flush()
		advance(time.Millisecond)
	}
}

func TestZeroingFollowsTheSizeOfSyncs(t *testing.T) {
	opts := wal.Options{SegmentBytes: 4 << 20, ZeroAheadBytes: 128 << 10}
	runScenario(t, 1<<30, opts, func(t *testing.T, s *scenario) {
		for _, phase := range []struct {
			name         string
			groups, size int
			wantsZeros   bool
		}{
			{"groups of three blocks", 50, 11 << 10, true},
			{"groups of four blocks", 50, 13 << 10, false},
			{"large groups", 10, 300 << 10, false},
			{"a short lull", 50, 100, false},
			{"small groups again", 200, 100, true},
			{"large groups again", 10, 300 << 10, false},
		} {
			s.addGroups(phase.groups, phase.size) // lets the lane adapt
			before := s.lane.StatsOffCore().ZeroedBytes
			s.addGroups(phase.groups, phase.size)
			advance(time.Minute) // idleness must not resume the zeroing
			if zeroed := s.lane.StatsOffCore().ZeroedBytes - before; (zeroed > 0) != phase.wantsZeros {
				t.Errorf("%s: %d bytes were zeroed", phase.name, zeroed)
			}
		}
		s.check()
	})
}
