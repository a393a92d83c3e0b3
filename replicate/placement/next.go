package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"felix/replicate"
)

const (
	// RestoreAfter is how long a node may be away before its copies are made elsewhere.
	RestoreAfter = 5 * time.Minute
	// takeBackAfter is how long the target node of a move may be down before the move is cancelled.
	takeBackAfter = 30 * time.Second
	// joinWithin is how long a node that was admitted may take to be heard.
	joinWithin = time.Hour
)

// Next returns the next step, nil when all is as it should be, or has to be waited for.
func Next(v *View) *Step {
	if s := v.tendNodes(); s != nil {
		return s
	}
	rules := []func(*Lane) string{v.settle, v.promote, v.obey}
	if !v.IsPaused() {
		rules = append(rules, v.repair, v.grow, v.spreadCopies, v.chooseLeader)
	}
	for _, rule := range rules {
		for _, lane := range slices.Backward(v.Lanes) { // the catalog's first
			lane.Copies = slices.Clone(lane.Copies)
			if v.Leader(&lane).ID == 0 {
				continue
			}
			if why := rule(&lane); why != "" {
				return laneStep(lane, why)
			}
		}
	}
	if v.IsPaused() {
		return nil
	}
	return cmp.Or(v.addLane(), v.spreadLeaders())
}

func laneStep(lane Lane, why string) *Step {
	return &Step{Layout{Lanes: []Lane{lane}}, lane.Name() + ": " + why}
}

func nodeStep(n Node, why string) *Step { return &Step{Layout{Nodes: []Node{n}}, n.Name + " " + why} }

// tendNodes follows what nodes say about themselves, and ends their coming and going.
func (v *View) tendNodes() *Step {
	version := 1 << 30
	for _, n := range v.Present() {
		said := v.Said[n.ID]
		switch {
		case n.State == Joining && said != nil:
			n.State = Active
			return nodeStep(n, "has joined")
		case n.State == Joining && v.Away[n.ID] > joinWithin, n.State == Leaving && v.copiesOn(n.ID) == 0:
			n.State = Removed
			return nodeStep(n, "is removed")
		case said != nil && (said.Addr != n.Addr || said.Zone != n.Zone):
			n.Addr, n.Zone = said.Addr, said.Zone
			return nodeStep(n, fmt.Sprintf("is at %s, in zone %q", n.Addr, n.Zone))
		}
		version = min(version, cmp.Or(said, new(Status)).Version)
	}
	if version > v.Version {
		return &Step{Layout{Version: version}, fmt.Sprintf("every node speaks version %d", version)}
	}
	return nil
}

// Each rule either changes a lane and returns the reason, or returns "".

// settle notes that the lane's log has the members that are wanted, or takes back a voter that it cannot get.
func (v *View) settle(lane *Lane) string {
	have := v.Leader(lane).Members
	if lane.Settled == lane.Revision || len(have.Outgoing) > 0 {
		return ""
	}
	if have.Equal(lane.Members()) {
		if slices.ContainsFunc(have.Voters, func(id uint64) bool {
			c := v.Copy(lane, id)
			return c.Whole && !c.Full && !c.Members.Equal(have)
		}) {
			return "" // it would ask the copies that are dropped for their votes
		}
		lane.Copies = slices.DeleteFunc(lane.Copies, func(c Copy) bool { return c.Role == Dropped })
		lane.Settled, lane.Ready = lane.Revision, lane.Ready || len(have.Voters) == Copies
		return "its copies are on " + v.names(have.All())
	}
	stuck := slices.IndexFunc(lane.Copies, func(c Copy) bool {
		return c.Role == Voter && !slices.Contains(have.Voters, c.ID) && v.stuck(lane, c)
	})
	if stuck < 0 || have.Revision < lane.Settled {
		return ""
	}
	for i := range lane.Copies {
		if c := &lane.Copies[i]; slices.Contains(have.Voters, c.ID) {
			c.Role = Voter
		} else if c.Role == Voter {
			c.Role = Learner
		}
	}
	return v.takeBack(lane, &lane.Copies[stuck])
}

