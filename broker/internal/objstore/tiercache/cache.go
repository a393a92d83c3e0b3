package tiercache

import (
	"context"
	"errors"
	"sync"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/tier"
	"felix/core/intrusive"
	"felix/wal/record"
)

var (
	// ErrBusy reports that a tenant has too many queued reads, or that a read has been queued for too long.
	ErrBusy = errors.New("too many reads are waiting for the object store; retry")
	// ErrClosed is returned after Close.
	ErrClosed = errors.New("the cache of tiered records is closed")
)

// A PendingError reports that a lookup needs a response from the store.
type PendingError struct {
	// Ready is closed when the lookup should be repeated, which is after at most a second. It may then be pending again.
	Ready <-chan struct{}
}

func (*PendingError) Error() string { return "the records are being read from the object store" }

// unreadableNotice is how long Status reports an unreadable node that is not requested again.
const unreadableNotice = 10 * time.Minute

// Status describes a Cache. The counters start at its creation.
type Status struct {
	LimitBytes, UsedBytes int64
	InFlight, Queued      int    // requests
	FailedRequests        uint64 // without cancelled requests
	FetchedBytes          uint64
	UnreadableReads       uint64 // failed requests for which tier.IsPermanent is true
	// Unreadable is the error of the latest such request, until that node has been read or ten minutes have passed.
	Unreadable *tier.ObjectError
}

// A Cache holds recently used blocks, indexes and pages.
type Cache struct {
	store    objstore.Store
	now      func() time.Time
	requests sync.WaitGroup

	mu               sync.Mutex
	nodes            map[tier.Ref]*node // the maps and the timer are nil while the cache is empty
	tenants          map[string]*tenant
	searches         map[search]*node // the lowest node that each search has requested
	runs             map[runEnd]run
	timer            *time.Timer
	tick             ticks
	active, finished intrusive.List[node]   // least recently used first
	waiting          intrusive.List[tenant] // the tenants with queued nodes, least recently served first
	heldBytes        int64                  // by all tenants
	status           Status
	unreadable       tier.Ref // the node of status.Unreadable
	unreadableAt     time.Time
	onUnreadable     func(*tier.ObjectError)
	isClosed         bool
}

// New returns an empty cache. The store must limit the duration of its requests.
func New(store objstore.Store, limitBytes int64, now func() time.Time) *Cache {
	return &Cache{store: store, now: now, status: Status{LimitBytes: limitBytes}}
}

// OnUnreadable sets the function that receives the error of each request for which tier.IsPermanent is true. That
// function must neither block nor call the cache.
func (c *Cache) OnUnreadable(report func(*tier.ObjectError)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.onUnreadable = report
}

// Verify downloads the objects of an encoded directory that have offsets in [from, to), without caching them. It blocks
// on the store, and returns nil only if they are intact and have all those records. It reports the first corrupt node
// like a failed read; tier.IsPermanent is then true for the error.
func (c *Cache) Verify(ctx context.Context, directory []byte, from, to record.Offset) error {
	d, err := tier.ParseDirectory(directory)
	if err != nil {
		return err
	}
	err = d.VerifyRange(ctx, c.store, from, to)
	c.mu.Lock()
	defer c.mu.Unlock()
	if node, ok := errors.AsType[*tier.ObjectError](err); ok && tier.IsPermanent(err) && c.onUnreadable != nil {
		c.onUnreadable(node)
	}
	return err
}

// Close cancels all requests, and blocks until their goroutines have ended.
func (c *Cache) Close() {
	c.mu.Lock()
	c.isClosed = true
	for _, n := range c.nodes {
		c.remove(n)
	}
	if c.timer != nil {
		c.timer.Stop()
	}
	c.mu.Unlock()
	c.requests.Wait()
}

// Status returns the current state and counters.
func (c *Cache) Status() Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.status.Unreadable != nil && c.now().Sub(c.unreadableAt) >= unreadableNotice {
		c.status.Unreadable = nil
	}
	return c.status
}

// Loader returns a tier.Loader that does not block, and has the errors of Block.
func (c *Cache) Loader(tenant string) tier.Loader {
	return func(e tier.Entry) ([]tier.Entry, error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		n, err := c.lookUp(tenant, e)
		if err != nil {
			return nil, err
		}
		c.setState(n, active)
		c.dispatch()
		return n.entries, nil
	}
}

// Block returns the block that contains an offset of d. It may read ahead the blocks that start below readAheadTo.
// The error is a *PendingError, a *tier.ObjectError, ErrBusy or ErrClosed.
func (c *Cache) Block(tenant string, d *tier.Directory, offset, readAheadTo record.Offset) (*tier.Block, error) {
	return c.block(tenant, d, offset, readAheadTo, true)
}

// Peek is like Block for a caller that only prepares a read. An unread block stays protected for that read.
func (c *Cache) Peek(tenant string, d *tier.Directory, offset, readAheadTo record.Offset) (*tier.Block, error) {
	return c.block(tenant, d, offset, readAheadTo, false)
}

func (c *Cache) block(tenant string, d *tier.Directory, offset, readAheadTo record.Offset, isRead bool) (*tier.Block, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, err := c.findBlock(tenant, d, offset)
	if err != nil {
		c.dispatch()
		return nil, err
	}
	if isRead || n.state != unread {
		c.setState(n, active)
	}
	passedBytes := c.continueRun(n, readAheadTo > n.entry.To)
	c.dispatch()
	if passedBytes > 0 {
		w := window{tenant: c.tenant(tenant), from: n.entry.To, to: readAheadTo, nodes: maxReadAheadNodes}
		w.bytes = min(passedBytes/2, maxReadAheadBytes)
		c.readAhead(&w, d.Entries)
	}
	return n.block, nil
}

// lookUp returns a loaded node, or requests it. It leaves the state of a returned node to the caller.
// Like all unexported methods other than block, load and onTick, lookUp needs c.mu.
func (c *Cache) lookUp(tenant string, e tier.Entry) (*node, error) {
	if c.isClosed {
		return nil, ErrClosed
	}
	n := c.nodes[e.Ref]
	if n == nil {
		c.activate()
		t := c.tenant(tenant)
		if t.queue.Len()+t.failed >= maxUnchargedNodes {
			return nil, ErrBusy
		}
		n = c.add(t, e)
		c.dispatch()
	}
	n.usedAt = c.tick
	n.isSpeculative = false
	switch n.state {
	case queued, loading:
		return nil, n.pending()
	case failed:
		n.isReported = true
		return nil, n.err
	}
	return n, nil
}
