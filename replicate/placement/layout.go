package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"felix/replicate"
	"felix/wal"
)

// NodeID names a node.
type NodeID = replicate.NodeID

const (
	MaxNodes = 64
	maxLanes = 256
	// Copies is the replication factor of a lane, given enough nodes.
	Copies = 3
)

// A State is where a node is in its life.
type State string

const (
	Joining  State = "joining" // admitted, and never heard from
	Active   State = "active"
	Draining State = "draining" // it leads nothing, and keeps only copies that have nowhere to go
	Leaving  State = "leaving"  // it is removed once it has no copy
	Removed  State = "removed"
)

// A Node is a broker of the cluster.
type Node struct {
	ID    NodeID
	Name  string
	Key   string // fingerprint of its public key
	Addr  string // for peers; a hint
	Zone  string `json:",omitempty"`
	Cores int
	State State
}

// A Role is the desired raft role of a copy.
type Role string

const (
	Voter   Role = "voter"
	Learner Role = "learner"
	Dropped Role = "leaving"
)

// A Copy is one replica of a lane.
type Copy struct {
	ID       uint64 // replicate.CopyID
	Role     Role
	Replaces uint64 `json:",omitempty"` // the voter whose place a learner takes once it is whole
}

// Node returns who has the copy.
func (c Copy) Node() NodeID { return replicate.NodeOf(c.ID) }

// A Lane is the desired placement of one lane.
type Lane struct {
	ID     uint64
	Place  int    // in the deal to the cores
	Seed   uint64 // of the hashes in its folds
	Copies []Copy // by id
	Leader NodeID `json:",omitempty"`
	Pinned bool   `json:",omitempty"` // an operator has chosen Leader
	Ready  bool   `json:",omitempty"` // new shards may go here

	// Revision is that of Copies, Settled the newest one that the lane's log is known to have followed.
	Revision, Settled uint64

	// Founded is the revision at which the only copy was told to go on by itself, in Term at least: with what it has, or
	// Anew. Its shards then begin the life of their offsets that Lives says.
	Founded uint64
	Term    wal.Term `json:",omitempty"`
	Anew    bool     `json:",omitempty"`
	Lives   int      `json:",omitempty"`
}

// Name names the lane to people.
func (l *Lane) Name() string {
	if l.ID == replicate.CatalogLane {
		return "the catalog's lane"
	}
	return fmt.Sprintf("lane %d", l.ID)
}

// On returns the newest copy on a node, which is the one that it runs; nil when it has none.
func (l *Lane) On(node NodeID) *Copy {
	for i, c := range slices.Backward(l.Copies) {
		if c.Node() == node {
			return &l.Copies[i]
		}
	}
	return nil
}

// Members returns the raft configuration that the lane should have.
func (l *Lane) Members() replicate.Members {
	m := replicate.Members{Revision: l.Revision}
	for _, c := range l.Copies {
		if c.Role == Voter {
			m.Voters = append(m.Voters, c.ID)
		} else if c.Role == Learner {
			m.Learners = append(m.Learners, c.ID)
		}
	}
	return m
}

// Moving reports whether a change of its copies is under way.
func (l *Lane) Moving() bool {
	return l.Settled < l.Revision || slices.ContainsFunc(l.Copies, func(c Copy) bool { return c.Replaces != 0 })
}

// A Layout is the nodes and lanes of a cluster. It is never changed: With makes the next one.
type Layout struct {
	ID      string `json:",omitempty"` // of the cluster
	Nodes   []Node `json:",omitempty"` // by id, which is the place here plus one
	Lanes   []Lane `json:",omitempty"` // by id
	Paused  *bool  `json:",omitempty"`
	Version int    `json:",omitempty"` // that every node speaks
	Secrets []byte `json:",omitempty"` // sealed: what tokens are signed with
	Audited uint64 `json:",omitempty"` // revision up to which the audit stream has the events of the catalog
}

// A Step is one change: the nodes, lanes and fields that it names take the place of those in the layout.
type Step struct {
	Layout
	Why string `json:",omitempty"`
}

// With returns the layout after a step. l may be nil.
func (l *Layout) With(s *Step) *Layout {
	next := *cmp.Or(l, new(Layout))
	next.ID, next.Paused = cmp.Or(s.ID, next.ID), cmp.Or(s.Paused, next.Paused)
	next.Version, next.Audited = max(s.Version, next.Version), max(s.Audited, next.Audited)
	if s.Secrets != nil {
		next.Secrets = s.Secrets
	}
	next.Nodes = merge(s.Nodes, next.Nodes, func(a, b Node) int { return cmp.Compare(a.ID, b.ID) })
	next.Lanes = merge(s.Lanes, next.Lanes, func(a, b Lane) int { return cmp.Compare(a.ID, b.ID) })
	return &next
}

