package flx

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"felix/netio"
	"felix/netio/wire"
)

// This file shortens the time that a QUIC client needs to leave a broker that has crashed.

// QUICIdleTimeout returns the idle timeout for a new QUIC connection.
func (s *Server) QUICIdleTimeout() time.Duration {
	return cmp.Or(s.service.Limits().QUICIdleTimeout, s.config.Node.ClientIdleTimeout(), netio.DefaultQUICIdleTimeout)
}

// topologyFor returns the topology for a client with the given features. A client with
// FeatureBrokerIdentity relies on the first entry to name this broker, and orders the addresses itself.
func (s *Server) topologyFor(features wire.Features) (brokers []wire.Broker) {
	for _, endpoint := range s.config.Node.ClientEndpoints() {
		brokers = append(brokers, wire.Broker(endpoint))
	}
	if features.Has(wire.FeatureBrokerIdentity) {
		return brokers
	}
	return inReconnectOrder(brokers)
}

// inReconnectOrder reorders a topology that starts with this broker's ports. After a failure, the
// published clients dial the addresses in order and wait 6 s for each port of a dead broker. The other
// brokers therefore come first, and take turns, and this broker's ports come last.
func inReconnectOrder(topology []wire.Broker) []wire.Broker {
	nodeOf := func(b wire.Broker) string { return b.NodeID[:max(strings.LastIndexByte(b.NodeID, '.'), 0)] }
	turns := make(map[wire.Broker]int, len(topology))
	portCounts := map[string]int{}
	for _, b := range topology {
		node := nodeOf(b)
		turns[b] = portCounts[node]
		portCounts[node]++
		if node == nodeOf(topology[0]) {
			turns[b] += len(topology)
		}
	}
	return slices.SortedStableFunc(slices.Values(topology), func(a, b wire.Broker) int { return turns[a] - turns[b] })
}
