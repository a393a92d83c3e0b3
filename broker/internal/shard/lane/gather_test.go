package lane

import (
	"testing"
	"time"
)

const ms = time.Millisecond

// A testLeader drives a gatherer on a simulated clock.
type testLeader struct {
	gatherer
	now time.Duration
}

func (l *testLeader) propose() {
	l.holdTime(l.now, 1)
	l.onProposed(l.now, 1)
	l.onClosed(l.now, 0)
}

// commitGroups commits count groups. If overlap is true, each group opens while its predecessor is in flight.
func (l *testLeader) commitGroups(count int, latency time.Duration, overlap bool) {
	for range count {
		l.propose()
		l.now += latency
		if overlap {
			l.holdTime(l.now, 1)
		}
		l.onCommitted(l.now)
	}
}

func TestOnlyCongestedLaneHoldsGroups(t *testing.T) {
	type phase struct {
		groups  int
		latency time.Duration
		overlap bool
	}
	fast, congested := phase{10, ms, true}, phase{50, 5 * ms, true}
	for _, c := range []struct {
		name      string
		phases    []phase
		openBytes int
		wantHold  bool
	}{
		{"congested", []phase{fast, congested}, largeGroupBytes - 1, true},
		{"large group", []phase{fast, congested}, largeGroupBytes, false},
		{"empty group", []phase{fast, congested}, 0, false},
		{"first publish", nil, 1, false},
		{"distant followers", []phase{{100, 30 * ms, true}}, 1, false},
		{"single stall", []phase{fast, {1, time.Second, true}}, 1, false},
		{"congestion has ended", []phase{fast, congested, {30, ms, true}}, 1, false},
		{"quorum stays slower", []phase{fast, {2000, 5 * ms, true}}, 1, false},
		{"sequential publisher", []phase{{10, ms, false}, {50, 5 * ms, false}}, 1, false},
		{"one background write", []phase{{10, ms, false}, {50, 5 * ms, false}, {1, 5 * ms, true}}, 1, false},
		{"other writers have left", []phase{fast, congested, {5, 5 * ms, false}}, 1, false},
	} {
		var l testLeader
		for _, p := range c.phases {
			l.commitGroups(p.groups, p.latency, p.overlap)
		}
		if hold := l.holdTime(l.now, c.openBytes); (hold > 0) != c.wantHold {
			t.Errorf("%s: the group is held for %v", c.name, hold)
		}
	}
}

func TestHoldEnds(t *testing.T) {
	var l testLeader
	l.commitGroups(1, ms, true)
	l.commitGroups(100, time.Second, true)
	l.propose()
	if hold := l.holdTime(l.now, 1); hold != maxGatherTime {
		t.Errorf("with a group in flight, the next is held for %v, want %v", hold, maxGatherTime)
	}
	l.now += maxGatherTime
	if hold := l.holdTime(l.now, 2); hold != 0 {
		t.Errorf("a later batch has extended the hold by %v", hold)
	}
	l.propose()
	l.onCommitted(l.now)
	l.onCommitted(l.now)
	if hold := l.holdTime(l.now+maxGatherTime, 1); hold != 0 {
		t.Errorf("a publish to a lane that has become idle is held for %v", hold)
	}
}
