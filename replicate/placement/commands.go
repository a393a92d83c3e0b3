package placement

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"felix/core/compat"
	"felix/replicate"
)

// This file implements the operator commands. A command returns the step that carries it out, or a
// nil step if the layout is already as requested. Its error wraps one of the errors below.

var (
	// ErrNotFound means that a command names an unknown node or lane.
	ErrNotFound = errors.New("not found")
	// ErrRejected means that a command is unsafe or impossible in the current state.
	ErrRejected = errors.New("rejected")
	// ErrRetryLater wraps ErrRejected. It means that the command may succeed after another node has
	// started or stopped.
	ErrRetryLater = fmt.Errorf("%w", ErrRejected)
	// ErrReplicaOpening wraps ErrRejected. It means that the length of a log is unknown until its node
	// has opened it.
	ErrReplicaOpening = fmt.Errorf("%w", ErrRejected)
	// ErrWrongNodes wraps ErrRejected. It means that the nodes named as lost are not the unreachable ones. The
	// view does not show the most recent starts and stops.
	ErrWrongNodes = fmt.Errorf("%w", ErrRejected)
)

// rejectf returns a nil step and an error that wraps ErrRejected.
func rejectf(format string, args ...any) (*Step, error) {
	return nil, fmt.Errorf("%w: %s", ErrRejected, fmt.Sprintf(format, args...))
}

// nodeNames returns the sorted, comma-separated names of the nodes that hold the given replicas.
func (v *View) nodeNames(replicas []uint64) string {
	var names []string
	for _, id := range replicas {
		names = append(names, v.NodeName(replicate.NodeOf(id)))
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), ", ")
}

// NodeByName returns the most recently admitted node with the given name, ignoring removed nodes.
// If there is none, the error wraps ErrNotFound and lists the valid names.
func (l *Layout) NodeByName(name string) (Node, error) {
	var names []string
	for _, n := range slices.Backward(l.CurrentNodes()) {
		if n.Name == name {
			return n, nil
		}
		names = append(names, n.Name)
	}
	slices.Sort(names)
	return Node{}, fmt.Errorf("node %w: %q; the nodes are %s",
		ErrNotFound, name, strings.Join(names, ", "))
}

// Bootstrap returns the step that creates the cluster with the given ID. The cluster has n as its
// only node, and the given data lanes plus the catalog's lane. revision is the catalog revision of
// the step, and version is the cluster version. Bootstrap takes ownership of lanes.
func Bootstrap(id string, revision uint64, version compat.Version, n Node, lanes []Lane) *Step {
	n.ID, n.State = 1, Active
	v := View{NextRevision: revision}
	lanes = append(lanes, Lane{ID: replicate.CatalogLane, BootstrapEmpty: true})
	for i := range lanes {
		v.bootstrapLane(&lanes[i], replicate.ReplicaID(revision, n.ID), lanes[i].BootstrapEmpty)
		lanes[i].CoreOrdinal = i
		lanes[i].AcceptsShards = true
	}
	layout := Layout{ClusterID: id, Nodes: []Node{n}, Lanes: lanes, ActiveVersion: version}
	return &Step{layout, n.Name + " bootstraps the cluster"}
}

// AdmitNode adds n to the cluster in state Joining and assigns its ID. If an unreachable node has the
// same name, n replaces it. Admitting a node again while it is still joining has no effect.
func (v *View) AdmitNode(n Node) (*Step, error) {
	hasSameKey := func(o Node) bool { return o.KeyFingerprint == n.KeyFingerprint }
	if i := slices.IndexFunc(v.Nodes, hasSameKey); i >= 0 {
		if v.Nodes[i].State == Joining {
			return nil, nil
		}
		return rejectf("the key already belongs to node %s, which is %s; join with an empty data directory",
			v.Nodes[i].Name, v.Nodes[i].State)
	}
	if len(v.CurrentNodes()) >= MaxNodes || len(v.Nodes) == maxNodesEver {
		return rejectf("the cluster has reached its limit of %d nodes; remove a node first",
			len(v.CurrentNodes()))
	}
	n.ID, n.State = NodeID(len(v.Nodes)+1), Joining
	step := nodeStep(n, "is admitted from "+n.Addr)
	old, err := v.NodeByName(n.Name)
	if err != nil {
		return step, nil
	}
	if v.NodeStatuses[old.ID] != nil {
		return nil, fmt.Errorf("%w: node %s is already running at %s; stop it, or give the new node "+
			"a different --node-name", ErrRetryLater, old.Name, old.Addr)
	}
	if _, err := v.RemoveNode(old.Name); err != nil {
		return nil, err
	}
	old.State = Leaving
	step.Nodes = append(step.Nodes, old)
	step.Reason += ", replacing the previous node with that name"
	return step, nil
}

// DrainNode marks a node as draining. Placement then moves all leadership off the node, and also each
// replica for which another node is available.
func (v *View) DrainNode(name string) (*Step, error) {
	n, err := v.NodeByName(name)
	if err != nil || n.State != Active {
		return nil, err
	}
	if len(v.NodesInState(Active)) < MinReplicationFactor {
		return rejectf("%s is one of the last %d active nodes, so its lanes cannot be moved; "+
			"add or undrain another node first", name, len(v.NodesInState(Active)))
	}
	n.State = Draining
	return nodeStep(n, "is draining"), nil
}

