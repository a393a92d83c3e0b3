package placement

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"felix/replicate"
)

// This file is what operators ask for. A command returns its step, nil when all is as asked, or a refusal
// that wraps one of these.
var (
	ErrNotFound = errors.New("not found")
	ErrRejected = errors.New("refused")
	// ErrRetryLater is an ErrRefused that ends when another node comes or goes.
	ErrRetryLater = fmt.Errorf("%w", ErrRejected)
)

func rejectf(format string, args ...any) (*Step, error) {
	return nil, fmt.Errorf("%w: %s", ErrRejected, fmt.Sprintf(format, args...))
}

// nodeNames lists the nodes of copies.
func (v *View) nodeNames(replicas []uint64) string {
	var names []string
	for _, id := range replicas {
		names = append(names, v.NodeName(replicate.NodeOf(id)))
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), ", ")
}

// NodeByName returns the newest present node of a name.
func (l *Layout) NodeByName(name string) (Node, error) {
	var names []string
	for _, n := range slices.Backward(l.CurrentNodes()) {
		if names = append(names, n.Name); n.Name == name {
			return n, nil
		}
	}
	slices.Sort(names)
	return Node{}, fmt.Errorf("node %w: %q; there are %s", ErrNotFound, name, strings.Join(names, ", "))
}

// Bootstrap returns the step that bootstraps a one-node cluster with the given lanes and the catalog's lane.
func Bootstrap(id string, revision uint64, version int, n Node, lanes []Lane) *Step {
	n.ID, n.State = 1, Active
	v := View{Revision: revision}
	lanes = append(lanes, Lane{ID: replicate.CatalogLane, BootstrapEmpty: true})
	for i := range lanes {
		v.bootstrapLane(&lanes[i], replicate.ReplicaID(revision, n.ID), lanes[i].BootstrapEmpty)
		lanes[i].Ordinal, lanes[i].Ready = i, true
	}
	return &Step{Layout{ID: id, Nodes: []Node{n}, Lanes: lanes, Version: version}, n.Name + " founds the cluster"}
}

// Admit lets a node in. It takes the place of one with its name that is away.
func (v *View) Admit(n Node) (*Step, error) {
	if i := slices.IndexFunc(v.Nodes, func(o Node) bool { return o.KeyFingerprint == n.KeyFingerprint }); i >= 0 {
		if v.Nodes[i].State == Joining {
			return nil, nil
		}
		return rejectf("this key is that of %s, which is %s; join with an empty data directory", v.Nodes[i].Name,
			v.Nodes[i].State)
	}
	if len(v.CurrentNodes()) >= MaxNodes || len(v.Nodes) == math.MaxUint16 {
		return rejectf("the cluster has %d nodes, which is the most; remove one", len(v.CurrentNodes()))
	}
	n.ID, n.State = NodeID(len(v.Nodes)+1), Joining
	step := nodeStep(n, "is admitted from "+n.Addr)
	old, err := v.NodeByName(n.Name)
	if err != nil {
		return step, nil
	}
	if v.Statuses[old.ID] != nil {
		return nil, fmt.Errorf("%w: the node %s runs at %s; give the new one another --node-name, or stop that one",
			ErrRetryLater, old.Name, old.Addr)
	}
	if _, err := v.Remove(old.Name); err != nil {
		return nil, err
	}
	old.State = Leaving
	step.Nodes, step.Reason = append(step.Nodes, old), step.Reason+", in the place of the node of that name"
	return step, nil
}

// Drain moves all leadership off a node, and its copies too where other nodes can take them.
func (v *View) Drain(name string) (*Step, error) {
	n, err := v.NodeByName(name)
	if err != nil || n.State != Active {
		return nil, err
	}
	if len(v.NodesIn(Active)) < ReplicationFactor {
		return rejectf("%s is one of the last %d active nodes, so its lanes have nowhere to go; let another one join "+
			"first, or undrain one", name, len(v.NodesIn(Active)))
	}
	n.State = Draining
	return nodeStep(n, "drains"), nil
}

