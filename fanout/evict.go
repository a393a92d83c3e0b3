package fanout

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"felix/core/intrusive"
	"felix/netio/flow"
)

// This file keeps the rings of all cores within their budget. Only the tenant whose rings are the
// largest loses records, so no tenant can push another tenant below an equal share.

// noEvictableSlab is the value of tenantSlabs.oldestSlabMicros if there is no candidate.
const noEvictableSlab = math.MaxInt64

// peerWakeupInterval limits how often a core asks other cores to evict. Without it, cores that
// cannot evict would wake each other in a loop.
const peerWakeupInterval = time.Millisecond

// A tenantSlabs holds the slabs of one tenant's rings on one core. It belongs to that core's loop.
type tenantSlabs struct {
	coreState *CoreState

	// Each slab is in one of these two lists, oldest first. A slab moves from candidates to deferred
	// if its ring could not shrink when the slab was due for eviction. It is then evicted when a
	// younger slab of the same ring becomes due.
	candidates, deferred intrusive.List[slab]

	// oldestSlabMicros is the creation time of the first candidate in Unix microseconds, or
	// noEvictableSlab. Other cores read it.
	oldestSlabMicros atomic.Int64
}

// addRingSlab makes s, which has joined a ring, its tenant's youngest candidate for eviction.
func (c *CoreState) addRingSlab(s *slab) {
	t := c.slabsByTenant[s.tenant]
	if t == nil {
		t = &tenantSlabs{coreState: c}
		c.slabsByTenant[s.tenant] = t
		c.slabs.mu.Lock()
		// largestRingTenant returns the slice, so it is never modified in place.
		c.slabs.ringsByTenant[s.tenant] = append(slices.Clone(c.slabs.ringsByTenant[s.tenant]), t)
		c.slabs.mu.Unlock()
	}
	s.evictionList = &t.candidates
	t.candidates.PushBack(s, &s.evictionLink)
	t.updateOldestSlabTime()
}

// removeRingSlab reverses addRingSlab.
func (c *CoreState) removeRingSlab(s *slab) {
	t := c.slabsByTenant[s.tenant]
	s.evictionList.Remove(&s.evictionLink)
	s.evictionList = nil
	t.updateOldestSlabTime()
	if t.candidates.Len() > 0 || t.deferred.Len() > 0 {
		return
	}
	delete(c.slabsByTenant, s.tenant)
	c.slabs.mu.Lock()
	defer c.slabs.mu.Unlock()
	others := slices.DeleteFunc(slices.Clone(c.slabs.ringsByTenant[s.tenant]), func(o *tenantSlabs) bool { return o == t })
	c.slabs.ringsByTenant[s.tenant] = others
	if len(others) == 0 {
		delete(c.slabs.ringsByTenant, s.tenant)
	}
}

// largestRingTenant returns the tenant whose rings use the most memory, and its slabs on each core.
func (p *SlabPool) largestRingTenant() (largest *flow.Meter, cores []*tenantSlabs) {
	p.mu.Lock()
	defer p.mu.Unlock()
	largestBytes := int64(-1)
	for tenant, list := range p.ringsByTenant {
		if bytes := tenant.Bytes(flow.MemoryReplayRings); bytes > largestBytes {
			largest, cores, largestBytes = tenant, list, bytes
		}
	}
	return largest, cores
}

// ringBudgetBytes returns the memory that all rings may use at present.
func (c *CoreState) ringBudgetBytes() int64 {
	return min(c.limits.BudgetBytes, c.slabs.limit.RingBytes())
}

// OverBudget reports whether the rings exceed Limits.BudgetBytes or the memory that is left for them.
func (c *CoreState) OverBudget() bool { return c.slabs.RingBytes() > c.ringBudgetBytes() }

// EvictToBudget evicts the oldest slabs of the tenant with the largest rings while the rings exceed
// their budget. It wakes the other cores of that tenant if this core cannot evict, or if one of them
// has an older slab and the excess is at most a sixteenth of the budget.
func (c *CoreState) EvictToBudget() {
	for {
		budget := c.ringBudgetBytes()
		over := c.slabs.RingBytes() - budget
		if over <= 0 {
			return
		}
		tenant, cores := c.slabs.largestRingTenant()
		own := c.slabsByTenant[tenant]
		if own == nil {
			c.wakePeers(cores)
			return
		}
		if peer := withOldestSlab(cores); peer != nil && peer != own && over <= budget/16 {
			peer.coreState.loop.WakeOffCore()
			return
		}
		if own.evictKeepingMinRecords() || own.evictAny(false) {
			continue
		}
		// Subscriptions with the policy Block lose records only if the process is out of memory.
		if over <= c.slabs.limit.FreeBytes() || !own.evictAny(true) {
			c.wakePeers(cores)
			return
		}
	}
}

// wakePeers wakes the loops of the other cores in the list.
func (c *CoreState) wakePeers(cores []*tenantSlabs) {
	if c.loop.Now() < c.nextPeerWakeup {
		return
	}
	c.nextPeerWakeup = c.loop.Now() + peerWakeupInterval
	for _, t := range cores {
		if t.coreState != c {
			t.coreState.loop.WakeOffCore()
		}
	}
}

// withOldestSlab returns the element that has the oldest candidate, or nil if there is no candidate.
func withOldestSlab(cores []*tenantSlabs) (found *tenantSlabs) {
	oldestMicros := int64(noEvictableSlab)
	for _, t := range cores {
		if at := t.oldestSlabMicros.Load(); at < oldestMicros {
			oldestMicros, found = at, t
		}
	}
	return found
}

// evictKeepingMinRecords evicts the oldest slab whose ring still has at least MinRecords records
// afterwards. It reports whether it found such a slab.
func (t *tenantSlabs) evictKeepingMinRecords() bool {
	for s := t.candidates.Front(); s != nil; s = t.candidates.Front() {
		// A ring always evicts its oldest slab, which may be in the deferred list.
		if s.ring.canEvictKeepingMinRecords() {
			s.ring.evictOldestSlab()
			return true
		}
		t.candidates.Remove(&s.evictionLink)
		s.evictionList = &t.deferred
		t.deferred.PushBack(s, &s.evictionLink)
		t.updateOldestSlabTime()
	}
	return false
}

// evictAny evicts the oldest deferred slab that may be evicted, regardless of MinRecords, and
// reports whether it found such a slab. If ignoresBlock is set, it also evicts records that a
// subscription with the policy Block has not read.
func (t *tenantSlabs) evictAny(ignoresBlock bool) bool {
	for s := t.deferred.Front(); s != nil; s = s.evictionLink.Next() {
		r, oldest := s.ring, s.ring.slabs[0]
		isOffered := oldest.frames[oldest.frameCount-1].End() <= r.offeredEnd
		if isOffered && (ignoresBlock || r.canEvictOldestSlab()) {
			r.evictOldestSlab()
			return true
		}
	}
	return false
}

// updateOldestSlabTime recomputes oldestSlabMicros after candidates has changed.
func (t *tenantSlabs) updateOldestSlabTime() {
	createdMicros := int64(noEvictableSlab)
	if s := t.candidates.Front(); s != nil {
		createdMicros = s.createdMicros
	}
	if createdMicros != t.oldestSlabMicros.Load() {
		t.oldestSlabMicros.Store(createdMicros)
	}
}
