package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"felix/replicate"
)

const (
	// ReplaceAfter is how long a node may be away before its copies are made elsewhere.
	ReplaceAfter = 5 * time.Minute
	// cancelMoveAfter is how long the target node of a move may be down before the move is cancelled.
	cancelMoveAfter = 30 * time.Second
	// joinTimeout is how long a node that was admitted may take to be heard.
	joinTimeout = time.Hour
)

// Next returns the next step, nil when all is as it should be, or has to be waited for.
func Next(v *View) *Step {
	if s := v.updateNodes(); s != nil {
		return s
	}
	rules := []func(*Lane) string{v.finishChange, v.promoteLearners, v.placePinnedLeader}
	if !v.IsPaused() {
		rules = append(rules, v.replaceFailedVoter, v.addMissingReplica, v.balanceReplicas, v.chooseLeader)
	}
	for _, rule := range rules {
		for _, lane := range slices.Backward(v.Lanes) { // the catalog's first
			lane.Replicas = slices.Clone(lane.Replicas)
			if v.Leader(&lane).ID == 0 {
				continue
			}
			if reason := rule(&lane); reason != "" {
				return laneStep(lane, reason)
			}
		}
	}
	if v.IsPaused() {
		return nil
	}
	return cmp.Or(v.addLane(), v.balanceLeaders())
}

func laneStep(lane Lane, reason string) *Step {
	return &Step{Layout{Lanes: []Lane{lane}}, lane.Name() + ": " + reason}
}

func nodeStep(n Node, reason string) *Step {
	return &Step{Layout{Nodes: []Node{n}}, n.Name + " " + reason}
}

// updateNodes follows what nodes say about themselves, and ends their coming and going.
func (v *View) updateNodes() *Step {
	version := 1 << 30
	for _, n := range v.CurrentNodes() {
		status := v.Statuses[n.ID]
		switch {
		case n.State == Joining && status != nil:
			n.State = Active
			return nodeStep(n, "has joined")
		case n.State == Joining && v.Unreachable[n.ID] > joinTimeout, n.State == Leaving && v.replicaCount(n.ID) == 0:
			n.State = Removed
			return nodeStep(n, "is removed")
		case status != nil && (status.Addr != n.Addr || status.Zone != n.Zone):
			n.Addr, n.Zone = status.Addr, status.Zone
			return nodeStep(n, fmt.Sprintf("is at %s, in zone %q", n.Addr, n.Zone))
		}
		version = min(version, cmp.Or(status, new(NodeStatus)).Version)
	}
	if version > v.Version {
		return &Step{Layout{Version: version}, fmt.Sprintf("every node speaks version %d", version)}
	}
	return nil
}

// Each rule either changes a lane and returns the reason, or returns "".

// finishChange notes that the lane's log has the members that are wanted, or takes back a voter that it cannot get.
func (v *View) finishChange(lane *Lane) string {
	current := v.Leader(lane).Members
	if lane.AppliedRevision == lane.Revision || len(current.Outgoing) > 0 {
		return ""
	}
	if current.Equal(lane.Members()) {
		if slices.ContainsFunc(current.Voters, func(id uint64) bool {
			c := v.Replica(lane, id)
			return c.InSync && !c.DiskFull && !c.Members.Equal(current)
		}) {
			return "" // it would ask the copies that are dropped for their votes
		}
		lane.Replicas = slices.DeleteFunc(lane.Replicas, func(c Replica) bool { return c.Role == Dropped })
		lane.AppliedRevision, lane.Ready = lane.Revision, lane.Ready || len(current.Voters) == ReplicationFactor
		return "its copies are on " + v.nodeNames(current.All())
	}
	stuck := slices.IndexFunc(lane.Replicas, func(c Replica) bool {
		return c.Role == Voter && !slices.Contains(current.Voters, c.ID) && v.isStuck(lane, c)
	})
	if stuck < 0 || current.Revision < lane.AppliedRevision {
		return ""
	}
	for i := range lane.Replicas {
		if c := &lane.Replicas[i]; slices.Contains(current.Voters, c.ID) {
			c.Role = Voter
		} else if c.Role == Voter {
			c.Role = Learner
		}
	}
	return v.cancelReplica(lane, &lane.Replicas[stuck])
}

// isStuck says that nobody should wait for a copy.
func (v *View) isStuck(lane *Lane, c Replica) bool {
	status := v.Replica(lane, c.ID)
	return status.Failure != "" || status.Stalled || v.Unreachable[c.Node()] > cancelMoveAfter || v.Node(c.Node()).State == Leaving
}