// Undrain ends the draining or leaving of a node.
func (v *View) Undrain(name string) (*Step, error) {
	n, err := v.NodeByName(name)
	if err != nil || n.State != Draining && n.State != Leaving {
		return nil, err
	}
	if n.KeyFingerprint == "" {
		return rejectf("a recovery has given %s up; let it join again with an empty data directory", name)
	}
	n.State = Active
	return nodeStep(n, "is active again"), nil
}

// Remove has a node leave for good. The copies of one that is away are made elsewhere at once.
func (v *View) Remove(name string) (*Step, error) {
	n, err := v.NodeByName(name)
	if err != nil || n.State == Leaving {
		return nil, err
	}
	if !slices.ContainsFunc(v.NodesIn(Active), func(o Node) bool { return o.ID != n.ID && v.Statuses[o.ID] != nil }) {
		return rejectf("%s holds the last copy of every lane, and no other active node runs; let one join first", name)
	}
	for _, lane := range v.Lanes {
		if lane.Ready && lane.ReplicaOn(n.ID) != nil && !v.hasQuorum(&lane, nil) {
			return nil, fmt.Errorf("%w: %s may hold the last copy of records of %s, which has no majority; bring back two of "+
				"%s, or give them up with `felix cluster recover`", ErrRetryLater, name, lane.Name(), v.nodeNames(lane.Members().Voters))
		}
	}
	for _, o := range v.NodesIn(Active, Draining) {
		if v.Statuses[o.ID] == nil && v.Statuses[n.ID] != nil && len(v.Statuses) <= ReplicationFactor {
			return rejectf("%s is away, so the copies on %s are needed; start or remove %[1]s first", o.Name, name)
		}
	}
	n.State = Leaving
	if len(v.NodesIn(Active, Draining)) == ReplicationFactor {
		return nodeStep(n, "leaves; with two nodes each lane has one voter, and stops when that one does"), nil
	}
	return nodeStep(n, "leaves"), nil
}

// hasQuorum reports whether a lane's live copies form a quorum without the given nodes.
func (v *View) hasQuorum(lane *Lane, without []NodeID) bool {
	canVote := func(id uint64) bool {
		c := v.Replica(lane, id)
		return len(c.Members.Voters) > 0 && c.Failure == "" && !c.Uncertain &&
			!slices.Contains(without, replicate.NodeOf(id))
	}
	isQuorum := func(voters []uint64) bool {
		return 2*len(slices.DeleteFunc(slices.Clone(voters), canVote)) < len(voters)
	}
	members := v.LongestLog(lane, false).Members
	return isQuorum(members.Voters) && (len(members.Outgoing) == 0 || isQuorum(members.Outgoing))
}

// LongestLog returns the copy with the longest log among those that run, or those that have failed.
func (v *View) LongestLog(lane *Lane, failed bool) (best ReplicaStatus) {
	for _, c := range lane.Replicas {
		status := v.Replica(lane, c.ID)
		if order := cmp.Or(cmp.Compare(status.Last.Term, best.Last.Term), cmp.Compare(status.Last.Index, best.Last.Index),
			cmp.Compare(best.MissingRecords, status.MissingRecords)); order > 0 && status.Last.Index > 0 && failed == (status.Failure != "") {
			best = status
		}
	}
	return best
}

// bootstrapFromLongestLog has a lane go on with its longest log, and reports whether there is one. The other copies that run stay
// until that one is whole: they may have older records that it lacks.
func (v *View) bootstrapFromLongestLog(lane *Lane) bool {
	best, replicas := v.LongestLog(lane, false), []Replica{}
	if failed := v.LongestLog(lane, true); failed.Last.Index > best.Last.Index { // its term says nothing
		best = failed
	}
	for _, c := range lane.Replicas {
		if c.ID == best.ID {
			replicas = append(replicas, Replica{ID: c.ID, Role: Voter})
		} else if v.Replica(lane, c.ID).Initialized {
			replicas = append(replicas, Replica{ID: c.ID, Role: Dropped})
		}
	}
	if best.ID != 0 {
		v.bootstrapLane(lane, best.ID, false)
		lane.Replicas = replicas
	}
	return best.ID != 0
}

