package fanout

import (
	"cmp"
	"math"
	"sync/atomic"
	"time"

	"felix/core"
)

// Limits holds the limits of a core's rings and topics. A zero field selects the default.
type Limits struct {
	// FrameRecords and FrameBytes limit the size of a frame into which the batches of one loop pass
	// are merged. The defaults are 64 records and 64 KiB, and the maximums are 65,536 records and 1
	// MiB. A larger batch gets its own frame.
	FrameRecords, FrameBytes int
	// RingRecords and RingBytes limit the records that a shard keeps in memory. The defaults are
	// 65,536 records and 16 MiB of slabs. The oldest records are evicted at the limit, but the
	// newest batch is always kept.
	RingRecords int
	RingBytes   int64
	// MinRecords is the number of records that a shard keeps while memory is over budget. The
	// default is 1,024.
	MinRecords int
	// BudgetBytes limits the memory that slabs and caches use on all cores together. Above the
	// limit, the oldest slabs are evicted until each shard has only MinRecords records left. If
	// the rings alone exceed the limit, eviction continues below that minimum. The default is 512
	// MiB.
	BudgetBytes int64
	// Subscriptions is the largest number of subscriptions on one shard. Beyond it, Subscribe fails
	// with ErrTooManySubscriptions. The default is 65,536.
	Subscriptions int
	// MaxBlock is the longest time for which a lagging subscription with the policy Block may block
	// appends. The default is 5 s.
	MaxBlock time.Duration
}

// WithDefaults returns l with each zero field set to its default.
func (l Limits) WithDefaults() Limits {
	l.FrameRecords = cmp.Or(l.FrameRecords, 64)
	l.FrameBytes = cmp.Or(l.FrameBytes, 64<<10)
	l.RingRecords = cmp.Or(l.RingRecords, 65536)
	l.RingBytes = cmp.Or(l.RingBytes, 16<<20)
	l.MinRecords = cmp.Or(l.MinRecords, 1024)
	l.BudgetBytes = cmp.Or(l.BudgetBytes, 512<<20)
	l.Subscriptions = cmp.Or(l.Subscriptions, 65536)
	l.MaxBlock = cmp.Or(l.MaxBlock, 5*time.Second)
	return l
}

// Counters holds the fan-out metrics of one core. Only that core's loop writes them, and any
// goroutine may read them.
type Counters struct {
	FramesSealed         atomic.Uint64 // frames built from appended batches
	FramesEncoded        atomic.Uint64 // sealed frames, partial frames and frames read from disk
	FramesDelivered      atomic.Uint64 // frames queued, counted once per subscription
	EventsDelivered      atomic.Uint64 // records in the delivered frames
	FramesDropped        atomic.Uint64 // frames skipped or removed from a full queue
	EventsDropped        atomic.Uint64 // records dropped, or evicted before they were read
	BackpressureStalls   atomic.Uint64 // times that a subscription started to block appends
	BackpressureTimeouts atomic.Uint64 // times that such blocking lasted for MaxBlock
	LaggedSubscriptions  atomic.Uint64 // subscriptions ended by EndOnDrop
}

// EmitMetrics calls emit with the exported name and the value of each metric.
func (c *Counters) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_event_frames_sealed_total", float64(c.FramesSealed.Load()))
	emit("felix_event_encodes_total", float64(c.FramesEncoded.Load()))
	emit("felix_sub_queue_enqueued_total", float64(c.FramesDelivered.Load()))
	emit("felix_sub_queue_dropped_total", float64(c.FramesDropped.Load()))
	emit("felix_sub_records_dropped_total", float64(c.EventsDropped.Load()))
	emit("felix_sub_stalls_total", float64(c.BackpressureStalls.Load()))
	emit("felix_sub_stalls_expired_total", float64(c.BackpressureTimeouts.Load()))
	emit("felix_sub_lagged_total", float64(c.LaggedSubscriptions.Load()))
}

// A CoreState holds the state that the rings and topics of one core share: limits, counters and the
// eviction order of slabs. It belongs to the core's loop.
type CoreState struct {
	Counters Counters

	loop   *core.Loop
	slabs  *SlabPool
	limits Limits

	// Each slab in this core's rings is in one of these two lists, oldest first. A slab moves from
	// evictionCandidates to deferredEvictions if its ring could not shrink when the slab was due
	// for eviction. It is then evicted when a younger slab of the same ring becomes due.
	evictionCandidates, deferredEvictions slabList

	// oldestSlabMicros is the creation time of the first candidate in Unix microseconds, or noEvictableSlab. Other
	// cores read it.
	oldestSlabMicros atomic.Int64

	frameBuf []*Frame // buffer for the frames that a Topic reads from its log
	wakeups  wakeList
}

