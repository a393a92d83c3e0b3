package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"felix/core/compat"
	"felix/replicate"
	"felix/replicate/probe"
	"felix/wal"
)

// NodeID identifies a node of a cluster.
type NodeID = replicate.NodeID

const (
	// MaxNodes is the maximum number of nodes in a cluster, not counting removed nodes.
	MaxNodes = 64
	// maxNodesEver limits the nodes of a cluster, including the removed nodes.
	maxNodesEver = math.MaxUint16
	// maxLanes is the number of data lanes at which placement stops adding lanes.
	maxLanes = 256
)

// A NodeState is the stage of a node's life cycle. The values are stored in the catalog.
type NodeState string

// The states of a node.
const (
	Joining  NodeState = "joining"  // admitted, but has not yet sent a heartbeat
	Active   NodeState = "active"   // eligible for replicas and leadership
	Draining NodeState = "draining" // leads no lane, and keeps only replicas that cannot be moved
	Leaving  NodeState = "leaving"  // will be removed once it holds no replica
	Removed  NodeState = "removed"  // may never connect again
)

// A Node is a broker that is or was a member of the cluster.
type Node struct {
	ID   NodeID `json:"id"`
	Name string `json:"name"`
	// KeyFingerprint identifies the public key with which the node authenticates to its peers. It is
	// empty once a recovery has declared the node lost.
	KeyFingerprint string    `json:"key_fingerprint"`
	Addr           string    `json:"addr"`           // last known host:port of the peer port
	Zone           string    `json:"zone,omitempty"` // failure domain
	Cores          int       `json:"cores"`          // number of event loops
	State          NodeState `json:"state"`
}

// A Role is the desired Raft role of a replica. The values are stored in the catalog.
type Role string

// The roles of a replica.
const (
	RoleVoter   Role = "voter"
	RoleLearner Role = "learner" // receives the log but does not vote
	RoleLeaving Role = "leaving" // is being removed from the Raft group
)

// A Replica assigns one replica of a lane to a node.
type Replica struct {
	ID   uint64 `json:"id"` // encodes the node; see replicate.ReplicaID
	Role Role   `json:"role"`
	// Replaces is the ID of the voter that this learner replaces once it is in sync, or 0.
	Replaces uint64 `json:"replaces,omitempty"`
}

// Node returns the node that holds the replica.
func (c Replica) Node() NodeID { return replicate.NodeOf(c.ID) }

// A Lane is the desired placement of one lane.
type Lane struct {
	ID uint64 `json:"id"`
	// CoreOrdinal selects the core that runs the lane on each node: CoreOrdinal modulo the number
	// of cores.
	CoreOrdinal int `json:"ordinal"`
	// HashSeed seeds the hash functions of the lane's state machines, identically on all replicas.
	HashSeed        uint64    `json:"hash_seed"`
	Replicas        []Replica `json:"replicas"`         // sorted by ID
	PreferredLeader NodeID    `json:"leader,omitempty"` // the preferred leader
	LeaderPinned    bool      `json:"pinned,omitempty"` // an operator chose PreferredLeader
	AcceptsShards   bool      `json:"ready,omitempty"`  // new shards may be assigned to the lane

	// MembersRevision is the catalog revision at which the desired Raft configuration last changed.
	MembersRevision uint64 `json:"revision"`
	// AppliedRevision is the latest MembersRevision that the lane's Raft group is known to have reached.
	AppliedRevision uint64 `json:"applied_revision"`

	// BootstrapRevision is the catalog revision at which the lane was last forced to a single voter,
	// at its creation or by a recovery.
	BootstrapRevision uint64 `json:"bootstrap_revision"`
	// MinTerm is the lowest Raft term that the lane can have since BootstrapRevision. Leaders of
	// earlier terms are ignored.
	MinTerm wal.Term `json:"min_term,omitempty"`
	// BootstrapEmpty is set if the single voter chosen at BootstrapRevision started with an empty
	// log instead of its existing log.
	BootstrapEmpty bool `json:"bootstrap_empty,omitempty"`
	// OffsetGeneration is set above that of all lanes whenever the lane loses all its records. Its
	// shards restart at OffsetGeneration * record.OffsetsPerGeneration, so that no offset is reused.
	OffsetGeneration int `json:"offset_generation,omitempty"`
	// Retiring marks a surplus lane. It gets no new shards and is no target of moves. The balancer
	// moves its shards to other lanes, and the empty lane is removed.
	Retiring bool `json:"retiring,omitempty"`
	// Removed is set only in a Step, and deletes the lane from the layout.
	Removed bool `json:"removed,omitempty"`
}