func (v *View) cancelReplica(lane *Lane, c *Replica) string {
	c.Role, c.Replaces, lane.Revision = Dropped, 0, v.Revision
	lane.Pinned = lane.Pinned && lane.Leader != c.Node()
	return "the new copy on " + v.NodeName(c.Node()) + " is taken back"
}

// promoteLearners makes voters of learners that are whole.
func (v *View) promoteLearners(lane *Lane) string {
	if lane.AppliedRevision < lane.Revision {
		return ""
	}
	singleVoter := len(lane.Members().Voters) == 1
	var inSync []*Replica
	for i := range lane.Replicas {
		c := &lane.Replicas[i]
		// In a small cluster there is no other place for a copy whose node is away.
		keepWaiting := c.Replaces == 0 && v.Unreachable[c.Node()] > 0 && v.Node(c.Node()).State != Leaving && len(v.CurrentNodes()) <= ReplicationFactor
		switch {
		case c.Role != Learner || keepWaiting:
		case v.isStuck(lane, *c):
			return v.cancelReplica(lane, c)
		case !v.Replica(lane, c.ID).InSync:
		case c.Replaces == 0:
			inSync = append(inSync, c)
		default:
			old := &lane.Replicas[slices.IndexFunc(lane.Replicas, func(o Replica) bool { return o.ID == c.Replaces })]
			if c.Role, c.Replaces, old.Role, lane.Revision = Voter, 0, Dropped, v.Revision; singleVoter {
				old.Role = Learner
			}
			return fmt.Sprintf("the copy on %s takes the place of that on %s", v.NodeName(c.Node()), v.NodeName(old.Node()))
		}
	}
	if !singleVoter || len(inSync) < ReplicationFactor-1 || lane.IsMoving() {
		return ""
	}
	inSync[0].Role, inSync[1].Role, lane.Revision = Voter, Voter, v.Revision
	return "it gets three voters"
}

// placePinnedLeader makes a voter of the node that an operator has chosen as leader.
func (v *View) placePinnedLeader(lane *Lane) string {
	existing := lane.ReplicaOn(lane.Leader)
	if !lane.Pinned || lane.IsMoving() || existing != nil && existing.Role == Voter || v.Node(lane.Leader).State != Active {
		return ""
	}
	return v.addLearner(lane, v.VoterToReplace(lane, lane.Leader), lane.Leader, "as an operator has asked")
}

// VoterToReplace returns the voter that goes when a lane gets a copy on a node: so that zones are kept, from the fullest node.
func (v *View) VoterToReplace(lane *Lane, node NodeID) uint64 {
	return slices.MaxFunc(lane.Members().Voters, func(a, b uint64) int {
		return cmp.Or(v.zoneCount(lane, a, node)-v.zoneCount(lane, b, node),
			v.replicaCount(replicate.NodeOf(a))-v.replicaCount(replicate.NodeOf(b)))
	})
}

// addLearner begins to put a copy on a node in the place of a voter, of none for 0. For no node it does nothing.
func (v *View) addLearner(lane *Lane, voter uint64, node NodeID, reason string) string {
	if node == 0 {
		return ""
	}
	if existing := lane.ReplicaOn(node); existing != nil && existing.Role == Learner {
		existing.Replaces = voter
	} else {
		lane.Replicas = append(lane.Replicas, Replica{replicate.ReplicaID(v.Revision, node), Learner, voter})
		lane.Revision = v.Revision
	}
	return fmt.Sprintf("%s gets a copy, %s", v.NodeName(node), reason)
}

// replaceFailedVoter replaces a voter that has failed, or whose node goes or is gone.
func (v *View) replaceFailedVoter(lane *Lane) string {
	if lane.IsMoving() {
		return ""
	}
	members := lane.Members()
	for _, id := range members.Voters {
		n, reason := v.Node(replicate.NodeOf(id)), ""
		switch {
		case v.Replica(lane, id).Failure != "":
			reason = "has a failed one"
		case n.State != Active:
			reason = "is " + string(n.State)
		case v.Unreachable[n.ID] > ReplaceAfter && len(v.Unreachable) == 1:
			reason = "is away"
		default:
			continue
		}
		to := v.chooseNode(lane, id)
		for _, spare := range members.Learners {
			if v.Replica(lane, spare).InSync && v.Node(replicate.NodeOf(spare)).State == Active {
				to = replicate.NodeOf(spare)
			}
		}
		if to != 0 {
			return v.addLearner(lane, id, to, "since "+n.Name+" "+reason)
		}
		if n.State == Leaving && len(members.Voters) == ReplicationFactor && len(v.NodesIn(Joining, Active, Draining)) < ReplicationFactor {
			return v.shrinkToOneVoter(lane)
		}
	}
	return ""
}

