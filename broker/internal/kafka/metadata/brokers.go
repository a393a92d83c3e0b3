package metadata

import (
	"math"
	"net"
	"slices"
	"strconv"

	"felix/broker/internal/cluster"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
)

// A Topology presents the nodes to Kafka clients, with their IDs as the broker IDs. It is safe for concurrent use.
type Topology struct {
	Node *cluster.LocalNode
}

// leaderOf returns the ID of the broker that leads a shard, or 0, and the partition's current leader epoch. It does not
// block.
func (t *Topology) leaderOf(sh *shard.Shard) (id, epoch int32) {
	sh = sh.Current()
	leader, epochs := t.Node.KafkaLeaderOf(sh)
	return int32(leader), int32(min(uint64(groups.HistoryEpoch(sh.Stream()))+epochs, math.MaxInt32))
}

const (
	// NoBrokerID is reported as the leader of a partition whose leader is unknown.
	NoBrokerID = -1
	// ListenerName is reported as the name of a broker's only Kafka listener.
	ListenerName = "KAFKA"
)

// A Broker is a node as Kafka clients see it.
type Broker struct {
	ID         int32
	Host       string
	Port       int32
	Rack       *string // the node's zone, or nil
	responsive bool
}

func newBroker(endpoint cluster.KafkaEndpoint) Broker {
	// Every node has built its address with net.JoinHostPort.
	host, portText, _ := net.SplitHostPort(endpoint.Addr)
	port, _ := strconv.ParseUint(portText, 10, 16)
	b := Broker{ID: int32(endpoint.Node), Host: host, Port: int32(port), responsive: endpoint.Responsive}
	if endpoint.Zone != "" {
		b.Rack = &endpoint.Zone
	}
	return b
}

// A BrokerList is an immutable snapshot of the brokers.
type BrokerList struct {
	Topology *Topology
	SelfID   int32
	Brokers  []Broker
}

// Brokers returns the current brokers. It does not block.
func (t *Topology) Brokers() *BrokerList {
	list := &BrokerList{Topology: t, SelfID: int32(t.Node.ID())}
	for _, endpoint := range t.Node.KafkaEndpoints() {
		list.Brokers = append(list.Brokers, newBroker(endpoint))
	}
	return list
}

// FindResponsive returns the broker with the given ID, or false if it is unknown or unresponsive.
func (l *BrokerList) FindResponsive(id int32) (Broker, bool) {
	i := slices.IndexFunc(l.Brokers, func(b Broker) bool { return b.ID == id && b.responsive })
	if i < 0 {
		return Broker{}, false
	}
	return l.Brokers[i], true
}

// LeaderOf returns the broker that leads a shard, or false if the shard has no responsive leader.
func (l *BrokerList) LeaderOf(sh *shard.Shard) (Broker, bool) {
	leader, _, ok := l.leaderAndEpochOf(sh)
	return leader, ok
}

// leaderAndEpochOf is like leaderOf, but also returns the epoch of that leader.
func (l *BrokerList) leaderAndEpochOf(sh *shard.Shard) (leader Broker, epoch int32, ok bool) {
	id, epoch := l.Topology.leaderOf(sh)
	leader, ok = l.FindResponsive(id)
	return leader, epoch, ok
}

// ReplicasOf returns the IDs of the brokers that store a shard.
func (l *BrokerList) ReplicasOf(sh *shard.Shard) []int32 {
	if lane := sh.Current().Lane(); lane != nil {
		return BrokerIDs(l.Topology.Node.VotersOf(lane.ID()))
	}
	return []int32{l.SelfID}
}

func BrokerIDs(nodes []shard.NodeID) (ids []int32) {
	for _, node := range nodes {
		ids = append(ids, int32(node))
	}
	return ids
}

// NoLeaderEpoch stands for an unknown leader epoch.
const NoLeaderEpoch = -1

// IsForeignEpoch reports whether a client's leader epoch is neither that of the partition's records nor that of any of
// its leaders, as far as this broker knows them. It does not block.
func (t *Topology) IsForeignEpoch(sh *shard.Shard, clientEpoch int32) bool {
	history := groups.HistoryEpoch(sh.Stream())
	if !groups.IsOtherHistory(clientEpoch, history) {
		return false
	}
	_, current := t.leaderOf(sh)
	return clientEpoch < history || clientEpoch > current
}
