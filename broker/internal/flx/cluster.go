package flx

import (
	"cmp"
	"net"
	"strconv"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/fanout"
	"felix/netio/wire"
)

// This file provides the addresses that clients need when another broker leads a shard. Publishes
// and cache requests are forwarded to the leader, so their responses name it only as a hint.

// A Node is the part of cluster.LocalNode that a Server uses. Event loops call its methods.
type Node interface {
	InstanceID() string
	ClientIdleTimeout() time.Duration
	SetCoreEndpoints([]cluster.Endpoint)
	ClientEndpoints() []cluster.Endpoint
	EndpointFor(route.Leader) cluster.Endpoint
	RedirectFor(*shard.Shard) (leader cluster.Endpoint, generation uint64)
	OwnerOf(*shard.Shard) (owner cluster.Endpoint, generation uint64, isAvailable bool)
}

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

// leaderOf returns the broker to which the clients of a shard should go. Its NodeID is empty if there is none.
func (s *Server) leaderOf(shard *shard.Shard) wire.ShardOwnerHint {
	leader, generation := s.config.Node.RedirectFor(shard)
	return wire.ShardOwnerHint{NodeID: leader.NodeID, Addr: leader.Addr, Generation: generation}
}

// cachedLeaderOf is Server.leaderOf with a per-core cache, for the acks of forwarded publishes.
func (cs *coreState) cachedLeaderOf(sh *shard.Shard) wire.ShardOwnerHint {
	sh = sh.Current()
	address, _ := sh.Route()
	owner := cs.leaderCache[address]
	if owner.NodeID == "" {
		owner = cs.server.leaderOf(sh)
		if len(cs.leaderCache) > maxCachedLeaders || cs.leaderCache == nil {
			cs.leaderCache = make(map[route.Leader]wire.ShardOwnerHint)
		}
		cs.leaderCache[address] = owner
	}
	owner.Generation = shard.LeaderGeneration(sh, address.Term)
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
	owner := sub.conn.server.leaderOf(sub.shard)
	sub.close(&wire.ShardMoved{
		SubscriptionID: sub.ID, NodeID: owner.NodeID, Addr: owner.Addr, Generation: owner.Generation,
		ResumeFrom: sub.resumeOffset(), HasResumeFrom: sub.watch == nil && sub.Policy == fanout.CatchUp,
	})
}