// shrinkToOneVoter reduces a lane to one voter, since two voters tolerate no failure.
func (v *View) shrinkToOneVoter(lane *Lane) string {
	leader := v.Leader(lane).ID
	if v.Node(replicate.NodeOf(leader)).State == Leaving {
		return "" // it hands over first
	}
	for i := range lane.Replicas {
		if c := &lane.Replicas[i]; c.ID != leader {
			c.Role = Learner
		}
	}
	lane.Revision = v.Revision
	return "fewer than three nodes stay, so it keeps one voter"
}

// addMissingReplica adds a copy to a lane that has too few.
func (v *View) addMissingReplica(lane *Lane) string {
	if lane.IsMoving() || len(lane.Replicas) >= ReplicationFactor {
		return ""
	}
	return v.addLearner(lane, 0, v.chooseNode(lane, 0), "since there are too few")
}

// chooseNode returns the best node for a copy in the place of another one; 0 when there is none, or it is filling another.
func (v *View) chooseNode(lane *Lane, replaced uint64) NodeID {
	nodes := slices.DeleteFunc(v.NodesIn(Active), func(n Node) bool {
		existing, status := lane.ReplicaOn(n.ID), v.Statuses[n.ID]
		return status == nil || status.NoReplicaReason != "" || existing != nil && (existing.ID != replaced || v.Replica(lane, existing.ID).Failure == "")
	})
	if len(nodes) == 0 {
		return 0
	}
	best := slices.MinFunc(nodes, func(a, b Node) int {
		return cmp.Or(v.zoneCount(lane, replaced, b.ID)-v.zoneCount(lane, replaced, a.ID), v.replicaCount(a.ID)-v.replicaCount(b.ID))
	}).ID
	for i := range v.Lanes {
		other := &v.Lanes[i]
		if c := other.ReplicaOn(best); c != nil && c.Role == Learner && !v.Replica(other, c.ID).InSync && v.Leader(other).ID != 0 {
			return 0
		}
	}
	return best
}

// balanceReplicas moves a copy where that adds a zone, or brings two nodes nearer to the same number. One moves at a time.
func (v *View) balanceReplicas(lane *Lane) string {
	if !v.isStable() || len(lane.Members().Voters) < ReplicationFactor {
		return ""
	}
	for _, c := range lane.Replicas {
		to := v.chooseNode(lane, c.ID)
		if to == 0 || lane.Pinned && c.Node() == lane.Leader {
			continue
		}
		switch gain := v.zoneCount(lane, c.ID, to) - v.zoneCount(lane, c.ID, c.Node()); {
		case gain > 0:
			return v.addLearner(lane, c.ID, to, "for its zone")
		case gain == 0 && v.replicaCount(c.Node()) > v.replicaCount(to)+1:
			return v.addLearner(lane, c.ID, to, "since "+v.NodeName(c.Node())+" has more")
		}
	}
	return ""
}

// isStable says that every node is there, and nothing moves or grows.
func (v *View) isStable() bool {
	return len(v.Unreachable) == 0 && !slices.ContainsFunc(v.Lanes, func(l Lane) bool {
		return l.IsMoving() || len(l.Members().Voters) < ReplicationFactor
	})
}

// chooseLeader picks a new preferred leader for a lane whose current one is no longer eligible.
func (v *View) chooseLeader(lane *Lane) string {
	eligible := v.eligibleLeaders(lane)
	if lane.ID == replicate.CatalogLane || lane.IsMoving() || len(eligible) == 0 || slices.Contains(eligible, lane.Leader) {
		return ""
	}
	lanes, _ := v.leaderCounts()
	lane.Leader, lane.Pinned = slices.MinFunc(eligible, func(a, b NodeID) int { return lanes[a] - lanes[b] }), false
	return v.NodeName(lane.Leader) + " is to lead"
}

// eligibleLeaders returns the nodes that may be wanted as the leader of a lane.
func (v *View) eligibleLeaders(lane *Lane) (nodes []NodeID) {
	for _, c := range lane.Replicas {
		if c.Role == Voter && v.Node(c.Node()).State == Active {
			nodes = append(nodes, c.Node())
		}
	}
	return nodes
}

