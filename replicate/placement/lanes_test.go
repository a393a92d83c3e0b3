package placement

import (
	"slices"
	"testing"
	"time"
)

// restartWithCores makes a node report the given number of cores, and lets placement converge.
func (m *model) restartWithCores(id NodeID, cores int) {
	m.t.Helper()
	v := m.view()
	v.NodeStatuses[id].Cores = cores
	m.apply(NextStep(v), nil)
	m.converge()
}

func (m *model) checkLanes(inUse, retiring int) {
	m.t.Helper()
	gotInUse, gotRetiring := len(m.layout.lanesByOrdinal(false)), len(m.layout.lanesByOrdinal(true))
	if gotInUse != inUse || gotRetiring != retiring || !m.view().areLanesSettled() {
		m.t.Fatalf("%d lanes are in use and %d are retiring, want %d and %d: %+v",
			gotInUse, gotRetiring, inUse, retiring, m.layout.Lanes)
	}
}

// removeLane reports a retiring lane as empty and applies the step that removes it.
func (m *model) removeLane(id uint64) {
	m.t.Helper()
	v := m.view()
	v.EmptyFor = map[uint64]time.Duration{id: RemoveEmptyLaneAfter - 1}
	if step := NextStep(v); step != nil {
		m.t.Fatalf("step %q is too early", step.Reason)
	}
	v.EmptyFor[id]++
	m.apply(NextStep(v), nil)
	if m.layout.Lane(id) != nil {
		m.t.Fatalf("lane %d is still in the layout", id)
	}
}

func TestSmallClusterAddsLanesOnItsVoter(t *testing.T) {
	for _, zones := range []string{"x", "xy"} {
		m := newModel(t, zones)
		m.restartWithCores(1, 4)
		m.checkLanes(4, 0)
		for _, lane := range m.layout.Lanes {
			if lane.PreferredLeader != 1 || len(lane.Replicas) != len(zones) {
				t.Errorf("%s is %+v", lane.Name(), lane)
			}
		}
	}
}

func TestLanesRetireAndResume(t *testing.T) {
	m := newModel(t, "xyz")
	m.restartWithCores(1, 4)
	m.checkLanes(6, 0)
	m.restartWithCores(1, 2) // 1.5 lanes per core are tolerated
	m.checkLanes(6, 0)
	m.restartWithCores(1, 1)
	m.checkLanes(3, 3)
	if slices.ContainsFunc(m.layout.AssignShards(12, nil), func(id uint64) bool { return m.layout.Lane(id).Retiring }) {
		t.Error("a retiring lane gets a new shard")
	}
	m.removeLane(5)
	m.restartWithCores(1, 2)
	m.checkLanes(4, 1)
	m.restartWithCores(1, 4)
	m.checkLanes(6, 0)
	if lane := m.layout.Lane(6); lane == nil || lane.CoreOrdinal != 5 {
		t.Errorf("the new lane reuses an ID or skips an ordinal: %+v", m.layout.Lanes)
	}
}

func TestOnlyRemovalOfNodeRetiresLanes(t *testing.T) {
	m := newModel(t, "xxxx")
	m.restartWithCores(4, 4)
	m.down[4] = 2 * ReplaceUnreachableAfter
	m.converge()
	delete(m.down, 4)
	m.apply(m.view().DrainNode("d"))
	m.converge()
	m.checkLanes(7, 0)
	m.apply(m.view().RemoveNode("d"))
	m.converge()
	m.checkLanes(3, 4)
}

func TestLostLaneRestartsAboveRemovedLanes(t *testing.T) {
	m := newModel(t, "xy")
	m.restartWithCores(1, 4)
	m.restartWithCores(1, 1)
	m.layout.Lane(3).OffsetGeneration = 7
	m.removeLane(3)
	m.layout = (*Layout)(nil).Apply(&Step{Layout: *m.layout}) // as a snapshot of the catalog does
	m.down[1] = time.Minute
	v := m.view()
	clear(v.NodeStatuses[2].Replicas)
	m.apply(v.Recover([]string{"a"}, 2))
	if got := m.layout.Lane(0).OffsetGeneration; got != 8 {
		t.Errorf("the lost lane has generation %d, want 8", got)
	}
}

func TestManyLanesNeedFewSteps(t *testing.T) {
	const cores = 32
	m := newModel(t, "xyz")
	for _, n := range m.layout.CurrentNodes() {
		n.Cores = cores
		m.apply(nodeStep(n, "has more cores"), nil)
	}
	before := m.revision
	m.converge()
	if steps := m.revision - before; steps > cores {
		t.Errorf("the new lanes needed %d steps, want at most %d", steps, cores)
	}
	if leaders, _ := m.view().leaderCounts(); leaders[1] != cores || leaders[2] != cores || leaders[3] != cores {
		t.Errorf("lanes by leader: %v, want %d each", leaders, cores)
	}
}

func TestNodeCopiesRecordsForOneLaneAtATime(t *testing.T) {
	m := newModel(t, "xyz")
	m.apply(m.view().AdmitNode(Node{Name: "d", KeyFingerprint: "key d", Cores: 1}))
	m.apply(NextStep(m.view()), nil)                                   // d joins
	step := NextStep(m.view())                                         // d gets a replica
	for step.Lanes[0].ID == m.layout.Lanes[len(m.layout.Lanes)-1].ID { // The catalog's lane comes first.
		m.apply(step, nil)
		step = NextStep(m.view())
	}
	m.apply(step, nil)
	copied := step.Lanes[0].ID
	v := m.view()
	delete(v.NodeStatuses[4].Replicas, copied) // The learner is not in sync.
	other := v.Lane((copied + 1) % 3)
	if node := v.chooseNode(other, 0); node != 4 {
		t.Errorf("beside an empty lane: got node %d, want 4", node)
	}
	v.ShardCounts = map[uint64]int{copied: 1}
	if node := v.chooseNode(other, 0); node != 0 {
		t.Errorf("beside a lane with a shard: got node %d, want none", node)
	}
}
