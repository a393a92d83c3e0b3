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
	// expiryPause is the least time between the ends of two rounds that delete what has expired. Reads miss it at once.
	expiryPause = time.Second
	// expiryKeys is about how many deletes a pass of the loop writes.
	expiryKeys = 1024

	// A log is compacted while it has compactAbove more than twice what is live in it. compactBytes and compactKeys are
	// read at a time, compactEvery is written between two looks.
	compactAbove = 16 << 20
	compactBytes = 128 << 10
	compactKeys  = 512
	compactEvery = 1 << 20
)

// A keyedStore is the keyed state of a ledger, and what a keyed.Store leaves to its owner: the answers to requests, time,
// memory, and the length of the log. The shard of a cache has one for its entries, that of a stream for what its commits
// write.
type keyedStore struct {
	*cache.Store
	shard   *Shard
	ledger  *ledger
	writers *writers
	charged int64 // memory of the keys, as the host has it in its sum
	keys    int   // likewise

	expiry   core.Timer
	due      time.Duration // when it fires
	place    uint64        // where the round of deletes goes on
	soonest  int64         // the earliest expiry that the round has seen, in seconds since 1970
	expireFn func(*core.Loop)

	spare      int64         // compactAbove; tests have less
	floor      record.Offset // no live value lies below it in the log
	copied     record.Offset // up to where values are copied; the floor once that is committed
	compacting bool          // a read is on its way, or what it has copied is not committed
	since      int           // bytes written since the last look at the log's length
	reads      []*keyedAsk   // values are read for them, which stay in the log until then
	encoded    []byte        // scratch: a change, or keys
}

// CacheCounters are written by one core's loop and may be read from any goroutine.
type CacheCounters struct {
	Answered  [AddCounter + 1]atomic.Uint64 // requests, by KeyedOp
	Hits      atomic.Uint64                 // of GetValue, those that found a value
	Missed    atomic.Uint64                 // of GetValue, those that found no value
	Read      atomic.Uint64                 // values that were read from the log
	Expired   atomic.Uint64                 // values that were deleted since they had expired
	KeysFull  atomic.Uint64                 // new keys that were refused
	Compacted atomic.Uint64                 // values that compaction has written again
	Keys      atomic.Int64                  // now, of values and of counters
}

var keyedOps = [...]string{"get", "put", "delete", "counter_get", "counter_add"}

// Metrics calls emit for each counter, with the name that users see.
func (c *CacheCounters) Metrics(emit func(name string, value float64)) {
	for op, name := range keyedOps {
		emit(`felix_cache_requests_total{op="`+name+`"}`, float64(c.Answered[op].Load()))
	}
	emit("felix_cache_hits_total", float64(c.Hits.Load()))
	emit("felix_cache_misses_total", float64(c.Missed.Load()))
	emit("felix_cache_disk_reads_total", float64(c.Read.Load()))
	emit("felix_cache_expired_total", float64(c.Expired.Load()))
	emit("felix_cache_keys_rejected_total", float64(c.KeysFull.Load()))
	emit("felix_cache_compacted_total", float64(c.Compacted.Load()))
	emit("felix_cache_keys", float64(c.Keys.Load()))
}

// keyedOverhead is the most that a change takes in a ledger besides its key and its value.
const keyedOverhead = changeBytes + 27

// newKeyedStore makes the fold of keys of a new ledger.
func newKeyedStore(g *ledger) *keyedStore {
	h := g.host
	if h.values == nil {
		// Of what caches and event frames share, values have a quarter; and of that, those of each core the same part.
		h.values = cache.NewValues(h.local.Limits().BudgetBytes / 4 / int64(h.local.Slabs().Cores()))
	}
	c := &keyedStore{Store: cache.New(g.seed, h.values, g.lane == nil), shard: g.shard, ledger: g,
		writers: &writers{producers: producers{host: h, all: g.shard.producers.all}}, soonest: math.MaxInt64,
		spare: compactAbove}
	c.expireFn, c.OnEvicted = c.expire, func() { c.expireBy(h.loop, expiryPause) }
	return c
}

// resume goes on after a start.
func (c *keyedStore) resume(l *core.Loop) {
	c.charge()
	if c.Counts().Expiring > 0 {
		c.expireBy(l, 0)
	}
}

// close gives the memory back.
func (c *keyedStore) close(l *core.Loop) {
	l.Disarm(&c.expiry)
	c.writers.forget()
	c.Close()
	c.charge()
}

// note writes a change that somebody may wait for.
func (c *keyedStore) note(l *core.Loop, change *cache.Change) record.Offset {
	return c.ledger.note(l, changeKeyed, c.PartOf(change), c.encode(change))
}

// encode returns the bytes of a change, which are valid until the next call.
func (c *keyedStore) encode(change *cache.Change) []byte {
	b := change.Append(c.encoded[:0])
	if c.encoded = b; cap(b) > maxKeptSnapshot {
		c.encoded = nil
	}
	return b
}

// Apply implements fold.
func (c *keyedStore) Apply(at record.Offset, change []byte) {
	c.Store.Apply(at, change)
	c.charge()
	c.since += len(change)
	if c.since >= compactEvery && at >= c.ledger.committed { // else it is replayed, and there is no loop yet
		c.since = 0
		c.compact()
	}
}

