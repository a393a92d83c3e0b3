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

// This file detects an unresponsive broker of a cluster and fails over, seconds before its connections would time out.

// The client asks another broker about one that has requests pending and has answered none in silentLooks consecutive
// checks, lookInterval apart.
const silentLooks, lookInterval = 4, 200 * time.Millisecond

var errSilent = errors.New("the broker does not answer, and the others of its cluster do not hear it either")

// nodeOf returns the name of the machine of a broker, which may be one of its cores.
func nodeOf(b wire.Broker) string { return b.NodeID[:max(strings.LastIndexByte(b.NodeID, '.'), 0)] }

// learn puts the addresses of a topology in front of the other seeds, after those given to Dial.
func (c *Client) learn(m wire.Message) {
	view, ok := m.(*wire.TopologyView)
	if !ok {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	var first, others []string // one of each machine comes first
	for i, b := range view.Brokers {
		if i > 0 && nodeOf(b) == nodeOf(view.Brokers[i-1]) {
			others = append(others, b.Addr)
		} else {
			first = append(first, b.Addr)
		}
	}
	before := c.known
	c.known = nil
	for _, addr := range slices.Concat(c.addrs, first, others, before) {
		if len(c.known) < len(c.addrs)+maxSeeds && isHostPort(addr) && !slices.Contains(c.known, addr) {
			c.known = append(c.known, addr)
		}
	}
	if len(first) > 1 {
		c.pin.fix()
		if c.cluster == nil && !c.shut {
			c.wg.Go(c.watchCluster)
		}
		c.cluster = view.Brokers
	}
}

func (c *Client) watchCluster() {
	type look struct {
		answers uint64
		same    int
	}
	looks := map[*remoteBroker]look{}
	for c.pause(c.ctx, "", "", lookInterval) == nil {
		var silent []string
		for _, b := range c.brokers() {
			conn := b.conn.Load()
			if conn == nil || conn.severed.Err() != nil {
				continue
			}
			answers, owes := b.progress(conn)
			now := look{answers: answers}
			if (owes || !c.isListed(conn.node)) && looks[b].answers == answers {
				now.same = looks[b].same + 1
			}
			// Seldom once it has lasted: then it is a request that takes its time.
			if conn.doubted.Swap(false) || now.same >= silentLooks && (now.same < 3*silentLooks || now.same%25 == 0) {
				silent = append(silent, conn.node)
			}
			looks[b] = now
		}
		slices.Sort(silent)
		for _, node := range slices.Compact(silent) {
			c.askAbout(node)
		}
	}
}

// progress returns a number that changes when the broker answers, and whether it owes some.
func (b *remoteBroker) progress(c *conn) (answers uint64, owes bool) {
	answers, owes = uint64(c.roundTrip.Load()), len(c.asking) > 0
	for _, slot := range b.slots {
		if s := slot.current.Load(); s != nil {
			s.mu.Lock()
			answers, owes = answers+s.answers, owes || s.first != s.next
			s.mu.Unlock()
		}
	}
	if s := b.requests.current.Load(); s != nil {
		s.mu.Lock()
		answers, owes = answers+s.answers, owes || len(s.open) > 0
		s.mu.Unlock()
	}
	return answers, owes
}

// askAbout closes the connections to a node if another node cannot reach it either.
func (c *Client) askAbout(node string) {
	var others []string
	c.mu.Lock()
	for _, b := range c.cluster {
		if nodeOf(b) != node {
			others = append(others, b.Addr)
		}
	}
	c.mu.Unlock()
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	ctx, cancel := context.WithTimeout(c.calls, ownerPatience)
	defer cancel()
	witness, _ := race(ctx, c, others, c.connect)
	if witness == nil {
		return
	}
	defer witness.end(errSpare)
	if len(witness.hears) < 2 || slices.Contains(witness.hears, node) { // one that hears nobody is cut off itself
		return
	}
	for _, b := range c.brokers() {
		if conn := b.conn.Load(); conn != nil && conn.node == node {
			b.down.Store(b.addr != "")
			conn.lost(errSilent)
			conn.sever()
		}
	}
}

// meet notes the topology with which a connection begins.
func (c *conn) meet(m wire.Message) {
	if view, ok := m.(*wire.TopologyView); ok && len(view.Brokers) > 0 {
		for _, b := range view.Brokers {
			c.hears = append(c.hears, nodeOf(b))
		}
		c.hears, c.node = slices.Compact(c.hears), c.hears[0]
	}
	c.client.learn(m)
}

// forwarded refreshes the route, at a limited rate, while a shard's requests are being forwarded to another broker.
func (t *topic) forwarded() {
	now, last := int64(t.client.since()), t.rerouted.Load()
	if (last == 0 || now-last > int64(lookInterval)) && t.rerouted.CompareAndSwap(last, now) {
		t.asking.join(t.client, t.fetch)
	}
}

// quickTries is how often a request looks for its broker before it slows down.
const quickTries = 8

// isListed reports whether the last topology has a machine. Subscribers, who are owed no answer, learn of silence so.
func (c *Client) isListed(node string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.cluster, func(b wire.Broker) bool { return nodeOf(b) == node })
}

func (c *Client) inCluster() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.cluster != nil
}
