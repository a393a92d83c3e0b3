package tiercache

import (
	"context"
	"time"

	"felix/broker/internal/objstore/tier"
	"felix/core/intrusive"
)

// ticks counts the runs of the cache's timer. An age of n ticks is between n-1 and n times tickInterval.
type ticks int64

const (
	tickInterval = time.Second

	protectedTicks ticks = 2  // how long a node stays unread, or failed once its error has been returned
	idleTicks      ticks = 5  // how long a node or a run stays without a lookup
	maxQueuedTicks ticks = 30 // after which a queued node fails with ErrBusy

	// nodeOverheadBytes covers a node, its run and their map entries.
	nodeOverheadBytes = 512
)

// A state is a stage in the life of a node; see the package documentation.
type state uint8

const (
	absent state = iota
	queued
	loading
	unread
	active
	inRun
	finished
	failed
)

// content is a block, or the entries of a page or an index.
type content struct {
	block   *tier.Block
	entries []tier.Entry
}

// A node is the cache's state for one node of a shard's tree.
type node struct {
	entry  tier.Entry // immutable
	tenant *tenant    // has requested the node
	bytes  int64      // the charge
	search search     // its key in Cache.searches, if any
	content
	err error

	state             state
	link              intrusive.Link[node] // in the list of its state
	changedAt, usedAt ticks
	isSpeculative     bool               // only read-ahead has wanted the node
	isReported        bool               // a lookup has returned err
	ready             chan struct{}      // nil without waiters
	cancel            context.CancelFunc // ends the request
}

func (n *node) pending() *PendingError {
	if n.ready == nil {
		n.ready = make(chan struct{})
	}
	return &PendingError{n.ready}
}

func (n *node) wakeWaiters() {
	if n.ready != nil {
		close(n.ready)
		n.ready = nil
	}
}

// charge returns the bytes that a node counts towards the limit. The largest charge leaves room for lists in a
// tenant's half of the cache.
func (c *Cache) charge(e tier.Entry) int64 {
	return min(e.MemoryBytes()+nodeOverheadBytes, c.status.LimitBytes/16*7)
}

// add creates a queued node.
func (c *Cache) add(t *tenant, e tier.Entry) *node {
	n := &node{entry: e, tenant: t, bytes: c.charge(e), usedAt: c.tick}
	c.nodes[e.Ref] = n
	c.setState(n, queued)
	return n
}

// remove frees a node in any state.
func (c *Cache) remove(n *node) {
	if n.state == loading {
		n.cancel()
	}
	c.setState(n, absent)
	delete(c.nodes, n.entry.Ref)
	if c.searches[n.search] == n {
		delete(c.searches, n.search)
	}
	n.wakeWaiters()
}

func (c *Cache) fail(n *node, err error) {
	n.err = err
	c.setState(n, failed)
	n.wakeWaiters()
}

// setState moves a node to the end of a state's list, and keeps all totals up to date.
func (c *Cache) setState(n *node, s state) {
	if list := c.listOf(n); list != nil {
		list.Remove(&n.link)
	}
	c.account(n, -1)
	n.state = s
	n.changedAt = c.tick
	c.account(n, +1)
	if list := c.listOf(n); list != nil {
		list.PushBack(n, &n.link)
	}

	switch t := n.tenant; {
	case t.queue.Len() == 0:
		c.waiting.Remove(&t.link)
	case !t.link.Linked():
		c.waiting.PushBack(t, &t.link)
	}
}

func (c *Cache) listOf(n *node) *intrusive.List[node] {
	switch n.state {
	case queued:
		return &n.tenant.queue
	case active, inRun:
		return &c.active
	case finished:
		return &c.finished
	}
	return nil
}

// account adds a node to the totals of its state if sign is 1, and subtracts it if sign is -1.
func (c *Cache) account(n *node, sign int) {
	bytes := int64(sign) * n.bytes
	switch n.state {
	case queued:
		c.status.Queued += sign
	case failed:
		n.tenant.failed += sign
	case inRun:
		n.tenant.runBytes += bytes
		c.status.UsedBytes += bytes
	case loading:
		c.status.InFlight += sign
		n.tenant.inFlight += sign
		fallthrough
	case unread:
		c.heldBytes += bytes
		n.tenant.heldBytes += bytes
		fallthrough
	case active, finished:
		c.status.UsedBytes += bytes
	}
}

// activate prepares an empty cache for its first node.
func (c *Cache) activate() {
	if c.timer != nil {
		return
	}
	c.nodes = make(map[tier.Ref]*node)
	c.tenants = make(map[string]*tenant)
	c.searches = make(map[search]*node)
	c.runs = make(map[runEnd]run)
	c.timer = time.AfterFunc(tickInterval, c.onTick)
}

// onTick applies all time limits.
func (c *Cache) onTick() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tick++
	for _, n := range c.nodes {
		c.age(n)
	}
	if len(c.nodes) == 0 {
		c.nodes, c.tenants, c.searches, c.runs, c.timer = nil, nil, nil, nil, nil
		return
	}
	c.ageRuns()
	c.dropIdleTenants()
	c.dispatch()
	c.timer.Reset(tickInterval)
}

func (c *Cache) age(n *node) {
	n.wakeWaiters() // their next lookup shows that the node is still wanted
	switch age := c.tick - n.changedAt; {
	case c.tick-n.usedAt >= idleTicks, n.isReported && age >= protectedTicks:
		c.remove(n)
	case n.state == unread && age >= protectedTicks:
		c.setState(n, active)
	case n.state == queued && age >= maxQueuedTicks:
		c.fail(n, ErrBusy)
	}
}