// merge returns both lists in order; of two that are equal, the newer one.
func merge[T any](newer, older []T, compare func(a, b T) int) []T {
	all := slices.Concat(newer, older)
	slices.SortStableFunc(all, compare)
	return slices.CompactFunc(all, func(a, b T) bool { return compare(a, b) == 0 })
}

// IsPaused reports whether nothing begins to move by itself.
func (l *Layout) IsPaused() bool { return l.Paused != nil && *l.Paused }

// Node returns the node of an id, nil for one that the layout does not have.
func (l *Layout) Node(id NodeID) *Node {
	if id == 0 || int(id) > len(l.Nodes) {
		return nil
	}
	return &l.Nodes[id-1]
}

// Name returns the name of a node, or "" for an unknown one.
func (l *Layout) Name(id NodeID) string { return cmp.Or(l.Node(id), new(Node)).Name }

// Lane returns the lane of an id, nil when there is none.
func (l *Layout) Lane(id uint64) *Lane {
	if i, ok := slices.BinarySearchFunc(l.Lanes, id, func(a Lane, id uint64) int { return cmp.Compare(a.ID, id) }); ok {
		return &l.Lanes[i]
	}
	return nil
}

// DataLanes returns all but the catalog's.
func (l *Layout) DataLanes() []Lane { return l.Lanes[:len(l.Lanes)-1] }

// In returns the nodes in one of the states.
func (l *Layout) In(states ...State) []Node {
	nodes := make([]Node, 0, len(l.Nodes))
	for _, n := range l.Nodes {
		if slices.Contains(states, n.State) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// Present returns the nodes that may connect.
func (l *Layout) Present() []Node { return l.In(Joining, Active, Draining, Leaving) }

// Spread chooses the lanes of a new stream's shards: leaders in turn, the one with the fewest shards first, and the
// lanes of each in turn. load has the shards of each lane.
func (l *Layout) Spread(shards int, load map[uint64]int) []uint64 {
	ready := slices.DeleteFunc(slices.Clone(l.DataLanes()), func(lane Lane) bool { return !lane.Ready })
	led, ofLeader, ofLane := map[NodeID]int{}, map[NodeID]int{}, map[uint64]int{}
	for _, lane := range ready {
		led[lane.Leader] += load[lane.ID]
	}
	chosen := make([]uint64, shards)
	for i := range chosen {
		best := slices.MinFunc(ready, func(a, b Lane) int {
			return cmp.Or(ofLeader[a.Leader]-ofLeader[b.Leader], led[a.Leader]-led[b.Leader], ofLane[a.ID]-ofLane[b.ID],
				load[a.ID]-load[b.ID])
		})
		chosen[i] = best.ID
		ofLeader[best.Leader]++
		ofLane[best.ID]++
	}
	return chosen
}

// A Status is what a node says about itself.
type Status struct {
	Revision uint64 // of its catalog
	Version  int
	Addr     string
	Zone     string   `json:",omitempty"`
	Clients  []string `json:",omitempty"` // addresses: the shared port, then those of the listening cores
	// Shy is the reason why the node should not lead; empty if it may.
	Shy string `json:",omitempty"`
	// Closed says why it should get no copy; empty when it may.
	Closed  string `json:",omitempty"`
	Trusted bool   `json:",omitempty"` // its clock agrees with those of a majority

	Copies map[uint64]CopyStatus // by lane
}

// A CopyStatus is what a node says about its copy of a lane.
type CopyStatus struct {
	replicate.CopyStatus
	Full    bool   `json:",omitempty"` // its disk is
	Failed  string `json:",omitempty"` // why it takes no part
	Opening bool   `json:",omitempty"` // nothing else is known of it yet
	Stalled bool   `json:",omitempty"` // it is not whole, and has got nothing for minutes
	Lacks   uint64 `json:",omitempty"` // records
}

// A View is a layout with what is known of its nodes at one moment.
type View struct {
	*Layout
	Revision uint64                   // that a step gets
	Said     map[NodeID]*Status       // by those who are there
	Away     map[NodeID]time.Duration // of the others
	Load     map[uint64]int           // shards by lane
}

// Copy returns what the node of a copy says about it; nothing when it is away, or does not run it.
func (v *View) Copy(lane *Lane, id uint64) CopyStatus {
	if said := v.Said[replicate.NodeOf(id)]; said != nil && said.Copies[lane.ID].ID == id {
		return said.Copies[lane.ID]
	}
	return CopyStatus{}
}

// Leader returns the copy that serves a lane. Its ID is 0 when there is none.
func (v *View) Leader(lane *Lane) (leader CopyStatus) {
	for _, said := range v.Said {
		if c := said.Copies[lane.ID]; c.Serving && c.Term > leader.Term && c.Term >= lane.Term {
			leader = c
		}
	}
	return leader
}
