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
	// ReplicationFactor is the replication factor of a lane, given enough nodes.
	ReplicationFactor = 3
)

// A NodeState is where a node is in its life.
type NodeState string

const (
	Joining  NodeState = "joining" // admitted, and never heard from
	Active   NodeState = "active"
	Draining NodeState = "draining" // it leads nothing, and keeps only copies that have nowhere to go
	Leaving  NodeState = "leaving"  // it is removed once it has no copy
	Removed  NodeState = "removed"
)

// A Node is a broker of the cluster.
type Node struct {
	ID             NodeID    `json:"id"`
	Name           string    `json:"name"`
	KeyFingerprint string    `json:"key_fingerprint"` // fingerprint of its public key
	Addr           string    `json:"addr"`            // for peers; a hint
	Zone           string    `json:"zone,omitempty"`
	Cores          int       `json:"cores"`
	State          NodeState `json:"state"`
}

// A Role is the desired raft role of a copy.
type Role string

const (
	Voter   Role = "voter"
	Learner Role = "learner"
	Dropped Role = "leaving"
)

// A Replica is one replica of a lane.
type Replica struct {
	ID       uint64 `json:"id"` // replicate.ReplicaID
	Role     Role   `json:"role"`
	Replaces uint64 `json:"replaces,omitempty"` // the voter whose place a learner takes once it is whole
}

// Node returns who has the copy.
func (c Replica) Node() NodeID { return replicate.NodeOf(c.ID) }

// A Lane is the desired placement of one lane.
type Lane struct {
	ID       uint64    `json:"id"`
	Ordinal  int       `json:"ordinal"`   // in the deal to the cores
	HashSeed uint64    `json:"hash_seed"` // of the hashes in its folds
	Replicas []Replica `json:"replicas"`  // by id
	Leader   NodeID    `json:"leader,omitempty"`
	Pinned   bool      `json:"pinned,omitempty"` // an operator has chosen Leader
	Ready    bool      `json:"ready,omitempty"`  // new shards may go here

	// Revision is that of Copies, Settled the newest one that the lane's log is known to have followed.
	Revision        uint64 `json:"revision"`
	AppliedRevision uint64 `json:"applied_revision"`

	// BootstrapRevision is the revision at which the only copy was told to go on by itself, in Term at least: with what it has, or
	// Anew. Its shards then begin the life of their offsets that Lives says.
	BootstrapRevision uint64   `json:"bootstrap_revision"`
	MinTerm           wal.Term `json:"min_term,omitempty"`
	BootstrapEmpty    bool     `json:"bootstrap_empty,omitempty"`
	OffsetGeneration  int      `json:"offset_generation,omitempty"`
}

// Name names the lane to people.
func (l *Lane) Name() string {
	if l.ID == replicate.CatalogLane {
		return "the catalog's lane"
	}
	return fmt.Sprintf("lane %d", l.ID)
}

// ReplicaOn returns the newest copy on a node, which is the one that it runs; nil when it has none.
func (l *Lane) ReplicaOn(node NodeID) *Replica {
	for i, c := range slices.Backward(l.Replicas) {
		if c.Node() == node {
			return &l.Replicas[i]
		}
	}
	return nil
}

// Members returns the raft configuration that the lane should have.
func (l *Lane) Members() replicate.Members {
	m := replicate.Members{Revision: l.Revision}
	for _, c := range l.Replicas {
		if c.Role == Voter {
			m.Voters = append(m.Voters, c.ID)
		} else if c.Role == Learner {
			m.Learners = append(m.Learners, c.ID)
		}
	}
	return m
}

// IsMoving reports whether a change of its copies is under way.
func (l *Lane) IsMoving() bool {
	return l.AppliedRevision < l.Revision || slices.ContainsFunc(l.Replicas, func(c Replica) bool { return c.Replaces != 0 })
}

// A Layout is the nodes and lanes of a cluster. It is never changed: With makes the next one.
type Layout struct {
	ID              string `json:"id,omitempty"`    // of the cluster
	Nodes           []Node `json:"nodes,omitempty"` // by id, which is the place here plus one
	Lanes           []Lane `json:"lanes,omitempty"` // by id
	Paused          *bool  `json:"paused,omitempty"`
	Version         int    `json:"version,omitempty"`          // that every node speaks
	Secrets         []byte `json:"secrets,omitempty"`          // sealed: what tokens are signed with
	AuditedRevision uint64 `json:"audited_revision,omitempty"` // revision up to which the audit stream has the events of the catalog
}

// A Step is one change: the nodes, lanes and fields that it names take the place of those in the layout.
type Step struct {
	Layout
	Reason string `json:"reason,omitempty"`
}