// WasRecoveredAfter reports whether a recovery has rolled the lane back or emptied it after the given catalog revision.
func (l *Lane) WasRecoveredAfter(revision uint64) bool {
	// A lane is also bootstrapped at its creation, which leaves MinTerm at 0, and again if its first replica got stuck.
	return l.BootstrapRevision > revision && l.MinTerm > 0 && (!l.BootstrapEmpty || l.OffsetGeneration > 0)
}

// WasRecoveredAfter reports whether Lane.WasRecoveredAfter is true for any lane.
func (l *Layout) WasRecoveredAfter(revision uint64) bool {
	return slices.ContainsFunc(l.Lanes, func(lane Lane) bool { return lane.WasRecoveredAfter(revision) })
}

// Name returns the lane's name for use in messages, such as "lane 3".
func (l *Lane) Name() string {
	if l.ID == replicate.CatalogLane {
		return "the catalog's lane"
	}
	return fmt.Sprintf("lane %d", l.ID)
}

// ReplicaOn returns the lane's replica on the given node, or nil if the node has none. While a node
// rebuilds a failed replica, the layout lists both the old and the new replica, and ReplicaOn
// returns the new replica.
func (l *Lane) ReplicaOn(node NodeID) *Replica {
	for i, c := range slices.Backward(l.Replicas) {
		if c.Node() == node {
			return &l.Replicas[i]
		}
	}
	return nil
}

// Members returns the lane's desired Raft configuration.
func (l *Lane) Members() replicate.Members {
	m := replicate.Members{Revision: l.MembersRevision}
	for _, c := range l.Replicas {
		if c.Role == RoleVoter {
			m.Voters = append(m.Voters, c.ID)
		} else if c.Role == RoleLearner {
			m.Learners = append(m.Learners, c.ID)
		}
	}
	return m
}

// IsMoving reports whether a change of the lane's replicas is in progress.
func (l *Lane) IsMoving() bool {
	return l.AppliedRevision < l.MembersRevision ||
		slices.ContainsFunc(l.Replicas, func(c Replica) bool { return c.Replaces != 0 })
}

// A Layout lists the nodes and lanes of a cluster. It is immutable; Apply returns a changed version.
type Layout struct {
	// ClusterID identifies the cluster.
	ClusterID string `json:"id,omitempty"`
	// Nodes holds every node that was ever admitted. Nodes[i] has ID i+1.
	Nodes []Node `json:"nodes,omitempty"`
	// Lanes is sorted by ID, so the catalog's lane is last.
	Lanes []Lane `json:"lanes,omitempty"`
	// RemovedLanes summarizes the lanes that are no longer in Lanes.
	RemovedLanes RemovedLanes `json:"removed_lanes,omitzero"`
	// Paused is a pointer so that a Step can leave it unchanged. Read it with IsPaused.
	Paused *bool `json:"paused,omitempty"`
	// Factor is the replication factor, or 0 for the default. Read it with ReplicationFactor.
	Factor int `json:"replication_factor,omitempty"`
	// ActiveVersion and RequiredVersion hold the cluster version. Read them with Version.
	ActiveVersion   compat.Version `json:"version,omitempty"`
	RequiredVersion compat.Version `json:"required_version,omitempty"`
	// TokenSecrets holds the encrypted secrets with which access tokens are signed.
	TokenSecrets []byte `json:"secrets,omitempty"`
	// AuditedRevision is the catalog revision up to which changes have been published to the audit
	// stream.
	AuditedRevision uint64 `json:"audited_revision,omitempty"`
	// CARotation is the latest rotation of the certificate authority, or nil if there was none.
	CARotation *CARotation `json:"ca_rotation,omitempty"`
}

// A Step is one atomic change to a Layout, and is stored as one catalog entry. Its nodes and lanes
// replace those with the same ID, and its other non-zero fields replace those of the layout.
// The versions, AuditedRevision and RemovedLanes never decrease.
type Step struct {
	Layout
	Reason string `json:"reason,omitempty"` // describes the change to operators
}

// Apply returns the layout that results from s, and leaves l unchanged. l may be nil.
func (l *Layout) Apply(s *Step) *Layout {
	next := *cmp.Or(l, new(Layout))
	next.ClusterID = cmp.Or(s.ClusterID, next.ClusterID)
	next.CARotation = cmp.Or(s.CARotation, next.CARotation)
	next.Paused = cmp.Or(s.Paused, next.Paused)
	next.Factor = cmp.Or(s.Factor, next.Factor)
	next.ActiveVersion = max(s.ActiveVersion, next.ActiveVersion).Raised()
	next.RequiredVersion = max(s.RequiredVersion, next.RequiredVersion)
	next.AuditedRevision = max(s.AuditedRevision, next.AuditedRevision)
	if s.TokenSecrets != nil {
		next.TokenSecrets = s.TokenSecrets
	}
	next.Nodes = mergeSorted(s.Nodes, next.Nodes, func(a, b Node) int { return cmp.Compare(a.ID, b.ID) })
	next.Lanes = mergeSorted(s.Lanes, next.Lanes, func(a, b Lane) int { return cmp.Compare(a.ID, b.ID) })
	next.RemovedLanes = next.RemovedLanes.merge(s.RemovedLanes)
	next.deleteRemovedLanes()
	return &next
}

