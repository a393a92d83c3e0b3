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
	ErrUnknown = errors.New("not found")
	ErrRefused = errors.New("refused")
	// ErrNotNow is an ErrRefused that ends when another node comes or goes.
	ErrNotNow = fmt.Errorf("%w", ErrRefused)
)

func refuse(format string, args ...any) (*Step, error) {
	return nil, fmt.Errorf("%w: %s", ErrRefused, fmt.Sprintf(format, args...))
}

// names lists the nodes of copies.
func (v *View) names(copies []uint64) string {
	var names []string
	for _, id := range copies {
		names = append(names, v.Name(replicate.NodeOf(id)))
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), ", ")
}

// Named returns the newest present node of a name.
func (l *Layout) Named(name string) (Node, error) {
	var names []string
	for _, n := range slices.Backward(l.Present()) {
		if names = append(names, n.Name); n.Name == name {
			return n, nil
		}
	}
	slices.Sort(names)
	return Node{}, fmt.Errorf("node %w: %q; there are %s", ErrUnknown, name, strings.Join(names, ", "))
}

// Found returns the step that bootstraps a one-node cluster with the given lanes and the catalog's lane.
func Found(id string, revision uint64, version int, n Node, lanes []Lane) *Step {
	n.ID, n.State = 1, Active
	v := View{Revision: revision}
	lanes = append(lanes, Lane{ID: replicate.CatalogLane, Anew: true})
	for i := range lanes {
		v.found(&lanes[i], replicate.CopyID(revision, n.ID), lanes[i].Anew)
		lanes[i].Place, lanes[i].Ready = i, true
	}
	return &Step{Layout{ID: id, Nodes: []Node{n}, Lanes: lanes, Version: version}, n.Name + " founds the cluster"}
}

// Admit lets a node in. It takes the place of one with its name that is away.
func (v *View) Admit(n Node) (*Step, error) {
	if i := slices.IndexFunc(v.Nodes, func(o Node) bool { return o.Key == n.Key }); i >= 0 {
		if v.Nodes[i].State == Joining {
			return nil, nil
		}
		return refuse("this key is that of %s, which is %s; join with an empty data directory", v.Nodes[i].Name,
			v.Nodes[i].State)
	}
	if len(v.Present()) >= MaxNodes || len(v.Nodes) == math.MaxUint16 {
		return refuse("the cluster has %d nodes, which is the most; remove one", len(v.Present()))
	}
	n.ID, n.State = NodeID(len(v.Nodes)+1), Joining
	step := nodeStep(n, "is admitted from "+n.Addr)
	old, err := v.Named(n.Name)
	if err != nil {
		return step, nil
	}
	if v.Said[old.ID] != nil {
		return nil, fmt.Errorf("%w: the node %s runs at %s; give the new one another --node-name, or stop that one",
			ErrNotNow, old.Name, old.Addr)
	}
	if _, err := v.Remove(old.Name); err != nil {
		return nil, err
	}
	old.State = Leaving
	step.Nodes, step.Why = append(step.Nodes, old), step.Why+", in the place of the node of that name"
	return step, nil
}

// Drain moves all leadership off a node, and its copies too where other nodes can take them.
func (v *View) Drain(name string) (*Step, error) {
	n, err := v.Named(name)
	if err != nil || n.State != Active {
		return nil, err
	}
	if len(v.In(Active)) < Copies {
		return refuse("%s is one of the last %d active nodes, so its lanes have nowhere to go; let another one join "+
			"first, or undrain one", name, len(v.In(Active)))
	}
	n.State = Draining
	return nodeStep(n, "drains"), nil
}

// Undrain ends the draining or leaving of a node.
func (v *View) Undrain(name string) (*Step, error) {
	n, err := v.Named(name)
	if err != nil || n.State != Draining && n.State != Leaving {
		return nil, err
	}
	if n.Key == "" {
		return refuse("a recovery has given %s up; let it join again with an empty data directory", name)
	}
	n.State = Active
	return nodeStep(n, "is active again"), nil
}

// Remove has a node leave for good. The copies of one that is away are made elsewhere at once.
func (v *View) Remove(name string) (*Step, error) {
	n, err := v.Named(name)
	if err != nil || n.State == Leaving {
		return nil, err
	}
	if !slices.ContainsFunc(v.In(Active), func(o Node) bool { return o.ID != n.ID && v.Said[o.ID] != nil }) {
		return refuse("%s holds the last copy of every lane, and no other active node runs; let one join first", name)
	}
	for _, lane := range v.Lanes {
		if lane.Ready && lane.On(n.ID) != nil && !v.hasMajority(&lane, nil) {
			return nil, fmt.Errorf("%w: %s may hold the last copy of records of %s, which has no majority; bring back two of "+
				"%s, or give them up with `felix cluster recover`", ErrNotNow, name, lane.Name(), v.names(lane.Members().Voters))
		}
	}
	for _, o := range v.In(Active, Draining) {
		if v.Said[o.ID] == nil && v.Said[n.ID] != nil && len(v.Said) <= Copies {
			return refuse("%s is away, so the copies on %s are needed; start or remove %[1]s first", o.Name, name)
		}
	}
	n.State = Leaving
	if len(v.In(Active, Draining)) == Copies {
		return nodeStep(n, "leaves; with two nodes each lane has one voter, and stops when that one does"), nil
	}
	return nodeStep(n, "leaves"), nil
}