// Move has a node lead a lane from now on, and gives it a copy if it has none.
func (v *View) Move(id uint64, name string) (*Step, error) {
	n, err := v.NodeByName(name)
	switch {
	case err != nil:
		return nil, err
	case v.Lane(id) == nil || id == replicate.CatalogLane:
		return nil, fmt.Errorf("lane %w: %d; `felix cluster lanes` lists them", ErrNotFound, id)
	case n.State != Active:
		return rejectf("%s is %s; choose an active node, or `felix cluster undrain %[1]s`", name, n.State)
	case v.Statuses[n.ID] == nil:
		return rejectf("%s is away; start it, or choose another node", name)
	case v.Statuses[n.ID].NoReplicaReason != "" && v.Lane(id).ReplicaOn(n.ID) == nil:
		return rejectf("%s takes no copy, since %s; choose another node", name, v.Statuses[n.ID].NoReplicaReason)
	case v.Lane(id).Leader == n.ID && v.Lane(id).Pinned:
		return nil, nil
	}
	lane := *v.Lane(id)
	lane.Leader, lane.Pinned = n.ID, true
	return laneStep(lane, name+" is to lead, as an operator has asked"), nil
}

// CancelMove takes back the move of a lane whose new copy is no voter yet.
func (v *View) CancelMove(id uint64) (*Step, error) {
	lane := *v.Lane(id)
	lane.Replicas = slices.Clone(lane.Replicas)
	i := slices.IndexFunc(lane.Replicas, func(c Replica) bool { return c.Replaces != 0 })
	if i < 0 {
		return rejectf("%s is not moving, so there is nothing to cancel", lane.Name())
	}
	reason := v.cancelReplica(&lane, &lane.Replicas[i])
	return laneStep(lane, reason), nil
}

// SetPaused suspends or resumes the starting of automatic moves.
func (v *View) SetPaused(paused bool) (*Step, error) {
	switch {
	case paused == v.IsPaused():
		return nil, nil
	case paused:
		return &Step{Layout{Paused: &paused}, "placement is paused"}, nil
	}
	return &Step{Layout{Paused: &paused}, "placement goes on"}, nil
}

// Recover gives up nodes for good. Each lane that has no majority without them goes on with its longest log, or empty
// where there is none, on the node self. So does the catalog's, if self has no way to it.
func (v *View) Recover(lost []string, self NodeID) (*Step, error) {
	step := &Step{Reason: "recovery gives up " + cmp.Or(strings.Join(lost, ", "), "no node")}
	var gone []NodeID
	for _, name := range lost {
		if _, err := v.NodeByName(name); err != nil {
			return nil, err
		}
	}
	for _, n := range v.CurrentNodes() {
		switch named, reachable := slices.Contains(lost, n.Name), v.Statuses[n.ID] != nil; {
		case named && reachable:
			return rejectf("%s is not lost, it runs at %s; leave it out", n.Name, n.Addr)
		case named || !reachable && (n.State == Joining || n.State == Leaving):
			n.State, n.KeyFingerprint = Leaving, "" // no process can show that key
			step.Nodes, gone = append(step.Nodes, n), append(gone, n.ID)
		case !reachable:
			return rejectf("%s is away, too, and may have the longest logs; start it, or name it as lost", n.Name)
		}
	}
	for _, lane := range v.Lanes {
		switch opening := func(c Replica) bool { return v.Replica(&lane, c.ID).Opening }; {
		case lane.ID != replicate.CatalogLane && slices.ContainsFunc(lane.Replicas, opening):
			return rejectf("a copy of %s is being opened; try again in a moment", lane.Name())
		case v.hasQuorum(&lane, gone):
			continue
		case lane.ID == replicate.CatalogLane || !v.bootstrapFromLongestLog(&lane):
			v.bootstrapLane(&lane, replicate.ReplicaID(v.Revision, self), true)
			lane.OffsetGeneration++
		}
		step.Lanes = append(step.Lanes, lane)
	}
	if len(step.Lanes) == 0 {
		return rejectf("every lane has its majority, so there is nothing to recover; a node that is gone for good is " +
			"taken out with `felix cluster remove`")
	}
	return step, nil
}
