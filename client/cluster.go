package client

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"felix/netio/wire"
)

// This file detects an unresponsive broker of a cluster and fails over several seconds before the
// connections to that broker would time out.
//
// A partial partition can separate two brokers that both still reach a quorum and the client. The client therefore
// does not rely on a single broker's report that a node or a leader is unreachable.

// A node counts as stalled if it has pending requests but sends no response during
// stallCheckThreshold consecutive checks, stallCheckInterval apart. The client then asks another
// node whether it can reach the stalled node.
const stallCheckThreshold, stallCheckInterval = 4, 200 * time.Millisecond

var errNodeUnreachable = errors.New("broker is not responding and is unreachable from another node of its cluster")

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
			c.wg.Go(c.detectStalledNodes)
		}
		c.clusterTopology = view.Brokers
	}
}

// detectStalledNodes periodically checks all connections for progress and fails over from nodes
// that have stalled. It runs until the client closes.
func (c *Client) detectStalledNodes() {
	type observation struct {
		responses uint64
		same      int // consecutive checks without progress
	}
	observations := map[*remoteBroker]observation{}
	for c.sleep(c.ctx, "", "", stallCheckInterval) == nil {
		var stalled []string
		for _, b := range c.brokers() {
			conn := b.conn.Load()
			if conn == nil || conn.abortCtx.Err() != nil {
				continue
			}
			responses, waiting := b.responseProgress(conn)
			now := observation{responses: responses}
			if (waiting || !c.inTopology(conn.node)) && observations[b].responses == responses {
				now.same = observations[b].same + 1
			}
			// Ask less often once the stall has lasted a while, because the cause is then probably
			// a slow request.
			if conn.failureSuspected.Swap(false) || now.same >= stallCheckThreshold &&
				(now.same < 3*stallCheckThreshold || now.same%25 == 0) {
				stalled = append(stalled, conn.node)
			}
			observations[b] = now
		}
		slices.Sort(stalled)
		for _, node := range slices.Compact(stalled) {
			c.failOverIfUnreachable(node)
		}
	}
}

// responseProgress returns a counter that changes whenever the broker responds, and reports whether
// any request is waiting for a response.
func (b *remoteBroker) responseProgress(c *conn) (responses uint64, waiting bool) {
	responses, waiting = uint64(c.roundTripNanos.Load()), len(c.querySlots) > 0
	for _, slot := range b.publishHolders {
		if s := slot.stream.Load(); s != nil {
			s.mu.Lock()
			responses, waiting = responses+s.responseCount, waiting || s.oldestUnackedRequestID != s.nextRequestID
			s.mu.Unlock()
		}
	}
	if s := b.requests.current.Load(); s != nil {
		s.mu.Lock()
		responses, waiting = responses+s.responseCount, waiting || len(s.pendingReplies) > 0
		s.mu.Unlock()
	}
	return responses, waiting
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
	if b == nil {
		return nil
	}
	b.advertisedNode.Store(new(nodeNameOf(broker)))
	m, _ := b.query(ctx, "route", request.Name, request)
	if view, ok := m.(*wire.ShardOwnersView); ok {
		return view.Owners
	}
	return nil
}

// queryWitness connects to a random node for which isCandidate returns true. It returns the nodes that this witness
// can reach, starting with the witness itself, or nil if no candidate responds within the timeout.
func (c *Client) queryWitness(timeout time.Duration, isCandidate func(node string) bool) []string {
	var addrs []string
	c.mu.Lock()
	for _, b := range c.clusterTopology {
		if isCandidate(nodeNameOf(b)) {
			addrs = append(addrs, b.Addr)
		}
	}
	c.mu.Unlock()
	rand.Shuffle(len(addrs), func(i, j int) { addrs[i], addrs[j] = addrs[j], addrs[i] })
	ctx, cancel := context.WithTimeout(c.callCtx, timeout)
	defer cancel()
	witness, _ := raceDials(ctx, c, addrs, c.connect)
	if witness == nil {
		return nil
	}
	defer witness.close(errConnNotNeeded)
	return witness.reachableNodes
}

// failOverIfUnreachable closes the connections to a node if another node cannot reach it either, unless a second
// node can.
func (c *Client) failOverIfUnreachable(node string) {
	reachable := c.queryWitness(shardOwnerDialWait, func(other string) bool { return other != node })
	// A witness that reaches no other node is itself partitioned, so its view is ignored.
	if len(reachable) < 2 || slices.Contains(reachable, node) {
		return
	}
	isPeerOfWitness := func(other string) bool { return slices.Contains(reachable[1:], other) }
	if slices.Contains(c.queryWitness(secondOpinionTimeout, isPeerOfWitness), node) {
		return
	}
	for _, b := range c.brokers() {
		if conn := b.conn.Load(); conn != nil && conn.node == node {
			b.unreachable.Store(b.addr != "")
			conn.closeAsLost(errNodeUnreachable)
			conn.abortStreams()
		}
	}
}

// recordTopology stores the topology that the broker sent when the connection was opened. Its first
// entry is the broker's own node.
func (c *conn) recordTopology(m wire.Message) {
	if view, ok := m.(*wire.TopologyView); ok && len(view.Brokers) > 0 {
		for _, b := range view.Brokers {
			c.reachableNodes = append(c.reachableNodes, nodeNameOf(b))
		}
		c.node = c.reachableNodes[0]
		c.reachableNodes = slices.Compact(c.reachableNodes)
	}
	c.client.updateTopology(m)
}

// refreshRouteAfterForward refreshes the route, at a limited rate, after a broker has reported that
// it forwarded a publish to another broker.
func (t *streamOrCache) refreshRouteAfterForward() {
	now, last := int64(t.client.elapsed()), t.lastRouteRefreshAfterForward.Load()
	if (last == 0 || now-last > int64(stallCheckInterval)) && t.lastRouteRefreshAfterForward.CompareAndSwap(last, now) {
		t.routeFetch.startOrJoin(t.client, t.fetchRoute)
	}
}

// maxFastRetries is how many times a request in a cluster is retried within milliseconds before the
// normal backoff applies.
const maxFastRetries = 8

// inTopology reports whether node is in the most recent topology. This detects a failed node for
// subscribers, which have no pending requests that could stall.
func (c *Client) inTopology(node string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.clusterTopology, func(b wire.Broker) bool { return nodeNameOf(b) == node })
}

// inCluster reports whether the client has seen a topology with more than one node.
func (c *Client) inCluster() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.clusterTopology != nil
}
