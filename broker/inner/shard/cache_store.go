package shard

import (
	"errors"
	"math"
	"sync/atomic"
	"time"

	"felix/broker/inner/cache"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

const (
	// keyExpiryInterval is the least time between the ends of two rounds that delete what has expired. Reads miss it at once.
	keyExpiryInterval = time.Second
	// keyExpiryBatch is about how many deletes a pass of the loop writes.
	keyExpiryBatch = 1024

	// A log is compacted while it has compactSlackBytes more than twice what is live in it. compactReadBytes and compactReadKeys are
	// read at a time, compactCheckBytes is written between two looks.
	compactSlackBytes = 16 << 20
	compactReadBytes  = 128 << 10
	compactReadKeys   = 512
	compactCheckBytes = 1 << 20
)

// A cacheStore is the keyed state of a ledger, and what a keyed.Store leaves to its owner: the answers to requests, time,
// memory, and the length of the log. The shard of a cache has one for its entries, that of a stream for what its commits
// write.
type cacheStore struct {
	*cache.Store
	shard        *Shard
	changelog    *changelog
	writers      *writerTable
	chargedBytes int64 // memory of the keys, as the host has it in its sum
	reportedKeys int   // likewise

	expiryTimer       core.Timer
	expiryDue         time.Duration // when it fires
	expiryCursor      uint64        // where the round of deletes goes on
	nextExpirySeconds int64         // the earliest expiry that the round has seen, in seconds since 1970
	expireFn          func(*core.Loop)

	compactSlackBytes      int64         // compactSlackBytes; tests have less
	oldestLive             record.Offset // no live value lies below it in the log
	copiedUpTo             record.Offset // up to where values are copied; the floor once that is committed
	compacting             bool          // a read is on its way, or what it has copied is not committed
	bytesSinceCompactCheck int           // bytes written since the last look at the log's length
	diskReads              []*cacheCall  // values are read for them, which stay in the log until then
	encodeBuf              []byte        // scratch: a change, or keys
}

// CacheCounters are written by one core's loop and may be read from any goroutine.
type CacheCounters struct {
	Requests     [AddCounter + 1]atomic.Uint64 // requests, by CacheOp
	Hits         atomic.Uint64                 // of GetValue, those that found a value
	Misses       atomic.Uint64                 // of GetValue, those that found no value
	DiskReads    atomic.Uint64                 // values that were read from the log
	Expired      atomic.Uint64                 // values that were deleted since they had expired
	KeysRejected atomic.Uint64                 // new keys that were refused
	Compacted    atomic.Uint64                 // values that compaction has written again
	Keys         atomic.Int64                  // now, of values and of counters
}

var cacheOpNames = [...]string{"get", "put", "delete", "counter_get", "counter_add"}

// Metrics calls emit for each counter, with the name that users see.
func (c *CacheCounters) Metrics(emit func(name string, value float64)) {
	for op, name := range cacheOpNames {
		emit(`felix_cache_requests_total{op="`+name+`"}`, float64(c.Requests[op].Load()))
	}
	emit("felix_cache_hits_total", float64(c.Hits.Load()))
	emit("felix_cache_misses_total", float64(c.Misses.Load()))
	emit("felix_cache_disk_reads_total", float64(c.DiskReads.Load()))
	emit("felix_cache_expired_total", float64(c.Expired.Load()))
	emit("felix_cache_keys_rejected_total", float64(c.KeysRejected.Load()))
	emit("felix_cache_compacted_total", float64(c.Compacted.Load()))
	emit("felix_cache_keys", float64(c.Keys.Load()))
}

// cacheChangeOverheadBytes is the most that a change takes in a ledger besides its key and its value.
const cacheChangeOverheadBytes = changeHeaderBytes + 27

// newCacheStore makes the fold of keys of a new ledger.
func newCacheStore(cl *changelog) *cacheStore {
	h := cl.host
	if h.values == nil {
		// Of what caches and event frames share, values have a quarter; and of that, those of each core the same part.
		h.values = cache.NewValues(h.local.Limits().BudgetBytes / 4 / int64(h.local.SlabPool().Cores()))
	}
	c := &cacheStore{Store: cache.New(cl.hashSeed, h.values, cl.lane == nil), shard: cl.shard, changelog: cl,
		writers: &writerTable{producerTable: producerTable{host: h, sharedList: cl.shard.producers.sharedList}}, nextExpirySeconds: math.MaxInt64,
		compactSlackBytes: compactSlackBytes}
	c.expireFn, c.OnEvicted = c.expireKeys, func() { c.scheduleExpiry(h.loop, keyExpiryInterval) }
	return c
}

// resume goes on after a start.
func (c *cacheStore) resume(l *core.Loop) {
	c.updateMemoryUsage()
	if c.Counts().Expiring > 0 {
		c.scheduleExpiry(l, 0)
	}
}

// close gives the memory back.
func (c *cacheStore) close(l *core.Loop) {
	l.Disarm(&c.expiryTimer)
	c.writers.reset()
	c.Close()
	c.updateMemoryUsage()
}

// appendChange writes a change that somebody may wait for.
func (c *cacheStore) appendChange(l *core.Loop, change *cache.Change) record.Offset {
	return c.changelog.append(l, changeCache, c.PartOf(change), c.encode(change))
}

// encode returns the bytes of a change, which are valid until the next call.
func (c *cacheStore) encode(change *cache.Change) []byte {
	b := change.Append(c.encodeBuf[:0])
	if c.encodeBuf = b; cap(b) > maxScratchBytes {
		c.encodeBuf = nil
	}
	return b
}

// Apply implements fold.
func (c *cacheStore) Apply(at record.Offset, change []byte) {
	c.Store.Apply(at, change)
	c.updateMemoryUsage()
	c.bytesSinceCompactCheck += len(change)
	if c.bytesSinceCompactCheck >= compactCheckBytes && at >= c.changelog.committed { // else it is replayed, and there is no loop yet
		c.bytesSinceCompactCheck = 0
		c.compact()
	}
}

// updateMemoryUsage tells the memory of keys and values to the budget, which event frames give way to.
func (c *cacheStore) updateMemoryUsage() {
	h := c.shard.host
	if counts := c.Counts(); counts.Values+counts.Counters != c.reportedKeys {
		h.cacheCounters.Keys.Add(int64(counts.Values + counts.Counters - c.reportedKeys))
		c.reportedKeys = counts.Values + counts.Counters
	}
	delta := c.Memory() - c.chargedBytes
	c.chargedBytes += delta
	if values := h.values.Bytes(); values != h.valueBytes {
		delta += values - h.valueBytes
		h.valueBytes = values
	}
	if delta != 0 {
		h.local.SlabPool().Charge(delta)
	}
}

// keyMemoryFull reports that no further key may come. Of the memory that caches and event frames share, frames keep a quarter.
func (c *cacheStore) keyMemoryFull() bool {
	h := c.shard.host
	return h.local.SlabPool().Charged() > h.local.Limits().BudgetBytes/4*3 || c.Memory() > cache.MaxMemory
}

// scheduleExpiry has the deletes written that are due after a time.
func (c *cacheStore) scheduleExpiry(l *core.Loop, after time.Duration) {
	due := l.Now() + max(after, keyExpiryInterval)
	if !c.expiryTimer.Armed() || due < c.expiryDue {
		c.expiryDue = due
		l.Arm(&c.expiryTimer, due-l.Now(), c.expireFn)
	}
}

// expireKeys goes on with the round that deletes what has expired.
func (c *cacheStore) expireKeys(l *core.Loop) {
	if !c.shard.ServedLocally() {
		return // the leader does
	}
	if c.shard.host.clockSuspect {
		c.scheduleExpiry(l, keyExpiryInterval)
		return
	}
	now := c.shard.host.steadyMicros(l) / 1000
	var soonest int64
	h := c.shard.host
	h.expiredKeysBuf, c.expiryCursor, soonest = c.Expired(h.expiredKeysBuf[:0], c.expiryCursor, now, keyExpiryBatch)
	if len(h.expiredKeysBuf) > 0 && c.changelog.reserveInternal(l, len(h.expiredKeysBuf)+2*keyExpiryBatch*cacheChangeOverheadBytes, true) != Pending {
		c.expiryCursor = 0
		c.scheduleExpiry(l, keyExpiryInterval)
		return
	}
	for key := range record.All(h.expiredKeysBuf) {
		c.appendChange(l, &cache.Change{Op: cache.Delete, Key: key})
		h.cacheCounters.Expired.Add(1)
	}
	c.nextExpirySeconds = min(c.nextExpirySeconds, soonest)
	if c.expiryCursor < 1<<32 {
		l.Arm(&c.expiryTimer, 0, c.expireFn) // in the next pass
		return
	}
	if c.Counts().Expiring > 0 {
		c.scheduleExpiry(l, time.Duration(c.nextExpirySeconds*1000-now)*time.Millisecond)
	}
	c.expiryCursor, c.nextExpirySeconds = 0, math.MaxInt64
}

// Oldest implements fold: of values, and of those that are being read.
func (c *cacheStore) Oldest() record.Offset {
	if cl := c.changelog; c.Counts().Values == 0 && cl.committed == cl.appended {
		c.oldestLive = cl.committed
	}
	oldest := c.oldestLive
	for _, a := range c.diskReads {
		oldest = min(oldest, a.valueOffset)
	}
	if ws := c.shard.watches; ws != nil {
		oldest = min(oldest, ws.oldestPinned(c.shard.host.loop.Now()))
	}
	return oldest
}

// compact goes on with making the log shorter, if it is much longer than what is live in it: values that lie at its
// beginning are written again, as copies, and then the beginning goes. It reads off the loop, compactReadBytes at a time.
func (c *cacheStore) compact() {
	cl, h := c.changelog, c.shard.host
	c.oldestLive = max(c.oldestLive, cl.start)
	to := min(cl.checkpoint.completeUpTo, cl.committed) // beyond it the log is needed whatever is live there
	if cl.lane == nil || c.compacting || cl.failed || cl.closed || !c.shard.ServedLocally() || c.oldestLive >= to ||
		cl.lane.Log().ContentsOffCore(cl.id).Bytes < 2*c.Counts().Bytes+c.compactSlackBytes {
		return
	}
	c.compacting = true
	from, lane := c.oldestLive, cl.lane.Log()
	h.readers.submit(func() {
		reader := h.readers.acquireReader(lane, cl.id, from)
		batches, err := reader.Read(wal.ReadLimits{Bytes: compactReadBytes, Records: compactReadKeys, To: to})
		if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
			reader.Seek(corrupt.To) // who reads a value from there is told
			err = nil
		}
		if h.loop.PostOffCore(core.Func(func(l *core.Loop) { c.copyLiveValues(l, reader, batches, err) })) != nil {
			reader.Close()
		}
	})
}