// charge tells the memory of keys and values to the budget, which event frames give way to.
func (c *keyedStore) charge() {
	h := c.shard.host
	if counts := c.Counts(); counts.Values+counts.Counters != c.keys {
		h.caches.Keys.Add(int64(counts.Values + counts.Counters - c.keys))
		c.keys = counts.Values + counts.Counters
	}
	delta := c.Memory() - c.charged
	c.charged += delta
	if values := h.values.Bytes(); values != h.valueBytes {
		delta += values - h.valueBytes
		h.valueBytes = values
	}
	if delta != 0 {
		h.local.Slabs().Charge(delta)
	}
}

// full reports that no further key may come. Of the memory that caches and event frames share, frames keep a quarter.
func (c *keyedStore) full() bool {
	h := c.shard.host
	return h.local.Slabs().Charged() > h.local.Limits().BudgetBytes/4*3 || c.Memory() > cache.MaxMemory
}

// expireBy has the deletes written that are due after a time.
func (c *keyedStore) expireBy(l *core.Loop, after time.Duration) {
	due := l.Now() + max(after, expiryPause)
	if !c.expiry.Armed() || due < c.due {
		c.due = due
		l.Arm(&c.expiry, due-l.Now(), c.expireFn)
	}
}

// expire goes on with the round that deletes what has expired.
func (c *keyedStore) expire(l *core.Loop) {
	if !c.shard.Here() {
		return // the leader does
	}
	if c.shard.host.doubted {
		c.expireBy(l, expiryPause)
		return
	}
	now := c.shard.host.steadyMicros(l) / 1000
	var soonest int64
	h := c.shard.host
	h.keys, c.place, soonest = c.Expired(h.keys[:0], c.place, now, expiryKeys)
	if len(h.keys) > 0 && c.ledger.admit(l, len(h.keys)+2*expiryKeys*keyedOverhead, true) != Pending {
		c.place = 0
		c.expireBy(l, expiryPause)
		return
	}
	for key := range record.All(h.keys) {
		c.note(l, &cache.Change{Op: cache.Delete, Key: key})
		h.caches.Expired.Add(1)
	}
	c.soonest = min(c.soonest, soonest)
	if c.place < 1<<32 {
		l.Arm(&c.expiry, 0, c.expireFn) // in the next pass
		return
	}
	if c.Counts().Expiring > 0 {
		c.expireBy(l, time.Duration(c.soonest*1000-now)*time.Millisecond)
	}
	c.place, c.soonest = 0, math.MaxInt64
}

// Oldest implements fold: of values, and of those that are being read.
func (c *keyedStore) Oldest() record.Offset {
	if g := c.ledger; c.Counts().Values == 0 && g.committed == g.appended {
		c.floor = g.committed
	}
	oldest := c.floor
	for _, a := range c.reads {
		oldest = min(oldest, a.at)
	}
	if ws := c.shard.watches; ws != nil {
		oldest = min(oldest, ws.oldest(c.shard.host.loop.Now()))
	}
	return oldest
}

// compact goes on with making the log shorter, if it is much longer than what is live in it: values that lie at its
// beginning are written again, as copies, and then the beginning goes. It reads off the loop, compactBytes at a time.
func (c *keyedStore) compact() {
	g, h := c.ledger, c.shard.host
	c.floor = max(c.floor, g.start)
	to := min(g.checkpoint.saved, g.committed) // beyond it the log is needed whatever is live there
	if g.lane == nil || c.compacting || g.failed || g.gone || !c.shard.Here() || c.floor >= to ||
		g.lane.Log().ContentsOffCore(g.id).Bytes < 2*c.Counts().Bytes+c.spare {
		return
	}
	c.compacting = true
	from, lane := c.floor, g.lane.Log()
	h.readers.submit(func() {
		reader := h.readers.take(lane, g.id, from)
		batches, err := reader.Read(wal.ReadLimits{Bytes: compactBytes, Records: compactKeys, To: to})
		if damaged, ok := errors.AsType[*wal.CorruptionError](err); ok {
			reader.Seek(damaged.To) // who reads a value from there is told
			err = nil
		}
		if h.loop.PostOffCore(core.Func(func(l *core.Loop) { c.copyLive(l, reader, batches, err) })) != nil {
			reader.Close()
		}
	})
}

// copyLive writes those values of the batches again that are live.
func (c *keyedStore) copyLive(l *core.Loop, reader *wal.Reader, batches []wal.Batch, err error) {
	g := c.ledger
	bytes := 0
	for i := range batches {
		bytes += len(batches[i].Records) + int(batches[i].Count)*keyedOverhead
	}
	if err != nil || g.gone || g.admit(l, bytes, true) != Pending {
		reader.Close()
		c.compacting = false // the next look tries again
		return
	}
	var change cache.Change
	for i := range batches {
		at := batches[i].Base
		for b := range record.All(batches[i].Records) {
			if len(b) > 0 && b[0] >= slotParts && kindOf(b[0]) == changeKeyed && change.Parse(at, b[1:]) {
				if copied, live := c.Copy(&change); live {
					g.noteLazily(l, changeKeyed, c.PartOf(&copied), c.encode(&copied))
					g.host.caches.Compacted.Add(1)
				}
			}
			at++
		}
	}
	c.copied = reader.Offset()
	c.shard.host.readers.put(g.lane.Log(), g.id, reader)
	g.wait(l, g.next(), (*compaction)(c)) // also for what has replaced values below, and might be rolled back
}

// compaction is a keyedStore that waits for its copies.
type compaction keyedStore

// OnCommitted implements committer.
func (c *compaction) OnCommitted(l *core.Loop, ok bool) {
	c.compacting = false
	if ok {
		c.floor = c.copied
		c.ledger.trim()
		(*keyedStore)(c).compact()
	}
}
