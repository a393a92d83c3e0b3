package kafka

import (
	"math"
	"net"
	"slices"
	"strconv"
	"sync/atomic"

	"felix/broker/internal/cluster"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
	"felix/core/compat"
)

// A Cluster provides the brokers of a cluster. Its methods must not block.
type Cluster interface {
	// NodeID returns the ID of this broker.
	NodeID() shard.NodeID
	// KafkaEndpoints returns the brokers to advertise to clients.
	KafkaEndpoints() []cluster.KafkaEndpoint
	// VotersOf returns the brokers that have a voting replica of a lane.
	VotersOf(laneID uint64) []shard.NodeID
	// ReplicaChangesOf returns the brokers that are gaining and losing a replica of a lane.
	ReplicaChangesOf(laneID uint64) (adding, removing []shard.NodeID)
	// CatalogQuorum returns the state of the catalog's Raft group.
	CatalogQuorum() cluster.Quorum
	// IsDegraded reports whether a broker is much slower than its peers.
	IsDegraded(shard.NodeID) bool
	// MayForwardKafkaBatches reports whether the other brokers accept forwarded batches.
	MayForwardKafkaBatches() bool
}

// A topology provides the brokers that are advertised to clients. It is safe for concurrent use.
type topology struct {
	standalone atomic.Pointer[brokerList] // this broker, until it joins a cluster
	cluster    atomic.Pointer[Cluster]    // nil on a standalone broker
	version    func() compat.State
}

// SetCluster switches the server from standalone to cluster mode.
func (s *Server) SetCluster(c Cluster) { s.topology.cluster.Store(&c) }

func (t *topology) mayForward() bool {
	c := t.cluster.Load()
	return c != nil && (*c).MayForwardKafkaBatches()
}

// isDegraded reports whether this broker is much slower than its peers.
func (t *topology) isDegraded() bool {
	c := t.cluster.Load()
	return c != nil && (*c).IsDegraded((*c).NodeID())
}

// leaderOf returns the ID of the broker that leads a shard, or 0, and the partition's current leader epoch. It does not
// block.
func (t *topology) leaderOf(sh *shard.Shard) (id, epoch int32) {
	sh = sh.Current()
	epoch = groups.HistoryEpoch(sh.Stream())
	leader, isReplicated := sh.Route()
	if !isReplicated {
		return standaloneBrokerID, epoch
	}
	if t.version().Active >= compat.LeaderHints.Since {
		epoch = int32(min(uint64(epoch)+sh.EpochsSinceCreation(leader.Term), math.MaxInt32))
	}
	return int32(leader.Node), epoch
}

const (
	// standaloneBrokerID is the ID of a broker that does not belong to a cluster. The broker keeps that ID if it
	// bootstraps a cluster.
	standaloneBrokerID = 1
	// noBrokerID is reported as the leader of a partition whose leader is unknown.
	noBrokerID = -1
	// listenerName is reported as the name of a broker's only Kafka listener.
	listenerName = "KAFKA"
)

// SetAdvertisedAddr sets the host:port that a standalone broker announces to its clients.
func (s *Server) SetAdvertisedAddr(addr string) {
	self := newBroker(cluster.KafkaEndpoint{Node: standaloneBrokerID, Addr: addr, Responsive: true})
	s.topology.standalone.Store(&brokerList{topology: &s.topology, selfID: self.id, brokers: []broker{self}})
}

// A broker is a node as Kafka clients see it.
type broker struct {
	id         int32
	host       string
	port       int32
	rack       *string // the node's zone, or nil
	responsive bool
}

func newBroker(endpoint cluster.KafkaEndpoint) broker {
	// Every node has built its address with net.JoinHostPort.
	host, portText, _ := net.SplitHostPort(endpoint.Addr)
	port, _ := strconv.ParseUint(portText, 10, 16)
	b := broker{id: int32(endpoint.Node), host: host, port: int32(port), responsive: endpoint.Responsive}
	if endpoint.Zone != "" {
		b.rack = &endpoint.Zone
	}
	return b
}

// A brokerList is an immutable snapshot of the brokers.
type brokerList struct {
	topology *topology
	selfID   int32
	brokers  []broker
	cluster  Cluster // nil on a standalone broker
}

// brokers returns the current brokers. It does not block.
func (t *topology) brokers() *brokerList {
	c := t.cluster.Load()
	if c == nil {
		return t.standalone.Load()
	}
	list := &brokerList{topology: t, selfID: int32((*c).NodeID()), cluster: *c}
	for _, endpoint := range (*c).KafkaEndpoints() {
		list.brokers = append(list.brokers, newBroker(endpoint))
	}
	return list
}

// findResponsive returns the broker with the given ID, or false if it is unknown or unresponsive.
func (l *brokerList) findResponsive(id int32) (broker, bool) {
	i := slices.IndexFunc(l.brokers, func(b broker) bool { return b.id == id && b.responsive })
	if i < 0 {
		return broker{}, false
	}
	return l.brokers[i], true
}

// leaderOf returns the broker that leads a shard, or false if the shard has no responsive leader.
func (l *brokerList) leaderOf(sh *shard.Shard) (broker, bool) {
	leader, _, ok := l.leaderAndEpochOf(sh)
	return leader, ok
}

// leaderAndEpochOf is like leaderOf, but also returns the epoch of that leader.
func (l *brokerList) leaderAndEpochOf(sh *shard.Shard) (leader broker, epoch int32, ok bool) {
	id, epoch := l.topology.leaderOf(sh)
	leader, ok = l.findResponsive(id)
	return leader, epoch, ok
}

// replicasOf returns the IDs of the brokers that store a shard.
func (l *brokerList) replicasOf(sh *shard.Shard) []int32 {
	sh = sh.Current()
	if _, isReplicated := sh.Route(); !isReplicated || l.cluster == nil {
		return []int32{l.selfID}
	}
	return brokerIDs(l.cluster.VotersOf(sh.LaneID()))
}

func brokerIDs(nodes []shard.NodeID) (ids []int32) {
	for _, node := range nodes {
		ids = append(ids, int32(node))
	}
	return ids
}