// Apply returns the layout after a step. l may be nil.
func (l *Layout) Apply(s *Step) *Layout {
	next := *cmp.Or(l, new(Layout))
	next.ID, next.Paused = cmp.Or(s.ID, next.ID), cmp.Or(s.Paused, next.Paused)
	next.Version, next.AuditedRevision = max(s.Version, next.Version), max(s.AuditedRevision, next.AuditedRevision)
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

// NodeName returns the name of a node, or "" for an unknown one.
func (l *Layout) NodeName(id NodeID) string { return cmp.Or(l.Node(id), new(Node)).Name }

// Lane returns the lane of an id, nil when there is none.
func (l *Layout) Lane(id uint64) *Lane {
	if i, ok := slices.BinarySearchFunc(l.Lanes, id, func(a Lane, id uint64) int { return cmp.Compare(a.ID, id) }); ok {
		return &l.Lanes[i]
	}
	return nil
}

// DataLanes returns all but the catalog's.
func (l *Layout) DataLanes() []Lane { return l.Lanes[:len(l.Lanes)-1] }

// NodesIn returns the nodes in one of the states.
func (l *Layout) NodesIn(states ...NodeState) []Node {
	nodes := make([]Node, 0, len(l.Nodes))
	for _, n := range l.Nodes {
		if slices.Contains(states, n.State) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// CurrentNodes returns the nodes that may connect.
func (l *Layout) CurrentNodes() []Node { return l.NodesIn(Joining, Active, Draining, Leaving) }

// AssignShards chooses the lanes of a new stream's shards: leaders in turn, the one with the fewest shards first, and the
// lanes of each in turn. load has the shards of each lane.
func (l *Layout) AssignShards(shards int, load map[uint64]int) []uint64 {
	ready := slices.DeleteFunc(slices.Clone(l.DataLanes()), func(lane Lane) bool { return !lane.Ready })
	shardsByLeader, newByLeader, newByLane := map[NodeID]int{}, map[NodeID]int{}, map[uint64]int{}
	for _, lane := range ready {
		shardsByLeader[lane.Leader] += load[lane.ID]
	}
	chosen := make([]uint64, shards)
	for i := range chosen {
		best := slices.MinFunc(ready, func(a, b Lane) int {
			return cmp.Or(newByLeader[a.Leader]-newByLeader[b.Leader], shardsByLeader[a.Leader]-shardsByLeader[b.Leader], newByLane[a.ID]-newByLane[b.ID],
				load[a.ID]-load[b.ID])
		})
		chosen[i] = best.ID
		newByLeader[best.Leader]++
		newByLane[best.ID]++
	}
	return chosen
}

// A NodeStatus is what a node says about itself.
type NodeStatus struct {
	Revision    uint64   `json:"revision"` // of its catalog
	Version     int      `json:"version"`
	Addr        string   `json:"addr"`
	Zone        string   `json:"zone,omitempty"`
	ClientAddrs []string `json:"client_addrs,omitempty"` // addresses: the shared port, then those of the listening cores
	// NoLeadReason is the reason why the node should not lead; empty if it may.
	NoLeadReason string `json:"no_lead_reason,omitempty"`
	// NoReplicaReason says why it should get no copy; empty when it may.
	NoReplicaReason string `json:"no_replica_reason,omitempty"`
	ClockTrusted    bool   `json:"clock_trusted,omitempty"` // its clock agrees with those of a majority

	Replicas map[uint64]ReplicaStatus `json:"replicas"` // by lane
}

// A ReplicaStatus is what a node says about its copy of a lane.
type ReplicaStatus struct {
	replicate.ReplicaStatus
	DiskFull       bool   `json:"disk_full,omitempty"`       // its disk is
	Failure        string `json:"failure,omitempty"`         // why it takes no part
	Opening        bool   `json:"opening,omitempty"`         // nothing else is known of it yet
	Stalled        bool   `json:"stalled,omitempty"`         // it is not whole, and has got nothing for minutes
	MissingRecords uint64 `json:"missing_records,omitempty"` // records
}

// A View is a layout with what is known of its nodes at one moment.
type View struct {
	*Layout
	Revision    uint64                   // that a step gets
	Statuses    map[NodeID]*NodeStatus   // by those who are there
	Unreachable map[NodeID]time.Duration // of the others
	ShardCounts map[uint64]int           // shards by lane
}

// Replica returns what the node of a copy says about it; nothing when it is away, or does not run it.
func (v *View) Replica(lane *Lane, id uint64) ReplicaStatus {
	if status := v.Statuses[replicate.NodeOf(id)]; status != nil && status.Replicas[lane.ID].ID == id {
		return status.Replicas[lane.ID]
	}
	return ReplicaStatus{}
}

// Leader returns the copy that serves a lane. Its ID is 0 when there is none.
func (v *View) Leader(lane *Lane) (leader ReplicaStatus) {
	for _, status := range v.Statuses {
		if c := status.Replicas[lane.ID]; c.Serving && c.Term > leader.Term && c.Term >= lane.MinTerm {
			leader = c
		}
	}
	return leader
}