// mergeSorted returns the sorted union of two lists. If both lists have an equal element, the
// element from the first list is kept.
func mergeSorted[T any](newer, older []T, compare func(a, b T) int) []T {
	all := slices.Concat(newer, older)
	slices.SortStableFunc(all, compare)
	return slices.CompactFunc(all, func(a, b T) bool { return compare(a, b) == 0 })
}

// IsPaused reports whether an operator has paused automatic placement.
func (l *Layout) IsPaused() bool { return l.Paused != nil && *l.Paused }

// Node returns the node with the given ID, or nil if there is none.
func (l *Layout) Node(id NodeID) *Node {
	if id == 0 || int(id) > len(l.Nodes) {
		return nil
	}
	return &l.Nodes[id-1]
}

// NodeName returns the name of the node with the given ID, or "" if there is none.
func (l *Layout) NodeName(id NodeID) string { return cmp.Or(l.Node(id), new(Node)).Name }

// Lane returns the lane with the given ID, or nil if there is none.
func (l *Layout) Lane(id uint64) *Lane {
	compareID := func(a Lane, id uint64) int { return cmp.Compare(a.ID, id) }
	if i, ok := slices.BinarySearchFunc(l.Lanes, id, compareID); ok {
		return &l.Lanes[i]
	}
	return nil
}

// DataLanes returns all lanes except the catalog's lane. The caller must not modify the result.
func (l *Layout) DataLanes() []Lane { return l.Lanes[:max(len(l.Lanes)-1, 0)] }

