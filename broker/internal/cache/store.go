package cache

import (
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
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

// A store is the key-value state machine of a changelog. It adds memory accounting and key
// expiry to a cachestate.Store. A cache shard uses it for its entries, and a stream shard
// for the state that commits write.
type store struct {
	*cachestate.Store
	core              *coreState
	shard             *shard.Shard
	changelog         *changelog.Log
	idempotentWriters *dedup.Writers
	watches           *watchSet // only for a cache; nil before the first watch
	keyCountInMetrics int       // keys currently included in Counters.Keys

	expiryTimer       core.Timer
	expiryDue         time.Duration // loop time at which expiryTimer fires
	expiryCursor      uint64        // position of the current expiry scan
	nextExpirySeconds int64         // earliest future expiry seen by the current scan, in Unix seconds
	expireFn          func(*core.Loop)

	emptyAtOffset record.Offset // the last commit offset at which the store was seen without values
	diskReads     []*call       // requests that pin a value in the log until they have read it
}

// changeOverheadBytes is the maximum size of a cache change in a changelog, excluding its key
// and value.
const changeOverheadBytes = changelog.HeaderBytes + 27

// newStore adds an empty key-value state to the changelog of s.
func newStore(s *shard.Shard) shard.Attachment {
	h, cl := s.Host(), s.Changelog()
	state := coreOf(h)
	if state.valuePool == nil {
		// Values may use an eighth of the memory budget, which is a quarter of the budget of the rings.
		// It is divided evenly among the cores.
		valueBytes := h.Fanout.Limits().BudgetBytes / cachestate.ValueBudgetDivisor
		state.valuePool = cachestate.NewValuePool(valueBytes / int64(h.Fanout.SlabPool().Cores()))
		h.Changelogs.BeforeShrink = state.valuePool.EvictToBudget // uncommitted values may have prevented the eviction
	}
	values := state.valuePool.CacheFor(s.Tenant().Memory)
	writers := h.Producers.NewWriters(s.Tenant())
	c := &store{
		Store:             cachestate.New(cl.HashSeed(), values, !s.Stream().Config.Durable),
		core:              state,
		shard:             s,
		changelog:         cl,
		idempotentWriters: writers,
		nextExpirySeconds: math.MaxInt64,
	}
	c.expireFn = c.expireKeys
	c.OnEvicted = func() { c.scheduleExpiry(h.Loop(), keyExpiryInterval) }
	cl.Attach(changelog.KindCache, c)
	cl.Attach(changelog.KindIdempotentWrite, writers)
	if s.Closed() {
		c.Close() // an open store would keep the tenant's values in memory
	}
	return c
}

// storeOf returns the store of a cache shard or a durable stream shard, creating it on first use.
func storeOf(s *shard.Shard) *store {
	s.Changelog() // attaches the services
	return s.Attachments[shard.KeyService].(*store)
}

// OnShardEvent implements shard.Attachment.
func (c *store) OnShardEvent(l *core.Loop, e shard.Event) {
	switch e {
	case shard.ServingStarted:
		c.updateMemoryUsage()
		if c.Counts().ExpiringKeys > 0 {
			c.scheduleExpiry(l, 0)
		}
	case shard.ServingEnded:
		if c.watches != nil {
			c.watches.close(l)
			c.watches, c.OnCommitted = nil, nil
		}
	case shard.Unloaded:
		l.Disarm(&c.expiryTimer)
		c.idempotentWriters.Reset()
		c.Close()
		c.updateMemoryUsage()
	}
}

// Usage implements shard.Attachment.
func (c *store) Usage() shard.Usage {
	u := shard.Usage{KeyBytes: c.KeyMemoryBytes(), Keys: c.keyCount(), UndoBytes: c.UndoBytes()}
	if c.shard.Stream().Config.Kind != model.KindCache {
		u.KeyedStateBytes = c.Counts().Bytes
	}
	return u
}

// SettledOffset implements shard.Attachment. Keys do not affect the retention of records.
func (c *store) SettledOffset() record.Offset { return 0 }

// appendChange appends change to the changelog, applies it, and returns its offset.
func (c *store) appendChange(l *core.Loop, change *cachestate.Change) record.Offset {
	return c.changelog.Append(l, changelog.KindCache, c.PartitionOf(change), c.encode(change))
}

// encode returns the encoding of change. The result is valid until the next call on this core.
func (c *store) encode(change *cachestate.Change) []byte {
	b := change.Append(c.core.changeBuf[:0])
	c.core.changeBuf = b
	if cap(b) > model.MaxScratchBytes {
		c.core.changeBuf = nil
	}
	return b
}

// Apply implements changelog.StateMachine.
func (c *store) Apply(at record.Offset, change []byte) (deletesData bool) {
	deletesData = c.Store.Apply(at, change)
	c.updateMemoryUsage()
	return deletesData
}

// updateMemoryUsage updates the key count metric, and charges the tenant if the memory of the keys has
// changed.
func (c *store) updateMemoryUsage() {
	if counts := c.Counts(); counts.Values+counts.Counters != c.keyCountInMetrics {
		c.core.counters.Keys.Add(int64(counts.Values + counts.Counters - c.keyCountInMetrics))
		c.keyCountInMetrics = counts.Values + counts.Counters
	}
	if c.KeyMemoryBytes() != c.shard.Charged.KeyBytes {
		c.shard.UpdateUsage() // the other shards must see a new block before they admit more keys
	}
}

// admitKeys returns Pending if the tenant may add count keys that use the given bytes of memory, and
// otherwise the reason for the rejection. It writes no shared memory unless it rejects the keys.
func (c *store) admitKeys(count, bytes int64) model.Outcome {
	s := c.shard
	uncharged := c.keyCount() - s.Charged.Keys
	switch {
	case !s.Tenant().Allows(quota.Keys, uncharged+count):
		return model.KeyQuotaReached
	case !s.Tenant().AllowsState(bytes), c.KeyMemoryBytes()+bytes > cachestate.MaxKeyMemoryBytes:
		return model.KeyMemoryFull
	}
	return model.Pending
}

// keyCount returns the number of values and counters.
func (c *store) keyCount() int64 {
	counts := c.Counts()
	return int64(counts.Values + counts.Counters)
}

// scheduleExpiry ensures that an expiry scan starts after the given delay or earlier. The delay is
// at least keyExpiryInterval.
func (c *store) scheduleExpiry(l *core.Loop, after time.Duration) {
	due := l.Now() + max(after, keyExpiryInterval)
	if !c.expiryTimer.Armed() || due < c.expiryDue {
		c.expiryDue = due
		l.Arm(&c.expiryTimer, due-l.Now(), c.expireFn)
	}
}

// expireKeys runs one step of the scan that deletes expired keys.
func (c *store) expireKeys(l *core.Loop) {
	if !c.shard.ServedLocally() {
		return // only the leader deletes keys
	}
	if !c.shard.Host().HasReliableClockOffCore() {
		c.scheduleExpiry(l, keyExpiryInterval)
		return
	}
	now := c.changelog.NowMicros(l) / 1000
	var soonest int64
	changes := c.core.expiredKeysBuf[:0]
	changes, c.expiryCursor, soonest = c.AppendExpiryChanges(changes, c.expiryCursor, now, keyExpiryBatch)
	if cap(changes) <= model.MaxScratchBytes {
		c.core.expiredKeysBuf = changes
	}
	maxBytes := len(changes) + 2*keyExpiryBatch*changeOverheadBytes
	if len(changes) > 0 && c.changelog.ReserveForBackgroundWork(l, maxBytes, true) != model.Pending {
		c.expiryCursor = 0
		c.scheduleExpiry(l, keyExpiryInterval)
		return
	}
	for encoded := range record.All(changes) {
		var change cachestate.Change
		change.Parse(0, encoded) // cannot fail, because the store has just encoded it
		c.appendChange(l, &change)
		c.core.counters.Expired.Add(1)
	}
	c.nextExpirySeconds = min(c.nextExpirySeconds, soonest)
	if c.expiryCursor < cachestate.EndCursor {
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
func (c *store) OldestNeededOffset() record.Offset {
	oldest := c.OldestLiveOffset()
	for _, a := range c.diskReads {
		oldest = min(oldest, a.valueOffset)
	}
	if ws := c.watches; ws != nil {
		oldest = min(oldest, ws.oldestNeededOffset(c.shard.Host().Loop().Now()))
	}
	return oldest
}

// OldestLiveOffset returns an offset below which the changelog holds no live value.
func (c *store) OldestLiveOffset() record.Offset {
	if c.Counts().Values == 0 && !c.HasUncommittedChanges() {
		c.emptyAtOffset = c.changelog.CommittedOffset()
	}
	return max(c.emptyAtOffset, c.changelog.CopiedUpTo())
}

// RewriteIfLive returns a change that writes a value again, or nil if the change stored at the given
// offset does not hold a key's current value. The result is valid until the next call of encode.
func (c *store) RewriteIfLive(at record.Offset, stored []byte) []byte {
	var change cachestate.Change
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
func (c *store) LiveSize() (logBytes int64, entries int) {
	return c.Counts().Bytes, c.Counts().Counters
}

// CheckChange implements changelog.StateMachine. Apply handles malformed changes.
func (c *store) CheckChange(change []byte) error { return cachestate.CheckChange(change) }

// HasDeadlines implements changelog.StateMachine.
func (c *store) HasDeadlines() bool { return c.Counts().ExpiringKeys > 0 }

// Shrink implements changelog.StateMachine.
func (c *store) Shrink() {
	c.Store.Shrink()
	c.updateMemoryUsage()
}