// noEvictableSlab is the value of CoreState.oldestSlabMicros when a core has no slab to evict.
const noEvictableSlab = math.MaxInt64

// NewCoreState returns the CoreState for a loop. All cores share the same slab pool. The caller must have
// validated limits.
func NewCoreState(loop *core.Loop, slabs *SlabPool, limits Limits) *CoreState {
	c := &CoreState{loop: loop, slabs: slabs, limits: limits.WithDefaults()}
	c.oldestSlabMicros.Store(noEvictableSlab)
	slabs.register(c)
	return c
}

// SlabPool returns the pool that allocates this core's slabs.
func (c *CoreState) SlabPool() *SlabPool { return c.slabs }

// Limits returns the limits with defaults applied.
func (c *CoreState) Limits() Limits { return c.limits }

// OverBudget reports whether memory use exceeds Limits.BudgetBytes.
func (c *CoreState) OverBudget() bool { return c.slabs.BudgetUsedBytes() > c.limits.BudgetBytes }

// EvictToBudget evicts this core's oldest slabs while memory use exceeds the budget. If another core has an
// older slab and the excess is at most a sixteenth of the budget, it wakes that core to evict
// instead.
func (c *CoreState) EvictToBudget() {
	budget := c.limits.BudgetBytes
	for {
		over := c.slabs.BudgetUsedBytes() - budget
		if over <= 0 {
			return
		}
		if peer := c.slabs.coreWithOldestSlab(); peer != nil && peer != c && over <= budget/16 {
			peer.loop.WakeOffCore()
			return
		}
		if !c.evictSlabKeepingMinRecords() {
			break
		}
	}
	// Go below MinRecords only if the rings alone exceed the budget, because only then does
	// eviction help.
	for c.slabs.ringBytes.Load() > budget {
		if !c.evictAnySlab() {
			return
		}
	}
}

// evictSlabKeepingMinRecords evicts the oldest slab whose ring still has at least MinRecords
// records afterwards. It reports whether it found such a slab.
func (c *CoreState) evictSlabKeepingMinRecords() bool {
	for s := c.evictionCandidates.first; s != nil; s = c.evictionCandidates.first {
		// A ring always evicts its oldest slab, which may be in the skipped list.
		if s.ring.canEvictKeepingMinRecords() {
			s.ring.evictOldestSlab()
			return true
		}
		c.deferEviction(s)
	}
	return false
}

// evictAnySlab evicts the oldest slab that no subscription prevents from being evicted, regardless
// of MinRecords. It reports whether it found such a slab.
func (c *CoreState) evictAnySlab() bool {
	for _, list := range []*slabList{&c.deferredEvictions, &c.evictionCandidates} {
		for s := list.first; s != nil; s = s.next {
			if s.ring.canEvictOldestSlab() {
				s.ring.evictOldestSlab()
				return true
			}
		}
	}
	return false
}

func (c *CoreState) deferEviction(s *slab) {
	c.evictionCandidates.remove(s)
	c.deferredEvictions.pushBack(s)
	c.updateOldestSlabTime()
}

// updateOldestSlabTime recomputes oldestSlabMicros after evictionCandidates has changed.
func (c *CoreState) updateOldestSlabTime() {
	createdMicros := int64(noEvictableSlab)
	if s := c.evictionCandidates.first; s != nil {
		createdMicros = s.createdMicros
	}
	if createdMicros != c.oldestSlabMicros.Load() {
		c.oldestSlabMicros.Store(createdMicros)
	}
}

// A slabList is an intrusive doubly linked list of slabs.
type slabList struct{ first, last *slab }

func (a *slabList) pushBack(s *slab) {
	s.evictionList, s.prev, s.next = a, a.last, nil
	if a.last == nil {
		a.first = s
	} else {
		a.last.next = s
	}
	a.last = s
}

func (a *slabList) remove(s *slab) {
	if s.prev == nil {
		a.first = s.next
	} else {
		s.prev.next = s.next
	}
	if s.next == nil {
		a.last = s.prev
	} else {
		s.next.prev = s.prev
	}
	s.evictionList, s.prev, s.next = nil, nil, nil
}