// copyLiveValues writes those values of the batches again that are live.
func (c *cacheStore) copyLiveValues(l *core.Loop, reader *wal.Reader, batches []wal.Batch, err error) {
	cl := c.changelog
	bytes := 0
	for i := range batches {
		bytes += len(batches[i].Records) + int(batches[i].Count)*cacheChangeOverheadBytes
	}
	if err != nil || cl.closed || cl.reserveInternal(l, bytes, true) != Pending {
		reader.Close()
		c.compacting = false // the next look tries again
		return
	}
	var change cache.Change
	for i := range batches {
		at := batches[i].Base
		for b := range record.All(batches[i].Records) {
			if len(b) > 0 && b[0] >= slotFirstPart && kindOf(b[0]) == changeCache && change.Parse(at, b[1:]) {
				if copied, live := c.Copy(&change); live {
					cl.appendLazy(l, changeCache, c.PartOf(&copied), c.encode(&copied))
					cl.host.cacheCounters.Compacted.Add(1)
				}
			}
			at++
		}
	}
	c.copiedUpTo = reader.Offset()
	c.shard.host.readers.releaseReader(cl.lane.Log(), cl.id, reader)
	cl.waitForCommit(l, cl.nextOffset(), (*compaction)(c)) // also for what has replaced values below, and might be rolled back
}

// compaction is a cacheStore that waits for its copies.
type compaction cacheStore

// OnCommitted implements committer.
func (c *compaction) OnCommitted(l *core.Loop, ok bool) {
	c.compacting = false
	if ok {
		c.oldestLive = c.copiedUpTo
		c.changelog.trim()
		(*cacheStore)(c).compact()
	}
}
