package monitor

import (
	"testing"

	"felix/broker/internal/catalog/datadir"
)

func TestLaneThatWaitsForSlowLinkKeepsBrokerReady(t *testing.T) {
	var waiting datadir.LaneStats
	waiting.ID = 3
	waiting.ReservedBytes = 1
	for replicating, wantReasons := range map[uint64]int{3: 0, 4: 1} {
		w := &watchdog{stallsByComponent: map[string]stall{}}
		p := progressSnapshot{lanes: []datadir.LaneStats{waiting}, replicatingLanes: []uint64{replicating}}
		w.updateStalls(p, p)
		if got := w.unreadyReasons(); len(got) != wantReasons {
			t.Errorf("while lane %d replicates, the reasons are %q", replicating, got)
		}
	}
}
