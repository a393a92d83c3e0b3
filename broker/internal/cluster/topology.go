package cluster

import (
	"fmt"
	"slices"

	"felix/replicate/balance"
	"felix/replicate/placement"
)

// A Topology describes the lanes, leaders and disks in the terms of package balance. Disk i belongs to
// Nodes[i]. The leaders are these nodes, or the cores of a standalone broker.
type Topology struct {
	Nodes       []NodeID
	LeaderNames []string
	Lanes       []balance.Lane
	LaneIDs     []uint64       // by index in Lanes
	LaneIndexes map[uint64]int // by lane ID

	Obstacle           string   // why no move may start, or ""
	NodesWithoutLane   []string // the names of the active nodes that should lead a lane but lead none
	HasUnreachableNode bool
	IsInMaintenance    bool // a node is not active
}

func (t *Topology) addLane(id uint64, lane balance.Lane) {
	t.LaneIndexes[id] = len(t.Lanes)
	t.LaneIDs = append(t.LaneIDs, id)
	t.Lanes = append(t.Lanes, lane)
}

// Topology returns the current topology, or nil if this node has nothing to balance or does not lead the catalog.
func (l *LocalNode) Topology() *Topology {
	if _, leads := l.LeadsCatalog(); !leads {
		return nil
	}
	if n := l.member(); n != nil {
		return clusterTopology(n.View())
	}
	lanes, cores := l.config.Catalog.Lanes.Standalone()
	if len(lanes) < 2 {
		return nil
	}
	t := &Topology{Nodes: []NodeID{l.ID()}, LaneIndexes: map[uint64]int{}}
	for core := range l.config.Hosts {
		t.LeaderNames = append(t.LeaderNames, fmt.Sprint("core ", core))
	}
	for i, stored := range lanes {
		lane := balance.Lane{Leader: cores[i], Disks: []int{0}}
		if stored.Retiring {
			lane.State = balance.Retiring
		}
		t.addLane(stored.ID, lane)
	}
	return t
}

// clusterTopology counts each lane for its preferred leader, so that a failover moves no shard.
func clusterTopology(v *placement.View) *Topology {
	t := &Topology{LaneIndexes: map[uint64]int{}, HasUnreachableNode: len(v.UnreachableFor) > 0}
	nodes := v.CurrentNodes()
	for _, n := range nodes {
		t.Nodes = append(t.Nodes, n.ID)
		t.LeaderNames = append(t.LeaderNames, n.Name)
		t.IsInMaintenance = t.IsInMaintenance || n.State != placement.Active
	}
	isReplicated := len(nodes) >= placement.MinReplicationFactor
	isPlacing := placement.NextStep(v) != nil
	hasPinnedLane := false
	leadsLane := make([]bool, len(nodes))
	for _, l := range v.DataLanes() {
		// The preferred leader may have been removed. Placement is then about to choose another node.
		lane := balance.Lane{Leader: max(slices.Index(t.Nodes, l.PreferredLeader), 0)}
		for _, replica := range l.Replicas {
			if disk := slices.Index(t.Nodes, replica.Node()); disk >= 0 && !slices.Contains(lane.Disks, disk) {
				lane.Disks = append(lane.Disks, disk)
			}
		}
		switch {
		case l.Retiring:
			lane.State = balance.Retiring
		case l.LeaderPinned || !l.AcceptsShards:
			lane.State = balance.Closed
		}
		t.addLane(l.ID, lane)
		leadsLane[lane.Leader] = true
		hasPinnedLane = hasPinnedLane || l.LeaderPinned
		hasLearner := isReplicated && l.VoterCount() < len(l.Replicas)
		isPlacing = isPlacing || l.IsMoving() || hasLearner || v.Leader(&l).ID == 0
	}
	for i, n := range nodes {
		if isReplicated && !leadsLane[i] && !hasPinnedLane && !t.IsInMaintenance {
			t.NodesWithoutLane = append(t.NodesWithoutLane, n.Name)
		}
	}
	if v.IsPaused() {
		t.Obstacle = "placement is paused"
	} else if isPlacing {
		t.Obstacle = "replicas or leaders are being placed"
	}
	return t
}