// stuck says that nobody should wait for a copy.
func (v *View) stuck(lane *Lane, c Copy) bool {
	said := v.Copy(lane, c.ID)
	return said.Failed != "" || said.Stalled || v.Away[c.Node()] > takeBackAfter || v.Node(c.Node()).State == Leaving
}

func (v *View) takeBack(lane *Lane, c *Copy) string {
	c.Role, c.Replaces, lane.Revision = Dropped, 0, v.Revision
	lane.Pinned = lane.Pinned && lane.Leader != c.Node()
	return "the new copy on " + v.Name(c.Node()) + " is taken back"
}

// promote makes voters of learners that are whole.
func (v *View) promote(lane *Lane) string {
	if lane.Settled < lane.Revision {
		return ""
	}
	alone := len(lane.Members().Voters) == 1
	var whole []*Copy
	for i := range lane.Copies {
		c := &lane.Copies[i]
		// In a small cluster there is no other place for a copy whose node is away.
		waited := c.Replaces == 0 && v.Away[c.Node()] > 0 && v.Node(c.Node()).State != Leaving && len(v.Present()) <= Copies
		switch {
		case c.Role != Learner || waited:
		case v.stuck(lane, *c):
			return v.takeBack(lane, c)
		case !v.Copy(lane, c.ID).Whole:
		case c.Replaces == 0:
			whole = append(whole, c)
		default:
			old := &lane.Copies[slices.IndexFunc(lane.Copies, func(o Copy) bool { return o.ID == c.Replaces })]
			if c.Role, c.Replaces, old.Role, lane.Revision = Voter, 0, Dropped, v.Revision; alone {
				old.Role = Learner
			}
			return fmt.Sprintf("the copy on %s takes the place of that on %s", v.Name(c.Node()), v.Name(old.Node()))
		}
	}
	if !alone || len(whole) < Copies-1 || lane.Moving() {
		return ""
	}
	whole[0].Role, whole[1].Role, lane.Revision = Voter, Voter, v.Revision
	return "it gets three voters"
}

// obey makes a voter of the node that an operator has chosen as leader.
func (v *View) obey(lane *Lane) string {
	have := lane.On(lane.Leader)
	if !lane.Pinned || lane.Moving() || have != nil && have.Role == Voter || v.Node(lane.Leader).State != Active {
		return ""
	}
	return v.replace(lane, v.Makeway(lane, lane.Leader), lane.Leader, "as an operator has asked")
}

// Makeway returns the voter that goes when a lane gets a copy on a node: so that zones are kept, from the fullest node.
func (v *View) Makeway(lane *Lane, node NodeID) uint64 {
	return slices.MaxFunc(lane.Members().Voters, func(a, b uint64) int {
		return cmp.Or(v.zones(lane, a, node)-v.zones(lane, b, node),
			v.copiesOn(replicate.NodeOf(a))-v.copiesOn(replicate.NodeOf(b)))
	})
}

// replace begins to put a copy on a node in the place of a voter, of none for 0. For no node it does nothing.
func (v *View) replace(lane *Lane, voter uint64, node NodeID, why string) string {
	if node == 0 {
		return ""
	}
	if have := lane.On(node); have != nil && have.Role == Learner {
		have.Replaces = voter
	} else {
		lane.Copies = append(lane.Copies, Copy{replicate.CopyID(v.Revision, node), Learner, voter})
		lane.Revision = v.Revision
	}
	return fmt.Sprintf("%s gets a copy, %s", v.Name(node), why)
}

