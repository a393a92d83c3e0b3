package client

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"felix/netio/wire"
)

// This file keeps the client's view of a cluster: its nodes and the owners of shards.
//
// A partial partition can separate two brokers that both still reach a quorum and the client. The client therefore
// does not rely on a single broker's report that a node or a leader is unreachable.

// forwardRefreshInterval is the shortest time between two route fetches that forwarded publishes cause.
const forwardRefreshInterval = 200 * time.Millisecond

// nodeNameOf returns the node name of a topology entry, whose ID has the form "node.core".
func nodeNameOf(b wire.Broker) string { return b.NodeID[:max(strings.LastIndexByte(b.NodeID, '.'), 0)] }

// updateTopology records a topology response, and ignores other messages. The advertised addresses
// become seeds, ordered after the addresses given to Dial and before older seeds.
func (c *Client) updateTopology(m wire.Message) {
	view, ok := m.(*wire.TopologyView)
	if !ok {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	var first, others []string // the first address of each node is preferred
	for i, b := range view.Brokers {
		if i > 0 && nodeNameOf(b) == nodeNameOf(view.Brokers[i-1]) {
			others = append(others, b.Addr)
		} else {
			first = append(first, b.Addr)
		}
	}
	before := c.knownAddrs
	c.knownAddrs = nil
	for _, addr := range slices.Concat(c.dialAddrs, first, others, before) {
		if len(c.knownAddrs) < len(c.dialAddrs)+maxAdvertisedSeeds && isHostPort(addr) && !slices.Contains(c.knownAddrs, addr) {
			c.knownAddrs = append(c.knownAddrs, addr)
		}
	}
	if len(first) > 1 {
		c.pin.makePermanent()
		if c.clusterTopology == nil && !c.spawnDisabled {
			monitor := &nodeMonitor{client: c, nodes: make(map[string]*watchedNode)}
			c.wg.Go(monitor.run)
		}
		c.clusterTopology = view.Brokers
	}
}

// secondOpinionTimeout limits the wait for a second broker's view of the cluster, which may delay a failover. After
// that time, the first broker's view applies.
const secondOpinionTimeout = 500 * time.Millisecond

// completeOwners fills in the owners that the entry broker cannot reach, by sending request to a random other node.
// After a failure, owners is unchanged, and the next route fetch tries again.
func (c *Client) completeOwners(ctx context.Context, entry *conn, request *wire.ShardOwners, owners []ShardOwner) {
	isMissing := func(o ShardOwner) bool { return o.Unavailable == wire.ReasonOwnerUnavailable }
	if !slices.ContainsFunc(owners, isMissing) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, secondOpinionTimeout)
	defer cancel()
	// The cached topology may still list a node that has just failed.
	m, _ := entry.query(ctx, "topology", "", &wire.Topology{})
	topology, ok := m.(*wire.TopologyView)
	if !ok {
		return
	}
	others := slices.DeleteFunc(slices.Clone(topology.Brokers), func(b wire.Broker) bool {
		return nodeNameOf(b) == entry.node || !isHostPort(b.Addr)
	})
	if len(others) == 0 {
		return
	}
	reported := c.queryOwners(ctx, others[rand.IntN(len(others))], request)
	if len(reported) != len(owners) {
		return
	}
	for i, o := range reported {
		// The entry broker hears from the nodes in its topology, so it knows best whether they lead.
		isInTopology := slices.ContainsFunc(topology.Brokers, func(b wire.Broker) bool { return b.NodeID == o.NodeID })
		if isMissing(owners[i]) && !isInTopology && o.Generation >= owners[i].Generation {
			owners[i] = o
		}
	}
}

// queryOwners returns the shard owners that the given broker reports, or nil if the request fails.
func (c *Client) queryOwners(ctx context.Context, broker wire.Broker, request *wire.ShardOwners) []ShardOwner {
	b := c.brokerAt(broker.Addr)
	if b == nil || b.avoided.Load() {
		return nil
	}
	b.advertisedNode.Store(new(nodeNameOf(broker)))
	m, _ := b.query(ctx, "route", request.Name, request)
	if view, ok := m.(*wire.ShardOwnersView); ok {
		return view.Owners
	}
	return nil
}

// recordTopology stores the topology that the broker sent when the connection was opened. Its first
// entry is the broker's own node, unless the broker no longer advertises itself.
func (c *conn) recordTopology(m wire.Message) {
	c.node = c.identity.NodeID
	if view, ok := m.(*wire.TopologyView); ok && len(view.Brokers) > 0 {
		c.node = cmp.Or(c.node, nodeNameOf(view.Brokers[0]))
	}
	c.recordPeers(m)
	c.client.updateTopology(m)
}

// recordPeers stores a topology response of the connection's broker, and ignores other messages.
func (c *conn) recordPeers(m wire.Message) {
	if view, ok := m.(*wire.TopologyView); ok {
		c.peers.Store(view)
	}
}

// reachesNode reports whether c, which may be nil, leads to the given node or to a broker that has last listed it.
func (c *conn) reachesNode(node string) bool {
	if c == nil {
		return false
	}
	view := c.peers.Load()
	isOnNode := func(b wire.Broker) bool { return nodeNameOf(b) == node }
	return c.node == node || view != nil && slices.ContainsFunc(view.Brokers, isOnNode)
}

// refreshRouteAfterForward refreshes the route, at a limited rate, after a broker has reported that
// it forwarded a publish to another broker.
func (t *streamOrCache) refreshRouteAfterForward() {
	now, last := int64(t.client.elapsed()), t.lastRouteRefreshAfterForward.Load()
	isDue := last == 0 || now-last > int64(forwardRefreshInterval)
	if isDue && t.lastRouteRefreshAfterForward.CompareAndSwap(last, now) {
		t.routeFetch.startOrJoin(t.client, t.fetchRoute)
	}
}

// maxFastRetries is how many times a request in a cluster is retried within milliseconds before the
// normal backoff applies.
const maxFastRetries = 8

// topology returns the last topology with several nodes. The caller must not modify it.
func (c *Client) topology() []wire.Broker {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.clusterTopology
}

// inCluster reports whether the client has seen a topology with more than one node.
func (c *Client) inCluster() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.clusterTopology != nil
}
