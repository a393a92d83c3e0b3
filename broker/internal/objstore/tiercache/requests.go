package tiercache

import (
	"cmp"
	"context"
	"errors"
	"maps"

	"felix/broker/internal/objstore/tier"
	"felix/core/intrusive"
)

const (
	// maxRequests limits the requests in flight. It leaves a quarter of an objstore.Client's reads to its other users.
	maxRequests = 48
	// maxUnchargedNodes limits the queued and failed nodes of a tenant. Further lookups fail with ErrBusy.
	maxUnchargedNodes = 4096
)

// A tenant holds the totals of one tenant's nodes.
type tenant struct {
	heldBytes        int64 // of loading and unread nodes
	runBytes         int64 // of the nodes in the state inRun
	inFlight, failed int
	queue            intrusive.List[node]
	link             intrusive.Link[tenant] // in Cache.waiting
}

func (c *Cache) tenant(name string) *tenant {
	t := c.tenants[name]
	if t == nil {
		t = new(tenant)
		c.tenants[name] = t
	}
	return t
}

func (c *Cache) dropIdleTenants() {
	maps.DeleteFunc(c.tenants, func(_ string, t *tenant) bool { return *t == tenant{} })
}

// hasRequests reports whether a tenant's share allows that many more requests.
func (c *Cache) hasRequests(t *tenant, count int) bool {
	return t.inFlight+count <= maxRequests-c.status.InFlight
}

// hasMemory reports whether a tenant's share allows that many more bytes. Its first node only has to fit.
func (c *Cache) hasMemory(t *tenant, bytes int64) bool {
	remaining := c.status.LimitBytes - c.heldBytes - bytes
	return t.heldBytes+bytes <= remaining || t.heldBytes == 0 && remaining >= 0
}

// nextTenant returns the waiting tenant that holds the least memory among those that may start a request, or nil.
func (c *Cache) nextTenant() (next *tenant) {
	for t := c.waiting.Front(); t != nil; t = t.link.Next() {
		if c.hasRequests(t, 1) && (next == nil || t.heldBytes < next.heldBytes) {
			next = t
		}
	}
	return next
}

// dispatch starts the requests of queued nodes. It does not pass over a large node, which could otherwise starve.
func (c *Cache) dispatch() {
	for {
		t := c.nextTenant()
		if t == nil || !c.hasMemory(t, t.queue.Front().bytes) {
			return
		}
		c.waiting.MoveToBack(&t.link)
		c.start(t.queue.Front())
	}
}

// start begins the request of a queued node for which hasMemory is true, so that eviction can free enough memory.
func (c *Cache) start(n *node) {
	c.setState(n, loading)
	for c.status.UsedBytes > c.status.LimitBytes {
		c.remove(cmp.Or(c.finished.Front(), c.active.Front()))
	}
	ctx, cancel := context.WithCancel(context.Background())
	n.cancel = cancel
	c.requests.Go(func() {
		defer cancel()
		c.load(ctx, n)
	})
}

// load blocks on the request of a node, and stores the result.
func (c *Cache) load(ctx context.Context, n *node) {
	var result content
	var err error
	if n.entry.Level == tier.LevelBlock {
		result.block, err = tier.ReadBlock(ctx, c.store, n.entry)
	} else {
		result.entries, err = tier.StoreLoader(ctx, c.store)(n.entry)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if n.state != loading {
		return
	}
	c.count(n, err)
	switch {
	case err == nil:
		n.content = result
		c.setState(n, unread)
		n.wakeWaiters()
	case n.isSpeculative && !tier.IsPermanent(err):
		c.remove(n) // the store may have recovered when the reader arrives
	default:
		c.fail(n, err)
	}
	c.dispatch()
}

// count adds the outcome of a request to the status.
func (c *Cache) count(n *node, err error) {
	if err == nil {
		c.status.FetchedBytes += uint64(n.entry.Length)
		if n.entry.Ref == c.unreadable {
			c.status.Unreadable = nil
		}
		return
	}
	c.status.FailedRequests++
	if tier.IsPermanent(err) {
		c.status.UnreadableReads++
		c.status.Unreadable, _ = errors.AsType[*tier.ObjectError](err)
		c.unreadable = n.entry.Ref
		c.unreadableAt = c.now()
		if c.onUnreadable != nil {
			c.onUnreadable(c.status.Unreadable)
		}
	}
}