// repair replaces a voter that has failed, or whose node goes or is gone.
func (v *View) repair(lane *Lane) string {
	if lane.Moving() {
		return ""
	}
	members := lane.Members()
	for _, id := range members.Voters {
		n, why := v.Node(replicate.NodeOf(id)), ""
		switch {
		case v.Copy(lane, id).Failed != "":
			why = "has a failed one"
		case n.State != Active:
			why = "is " + string(n.State)
		case v.Away[n.ID] > RestoreAfter && len(v.Away) == 1:
			why = "is away"
		default:
			continue
		}
		to := v.home(lane, id)
		for _, spare := range members.Learners {
			if v.Copy(lane, spare).Whole && v.Node(replicate.NodeOf(spare)).State == Active {
				to = replicate.NodeOf(spare)
			}
		}
		if to != 0 {
			return v.replace(lane, id, to, "since "+n.Name+" "+why)
		}
		if n.State == Leaving && len(members.Voters) == Copies && len(v.In(Joining, Active, Draining)) < Copies {
			return v.shrink(lane)
		}
	}
	return ""
}

// shrink reduces a lane to one voter, since two voters tolerate no failure.
func (v *View) shrink(lane *Lane) string {
	leader := v.Leader(lane).ID
	if v.Node(replicate.NodeOf(leader)).State == Leaving {
		return "" // it hands over first
	}
	for i := range lane.Copies {
		if c := &lane.Copies[i]; c.ID != leader {
			c.Role = Learner
		}
	}
	lane.Revision = v.Revision
	return "fewer than three nodes stay, so it keeps one voter"
}

// grow adds a copy to a lane that has too few.
func (v *View) grow(lane *Lane) string {
	if lane.Moving() || len(lane.Copies) >= Copies {
		return ""
	}
	return v.replace(lane, 0, v.home(lane, 0), "since there are too few")
}

// home returns the best node for a copy in the place of another one; 0 when there is none, or it is filling another.
func (v *View) home(lane *Lane, replaced uint64) NodeID {
	nodes := slices.DeleteFunc(v.In(Active), func(n Node) bool {
		have, said := lane.On(n.ID), v.Said[n.ID]
		return said == nil || said.Closed != "" || have != nil && (have.ID != replaced || v.Copy(lane, have.ID).Failed == "")
	})
	if len(nodes) == 0 {
		return 0
	}
	best := slices.MinFunc(nodes, func(a, b Node) int {
		return cmp.Or(v.zones(lane, replaced, b.ID)-v.zones(lane, replaced, a.ID), v.copiesOn(a.ID)-v.copiesOn(b.ID))
	}).ID
	for i := range v.Lanes {
		other := &v.Lanes[i]
		if c := other.On(best); c != nil && c.Role == Learner && !v.Copy(other, c.ID).Whole && v.Leader(other).ID != 0 {
			return 0
		}
	}
	return best
}

// spreadCopies moves a copy where that adds a zone, or brings two nodes nearer to the same number. One moves at a time.
func (v *View) spreadCopies(lane *Lane) string {
	if !v.calm() || len(lane.Members().Voters) < Copies {
		return ""
	}
	for _, c := range lane.Copies {
		to := v.home(lane, c.ID)
		if to == 0 || lane.Pinned && c.Node() == lane.Leader {
			continue
		}
		switch gain := v.zones(lane, c.ID, to) - v.zones(lane, c.ID, c.Node()); {
		case gain > 0:
			return v.replace(lane, c.ID, to, "for its zone")
		case gain == 0 && v.copiesOn(c.Node()) > v.copiesOn(to)+1:
			return v.replace(lane, c.ID, to, "since "+v.Name(c.Node())+" has more")
		}
	}
	return ""
}

// calm says that every node is there, and nothing moves or grows.
func (v *View) calm() bool {
	return len(v.Away) == 0 && !slices.ContainsFunc(v.Lanes, func(l Lane) bool {
		return l.Moving() || len(l.Members().Voters) < Copies
	})
}

// chooseLeader picks a new preferred leader for a lane whose current one is no longer eligible.
func (v *View) chooseLeader(lane *Lane) string {
	able := v.able(lane)
	if lane.ID == replicate.CatalogLane || lane.Moving() || len(able) == 0 || slices.Contains(able, lane.Leader) {
		return ""
	}
	lanes, _ := v.led()
	lane.Leader, lane.Pinned = slices.MinFunc(able, func(a, b NodeID) int { return lanes[a] - lanes[b] }), false
	return v.Name(lane.Leader) + " is to lead"
}

