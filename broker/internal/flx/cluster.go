package flx

import (
	"cmp"
	"net"
	"strconv"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/fanout"
	"felix/netio/wire"
)

// This file provides the addresses that clients need when another broker leads a shard. Publishes
// and cache requests are forwarded to the leader, so their responses name it only as a hint.

// A Cluster provides the client-facing addresses of the cluster's brokers. Its methods must not
// block, because event loops call them.
type Cluster interface {
	// ClientEndpoints returns the brokers that clients should dial, this one first.
	ClientEndpoints() []cluster.Endpoint
	// EndpointFor returns the broker that serves a route, or the zero value if there is none or it is unresponsive.
	EndpointFor(route.Leader) cluster.Endpoint
}

// SetCluster switches the server from standalone to cluster mode.
func (s *Server) SetCluster(c Cluster) { s.cluster.Store(&c) }

// Addrs returns the addresses at which clients reach this broker: first the shared port, then the
// dedicated port of each listening core. host is used only if neither Config.Advertise nor the bind
// address names a host.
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

// topology returns the brokers for a topology response. A standalone broker lists its listening
// cores.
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

// leaderOf returns the broker that leads a shard. owner.NodeID is empty while the shard has no
// reachable leader. ok is false on a standalone broker.
func (s *Server) leaderOf(shard *shard.Shard) (owner wire.ShardOwnerHint, ok bool) {
	shard = shard.Current()
	route, ok := shard.Route()
	c := s.cluster.Load()
	if !ok || c == nil {
		return owner, false
	}
	b := (*c).EndpointFor(route)
	generation := service.LeaderGeneration(shard, uint64(route.Term))
	return wire.ShardOwnerHint{NodeID: b.NodeID, Addr: b.Addr, Generation: generation}, true
}

// cachedLeaderOf is Server.leaderOf with a per-core cache, for the acks of forwarded publishes.
func (cs *coreState) cachedLeaderOf(sh *shard.Shard) wire.ShardOwnerHint {
	sh = sh.Current()
	address, _ := sh.Route()
	owner := cs.leaderCache[address]
	if owner.NodeID == "" {
		owner, _ = cs.server.leaderOf(sh)
		if len(cs.leaderCache) > maxCachedLeaders || cs.leaderCache == nil {
			cs.leaderCache = make(map[route.Leader]wire.ShardOwnerHint)
		}
		cs.leaderCache[address] = owner
	}
	owner.Generation = service.LeaderGeneration(sh, uint64(address.Term))
	return owner
}

// maxCachedLeaders limits the cache of cachedLeaderOf. The cache is cleared when it exceeds the
// limit.
const maxCachedLeaders = 1024

// finishAfterLeaderMoved closes the event stream of a subscription whose shard has moved to another broker or lane,
// and sends the client the new leader if it is known.
func (sub *subscription) finishAfterLeaderMoved() {
	// on failure the client looks the leader up itself
	_, _ = route.AwaitLeader(sub.eventStream.Context(), sub.shard.Target())
	if !sub.clientStream.features.Has(wire.FeatureShardMoved) {
		// If this broker still serves the shard, the stream just ends, as FLX1 specifies for these clients.
		var cause wire.Message
		if !sub.shard.Current().ServedLocally() {
			cause = sub.clientStream.toWireError(shardRejection(model.NotLeader, sub.shard))
		}
		sub.close(cause)
		return
	}
	owner, _ := sub.conn.server.leaderOf(sub.shard)
	sub.close(&wire.ShardMoved{
		SubscriptionID: sub.ID, NodeID: owner.NodeID, Addr: owner.Addr, Generation: owner.Generation,
		ResumeFrom: sub.resumeOffset(), HasResumeFrom: sub.watch == nil && sub.Policy == fanout.CatchUp,
	})
}
