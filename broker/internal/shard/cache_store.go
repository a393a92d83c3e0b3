package shard

import (
	"math"
	"sync/atomic"
	"time"

	"felix/broker/internal/cache"
	"felix/broker/internal/changelog"
	"felix/broker/internal/dedup"
	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/core"
	"felix/wal/record"
)

const (
	// keyExpiryInterval is the minimum pause between two scans that delete expired keys. Reads
	// treat an expired key as absent even before it is deleted.
	keyExpiryInterval = time.Second
	// keyExpiryBatch is the approximate number of expired keys that one loop pass deletes.
	keyExpiryBatch = 1024
)

// A cacheStore is the key-value state machine of a changelog. It adds memory accounting and key
// expiry to a cache.Store. A cache shard uses it for its entries, and a stream shard
// for the state that commits write.
type cacheStore struct {
	*cache.Store
	shard             *Shard
	changelog         *changelog.Log
	idempotentWriters *dedup.Writers
	keyCountInMetrics int // keys currently included in CacheCounters.Keys

	expiryTimer       core.Timer
	expiryDue         time.Duration // loop time at which expiryTimer fires
	expiryCursor      uint64        // position of the current expiry scan
	nextExpirySeconds int64         // earliest future expiry seen by the current scan, in Unix seconds
	expireFn          func(*core.Loop)

	emptyAtOffset record.Offset // the last commit offset at which the store was seen without values
	diskReads     []*cacheCall  // requests that pin a value in the log until they have read it
}

// CacheCounters holds the cache metrics of one core. Only that core's loop writes them, and any
// goroutine may read them.
type CacheCounters struct {
	Requests     [cacheOpCount]atomic.Uint64 // successful requests, indexed by CacheOp
	Hits         atomic.Uint64               // GetValue requests that found a value
	Misses       atomic.Uint64               // GetValue requests that found no value
	DiskReads    atomic.Uint64               // values read from the log
	Expired      atomic.Uint64               // values and counters deleted after their time to live
	KeysRejected atomic.Uint64               // new keys rejected with KeyMemoryFull or KeyQuotaReached
	Keys         atomic.Int64                // current number of values and counters
}

var cacheOpNames = [cacheOpCount]string{
	"get", "put", "delete", "counter_get", "counter_add", "counter_delete", "counter_list",
}

// EmitMetrics calls emit with the metric name and current value of each counter.
func (c *CacheCounters) EmitMetrics(emit func(name string, value float64)) {
	for op, name := range cacheOpNames {
		emit(`felix_cache_requests_total{op="`+name+`"}`, float64(c.Requests[op].Load()))
	}
	emit("felix_cache_hits_total", float64(c.Hits.Load()))
	emit("felix_cache_misses_total", float64(c.Misses.Load()))
	emit("felix_cache_disk_reads_total", float64(c.DiskReads.Load()))
	emit("felix_cache_expired_total", float64(c.Expired.Load()))
	emit("felix_cache_keys_rejected_total", float64(c.KeysRejected.Load()))
	emit("felix_cache_keys", float64(c.Keys.Load()))
}

// cacheChangeOverheadBytes is the maximum size of a cache change in a changelog, excluding its key
// and value.
const cacheChangeOverheadBytes = changelog.HeaderBytes + 27

// newCacheStore adds an empty key-value state to the changelog of s.
func newCacheStore(s *Shard) Attachment {
	h, cl := s.host, s.Changelog()
	if h.valuePool == nil {
		// Values may use an eighth of the memory budget, which is a quarter of the budget of the rings.
		// It is divided evenly among the cores.
		h.valuePool = cache.NewValuePool(h.fanoutState.Limits().BudgetBytes / 4 / int64(h.fanoutState.SlabPool().Cores()))
		h.Changelogs.BeforeShrink = h.valuePool.EvictToBudget // uncommitted values may have prevented the eviction
	}
	writers := h.Producers.NewWriters(s.tenant)
	c := &cacheStore{
		Store:             cache.New(cl.HashSeed(), h.valuePool.CacheFor(s.tenant.Memory), s.log == nil),
		shard:             s,
		changelog:         cl,
		idempotentWriters: writers,
		nextExpirySeconds: math.MaxInt64,
	}
	c.expireFn = c.expireKeys
	c.OnEvicted = func() { c.scheduleExpiry(h.loop, keyExpiryInterval) }
	cl.Attach(changelog.KindCache, c)
	cl.Attach(changelog.KindIdempotentWrite, writers)
	if s.Closed() {
		c.Close() // an open store would keep the tenant's values in memory
	}
	s.cacheStore = c
	return c
}

