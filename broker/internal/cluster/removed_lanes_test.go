package cluster_test

import (
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
)

// hasTraceOf reports whether a running machine has files, state or a status of a lane.
func (m *machine) hasTraceOf(lane uint64) bool {
	p := m.process
	inLane := func(name string) bool { return strings.HasPrefix(name, cluster.LaneDir("lanes", lane)+"/") }
	status := p.node.View().NodeStatuses[m.id]
	return status == nil || status.Replicas[lane].ID != 0 || slices.ContainsFunc(m.disk.FileNames(), inLane) ||
		slices.ContainsFunc(p.hosts, func(h *shard.Host) bool { return h.FindLaneOffCore(lane) != nil })
}

// Lanes are added when a node restarts with more cores, and removed when it restarts with fewer. A
// node that was down during the removal deletes its replica too.
func TestLanesFollowCores(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		restartWithCores := func(m *machine, cores int) {
			start := w.kill(m)
			m.cores = cores
			start()
		}
		for i, cores := range []int{5, 1, 1} {
			restartWithCores(w.machines[i], cores)
			w.awaitStable()
		}
		w.eventually("every core has a lane", func() bool { return len(w.layout().DataLanes()) == 7 })
		w.awaitStable()
		last := w.layout().DataLanes()[6].ID

		restartWithCores(w.machines[0], 1)
		w.eventually("the last lane is retiring", func() bool { return w.layout().Lane(last).Retiring })
		start := w.kill(w.machines[2])
		w.eventually("the last lane is removed", func() bool { return w.layout().Lane(last) == nil })
		start()
		for _, m := range w.machines {
			w.eventually(m.name+" has forgotten the lane", func() bool { return !m.hasTraceOf(last) })
		}
		w.awaitStable()
		w.expectPublish(w.machines[2], "long", singleRecord("after"), model.Appended)
	})
}