// NodesInState returns a new slice of the nodes that are in any of the given states, in ID order.
func (l *Layout) NodesInState(states ...NodeState) []Node {
	nodes := make([]Node, 0, len(l.Nodes))
	for _, n := range l.Nodes {
		if slices.Contains(states, n.State) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// CurrentNodes returns all nodes that have not been removed, whether or not they are reachable.
func (l *Layout) CurrentNodes() []Node { return l.NodesInState(Joining, Active, Draining, Leaving) }

// AssignShards returns a lane ID for each shard of a new stream. It distributes the shards
// round-robin over the preferred leaders, starting with the leader that has the fewest shards, and
// likewise over the lanes of each leader. shardCounts maps each lane ID to its current number of
// shards.
func (l *Layout) AssignShards(shards int, shardCounts map[uint64]int) []uint64 {
	ready := slices.DeleteFunc(slices.Clone(l.DataLanes()), func(lane Lane) bool { return !lane.AcceptsShards || lane.Retiring })
	shardsByLeader, newByLeader, newByLane := map[NodeID]int{}, map[NodeID]int{}, map[uint64]int{}
	for _, lane := range ready {
		shardsByLeader[lane.PreferredLeader] += shardCounts[lane.ID]
	}
	chosen := make([]uint64, shards)
	for i := range chosen {
		best := slices.MinFunc(ready, func(a, b Lane) int {
			return cmp.Or(
				newByLeader[a.PreferredLeader]-newByLeader[b.PreferredLeader],
				shardsByLeader[a.PreferredLeader]-shardsByLeader[b.PreferredLeader],
				newByLane[a.ID]-newByLane[b.ID],
				shardCounts[a.ID]-shardCounts[b.ID])
		})
		chosen[i] = best.ID
		newByLeader[best.PreferredLeader]++
		newByLane[best.ID]++
	}
	return chosen
}

// A NodeStatus is the state that a node reports about itself in its heartbeats.
type NodeStatus struct {
	CatalogRevision uint64 `json:"revision"` // latest catalog revision that the node has applied
	// MinVersion and MaxVersion describe the node's build. Read them with Versions.
	MinVersion compat.Version `json:"min_version,omitempty"`
	MaxVersion compat.Version `json:"version"`
	// RequiredVersion is the Layout.RequiredVersion that the node has stored.
	RequiredVersion compat.Version `json:"required_version,omitempty"`
	// ActiveVersion is the Layout.ActiveVersion that the node has applied.
	ActiveVersion compat.Version `json:"active_version,omitempty"`

	Addr  string `json:"addr"` // host:port of the peer port
	Zone  string `json:"zone,omitempty"`
	Cores int    `json:"cores,omitempty"` // number of event loops
	// ClientAddrs holds the client addresses: first the shared port, then the port of each core.
	ClientAddrs []string `json:"client_addrs,omitempty"`
	// KafkaAddr is the host:port of the Kafka listener, or empty if the node has no such listener.
	KafkaAddr string `json:"kafka_addr,omitempty"`
	// AcceptsProbes is set if the node sends probes and responds to them. It is not set during a start.
	AcceptsProbes bool `json:"accepts_probes,omitempty"`
	// Suspects holds the nodes that this node finds much slower than their peers.
	Suspects map[NodeID]probe.Suspicion `json:"suspects,omitempty"`
	// CannotLeadReason explains why the node should not lead any lane. It is empty if the node may lead.
	CannotLeadReason string `json:"no_lead_reason,omitempty"`
	// NoNewReplicaReason explains why the node accepts no new replica. It is empty if the node does.
	NoNewReplicaReason string `json:"no_replica_reason,omitempty"`
	// DiskPressurePercent asks the leaders of the node's lanes to drop that share of their uploaded records.
	DiskPressurePercent int `json:"disk_pressure,omitempty"`
	// ClockTrusted is set if the node's wall clock agrees with the clocks of a majority of the nodes.
	ClockTrusted bool `json:"clock_trusted,omitempty"`
	// SlowSenders lists the nodes whose Raft messages or forwarded requests are arriving slowly at this node, and
	// SlowBulkSenders does the same for RPCs. The deadlines that depend on those links are prolonged.
	SlowSenders     []NodeID `json:"slow_senders,omitempty"`
	SlowBulkSenders []NodeID `json:"slow_bulk_senders,omitempty"`
	// Replicas holds the status of each replica on the node, by lane ID.
	Replicas map[uint64]ReplicaStatus `json:"replicas"`
}

// A ReplicaStatus is the state that a node reports about its replica of one lane.
type ReplicaStatus struct {
	replicate.ReplicaStatus
	// DiskFull is set if the replica has no disk space for more records.
	DiskFull bool `json:"disk_full,omitempty"`
	// Drained is set on the leader of a retiring lane that has neither a shard nor the source copy of a move.
	Drained bool `json:"drained,omitempty"`
	// Failure is the error that keeps the replica from running, or empty.
	Failure string `json:"failure,omitempty"`
	// Opening is set while the replica's log is being opened. Only its ID is valid then.
	Opening bool `json:"opening,omitempty"`
	// RepairStalled is set if the replica is not in sync and its repair has made no progress for
	// minutes.
	RepairStalled bool `json:"stalled,omitempty"`
	// MissingRecords is the number of records that the replica must still fetch from its peers. If the replica is
	// in sync, no peer has them.
	MissingRecords uint64 `json:"missing_records,omitempty"`
	// ReplacedLogEnd is the index of the last entry in the files of an earlier replica, which this replica cannot
	// replace until the lane has a leader. It is 0 if there are no such files that a recovery could use.
	ReplacedLogEnd uint64 `json:"replaced_log_end,omitempty"`
}

// A View is a layout together with the state of its nodes, as one node sees them at one moment. It is
// the only input to placement decisions.
type View struct {
	*Layout
	// NextRevision is the catalog revision that the next step will have.
	NextRevision uint64
	// NodeStatuses holds the latest status of each reachable node.
	NodeStatuses map[NodeID]*NodeStatus
	// UnreachableFor holds the time since the last heartbeat of each unreachable node that has not
	// been removed.
	UnreachableFor map[NodeID]time.Duration
	// ShardCounts holds the number of shards in each lane, by lane ID.
	ShardCounts map[uint64]int
	// EmptyFor holds the time for which each retiring lane has had no shard and has been the target
	// of no shard move, by lane ID. It omits the lanes that may still hold the source copy of a move.
	EmptyFor map[uint64]time.Duration
}

// ReplicaStatus returns the reported status of the replica with the given ID. It returns the zero status
// if the replica's node is unreachable or does not run that replica.
func (v *View) ReplicaStatus(lane *Lane, id uint64) ReplicaStatus {
	if status := v.NodeStatuses[replicate.NodeOf(id)]; status != nil && status.Replicas[lane.ID].ID == id {
		return status.Replicas[lane.ID]
	}
	return ReplicaStatus{}
}

// Leader returns the status of a lane's leader. If several replicas report that they are the
// leader, the replica with the highest term is chosen. The result has ID 0 if the lane has no
// leader.
func (v *View) Leader(lane *Lane) (leader ReplicaStatus) {
	for _, status := range v.NodeStatuses {
		if c := status.Replicas[lane.ID]; c.ServingAsLeader && c.Term > leader.Term && c.Term >= lane.MinTerm {
			leader = c
		}
	}
	return leader
}