// OnShardEvent implements Attachment.
func (c *cacheStore) OnShardEvent(l *core.Loop, e Event) {
	switch e {
	case ServingStarted:
		c.updateMemoryUsage()
		if c.Counts().ExpiringKeys > 0 {
			c.scheduleExpiry(l, 0)
		}
	case Unloaded:
		l.Disarm(&c.expiryTimer)
		c.idempotentWriters.Reset()
		c.Close()
		c.updateMemoryUsage()
	}
}

// Usage implements Attachment.
func (c *cacheStore) Usage() Usage {
	u := Usage{KeyBytes: c.KeyMemoryBytes(), Keys: c.keyCount(), UndoBytes: c.UndoBytes()}
	if c.shard.stream.Config.Kind != model.KindCache {
		u.KeyedStateBytes = c.Counts().Bytes
	}
	return u
}

// SettledOffset implements Attachment. Keys do not affect the retention of records.
func (c *cacheStore) SettledOffset() record.Offset { return 0 }

// appendChange appends change to the changelog, applies it, and returns its offset.
func (c *cacheStore) appendChange(l *core.Loop, change *cache.Change) record.Offset {
	return c.changelog.Append(l, changelog.KindCache, c.PartitionOf(change), c.encode(change))
}

// encode returns the encoding of change. The result is valid until the next call on this core.
func (c *cacheStore) encode(change *cache.Change) []byte {
	h := c.shard.host
	b := change.Append(h.cacheChangeBuf[:0])
	h.cacheChangeBuf = b
	if cap(b) > model.MaxScratchBytes {
		h.cacheChangeBuf = nil
	}
	return b
}

// Apply implements changelog.StateMachine.
func (c *cacheStore) Apply(at record.Offset, change []byte) (deletesData bool) {
	deletesData = c.Store.Apply(at, change)
	c.updateMemoryUsage()
	return deletesData
}

// updateMemoryUsage updates the key count metric, and charges the tenant if the memory of the keys has
// changed.
func (c *cacheStore) updateMemoryUsage() {
	h := c.shard.host
	if counts := c.Counts(); counts.Values+counts.Counters != c.keyCountInMetrics {
		h.cacheCounters.Keys.Add(int64(counts.Values + counts.Counters - c.keyCountInMetrics))
		c.keyCountInMetrics = counts.Values + counts.Counters
	}
	if c.KeyMemoryBytes() != c.shard.Charged.KeyBytes {
		c.shard.UpdateUsage() // the other shards must see a new block before they admit more keys
	}
}

// admitKeys returns Pending if the tenant may add count keys that use the given bytes of memory, and
// otherwise the reason for the rejection. It writes no shared memory unless it rejects the keys.
func (c *cacheStore) admitKeys(count, bytes int64) model.Outcome {
	s := c.shard
	uncharged := c.keyCount() - s.Charged.Keys
	switch {
	case !s.tenant.Allows(quota.Keys, uncharged+count):
		return model.KeyQuotaReached
	case !s.tenant.AllowsState(bytes), c.KeyMemoryBytes()+bytes > cache.MaxKeyMemoryBytes:
		return model.KeyMemoryFull
	}
	return model.Pending
}

// keyCount returns the number of values and counters.
func (c *cacheStore) keyCount() int64 {
	counts := c.Counts()
	return int64(counts.Values + counts.Counters)
}