// able returns the nodes that may be wanted as the leader of a lane.
func (v *View) able(lane *Lane) (nodes []NodeID) {
	for _, c := range lane.Copies {
		if c.Role == Voter && v.Node(c.Node()).State == Active {
			nodes = append(nodes, c.Node())
		}
	}
	return nodes
}

// led counts what each node is to lead. What operators have moved makes nothing else move.
func (v *View) led() (lanes, shards map[NodeID]int) {
	lanes, shards = map[NodeID]int{}, map[NodeID]int{}
	for _, lane := range v.DataLanes() {
		if !lane.Pinned {
			lanes[lane.Leader]++
			shards[lane.Leader] += v.Load[lane.ID]
		}
	}
	return lanes, shards
}

// spreadLeaders gives a lane to a node that leads at least two fewer: the one that evens their shards out most.
func (v *View) spreadLeaders() (best *Step) {
	if !v.calm() {
		return nil
	}
	lanes, shards := v.led()
	most := 0
	for _, lane := range v.DataLanes() {
		from, load := lane.Leader, v.Load[lane.ID]
		for _, to := range v.able(&lane) {
			gain := load * (shards[from] - shards[to] - load)
			if !lane.Pinned && lanes[from] > lanes[to]+1 && (best == nil || gain > most) {
				lane.Leader = to
				best, most = laneStep(lane, v.Name(to)+" is to lead, since "+v.Name(from)+" leads more"), gain
			}
		}
	}
	return best
}

// addLane founds a lane while there are fewer than cores, or founds one again that never got its copies.
func (v *View) addLane() *Step {
	cores, all := 0, v.DataLanes()
	for _, n := range v.In(Active) {
		cores += n.Cores
	}
	nodes := slices.DeleteFunc(v.In(Active), func(n Node) bool { return v.Said[n.ID] == nil || v.Said[n.ID].Closed != "" })
	if len(nodes) == 0 {
		return nil
	}
	// With whoever leads most, so that spreadLeaders has the choice between old lanes and new ones.
	lanes, _ := v.led()
	founder := slices.MaxFunc(nodes, func(a, b Node) int { return lanes[a.ID] - lanes[b.ID] })
	for _, lane := range all {
		if !lane.Ready && v.Leader(&lane).ID == 0 && v.stuck(&lane, lane.Copies[0]) {
			v.found(&lane, replicate.CopyID(v.Revision, founder.ID), true)
			return laneStep(lane, "it is founded again, on "+founder.Name)
		}
	}
	if len(nodes) < Copies || len(all) >= min(cores, maxLanes) || !v.calm() {
		return nil
	}
	last := all[len(all)-1]
	lane := Lane{ID: last.ID + 1, Place: len(all), Seed: last.Seed*0x9e3779b97f4a7c15 + 1}
	v.found(&lane, replicate.CopyID(v.Revision, founder.ID), true)
	return laneStep(lane, "it is founded on "+founder.Name)
}

// termsAhead exceeds the number of terms that a lane can have used unknown to any survivor.
const termsAhead = 64

// found forces a new configuration with one copy as the only voter.
func (v *View) found(lane *Lane, id uint64, anew bool) {
	for _, said := range v.Said {
		lane.Term = max(lane.Term, said.Copies[lane.ID].Term)
	}
	if lane.Founded != 0 {
		lane.Term += termsAhead
	}
	lane.Copies, lane.Leader, lane.Pinned = []Copy{{ID: id, Role: Voter}}, replicate.NodeOf(id), false
	lane.Revision, lane.Founded, lane.Anew = v.Revision, v.Revision, anew
}

func (v *View) copiesOn(node NodeID) (n int) {
	for i := range v.Lanes {
		if v.Lanes[i].On(node) != nil {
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
	for _, c := range lane.Copies {
		if c.ID != replaced {
			zones = append(zones, l.Node(c.Node()).Zone)
		}
	}
	slices.Sort(zones)
	return slices.Compact(zones)
}

func (v *View) zones(lane *Lane, replaced uint64, node NodeID) int {
	return len(v.Zones(lane, replaced, node))
}
