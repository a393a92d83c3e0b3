package logread

import (
	"sync"
	"sync/atomic"

	"felix/core"
	"felix/core/intrusive"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

const (
	// maxDecodeCacheBytes limits the decoded batches that a core keeps, unless it keeps only one. At the limit, the
	// least recently used batch is evicted, and its next reader decodes it again.
	maxDecodeCacheBytes = 16 << 20
	// decodeEntryBytes is the approximate memory of a decodeEntry and its place in the map.
	decodeEntryBytes = 256
)

// A decodeCache shares the records of compressed batches among the readers of a core. Concurrent readers of a batch
// wait for one decompression. It is safe for concurrent use.
//
// A reader reserves the memory of the batches that it uses in the Budget, for its tenant. The cache follows the rules
// of readerCache: its memory counts as deliveries of the process, and it yields when the memory budget runs low.
type decodeCache struct {
	loop        *core.Loop
	timer       core.Timer // owned by the loop
	memory      *flow.Meter
	limit       *flow.MemoryLimit
	decodeCount atomic.Uint64 // read by tests

	mu       sync.Mutex
	entries  map[decodeKey]*decodeEntry
	byUse    intrusive.List[decodeEntry] // the decoded entries, least recently used first
	bytes    int64                       // total of byUse
	sweeping bool                        // a call of sweep is scheduled
}

// A decodeKey identifies a body. Committed records never change, but a deleted shard can be written again, so the key
// includes the append time and the start of the body, which has its length and its checksum.
type decodeKey struct {
	lane         *wal.Lane
	shard        uint64
	base         record.Offset
	appendMicros int64
	prefix       [32]byte
}

// A decodeEntry is a body that has been decoded or is being decoded.
type decodeEntry struct {
	key  decodeKey
	done chan struct{} // closed after body and err are set
	body decodedBody
	err  error

	link  intrusive.Link[decodeEntry]
	swept bool // the next sweep evicts the entry
}

func (e *decodeEntry) bytes() int64 { return int64(cap(e.body.records)) + decodeEntryBytes }

// get returns the decoded body of the opaque batch b. It blocks until this or another goroutine has decoded it.
func (c *decodeCache) get(lane *wal.Lane, b *wal.Batch) (body decodedBody, wasCached bool, err error) {
	key := decodeKey{lane: lane, shard: b.Shard, base: b.Base - record.Offset(b.Skip), appendMicros: b.Time}
	copy(key.prefix[:], b.Records)
	e, wasCached := c.findOrAdd(key)
	if wasCached {
		<-e.done
		return e.body, true, e.err
	}
	c.decodeCount.Add(1)
	e.body, e.err = decodeBody(b)
	close(e.done)
	if c.keep(e) {
		_ = c.loop.PostOffCore(core.Func(c.scheduleSweep)) // fails only if the loop has stopped
	}
	return e.body, false, e.err
}

func (c *decodeCache) findOrAdd(key decodeKey) (e *decodeEntry, found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e, found = c.entries[key]
	if !found {
		e = &decodeEntry{key: key, done: make(chan struct{})}
		c.entries[key] = e
	} else if e.link.Linked() {
		e.swept = false
		c.byUse.MoveToBack(&e.link)
	}
	return e, found
}

// keep caches a decoded entry if there is memory for it, and reports whether the caller must schedule a sweep.
func (c *decodeCache) keep(e *decodeEntry) (needsSweep bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	bytes, budget := e.bytes(), c.limit.BudgetBytes()
	for c.byUse.Len() > 0 && (c.bytes+bytes > maxDecodeCacheBytes || c.limit.FreeBytes()-bytes < budget/2) {
		c.evictOldest()
	}
	if e.err != nil || c.limit.FreeBytes()-bytes < budget/4 {
		delete(c.entries, e.key)
		return false
	}
	c.byUse.PushBack(e, &e.link)
	c.bytes += bytes
	c.memory.Add(flow.MemoryDeliveries, bytes)
	needsSweep = !c.sweeping
	c.sweeping = true
	return needsSweep
}

// evictOldest removes the least recently used entry. The caller holds mu.
func (c *decodeCache) evictOldest() {
	e := c.byUse.Front()
	c.byUse.Remove(&e.link)
	delete(c.entries, e.key)
	c.bytes -= e.bytes()
	c.memory.Add(flow.MemoryDeliveries, -e.bytes())
}

func (c *decodeCache) scheduleSweep(l *core.Loop) { l.Arm(&c.timer, readerIdleTimeout, c.sweep) }

// sweep evicts the entries that have been unused since its previous call.
func (c *decodeCache) sweep(l *core.Loop) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.byUse.Len() > 0 && c.byUse.Front().swept {
		c.evictOldest()
	}
	for e := c.byUse.Front(); e != nil; e = e.link.Next() {
		e.swept = true
	}
	c.sweeping = c.byUse.Len() > 0
	if c.sweeping {
		c.scheduleSweep(l)
	}
}
