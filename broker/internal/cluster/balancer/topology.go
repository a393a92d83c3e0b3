package balancer

import (
	"fmt"
	"slices"

	"felix/broker/internal/cluster"
	"felix/replicate/balance"
	"felix/replicate/placement"
)

// A topology describes the lanes, leaders and disks in the terms of package balance. In a cluster, leader
// i and disk i belong to nodes[i]. A standalone broker has one disk, and its cores are the leaders.
type topology struct {
	nodes       []cluster.NodeID // nil on a standalone broker
	leaderNames []string
	lanes       []balance.Lane
	laneIDs     []uint64       // by index in lanes
	laneIndexes map[uint64]int // by lane ID

	obstacle           string   // why no move may start, or ""
	nodesWithoutLane   []string // the names of the active nodes that should lead a lane but lead none
	hasUnreachableNode bool
	isInMaintenance    bool // a node is not active
}

func (t *topology) addLane(id uint64, lane balance.Lane) {
	t.laneIndexes[id] = len(t.lanes)
	t.laneIDs = append(t.laneIDs, id)
	t.lanes = append(t.lanes, lane)
}

// readTopology returns the current topology, or nil if this broker has nothing to balance.
func (b *Balancer) readTopology() *topology {
	if node := b.config.Node(); node != nil {
		if !b.config.Catalog.StreamByID(0).Shards()[0].ServedLocally() {
			return nil
		}
		return clusterTopology(node.View())
	}
	lanes, cores := b.config.Catalog.Lanes.Standalone()
	if len(lanes) < 2 {
		return nil
	}
	t := &topology{laneIndexes: map[uint64]int{}}
	for core := range b.config.Hosts {
		t.leaderNames = append(t.leaderNames, fmt.Sprint("core ", core))
	}
	for i, l := range lanes {
		lane := balance.Lane{Leader: cores[i], Disks: []int{0}}
		if l.Retiring {
			lane.State = balance.Retiring
		}
		t.addLane(l.ID, lane)
	}
	return t
}

// clusterTopology counts each lane for its preferred leader, so that a failover moves no shard.
func clusterTopology(v *placement.View) *topology {
	t := &topology{laneIndexes: map[uint64]int{}, hasUnreachableNode: len(v.UnreachableFor) > 0}
	nodes := v.CurrentNodes()
	for _, n := range nodes {
		t.nodes = append(t.nodes, n.ID)
		t.leaderNames = append(t.leaderNames, n.Name)
		t.isInMaintenance = t.isInMaintenance || n.State != placement.Active
	}
	isReplicated := len(nodes) >= placement.MinReplicationFactor
	isPlacing := placement.NextStep(v) != nil
	hasPinnedLane := false
	leadsLane := make([]bool, len(nodes))
	for _, l := range v.DataLanes() {
		// The preferred leader may have been removed. Placement is then about to choose another node.
		lane := balance.Lane{Leader: max(slices.Index(t.nodes, l.PreferredLeader), 0)}
		for _, replica := range l.Replicas {
			if disk := slices.Index(t.nodes, replica.Node()); disk >= 0 && !slices.Contains(lane.Disks, disk) {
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
		if isReplicated && !leadsLane[i] && !hasPinnedLane && !t.isInMaintenance {
			t.nodesWithoutLane = append(t.nodesWithoutLane, n.Name)
		}
	}
	if v.IsPaused() {
		t.obstacle = "placement is paused"
	} else if isPlacing {
		t.obstacle = "replicas or leaders are being placed"
	}
	return t
}
