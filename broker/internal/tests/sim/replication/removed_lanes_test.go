package replication

import (
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
)

// hasTraceOf reports whether a running machine has files, state or a status of a lane.
func hasTraceOf(m *sim.Machine, lane uint64) bool {
	p := m.Process
	inLane := func(name string) bool { return strings.HasPrefix(name, cluster.LaneDir("lanes", lane)+"/") }
	status := p.Node.View().NodeStatuses[m.ID]
	return status == nil || status.Replicas[lane].ID != 0 || slices.ContainsFunc(m.Disk.FileNames(), inLane) ||
		slices.ContainsFunc(p.Hosts, func(h *shard.Host) bool { return h.FindLaneOffCore(lane) != nil })
}

// Lanes are added when a node restarts with more cores, and removed when it restarts with fewer. A
// node that was down during the removal deletes its replica too.
func TestLanesFollowCores(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		restartWithCores := func(m *sim.Machine, cores int) {
			start := w.Kill(m)
			m.Cores = cores
			start()
		}
		for i, cores := range []int{5, 1, 1} {
			restartWithCores(w.Machines[i], cores)
			w.AwaitStable()
		}
		w.Eventually("every core has a lane", func() bool { return len(w.Layout().DataLanes()) == 7 })
		w.AwaitStable()
		last := w.Layout().DataLanes()[6].ID

		restartWithCores(w.Machines[0], 1)
		w.Eventually("the last lane is retiring", func() bool { return w.Layout().Lane(last).Retiring })
		start := w.Kill(w.Machines[2])
		w.Eventually("the last lane is removed", func() bool { return w.Layout().Lane(last) == nil })
		start()
		for _, m := range w.Machines {
			w.Eventually(m.Name+" has forgotten the lane", func() bool { return !hasTraceOf(m, last) })
		}
		w.AwaitStable()
		w.ExpectPublish(w.Machines[2], "long", sim.SingleRecord("after"), model.Appended)
	})
}
