package placement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/replicate"
)

const (
	// ReplaceUnreachableAfter is how long a node may be unreachable before its replicas are rebuilt
	// on other nodes.
	ReplaceUnreachableAfter = 5 * time.Minute
	// cancelMoveAfter is how long the target node of a move may be unreachable before the move is
	// cancelled.
	cancelMoveAfter = 30 * time.Second
	// joinTimeout is how long an admitted node may take to send its first heartbeat before it is
	// removed.
	joinTimeout = time.Hour
)

// NextStep returns the most urgent step towards a healthy and balanced cluster. It returns nil if no
// step is needed, or if an earlier step has to take effect first. It does not modify v.
func NextStep(v *View) *Step {
	if s := cmp.Or(v.updateNodes(), v.activateVersion()); s != nil {
		return s
	}
	rules := []func(*Lane) string{
		v.finishMembershipChange, v.revertStuckReduction, v.openCompleteLane, v.promoteLearners, v.placePinnedLeader,
	}
	if v.IsPaused() {
		rules = append(rules, v.replicateSoleVoter)
	} else {
		rules = append(rules, v.removeSurplusReplicas)
		rules = append(rules, v.replaceFailedVoter, v.addMissingReplica, v.balanceReplicas, v.chooseLeader)
	}
	for _, rule := range rules {
		for _, lane := range slices.Backward(v.Lanes) { // the catalog's lane has priority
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
	return cmp.Or(v.resumeLane(), v.addLanes(), v.retireLanes(), v.removeEmptyLane(),
		v.balanceLeaders(), v.shiftLeaders())
}

// NextBatch is like NextStep, but merges consecutive steps that each change another empty lane. Every step makes all nodes
// report on all lanes, so the cost of single steps would grow with the square of the number of lanes.
func NextBatch(v *View) *Step {
	batch := NextStep(v)
	if !v.changesOneEmptyLane(batch) {
		return batch
	}
	after := *v
	for len(batch.Lanes) < maxBatchLanes {
		after.Layout = v.Apply(batch)
		next := NextStep(&after)
		isRepeated := func(l Lane) bool { return l.ID == next.Lanes[0].ID }
		if !v.changesOneEmptyLane(next) || slices.ContainsFunc(batch.Lanes, isRepeated) {
			break
		}
		batch.Lanes = append(batch.Lanes, next.Lanes[0])
		batch.Reason += "; " + next.Reason
	}
	return batch
}

// maxBatchLanes limits the lanes that one batch changes, and the lanes that are created together.
const maxBatchLanes = 32

func (v *View) changesOneEmptyLane(s *Step) bool {
	return s != nil && len(s.Lanes) == 1 && !s.Lanes[0].Removed && v.isEmpty(&s.Lanes[0])
}

// isEmpty reports whether a lane is a data lane without shards of users. It may have internal shards, or be the
// destination of a move.
func (v *View) isEmpty(lane *Lane) bool {
	return lane.ID != replicate.CatalogLane && v.ShardCounts[lane.ID] == 0
}

// laneStep returns a step that updates one lane. reason is prefixed with the lane's name.
func laneStep(lane Lane, reason string) *Step {
	return &Step{Layout{Lanes: []Lane{lane}}, lane.Name() + ": " + reason}
}

// nodeStep returns a step that updates one node. reason is prefixed with the node's name.
func nodeStep(n Node, reason string) *Step {
	return &Step{Layout{Nodes: []Node{n}}, n.Name + " " + reason}
}

// updateNodes returns a step that completes a node's join or removal, or records its new address, zone or
// core count. It returns nil if none of these is due.
func (v *View) updateNodes() *Step {
	for _, n := range v.CurrentNodes() {
		status := v.NodeStatuses[n.ID]
		switch {
		case n.State == Joining && status != nil:
			n.State = Active
			return nodeStep(n, "has joined")
		case n.State == Joining && v.UnreachableFor[n.ID] > joinTimeout,
			n.State == Leaving && v.replicaCount(n.ID) == 0:
			n.State = Removed
			return nodeStep(n, "is removed")
		case status != nil && (status.Addr != n.Addr || status.Zone != n.Zone):
			n.Addr, n.Zone = status.Addr, status.Zone
			return nodeStep(n, fmt.Sprintf("now has address %s and zone %q", n.Addr, n.Zone))
		case status != nil && status.Cores > 0 && status.Cores != n.Cores:
			n.Cores = status.Cores
			return nodeStep(n, fmt.Sprintf("now has a core count of %d", n.Cores))
		}
	}
	return nil
}

// The methods that NextStep lists as rules either modify the lane and return the reason, or return "".

// finishMembershipChange deletes the leaving replicas from the layout once the lane's Raft group
// has reached the desired configuration. If a new voter cannot catch up, it reverts the change
// instead. It returns a description of the step, or "" if it changed nothing.
func (v *View) finishMembershipChange(lane *Lane) string {
	current := v.Leader(lane).Members
	if lane.AppliedRevision == lane.MembersRevision || len(current.OutgoingVoters) > 0 {
		return ""
	}
	if current.Equal(lane.Members()) {
		if slices.ContainsFunc(current.Voters, func(id uint64) bool {
			c := v.ReplicaStatus(lane, id)
			return c.InSync && !c.DiskFull && !c.Members.Equal(current)
		}) {
			// A voter that still has the old configuration needs the votes of the leaving replicas.
			return ""
		}
		lane.Replicas = slices.DeleteFunc(lane.Replicas, func(c Replica) bool { return c.Role == RoleLeaving })
		lane.AppliedRevision = lane.MembersRevision
		lane.AcceptsShards = lane.AcceptsShards || len(current.Voters) >= v.TargetVoters()
		return "replicas are now on " + v.nodeNames(current.All())
	}
	stuck := slices.IndexFunc(lane.Replicas, func(c Replica) bool {
		return c.Role == RoleVoter && !slices.Contains(current.Voters, c.ID) && v.isReplicaStuck(lane, c)
	})
	if stuck < 0 || current.Revision < lane.AppliedRevision {
		return ""
	}
	for i := range lane.Replicas {
		if c := &lane.Replicas[i]; slices.Contains(current.Voters, c.ID) {
			c.Role = RoleVoter
		} else if c.Role == RoleVoter {
			c.Role = RoleLearner
		}
	}
	return v.cancelReplicaAddition(lane, &lane.Replicas[stuck])
}

// isReplicaStuck reports whether placement should stop waiting for a replica to catch up.
func (v *View) isReplicaStuck(lane *Lane, c Replica) bool {
	status := v.ReplicaStatus(lane, c.ID)
	return status.Failure != "" || status.RepairStalled ||
		v.UnreachableFor[c.Node()] > cancelMoveAfter || v.Node(c.Node()).State == Leaving
}

// cancelReplicaAddition marks the new replica c as leaving, and returns a description of the step.
// If an operator had pinned the lane's leadership to c's node, it also removes the pin.
func (v *View) cancelReplicaAddition(lane *Lane, c *Replica) string {
	c.Role = RoleLeaving
	c.Replaces = 0
	lane.MembersRevision = v.NextRevision
	lane.LeaderPinned = lane.LeaderPinned && lane.PreferredLeader != c.Node()
	return "the new replica on " + v.NodeName(c.Node()) + " is cancelled"
}

// promoteLearners turns the learners that are in sync into voters, and cancels the learners that
// cannot catch up. A lane that is below its target promotes two learners in the same step, so that its
// number of voters stays odd. It returns a description of the step, or "" if it changed nothing.
func (v *View) promoteLearners(lane *Lane) string {
	if lane.AppliedRevision < lane.MembersRevision {
		return ""
	}
	singleVoter := len(lane.Members().Voters) == 1
	var inSync []*Replica
	for i := range lane.Replicas {
		c := &lane.Replicas[i]
		// A small cluster has no other node for the learner of an unreachable node.
		keepWaiting := c.Replaces == 0 && v.UnreachableFor[c.Node()] > 0 &&
			v.Node(c.Node()).State != Leaving && len(v.CurrentNodes()) <= v.TargetVoters()
		switch {
		case c.Role != RoleLearner || keepWaiting:
		case v.isReplicaStuck(lane, *c):
			return v.cancelReplicaAddition(lane, c)
		case !v.ReplicaStatus(lane, c.ID).InSync:
		case c.Replaces == 0:
			inSync = append(inSync, c)
		default:
			isReplaced := func(o Replica) bool { return o.ID == c.Replaces }
			old := &lane.Replicas[slices.IndexFunc(lane.Replicas, isReplaced)]
			c.Role = RoleVoter
			c.Replaces = 0
			old.Role = RoleLeaving
			if singleVoter {
				old.Role = RoleLearner
			}
			lane.MembersRevision = v.NextRevision
			return fmt.Sprintf("the replica on %s replaces the replica on %s",
				v.NodeName(c.Node()), v.NodeName(old.Node()))
		}
	}
	if lane.VoterCount() >= v.TargetVoters() || len(inSync) < 2 || lane.IsMoving() {
		return ""
	}
	inSync[0].Role, inSync[1].Role = RoleVoter, RoleVoter
	lane.MembersRevision = v.NextRevision
	return fmt.Sprintf("two learners are promoted, which makes %d voters", lane.VoterCount())
}

// placePinnedLeader starts moving a voter to the node that an operator has pinned as the leader,
// unless that node already has a voter.
func (v *View) placePinnedLeader(lane *Lane) string {
	existing := lane.ReplicaOn(lane.PreferredLeader)
	hasVoter := existing != nil && existing.Role == RoleVoter
	if !lane.LeaderPinned || lane.IsMoving() || hasVoter || v.Node(lane.PreferredLeader).State != Active {
		return ""
	}
	replaced := v.VoterToReplace(lane, lane.PreferredLeader)
	return v.addLearner(lane, replaced, lane.PreferredLeader, "as requested by an operator")
}

// VoterToReplace returns the voter that a lane should drop when it gains a replica on node. It
// keeps the lane in as many zones as possible, and then prefers the voter whose node has the most
// replicas.
func (v *View) VoterToReplace(lane *Lane, node NodeID) uint64 {
	return slices.MaxFunc(lane.Members().Voters, func(a, b uint64) int {
		return cmp.Or(v.zoneSpreadAfterMove(lane, a, node)-v.zoneSpreadAfterMove(lane, b, node),
			v.competingReplicas(lane, replicate.NodeOf(a))-v.competingReplicas(lane, replicate.NodeOf(b)))
	})
}

// addLearner places a learner on the given node, or reuses the learner that is there, and returns a
// description of the step. The learner will replace the given voter, or is an additional replica if
// voter is 0. If the node ID is 0, addLearner does nothing and returns "".
func (v *View) addLearner(lane *Lane, voter uint64, node NodeID, reason string) string {
	if node == 0 {
		return ""
	}
	if existing := lane.ReplicaOn(node); existing != nil && existing.Role == RoleLearner {
		existing.Replaces = voter
	} else {
		learner := Replica{ID: replicate.ReplicaID(v.NextRevision, node), Role: RoleLearner, Replaces: voter}
		lane.Replicas = append(lane.Replicas, learner)
		lane.MembersRevision = v.NextRevision
	}
	return fmt.Sprintf("%s gets a replica, %s", v.NodeName(node), reason)
}

// replaceFailedVoter starts replacing a voter that has failed, or whose node is draining, leaving
// or unreachable for longer than ReplaceUnreachableAfter. The last case applies only while no more
// nodes are unreachable than a lane tolerates: one with three voters, and two with five.
func (v *View) replaceFailedVoter(lane *Lane) string {
	if lane.IsMoving() {
		return ""
	}
	members := lane.Members()
	for _, id := range members.Voters {
		n := v.Node(replicate.NodeOf(id))
		var reason string
		switch {
		case v.ReplicaStatus(lane, id).Failure != "":
			reason = "has a failed replica"
		case n.State != Active:
			reason = "is " + string(n.State)
		case v.UnreachableFor[n.ID] > ReplaceUnreachableAfter && len(v.UnreachableFor) <= v.TargetVoters()/2:
			reason = "is unreachable"
		default:
			continue
		}
		to := v.chooseNode(lane, id)
		for _, spare := range members.Learners {
			if v.ReplicaStatus(lane, spare).InSync && v.Node(replicate.NodeOf(spare)).State == Active {
				to = replicate.NodeOf(spare)
			}
		}
		if to != 0 {
			return v.addLearner(lane, id, to, "because "+n.Name+" "+reason)
		}
		if n.State == Leaving && len(members.Voters) == MinReplicationFactor &&
			len(v.NodesInState(Joining, Active, Draining)) < MinReplicationFactor {
			return v.shrinkToOneVoter(lane)
		}
	}
	return ""
}

// shrinkToOneVoter demotes all replicas except the leader to learners. It is used when only two
// nodes remain, because two voters tolerate no failure and need both nodes for every write.
func (v *View) shrinkToOneVoter(lane *Lane) string {
	leader := v.Leader(lane).ID
	if v.Node(replicate.NodeOf(leader)).State == Leaving {
		return "" // wait for the leadership transfer
	}
	for i := range lane.Replicas {
		if c := &lane.Replicas[i]; c.ID != leader {
			c.Role = RoleLearner
		}
	}
	lane.MembersRevision = v.NextRevision
	return "reduced to one voter, because fewer than three nodes remain"
}

// addMissingReplica adds a learner to a lane that has fewer replicas than TargetVoters.
func (v *View) addMissingReplica(lane *Lane) string {
	if lane.IsMoving() || len(lane.Replicas) >= v.TargetVoters() {
		return ""
	}
	return v.addLearner(lane, 0, v.chooseNode(lane, 0), "because the lane is under-replicated")
}

// replicateSoleVoter is addMissingReplica for a lane with one voter. It runs in spite of a pause, because a cluster
// that has inherited a pause from a backup would otherwise keep all its records on one disk.
func (v *View) replicateSoleVoter(lane *Lane) string {
	if lane.VoterCount() > 1 || len(lane.Replicas) >= MinReplicationFactor {
		return ""
	}
	return v.addMissingReplica(lane)
}

// chooseNode returns the best node for a new replica of a lane. replacedID is the replica that the
// new replica replaces, or 0 if it is an addition. The choice spreads the lane over as many zones
// as possible, and then prefers the node with the fewest replicas. The result is 0 if no node is
// eligible, or if the best node is still copying records for another new replica.
func (v *View) chooseNode(lane *Lane, replacedID uint64) NodeID {
	nodes := slices.DeleteFunc(v.NodesInState(Active), func(n Node) bool {
		status := v.NodeStatuses[n.ID]
		if status == nil || status.NoNewReplicaReason != "" {
			return true
		}
		// A node that has a replica of the lane is eligible only to rebuild it after a failure.
		existing := lane.ReplicaOn(n.ID)
		return existing != nil && (existing.ID != replacedID || v.ReplicaStatus(lane, existing.ID).Failure == "")
	})
	if len(nodes) == 0 {
		return 0
	}
	best := slices.MinFunc(nodes, func(a, b Node) int {
		return cmp.Or(
			v.zoneSpreadAfterMove(lane, replacedID, b.ID)-v.zoneSpreadAfterMove(lane, replacedID, a.ID),
			v.competingReplicas(lane, a.ID)-v.competingReplicas(lane, b.ID),
			v.replicaCount(a.ID)-v.replicaCount(b.ID))
	}).ID
	for i := range v.Lanes {
		other := &v.Lanes[i]
		if v.isEmpty(other) {
			continue
		}
		c := other.ReplicaOn(best)
		if c != nil && c.Role == RoleLearner && !v.ReplicaStatus(other, c.ID).InSync && v.Leader(other).ID != 0 {
			return 0
		}
	}
	return best
}

// balanceReplicas starts moving a replica if that spreads the lane better over the zones, or evens out the
// replica counts of two nodes. Only one such move runs in the cluster at a time.
func (v *View) balanceReplicas(lane *Lane) string {
	if !v.isStable() || lane.VoterCount() < v.TargetVoters() {
		return ""
	}
	for _, c := range lane.Replicas {
		to := v.chooseNode(lane, c.ID)
		if to == 0 || lane.LeaderPinned && c.Node() == lane.PreferredLeader {
			continue
		}
		switch gain := v.zoneSpreadAfterMove(lane, c.ID, to) - v.zoneSpreadAfterMove(lane, c.ID, c.Node()); {
		case gain > 0:
			return v.addLearner(lane, c.ID, to, "to spread the lane over the zones")
		case gain == 0 && v.competingReplicas(lane, c.Node()) > v.competingReplicas(lane, to)+1:
			return v.addLearner(lane, c.ID, to, "because "+v.NodeName(c.Node())+" has more replicas")
		}
	}
	return ""
}

// isStable reports whether every node is reachable, and every lane has all its voters and is not
// moving.
func (v *View) isStable() bool {
	target := v.TargetVoters()
	return len(v.UnreachableFor) == 0 && !slices.ContainsFunc(v.Lanes, func(l Lane) bool {
		return l.IsMoving() || l.VoterCount() < target
	})
}

// chooseLeader picks a new preferred leader for a data lane whose preferred leader is no longer
// eligible. It picks the eligible node that leads the fewest lanes.
func (v *View) chooseLeader(lane *Lane) string {
	eligible := v.eligibleLeaders(lane)
	if lane.ID == replicate.CatalogLane || lane.IsMoving() || len(eligible) == 0 ||
		slices.Contains(eligible, lane.PreferredLeader) {
		return ""
	}
	lanes, _ := v.leaderCounts()
	lane.PreferredLeader = slices.MinFunc(eligible, func(a, b NodeID) int { return lanes[a] - lanes[b] })
	lane.LeaderPinned = false
	return v.NodeName(lane.PreferredLeader) + " becomes the preferred leader"
}

// eligibleLeaders returns the active nodes that hold a voter of the lane.
func (v *View) eligibleLeaders(lane *Lane) (nodes []NodeID) {
	for _, c := range lane.Replicas {
		if c.Role == RoleVoter && v.Node(c.Node()).State == Active {
			nodes = append(nodes, c.Node())
		}
	}
	return nodes
}

// leaderCounts returns the number of data lanes and the number of shards that each node is the
// preferred leader of. Lanes that an operator has pinned are not counted, so that pinning a lane
// triggers no other move. Retiring lanes are not counted either.
func (v *View) leaderCounts() (lanes, shards map[NodeID]int) {
	lanes, shards = map[NodeID]int{}, map[NodeID]int{}
	for _, lane := range v.DataLanes() {
		if !lane.LeaderPinned && !lane.Retiring {
			lanes[lane.PreferredLeader]++
			shards[lane.PreferredLeader] += v.ShardCounts[lane.ID]
		}
	}
	return lanes, shards
}

// balanceLeaders returns a step that moves the preferred leadership of one lane to a node that
// leads at least two fewer lanes. If there are several such moves, it picks the move that best
// evens out the shard counts. It returns nil if leadership is balanced.
func (v *View) balanceLeaders() (best *Step) {
	if !v.isStable() {
		return nil
	}
	lanes, shards := v.leaderCounts()
	bestGain := 0
	for _, lane := range v.DataLanes() {
		from, load := lane.PreferredLeader, v.ShardCounts[lane.ID]
		for _, to := range v.eligibleLeaders(&lane) {
			gain := load * (shards[from] - shards[to] - load)
			if !lane.LeaderPinned && !lane.Retiring && lanes[from] > lanes[to]+1 && (best == nil || gain > bestGain) {
				lane.PreferredLeader = to
				best = laneStep(lane, fmt.Sprintf("%s becomes the preferred leader, because %s leads more lanes",
					v.NodeName(to), v.NodeName(from)))
				bestGain = gain
			}
		}
	}
	return best
}

// addLanes returns a step that creates lanes, if the cluster has fewer data lanes than cores. It
// first recreates any new lane whose only replica got stuck before the lane became ready.
func (v *View) addLanes() *Step {
	all := v.DataLanes()
	soleVoter := v.soleVoterNode()
	nodes := slices.DeleteFunc(v.NodesInState(Active), func(n Node) bool {
		return v.NodeStatuses[n.ID] == nil || v.NodeStatuses[n.ID].NoNewReplicaReason != "" ||
			soleVoter != 0 && n.ID != soleVoter
	})
	if len(nodes) == 0 {
		return nil
	}
	// Start the lane on the node that leads the most lanes, so that balanceLeaders can choose
	// between moving an old lane and a new lane.
	lanes, _ := v.leaderCounts()
	firstNode := slices.MaxFunc(nodes, func(a, b Node) int { return lanes[a.ID] - lanes[b.ID] })
	for _, lane := range all {
		if !lane.AcceptsShards && v.Leader(&lane).ID == 0 && v.isReplicaStuck(&lane, lane.Replicas[0]) {
			v.bootstrapLane(&lane, replicate.ReplicaID(v.NextRevision, firstNode.ID), true)
			return laneStep(lane, "recreated on "+firstNode.Name)
		}
	}
	canAdd := len(nodes) >= v.TargetVoters() && v.isStable() || soleVoter != 0 && v.areLanesSettled()
	if !canAdd || len(all) >= v.wantedLanes() {
		return nil
	}
	step := new(Step)
	var names []string
	for range min(v.wantedLanes()-len(all), maxBatchLanes) {
		lane := v.Apply(step).newLane()
		v.bootstrapLane(&lane, replicate.ReplicaID(v.NextRevision, firstNode.ID), true)
		step.Lanes = append(step.Lanes, lane)
		names = append(names, lane.Name())
	}
	step.Reason = strings.Join(names, ", ") + ": created on " + firstNode.Name
	return step
}

// bootstrapTermGap is added to the highest known Raft term when a recovery forces a lane to a
// single voter. The lost replicas may have reached terms that no survivor has seen, and the gap is
// large enough to skip those terms.
const bootstrapTermGap = 64

// bootstrapLane forces a configuration in which the replica with the given ID is the lane's only
// voter. If empty is true, the replica starts with an empty log.
func (v *View) bootstrapLane(lane *Lane, id uint64, empty bool) {
	for _, status := range v.NodeStatuses {
		lane.MinTerm = max(lane.MinTerm, status.Replicas[lane.ID].Term)
	}
	if lane.BootstrapRevision != 0 {
		lane.MinTerm += bootstrapTermGap
	}
	lane.Replicas = []Replica{{ID: id, Role: RoleVoter}}
	lane.PreferredLeader = replicate.NodeOf(id)
	lane.LeaderPinned = false
	lane.MembersRevision = v.NextRevision
	lane.BootstrapRevision = v.NextRevision
	lane.BootstrapEmpty = empty
}

// replicaCount returns the number of lanes that have a replica on node.
func (v *View) replicaCount(node NodeID) (n int) {
	for i := range v.Lanes {
		if v.Lanes[i].ReplicaOn(node) != nil {
			n++
		}
	}
	return n
}

// ZonesAfterMove returns the sorted, distinct zones that a lane would occupy if it lost the replica
// replacedID and gained a replica on the given node. A zero ID means that no replica is lost or
// gained, respectively.
func (l *Layout) ZonesAfterMove(lane *Lane, replacedID uint64, node NodeID) []string {
	zones := l.replicaZonesAfterMove(lane, replacedID, node)
	slices.Sort(zones)
	return slices.Compact(zones)
}

// replicaZonesAfterMove is like ZonesAfterMove, but returns the zone of each replica.
func (l *Layout) replicaZonesAfterMove(lane *Lane, replacedID uint64, node NodeID) (zones []string) {
	if node != 0 {
		zones = append(zones, l.Node(node).Zone)
	}
	for _, c := range lane.Replicas {
		if c.ID != replacedID {
			zones = append(zones, l.Node(c.Node()).Zone)
		}
	}
	return zones
}
