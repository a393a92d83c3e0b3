package cluster

import (
	"time"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
)

// This file tells the clients of the native protocol where to connect. Its methods do not block.

// ClientIdleTimeout is the default idle timeout of a QUIC connection to a member of a cluster. With a keep-alive every
// second, a connection survives a pause of either side of almost 2 s, which is also the time after which the other
// brokers consider a silent broker unreachable.
const ClientIdleTimeout = 3 * time.Second

// ClientIdleTimeout returns that constant, or 0 on a standalone broker. Its clients have no other broker to use, so
// they can keep a longer timeout, which needs fewer keep-alives.
func (l *LocalNode) ClientIdleTimeout() time.Duration {
	if l.member() == nil {
		return 0
	}
	return ClientIdleTimeout
}

// InstanceID returns the value for wire.BrokerIdentity, which is empty in a cluster.
func (l *LocalNode) InstanceID() string {
	if l.member() == nil {
		return l.instanceID
	}
	return ""
}

// SetCoreEndpoints sets the dedicated ports that a standalone broker advertises, by core. It must precede the calls of
// the following methods.
func (l *LocalNode) SetCoreEndpoints(cores []Endpoint) { l.coreEndpoints = cores }

// ClientEndpoints is like Node.ClientEndpoints. The caller must not modify the result.
func (l *LocalNode) ClientEndpoints() []Endpoint {
	if n := l.member(); n != nil {
		return n.ClientEndpoints()
	}
	return l.coreEndpoints
}

// EndpointFor returns the client endpoint of the core that serves a route. It returns the zero Endpoint if that node is
// unresponsive, and on a standalone broker, which redirects no client.
func (l *LocalNode) EndpointFor(r route.Leader) Endpoint {
	if n := l.member(); n != nil {
		if all := n.endpointsOf(r.Node, true); len(all) > 0 {
			return all[int(r.Core)%len(all)]
		}
	}
	return Endpoint{}
}

// RedirectFor is like EndpointFor for the leader of a shard, and also returns its shard.LeaderGeneration.
func (l *LocalNode) RedirectFor(s *shard.Shard) (leader Endpoint, generation uint64) {
	s = s.Current()
	r, isReplicated := s.Route()
	if !isReplicated {
		return Endpoint{}, 0
	}
	return l.EndpointFor(r), shard.LeaderGeneration(s, r.Term)
}

// OwnerOf is like RedirectFor, but presents each core of a standalone broker as a broker. If such a broker advertises
// no cores, the shard is available without an owner.
func (l *LocalNode) OwnerOf(s *shard.Shard) (owner Endpoint, generation uint64, isAvailable bool) {
	if _, isReplicated := s.Current().Route(); isReplicated {
		owner, generation = l.RedirectFor(s)
		return owner, generation, owner.NodeID != ""
	}
	if len(l.coreEndpoints) == 0 {
		return Endpoint{}, 0, true
	}
	return l.coreEndpoints[int(s.Owner())%len(l.coreEndpoints)], 1, true
}
