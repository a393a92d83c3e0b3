package cluster

import (
	"time"

	"felix/broker/internal/shard"
	"felix/replicate"
	"felix/replicate/placement"
)

// A KafkaEndpoint is the Kafka listener of a node.
type KafkaEndpoint struct {
	Node NodeID
	Addr string // host:port
	Zone string // may be empty
	// Responsive is true if the node's heartbeats arrive in time, unless it is a degraded peer that leads no lane.
	Responsive bool
}

// SetKafkaAddr publishes the address at which this node serves Kafka clients. It must be called before
// SetClientAddrs.
func (n *Node) SetKafkaAddr(addr string) { n.kafkaAddr.Store(&addr) }

// SetKafkaAddr sets the Kafka address that applies until Node.SetKafkaAddr is called. It must precede Attach.
func (l *LocalNode) SetKafkaAddr(addr string) { l.kafkaAddr.Store(&addr) }

// KafkaEndpoints returns the Kafka listeners of the responsive nodes, including this node. A node that
// hears from no peer also returns the last known addresses of the others, so that its clients can leave it.
// It does not block.
func (l *LocalNode) KafkaEndpoints() (all []KafkaEndpoint) {
	n := l.member()
	if n == nil {
		return []KafkaEndpoint{{Node: shard.FirstNode, Addr: *l.kafkaAddr.Load(), Responsive: true}}
	}
	nodes := n.Catalog.Layout().CurrentNodes()
	n.mu.Lock()
	defer n.mu.Unlock()
	isIsolated := n.isIsolatedLocked()
	for _, node := range nodes {
		endpoint := KafkaEndpoint{Node: node.ID, Zone: node.Zone}
		switch p := n.peers[node.ID]; {
		case node.ID == n.Self:
			if addr := n.kafkaAddr.Load(); addr != nil {
				endpoint.Addr = *addr
			}
			endpoint.Responsive = true
		case p != nil && p.status != nil:
			endpoint.Addr = p.status.KafkaAddr
			endpoint.Responsive = n.Elapsed()-p.lastHeartbeatAt <= advertiseTimeout &&
				p.status.CannotLeadReason != reasonIsolated && !n.prober.verdictOn(node.ID).isRelieved
		}
		if endpoint.Addr != "" && (endpoint.Responsive || isIsolated) {
			all = append(all, endpoint)
		}
	}
	return all
}

// KafkaLeaderOf returns the node that leads a shard, or 0, and shard.Shard.EpochsSinceCreation for that leader. A
// standalone broker counts no epochs. KafkaLeaderOf does not block.
func (l *LocalNode) KafkaLeaderOf(s *shard.Shard) (node NodeID, epochs uint64) {
	leader, isReplicated := s.Route()
	if isReplicated {
		epochs = s.EpochsSinceCreation(leader.Term)
	}
	return leader.Node, epochs
}

// ReplicaChangesOf returns the nodes that are receiving a replica of a data lane, and the nodes whose replicas are being
// replaced or removed.
func (l *LocalNode) ReplicaChangesOf(laneID uint64) (adding, removing []NodeID) {
	return replicaChanges(l.Layout().Lane(laneID))
}

func replicaChanges(lane *placement.Lane) (adding, removing []NodeID) {
	if lane == nil {
		return nil, nil
	}
	for _, replica := range lane.Replicas {
		switch replica.Role {
		case placement.RoleLearner:
			adding = append(adding, replica.Node())
		case placement.RoleLeaving:
			removing = append(removing, replica.Node())
		}
		if replica.Replaces != 0 {
			removing = append(removing, replicate.NodeOf(replica.Replaces))
		}
	}
	return adding, removing
}

// A Quorum is the state of the catalog's Raft group.
type Quorum struct {
	Leader      NodeID // 0 if there is no leader
	Term        uint64
	CommitIndex uint64
	Members     []QuorumMember
}

// A QuorumMember is a replica of the catalog.
type QuorumMember struct {
	Node    NodeID
	IsVoter bool
	// LastIndex is the index of the replica's last entry. It is valid only if UnreachableFor is zero.
	LastIndex      uint64
	UnreachableFor time.Duration
}

// CatalogQuorum returns the state of the catalog's Raft group according to the latest heartbeats. It sends no requests.
// A standalone broker has a journal instead, which it describes as a quorum with one voter.
func (l *LocalNode) CatalogQuorum() Quorum {
	n := l.member()
	if n == nil {
		self := QuorumMember{Node: shard.FirstNode, IsVoter: true, LastIndex: l.config.Catalog.StandaloneRevision()}
		return Quorum{Leader: self.Node, CommitIndex: self.LastIndex, Members: []QuorumMember{self}}
	}
	v := n.View()
	lane := v.Lane(CatalogLane)
	leader := v.Leader(lane)
	q := Quorum{Leader: replicate.NodeOf(leader.ID), Term: uint64(leader.Term), CommitIndex: leader.AppliedIndex}
	for _, replica := range lane.Replicas {
		q.Members = append(q.Members, QuorumMember{
			Node: replica.Node(), IsVoter: replica.Role == placement.RoleVoter || replica.ID == leader.ID,
			// A follower's heartbeat can be more recent than the leader's.
			LastIndex:      min(v.ReplicaStatus(lane, replica.ID).LastEntry.Index, leader.LastEntry.Index),
			UnreachableFor: v.UnreachableFor[replica.Node()],
		})
	}
	return q
}

// MayForwardKafkaBatches reports whether another node can become the leader of a shard. It does not block.
func (l *LocalNode) MayForwardKafkaBatches() bool { return l.member() != nil }
