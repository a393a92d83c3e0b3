package cache

import (
	"sync/atomic"

	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/core/poison"
)

// A coreState holds what the stores of one core share. It is owned by that core's loop. The content of a field whose
// name ends in Buf is valid until the next use of that field, and at most until the end of the loop pass.
type coreState struct {
	counters       Counters
	valuePool      *cachestate.ValuePool // in-memory values of all stores; nil until first use
	pendingWatches []*watchSet           // watch sets with events to deliver at the end of the pass

	changeBuf      []byte   // reused to encode changes
	expiredKeysBuf []byte   // reused by expireKeys
	watchEventBuf  []byte   // reused to encode the events of watches
	watchMatchBuf  []*Watch // reused to find the watches of a key
}

// Register adds key-value state to the shards of h. It must be called before shard.Recover and before the loop runs.
func Register(h *shard.Host) {
	state := new(coreState)
	h.RegisterOffCore(shard.KeyService, shard.Service{State: state, Attach: newStore, Poll: state.poll})
}

func coreOf(h *shard.Host) *coreState { return h.ServiceState(shard.KeyService).(*coreState) }

// poll delivers the watch events of this loop pass.
func (c *coreState) poll() {
	for i, ws := range c.pendingWatches {
		c.pendingWatches[i] = nil
		ws.deliver()
	}
	c.pendingWatches = c.pendingWatches[:0]
	if poison.Enabled() {
		for _, buf := range [...]*[]byte{&c.changeBuf, &c.expiredKeysBuf, &c.watchEventBuf} {
			poison.Fill(*buf)
			*buf = (*buf)[:0]
		}
	}
}

// CountersOf returns the cache metrics of a host. Any goroutine may call it and read the result.
func CountersOf(h *shard.Host) *Counters { return &coreOf(h).counters }

// Counters holds the cache metrics of one core. Only that core's loop writes them, and any
// goroutine may read them.
type Counters struct {
	Requests     [opCount]atomic.Uint64 // successful requests, indexed by Op
	Hits         atomic.Uint64          // GetValue requests that found a value
	Misses       atomic.Uint64          // GetValue requests that found no value
	DiskReads    atomic.Uint64          // values read from the log
	Expired      atomic.Uint64          // values and counters deleted after their time to live
	KeysRejected atomic.Uint64          // new keys rejected with KeyMemoryFull or KeyQuotaReached
	Keys         atomic.Int64           // current number of values and counters
}

var opNames = [opCount]string{
	"get", "put", "delete", "counter_get", "counter_add", "counter_delete", "counter_list",
}

// EmitMetrics calls emit with the metric name and current value of each counter.
func (c *Counters) EmitMetrics(emit func(name string, value float64)) {
	for op, name := range opNames {
		emit(`felix_cache_requests_total{op="`+name+`"}`, float64(c.Requests[op].Load()))
	}
	emit("felix_cache_hits_total", float64(c.Hits.Load()))
	emit("felix_cache_misses_total", float64(c.Misses.Load()))
	emit("felix_cache_disk_reads_total", float64(c.DiskReads.Load()))
	emit("felix_cache_expired_total", float64(c.Expired.Load()))
	emit("felix_cache_keys_rejected_total", float64(c.KeysRejected.Load()))
	emit("felix_cache_keys", float64(c.Keys.Load()))
}