// hasMajority reports whether a lane's live copies form a quorum without the given nodes.
func (v *View) hasMajority(lane *Lane, without []NodeID) bool {
	runs := func(id uint64) bool {
		c := v.Copy(lane, id)
		return len(c.Members.Voters) > 0 && c.Failed == "" && !c.Uncertain &&
			!slices.Contains(without, replicate.NodeOf(id))
	}
	most := func(voters []uint64) bool {
		return 2*len(slices.DeleteFunc(slices.Clone(voters), runs)) < len(voters)
	}
	members := v.Longest(lane, false).Members
	return most(members.Voters) && (len(members.Outgoing) == 0 || most(members.Outgoing))
}

// Longest returns the copy with the longest log among those that run, or those that have failed.
func (v *View) Longest(lane *Lane, failed bool) (best CopyStatus) {
	for _, c := range lane.Copies {
		have := v.Copy(lane, c.ID)
		if order := cmp.Or(cmp.Compare(have.Last.Term, best.Last.Term), cmp.Compare(have.Last.Index, best.Last.Index),
			cmp.Compare(best.Lacks, have.Lacks)); order > 0 && have.Last.Index > 0 && failed == (have.Failed != "") {
			best = have
		}
	}
	return best
}

// keepLongest has a lane go on with its longest log, and reports whether there is one. The other copies that run stay
// until that one is whole: they may have older records that it lacks.
func (v *View) keepLongest(lane *Lane) bool {
	best, copies := v.Longest(lane, false), []Copy{}
	if failed := v.Longest(lane, true); failed.Last.Index > best.Last.Index { // its term says nothing
		best = failed
	}
	for _, c := range lane.Copies {
		if c.ID == best.ID {
			copies = append(copies, Copy{ID: c.ID, Role: Voter})
		} else if v.Copy(lane, c.ID).Placed {
			copies = append(copies, Copy{ID: c.ID, Role: Dropped})
		}
	}
	if best.ID != 0 {
		v.found(lane, best.ID, false)
		lane.Copies = copies
	}
	return best.ID != 0
}

// Move has a node lead a lane from now on, and gives it a copy if it has none.
func (v *View) Move(id uint64, name string) (*Step, error) {
	n, err := v.Named(name)
	switch {
	case err != nil:
		return nil, err
	case v.Lane(id) == nil || id == replicate.CatalogLane:
		return nil, fmt.Errorf("lane %w: %d; `felix cluster lanes` lists them", ErrUnknown, id)
	case n.State != Active:
		return refuse("%s is %s; choose an active node, or `felix cluster undrain %[1]s`", name, n.State)
	case v.Said[n.ID] == nil:
		return refuse("%s is away; start it, or choose another node", name)
	case v.Said[n.ID].Closed != "" && v.Lane(id).On(n.ID) == nil:
		return refuse("%s takes no copy, since %s; choose another node", name, v.Said[n.ID].Closed)
	case v.Lane(id).Leader == n.ID && v.Lane(id).Pinned:
		return nil, nil
	}
	lane := *v.Lane(id)
	lane.Leader, lane.Pinned = n.ID, true
	return laneStep(lane, name+" is to lead, as an operator has asked"), nil
}

// Cancel takes back the move of a lane whose new copy is no voter yet.
func (v *View) Cancel(id uint64) (*Step, error) {
	lane := *v.Lane(id)
	lane.Copies = slices.Clone(lane.Copies)
	i := slices.IndexFunc(lane.Copies, func(c Copy) bool { return c.Replaces != 0 })
	if i < 0 {
		return refuse("%s is not moving, so there is nothing to cancel", lane.Name())
	}
	why := v.takeBack(&lane, &lane.Copies[i])
	return laneStep(lane, why), nil
}

// Pause suspends or resumes the starting of automatic moves.
func (v *View) Pause(paused bool) (*Step, error) {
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
	step := &Step{Why: "recovery gives up " + cmp.Or(strings.Join(lost, ", "), "no node")}
	var gone []NodeID
	for _, name := range lost {
		if _, err := v.Named(name); err != nil {
			return nil, err
		}
	}
	for _, n := range v.Present() {
		switch named, runs := slices.Contains(lost, n.Name), v.Said[n.ID] != nil; {
		case named && runs:
			return refuse("%s is not lost, it runs at %s; leave it out", n.Name, n.Addr)
		case named || !runs && (n.State == Joining || n.State == Leaving):
			n.State, n.Key = Leaving, "" // no process can show that key
			step.Nodes, gone = append(step.Nodes, n), append(gone, n.ID)
		case !runs:
			return refuse("%s is away, too, and may have the longest logs; start it, or name it as lost", n.Name)
		}
	}
	for _, lane := range v.Lanes {
		switch opening := func(c Copy) bool { return v.Copy(&lane, c.ID).Opening }; {
		case lane.ID != replicate.CatalogLane && slices.ContainsFunc(lane.Copies, opening):
			return refuse("a copy of %s is being opened; try again in a moment", lane.Name())
		case v.hasMajority(&lane, gone):
			continue
		case lane.ID == replicate.CatalogLane || !v.keepLongest(&lane):
			v.found(&lane, replicate.CopyID(v.Revision, self), true)
			lane.Lives++
		}
		step.Lanes = append(step.Lanes, lane)
	}
	if len(step.Lanes) == 0 {
		return refuse("every lane has its majority, so there is nothing to recover; a node that is gone for good is " +
			"taken out with `felix cluster remove`")
	}
	return step, nil
}