// leaderCounts counts what each node is to lead. What operators have moved makes nothing else move.
func (v *View) leaderCounts() (lanes, shards map[NodeID]int) {
	lanes, shards = map[NodeID]int{}, map[NodeID]int{}
	for _, lane := range v.DataLanes() {
		if !lane.Pinned {
			lanes[lane.Leader]++
			shards[lane.Leader] += v.ShardCounts[lane.ID]
		}
	}
	return lanes, shards
}

// balanceLeaders gives a lane to a node that leads at least two fewer: the one that evens their shards out most.
func (v *View) balanceLeaders() (best *Step) {
	if !v.isStable() {
		return nil
	}
	lanes, shards := v.leaderCounts()
	bestGain := 0
	for _, lane := range v.DataLanes() {
		from, load := lane.Leader, v.ShardCounts[lane.ID]
		for _, to := range v.eligibleLeaders(&lane) {
			gain := load * (shards[from] - shards[to] - load)
			if !lane.Pinned && lanes[from] > lanes[to]+1 && (best == nil || gain > bestGain) {
				lane.Leader = to
				best, bestGain = laneStep(lane, v.NodeName(to)+" is to lead, since "+v.NodeName(from)+" leads more"), gain
			}
		}
	}
	return best
}

// addLane founds a lane while there are fewer than cores, or founds one again that never got its copies.
func (v *View) addLane() *Step {
	cores, all := 0, v.DataLanes()
	for _, n := range v.NodesIn(Active) {
		cores += n.Cores
	}
	nodes := slices.DeleteFunc(v.NodesIn(Active), func(n Node) bool { return v.Statuses[n.ID] == nil || v.Statuses[n.ID].NoReplicaReason != "" })
	if len(nodes) == 0 {
		return nil
	}
	// With whoever leads most, so that balanceLeaders has the choice between old lanes and new ones.
	lanes, _ := v.leaderCounts()
	firstNode := slices.MaxFunc(nodes, func(a, b Node) int { return lanes[a.ID] - lanes[b.ID] })
	for _, lane := range all {
		if !lane.Ready && v.Leader(&lane).ID == 0 && v.isStuck(&lane, lane.Replicas[0]) {
			v.bootstrapLane(&lane, replicate.ReplicaID(v.Revision, firstNode.ID), true)
			return laneStep(lane, "it is founded again, on "+firstNode.Name)
		}
	}
	if len(nodes) < ReplicationFactor || len(all) >= min(cores, maxLanes) || !v.isStable() {
		return nil
	}
	last := all[len(all)-1]
	lane := Lane{ID: last.ID + 1, Ordinal: len(all), HashSeed: last.HashSeed*0x9e3779b97f4a7c15 + 1}
	v.bootstrapLane(&lane, replicate.ReplicaID(v.Revision, firstNode.ID), true)
	return laneStep(lane, "it is founded on "+firstNode.Name)
}

// bootstrapTermGap exceeds the number of terms that a lane can have used unknown to any survivor.
const bootstrapTermGap = 64

// bootstrapLane forces a new configuration with one copy as the only voter.
func (v *View) bootstrapLane(lane *Lane, id uint64, empty bool) {
	for _, status := range v.Statuses {
		lane.MinTerm = max(lane.MinTerm, status.Replicas[lane.ID].Term)
	}
	if lane.BootstrapRevision != 0 {
		lane.MinTerm += bootstrapTermGap
	}
	lane.Replicas, lane.Leader, lane.Pinned = []Replica{{ID: id, Role: Voter}}, replicate.NodeOf(id), false
	lane.Revision, lane.BootstrapRevision, lane.BootstrapEmpty = v.Revision, v.Revision, empty
}

func (v *View) replicaCount(node NodeID) (n int) {
	for i := range v.Lanes {
		if v.Lanes[i].ReplicaOn(node) != nil {
			n++
		}
	}
	return n
}

// Zones returns those of a lane's copies when a node has one in the place of another copy. Both may be 0.
func (l *Layout) Zones(lane *Lane, replaced uint64, node NodeID) (zones []string) {
	if node != 0 {
		zones = append(zones, l.Node(node).Zone)
	}
	for _, c := range lane.Replicas {
		if c.ID != replaced {
			zones = append(zones, l.Node(c.Node()).Zone)
		}
	}
	slices.Sort(zones)
	return slices.Compact(zones)
}

func (v *View) zoneCount(lane *Lane, replaced uint64, node NodeID) int {
	return len(v.Zones(lane, replaced, node))
}