// UndrainNode makes a draining or leaving node active again.
func (v *View) UndrainNode(name string) (*Step, error) {
	n, err := v.NodeByName(name)
	if err != nil || n.State != Draining && n.State != Leaving {
		return nil, err
	}
	if n.KeyFingerprint == "" {
		return rejectf("a recovery declared %s lost; let it join again with an empty data directory", name)
	}
	n.State = Active
	return nodeStep(n, "is active again"), nil
}

// RemoveNode marks a node as leaving. Placement then moves its replicas to other nodes, without waiting
// for ReplaceUnreachableAfter if the node is unreachable, and finally removes the node. The command is
// rejected if it could lose data or a quorum.
func (v *View) RemoveNode(name string) (*Step, error) {
	n, err := v.NodeByName(name)
	if err != nil || n.State == Leaving {
		return nil, err
	}
	isOtherReachable := func(o Node) bool { return o.ID != n.ID && v.NodeStatuses[o.ID] != nil }
	if !slices.ContainsFunc(v.NodesInState(Active), isOtherReachable) {
		return rejectf("%s holds the last replica of every lane, and no other active node is running; "+
			"add a node first", name)
	}
	for _, lane := range v.Lanes {
		if lane.AcceptsShards && lane.ReplicaOn(n.ID) != nil && !v.hasQuorum(&lane, nil) {
			return nil, fmt.Errorf("%w: %s may hold the last replica of records in %s, which has no quorum; "+
				"start a majority of %s, or declare them lost with `felix cluster recover`",
				ErrRetryLater, name, lane.Name(), v.nodeNames(lane.Members().Voters))
		}
	}
	for _, o := range v.NodesInState(Active, Draining) {
		if v.NodeStatuses[o.ID] == nil && v.NodeStatuses[n.ID] != nil && len(v.NodeStatuses) <= v.TargetVoters() {
			return rejectf("%s is unreachable, so the replicas on %s are needed; start or remove %[1]s first",
				o.Name, name)
		}
	}
	n.State = Leaving
	nodes := len(v.NodesInState(Active, Draining))
	if nodes == MaxReplicationFactor && v.TargetVoters() == MaxReplicationFactor {
		return nodeStep(n, "is leaving; with four nodes each lane has three voters, "+
			"and tolerates only one failure"), nil
	}
	if nodes == MinReplicationFactor {
		return nodeStep(n, "is leaving; with two nodes each lane has one voter, "+
			"and is unavailable while that voter is down"), nil
	}
	return nodeStep(n, "is leaving"), nil
}

// hasQuorum reports whether the replicas of a lane that are able to vote form a quorum, not counting
// the replicas on the excluded nodes.
func (v *View) hasQuorum(lane *Lane, excluded []NodeID) bool {
	canVote := func(id uint64) bool {
		c := v.ReplicaStatus(lane, id)
		return len(c.Members.Voters) > 0 && c.Failure == "" && !c.TailUncertain &&
			!slices.Contains(excluded, replicate.NodeOf(id))
	}
	isQuorum := func(voters []uint64) bool {
		return 2*len(slices.DeleteFunc(slices.Clone(voters), canVote)) < len(voters)
	}
	members := v.LongestLog(lane, false).Members
	return isQuorum(members.Voters) && (len(members.OutgoingVoters) == 0 || isQuorum(members.OutgoingVoters))
}

// LongestLog returns the status of the lane's replica with the most up-to-date log. If amongFailed
// is true, it considers only failed replicas, and otherwise only running replicas. A tie goes to
// the replica with the fewest missing records. The result has ID 0 if no such replica has any
// entry.
func (v *View) LongestLog(lane *Lane, amongFailed bool) (best ReplicaStatus) {
	for _, c := range lane.Replicas {
		status := v.ReplicaStatus(lane, c.ID)
		order := cmp.Or(
			cmp.Compare(status.LastEntry.Term, best.LastEntry.Term),
			cmp.Compare(status.LastEntry.Index, best.LastEntry.Index),
			cmp.Compare(best.MissingRecords, status.MissingRecords))
		if order > 0 && status.LastEntry.Index > 0 && amongFailed == (status.Failure != "") {
			best = status
		}
	}
	return best
}

