package fanout

import (
	"cmp"
	"math"
	"sync/atomic"
	"time"

	"felix/core"
)

// Limits bounds the rings and topics of a core. Zero fields have the defaults named.
type Limits struct {
	// FrameRecords and FrameBytes bound what is merged into one frame in a pass of the loop: 64 records and 64 KiB, at
	// most 65,536 and 1 MiB. A batch that is larger by itself is a frame of its own.
	FrameRecords, FrameBytes int
	// RingRecords and RingBytes bound what a shard keeps: 65,536 records and 16 MiB of slabs. At the bound the oldest go;
	// a single batch beyond it stays until the next one.
	RingRecords int
	RingBytes   int64
	// LeastRecords is what a shard keeps while the budget is short and RingRecords would allow less: 1,024.
	LeastRecords int
	// BudgetBytes bounds Slabs.Budgeted over all cores, as far as rings can: beyond it the oldest slabs go, down to LeastRecords
	// per shard, and below that while the rings alone exceed it. 512 MiB.
	BudgetBytes int64
	// Subscriptions bounds those of one shard: 65,536. Beyond it Subscribe fails with ErrTooMany.
	Subscriptions int
	// MaxBlock bounds how long one stall of a subscription with the policy Block holds back appends: 5 s.
	MaxBlock time.Duration
}

// WithDefaults returns l with its zero fields filled in.
func (l Limits) WithDefaults() Limits {
	l.FrameRecords = cmp.Or(l.FrameRecords, 64)
	l.FrameBytes = cmp.Or(l.FrameBytes, 64<<10)
	l.RingRecords = cmp.Or(l.RingRecords, 65536)
	l.RingBytes = cmp.Or(l.RingBytes, 16<<20)
	l.LeastRecords = cmp.Or(l.LeastRecords, 1024)
	l.BudgetBytes = cmp.Or(l.BudgetBytes, 512<<20)
	l.Subscriptions = cmp.Or(l.Subscriptions, 65536)
	l.MaxBlock = cmp.Or(l.MaxBlock, 5*time.Second)
	return l
}

// Counters are written by one core's loop and may be read from any goroutine.
type Counters struct {
	FramesSealed    atomic.Uint64 // frames made from appended batches
	Encodes         atomic.Uint64 // frames encoded: FramesSealed, and those made for a start in the middle of a frame
	FramesDelivered atomic.Uint64 // queued, once per subscription
	EventsDelivered atomic.Uint64 // records of these
	FramesDropped   atomic.Uint64 // skipped, or dropped from a queue
	EventsDropped   atomic.Uint64 // records of these, and those overtaken by the ring
	Stalls          atomic.Uint64 // times a subscription began to hold back appends
	StallsExpired   atomic.Uint64 // times it did so for MaxBlock
	Lagged          atomic.Uint64 // subscriptions that ended in place of a drop (Subscription.EndOnDrop)
}

// Metrics calls emit for each counter, with the name that users see.
func (c *Counters) Metrics(emit func(name string, value float64)) {
	emit("felix_event_frames_sealed_total", float64(c.FramesSealed.Load()))
	emit("felix_event_encodes_total", float64(c.Encodes.Load()))
	emit("felix_sub_queue_enqueued_total", float64(c.FramesDelivered.Load()))
	emit("felix_sub_queue_dropped_total", float64(c.FramesDropped.Load()))
	emit("felix_sub_records_dropped_total", float64(c.EventsDropped.Load()))
	emit("felix_sub_stalls_total", float64(c.Stalls.Load()))
	emit("felix_sub_stalls_expired_total", float64(c.StallsExpired.Load()))
	emit("felix_sub_lagged_total", float64(c.Lagged.Load()))
}

// A Local is what the rings and topics of one core share: limits, counters and the order in which slabs go when memory is short. It is
// owned by the core's loop.
type Local struct {
	Counters Counters

	loop   *core.Loop
	slabs  *Slabs
	limits Limits

	// Every slab in a ring of this core is in one of the lists, oldest first. spared holds those whose ring had nothing to
	// spare when their turn came. They go, before the younger ones of their ring, when one of these has its turn.
	aged, spared ageList

	// oldest is when the first slab of aged was begun, in microseconds since 1970; noSlab when there is none. Other cores read it.
	oldest atomic.Int64

	scratch []*Frame // what a Topic reads from a log at a time
	burst   burst
}

const noSlab = math.MaxInt64

// NewLocal makes the Local of one core. slabs is shared by all cores. Whoever gives limits has checked them.
func NewLocal(loop *core.Loop, slabs *Slabs, limits Limits) *Local {
	c := &Local{loop: loop, slabs: slabs, limits: limits.WithDefaults()}
	c.oldest.Store(noSlab)
	slabs.join(c)
	return c
}

// Slabs returns where the slabs come from.
func (c *Local) Slabs() *Slabs { return c.slabs }

// Limits returns the limits, defaults filled in.
func (c *Local) Limits() Limits { return c.limits }

// OverBudget reports whether Trim has something to do.
func (c *Local) OverBudget() bool { return c.slabs.Budgeted() > c.limits.BudgetBytes }

// Trim releases the oldest slabs of this core's rings while the budget is exceeded. When another core has an older one, that core is
// woken to do it instead; up to a sixteenth above the budget this one then keeps its own.
func (c *Local) Trim() {
	budget := c.limits.BudgetBytes
	for {
		over := c.slabs.Budgeted() - budget
		if over <= 0 {
			return
		}
		if peer := c.slabs.oldest(); peer != nil && peer != c && over <= budget/16 {
			peer.loop.WakeOffCore()
			return
		}
		if !c.evictSpare() {
			break
		}
	}
	// The least a shard keeps gives way only where that brings memory back: when rings alone exceed the budget.
	for c.slabs.rings.Load() > budget {
		if !c.evictAny() {
			return
		}
	}
}

// evictSpare drops the oldest slab of which the ring keeps LeastRecords without it.
func (c *Local) evictSpare() bool {
	for s := c.aged.first; s != nil; s = c.aged.first {
		// The oldest slab of the ring goes first; it may be in spared.
		if s.ring.canSpare() {
			s.ring.dropOldest()
			return true
		}
		c.moveToSpared(s)
	}
	return false
}

// evictAny drops the oldest slab that has been offered whole.
func (c *Local) evictAny() bool {
	for _, list := range []*ageList{&c.spared, &c.aged} {
		for s := list.first; s != nil; s = s.next {
			if s.ring.canDrop() {
				s.ring.dropOldest()
				return true
			}
		}
	}
	return false
}

func (c *Local) moveToSpared(s *slab) {
	c.aged.remove(s)
	c.spared.pushBack(s)
	c.noteOldest()
}

func (c *Local) noteOldest() {
	at := int64(noSlab)
	if s := c.aged.first; s != nil {
		at = s.born
	}
	if at != c.oldest.Load() {
		c.oldest.Store(at)
	}
}

// An ageList is a doubly linked list of slabs through their prev and next.
type ageList struct{ first, last *slab }

func (a *ageList) pushBack(s *slab) {
	s.list, s.prev, s.next = a, a.last, nil
	if a.last == nil {
		a.first = s
	} else {
		a.last.next = s
	}
	a.last = s
}

func (a *ageList) remove(s *slab) {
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
	s.list, s.prev, s.next = nil, nil, nil
}
