package flx

import (
	"cmp"
	"net"
	"strconv"

	"felix/broker/inner/cluster"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/fanout"
	"felix/netio/wire"
)

// This file is what clients are told where another broker serves a shard. Publishes and requests to caches need nothing
// of it but the owner in their answer: the shard forwards them.

// A Cluster is the other brokers as clients know them. Its methods may be called on a loop.
type Cluster interface {
	// ClientEndpoints returns the brokers that clients should dial, this one first.
	ClientEndpoints() []cluster.Endpoint
	// EndpointFor returns the broker that serves a route, or the zero value if there is none or it is unresponsive.
	EndpointFor(shard.Route) cluster.Endpoint
}

// SetCluster switches the server to cluster mode.
func (s *Server) SetCluster(c Cluster) { s.cluster.Store(&c) }

// Addrs returns where clients reach this broker: the shared port, then those of the listening cores. host is for a
// broker that has not been told its own.
func (s *Server) Addrs(host string) []string {
	if !s.listener.Addr().Addr().IsUnspecified() {
		host = s.listener.Addr().Addr().String()
	}
	host, port := cmp.Or(s.config.Advertise, host), strconv.Itoa(int(s.listener.Addr().Port()))
	if h, p, err := net.SplitHostPort(host); err == nil {
		host, port = h, p
	}
	addrs := []string{net.JoinHostPort(host, port)}
	for _, own := range s.listener.DedicatedPorts() {
		addrs = append(addrs, net.JoinHostPort(host, strconv.Itoa(int(own))))
	}
	return addrs
}

func (s *Server) topology() []wire.Broker {
	if c := s.cluster.Load(); c != nil {
		var brokers []wire.Broker
		for _, endpoint := range (*c).ClientEndpoints() {
			brokers = append(brokers, wire.Broker(endpoint))
		}
		return brokers
	}
	return s.coreEndpoints
}

// leaderOf returns who serves a shard in a cluster, without a NodeID while nobody does; ok is false outside one.
func (s *Server) leaderOf(shard *shard.Shard) (owner wire.ShardOwnerHint, ok bool) {
	route, ok := shard.Route()
	c := s.cluster.Load()
	if !ok || c == nil {
		return owner, false
	}
	b := (*c).EndpointFor(route)
	return wire.ShardOwnerHint{NodeID: b.NodeID, Addr: b.Addr, Generation: service.LeaderGeneration(shard, uint64(route.Term))}, true
}

// cachedLeaderOf is leaderOf for the answers of a loop, which come many at a time.
func (cs *coreState) cachedLeaderOf(sh *shard.Shard) wire.ShardOwnerHint {
	route, _ := sh.Route()
	owner := cs.owners[route]
	if owner.NodeID == "" {
		if owner, _ = cs.server.leaderOf(sh); len(cs.owners) > maxCachedOwners || cs.owners == nil {
			cs.owners = make(map[shard.Route]wire.ShardOwnerHint)
		}
		cs.owners[route] = owner
	}
	owner.Generation = service.LeaderGeneration(sh, uint64(route.Term))
	return owner
}

// maxCachedOwners bounds the shard owners that a loop caches.
const maxCachedOwners = 1024

// finishMoved ends the events of a shard that another broker serves now.
func (sub *subscription) finishMoved() {
	_, _ = sub.shard.AwaitLeaderOffCore(sub.events.Context()) // else the client asks
	if !sub.client.features.Has(wire.FeatureShardMoved) {
		sub.close(sub.client.errorFor(shardRejection(shard.NotLeader, sub.shard)))
		return
	}
	owner, _ := sub.conn.server.leaderOf(sub.shard)
	sub.close(&wire.ShardMoved{
		SubscriptionID: sub.ID, NodeID: owner.NodeID, Addr: owner.Addr, Generation: owner.Generation,
		ResumeFrom: sub.Stats().Next, HasResumeFrom: sub.watch == nil && sub.Policy == fanout.CatchUp,
	})
}
