package cluster

import (
	"log/slog"
	"testing"
	"time"

	"felix/replicate/placement"
)

func TestOldHeartbeatSuspendsExpiryWithoutAFault(t *testing.T) {
	var elapsed time.Duration
	n := New(Config{Self: 1, Log: slog.New(slog.DiscardHandler), Elapsed: func() time.Duration { return elapsed }})
	nodes := []placement.Node{{ID: 1, State: placement.Active}, {ID: 2, State: placement.Active}}
	view := &placement.View{Layout: &placement.Layout{Nodes: nodes}}
	for i, step := range []struct {
		clockOffset            time.Duration
		wantSuspect, wantFault bool
	}{
		{0, false, false},
		{-time.Minute, true, false},
		{0, false, false},
		{-time.Minute, true, false},
		{-time.Minute, true, true},
		{0, false, false},
	} {
		elapsed += time.Minute
		n.peers[2] = &peerState{
			status: new(placement.NodeStatus), lastHeartbeatAt: elapsed, clockOffset: step.clockOffset, hasClockOffset: true,
		}
		clock := n.checkClock(view)
		if clock.suspect != step.wantSuspect || (len(n.faults) > 0) != step.wantFault {
			t.Errorf("step %d: the clock is %+v, and the faults are %v", i, clock, n.faults)
		}
	}
}