// bootstrapFromLongestLog makes the replica with the longest log the only voter of a lane. It
// returns false if no replica has a log. The other running replicas stay in the layout with
// RoleLeaving until the new voter is in sync, because they may have older records that it lacks.
func (v *View) bootstrapFromLongestLog(lane *Lane) bool {
	best := v.LongestLog(lane, false)
	var replicas []Replica
	// The term of a failed replica is not reliable, so only the indexes are compared.
	if failed := v.LongestLog(lane, true); failed.LastEntry.Index > best.LastEntry.Index {
		best = failed
	}
	// The files of a replaced replica are the last resort. A log that ends at index 1 has no records, or is unreadable.
	if end := best.LastEntry.Index; end <= 1 {
		for _, c := range lane.Replicas {
			if status := v.ReplicaStatus(lane, c.ID); status.ReplacedLogEnd > end {
				best, end = status, status.ReplacedLogEnd
			}
		}
	}
	for _, c := range lane.Replicas {
		if c.ID == best.ID {
			replicas = append(replicas, Replica{ID: c.ID, Role: RoleVoter})
		} else if v.ReplicaStatus(lane, c.ID).Initialized {
			replicas = append(replicas, Replica{ID: c.ID, Role: RoleLeaving})
		}
	}
	if best.ID != 0 {
		v.bootstrapLane(lane, best.ID, false)
		lane.Replicas = replicas
	}
	return best.ID != 0
}

// PinLeader pins the leadership of a data lane to the named node. If that node has no replica of the
// lane, placement first creates one there.
func (v *View) PinLeader(id uint64, name string) (*Step, error) {
	n, err := v.NodeByName(name)
	switch {
	case err != nil:
		return nil, err
	case v.Lane(id) == nil || id == replicate.CatalogLane:
		return nil, fmt.Errorf("lane %w: %d; `felix cluster lanes ls` lists them", ErrNotFound, id)
	case n.State != Active:
		return rejectf("%s is %s; choose an active node, or run `felix cluster undrain %[1]s`", name, n.State)
	case v.NodeStatuses[n.ID] == nil:
		return rejectf("%s is unreachable; start it, or choose another node", name)
	case v.NodeStatuses[n.ID].NoNewReplicaReason != "" && v.Lane(id).ReplicaOn(n.ID) == nil:
		return rejectf("%s accepts no new replica because %s; choose another node",
			name, v.NodeStatuses[n.ID].NoNewReplicaReason)
	case v.Lane(id).PreferredLeader == n.ID && v.Lane(id).LeaderPinned:
		return nil, nil
	}
	lane := *v.Lane(id)
	lane.PreferredLeader, lane.LeaderPinned = n.ID, true
	return laneStep(lane, name+" becomes the preferred leader, as requested by an operator"), nil
}

// SetPaused pauses or resumes automatic placement. While placement is paused no automatic move
// starts, but moves in progress finish, and a lane with one voter still grows to three.
func (v *View) SetPaused(paused bool) (*Step, error) {
	switch {
	case paused == v.IsPaused():
		return nil, nil
	case paused:
		return &Step{Layout{Paused: &paused}, "placement is paused"}, nil
	}
	return &Step{Layout{Paused: &paused}, "placement is resumed"}, nil
}

// Recover declares the named nodes permanently lost, and forces a new configuration on each lane
// that has no quorum without them. This can lose acknowledged records.
//
// A data lane continues from its longest surviving log. If no log survives, the lane restarts empty
// on the initiator, the node that runs the recovery. The catalog's lane always restarts empty on that node, because
// every node also has the catalog in its own journal.
func (v *View) Recover(lost []string, initiator NodeID) (*Step, error) {
	step := &Step{Reason: "recovery declares lost: " + cmp.Or(strings.Join(lost, ", "), "no node")}
	var lostIDs []NodeID
	for _, name := range lost {
		if _, err := v.NodeByName(name); err != nil {
			return nil, err
		}
	}
	for _, n := range v.CurrentNodes() {
		named := slices.Contains(lost, n.Name)
		reachable := v.NodeStatuses[n.ID] != nil
		switch {
		case named && reachable:
			return nil, fmt.Errorf("%w: %s is not lost, it is running at %s; omit it from the lost nodes",
				ErrWrongNodes, n.Name, n.Addr)
		case named || !reachable && (n.State == Joining || n.State == Leaving):
			n.State = Leaving
			n.KeyFingerprint = "" // the node can never authenticate again
			step.Nodes = append(step.Nodes, n)
			lostIDs = append(lostIDs, n.ID)
		case !reachable:
			return nil, fmt.Errorf("%w: %s is also unreachable and may have the longest logs; start it, or name it as lost",
				ErrWrongNodes, n.Name)
		}
	}
	for _, lane := range v.Lanes {
		isOpening := func(c Replica) bool { return v.ReplicaStatus(&lane, c.ID).Opening }
		switch {
		case lane.ID != replicate.CatalogLane && slices.ContainsFunc(lane.Replicas, isOpening):
			return nil, fmt.Errorf("%w: a replica of %s is being opened; try again in a moment",
				ErrReplicaOpening, lane.Name())
		case v.hasQuorum(&lane, lostIDs):
			continue
		case lane.ID == replicate.CatalogLane || !v.bootstrapFromLongestLog(&lane):
			v.bootstrapLane(&lane, replicate.ReplicaID(v.NextRevision, initiator), true)
			lane.OffsetGeneration = v.MaxOffsetGeneration() + 1
		}
		step.Lanes = append(step.Lanes, lane)
	}
	if len(step.Lanes) == 0 {
		return rejectf("every lane has a quorum, so there is nothing to recover; " +
			"to remove a node that is permanently lost, run `felix cluster nodes rm`")
	}
	return step, nil
}
