package cluster

import (
	"time"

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

// NodeID returns the ID of this node.
func (n *Node) NodeID() NodeID { return n.Self }

// KafkaEndpoints returns the Kafka listeners of the responsive nodes, including this node. A node that
// hears from no peer also returns the last known addresses of the others, so that its clients can leave it.
func (n *Node) KafkaEndpoints() (all []KafkaEndpoint) {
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

// VotersOf returns the nodes that have a voting replica of a lane.
func (n *Node) VotersOf(laneID uint64) (nodes []NodeID) {
	lane := n.Catalog.Layout().Lane(laneID)
	if lane == nil {
		return nil
	}
	for _, id := range lane.Members().Voters {
		nodes = append(nodes, replicate.NodeOf(id))
	}
	return nodes
}

// ReplicaChangesOf returns the nodes that are receiving a replica of a data lane, and the nodes whose replicas are being
// replaced or removed.
func (n *Node) ReplicaChangesOf(laneID uint64) (adding, removing []NodeID) {
	return replicaChanges(n.Catalog.Layout().Lane(laneID))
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
func (n *Node) CatalogQuorum() Quorum {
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

// MayForwardKafkaBatches reports whether every reachable node accepts forwarded batches of Kafka producers. It does not
// block.
func (n *Node) MayForwardKafkaBatches() bool { return n.mayForwardKafka.Load() }

func (n *Node) updateKafkaForwardingLocked() {
	isAccepted := true
	for _, p := range n.peers {
		if n.isReachable(p) && !p.status.AcceptsKafkaBatches {
			isAccepted = false
		}
	}
	n.mayForwardKafka.Store(isAccepted)
}