// scheduleExpiry ensures that an expiry scan starts after the given delay or earlier. The delay is
// at least keyExpiryInterval.
func (c *cacheStore) scheduleExpiry(l *core.Loop, after time.Duration) {
	due := l.Now() + max(after, keyExpiryInterval)
	if !c.expiryTimer.Armed() || due < c.expiryDue {
		c.expiryDue = due
		l.Arm(&c.expiryTimer, due-l.Now(), c.expireFn)
	}
}

// expireKeys runs one step of the scan that deletes expired keys.
func (c *cacheStore) expireKeys(l *core.Loop) {
	if !c.shard.ServedLocally() {
		return // only the leader deletes keys
	}
	if c.shard.host.clockUnreliable.Load() {
		c.scheduleExpiry(l, keyExpiryInterval)
		return
	}
	now := c.changelog.NowMicros(l) / 1000
	var soonest int64
	h := c.shard.host
	var changes []byte
	changes, c.expiryCursor, soonest = c.AppendExpiryChanges(h.expiredKeysBuf[:0], c.expiryCursor, now, keyExpiryBatch)
	if cap(changes) <= model.MaxScratchBytes {
		h.expiredKeysBuf = changes
	}
	maxBytes := len(changes) + 2*keyExpiryBatch*cacheChangeOverheadBytes
	if len(changes) > 0 && c.changelog.ReserveForBackgroundWork(l, maxBytes, true) != model.Pending {
		c.expiryCursor = 0
		c.scheduleExpiry(l, keyExpiryInterval)
		return
	}
	for encoded := range record.All(changes) {
		var change cache.Change
		change.Parse(0, encoded) // cannot fail, because the store has just encoded it
		c.appendChange(l, &change)
		h.cacheCounters.Expired.Add(1)
	}
	c.nextExpirySeconds = min(c.nextExpirySeconds, soonest)
	if c.expiryCursor < cache.EndCursor {
		l.Arm(&c.expiryTimer, 0, c.expireFn) // continue the scan in the next loop pass
		return
	}
	if c.Counts().ExpiringKeys > 0 {
		c.scheduleExpiry(l, time.Duration(c.nextExpirySeconds*1000-now)*time.Millisecond)
	}
	c.expiryCursor, c.nextExpirySeconds = 0, math.MaxInt64
}

// OldestNeededOffset implements changelog.StateMachine. It returns the offset of the oldest value that is
// live or that a request or watch has yet to read.
func (c *cacheStore) OldestNeededOffset() record.Offset {
	oldest := c.OldestLiveOffset()
	for _, a := range c.diskReads {
		oldest = min(oldest, a.valueOffset)
	}
	if ws := c.shard.watches; ws != nil {
		oldest = min(oldest, ws.oldestNeededOffset(c.shard.host.loop.Now()))
	}
	return oldest
}

// OldestLiveOffset returns an offset below which the changelog holds no live value.
func (c *cacheStore) OldestLiveOffset() record.Offset {
	if c.Counts().Values == 0 && !c.HasUncommittedChanges() {
		c.emptyAtOffset = c.changelog.CommittedOffset()
	}
	return max(c.emptyAtOffset, c.changelog.CopiedUpTo())
}

// RewriteIfLive returns a change that writes a value again, or nil if the change stored at the given
// offset does not hold a key's current value. The result is valid until the next call of encode.
func (c *cacheStore) RewriteIfLive(at record.Offset, stored []byte) []byte {
	var change cache.Change
	if !change.Parse(at, stored) {
		return nil
	}
	copied, live := c.Store.RewriteIfLive(&change)
	if !live {
		return nil
	}
	return c.encode(&copied)
}

// LiveSize implements changelog.StateMachine.
func (c *cacheStore) LiveSize() (logBytes int64, entries int) {
	return c.Counts().Bytes, c.Counts().Counters
}

// CheckChange implements changelog.StateMachine. Apply handles malformed changes.
func (c *cacheStore) CheckChange([]byte) error { return nil }

// HasDeadlines implements changelog.StateMachine.
func (c *cacheStore) HasDeadlines() bool { return c.Counts().ExpiringKeys > 0 }

// Shrink implements changelog.StateMachine.
func (c *cacheStore) Shrink() {
	c.Store.Shrink()
	c.updateMemoryUsage()
}
