package core

import (
	"fmt"

	"felix/core/intrusive"
)

// roundRobinQuantumBytes is the credit that a tenant receives in each round of deficit round robin (Shreedhar
// and Varghese, SIGCOMM 1995).
const roundRobinQuantumBytes = 64 << 10

// An AdmitHandler is notified when its SlotWaiter has been given a slot.
type AdmitHandler interface {
	// OnAdmit is called on the loop, from the call to Release that freed the slot. It may call
	// Acquire, Release and Cancel on the same Slots.
	OnAdmit(l *Loop)
}

// A SlotWaiter is the queue entry of a publish that waits for a slot. It is embedded in the publish, so
// waiting needs neither a goroutine nor an allocation. The exported fields must be set before
// Acquire and must not change until OnAdmit or Cancel.
type SlotWaiter struct {
	Tenant  uint64       // the tenant whose queue the waiter joins
	Bytes   int          // the cost for fair scheduling; 0 counts as 1
	Handler AdmitHandler // notified when the waiter is admitted

	queue *tenantQueue // nil while the waiter is not queued
	link  intrusive.Link[SlotWaiter]
}

// A tenantQueue holds one tenant's waiters in arrival order.
type tenantQueue struct {
	tenant            uint64
	waiters           intrusive.List[SlotWaiter]
	deficitBytes      int                         // bytes that the tenant may still admit in this round
	creditedThisRound bool                        // the tenant has received its quantum for this round
	link              intrusive.Link[tenantQueue] // in Slots.round or Slots.freeQueues
}

// Slots is a counting semaphore that limits the publishes in flight on one loop. Waiters are
// admitted fairly across tenants, and each released slot admits exactly one waiter. It must be used
// only on its loop.
//
// Invariants: inUse <= size, reservedForWaiters <= size-inUse, and reservedForWaiters <= waiterCount.
// Outside Release, reservedForWaiters is 0 and waiters exist only while inUse == size.
type Slots struct {
	size, inUse int
	waiterCount int
	// reservedForWaiters counts free slots that are about to be given to waiters. It is nonzero only during
	// Release.
	reservedForWaiters int
	admittingWaiters   bool // an outer call to Release is admitting waiters

	round          intrusive.List[tenantQueue] // the tenants with waiters; the round robin is visiting the first
	queues         map[uint64]*tenantQueue     // the queues in round, by tenant
	admittingQueue *tenantQueue                // stays in round while its waiter's OnAdmit runs
	freeQueues     intrusive.List[tenantQueue] // unused queues

	totalAdmitted     uint64
	releasedToWaiters uint64
	totalReleased     uint64
}

// SlotStats is a snapshot of Slots.
type SlotStats struct {
	Size    int // total number of slots
	InUse   int // slots currently held
	Waiting int // waiters currently queued
	// AdmittedWaiters counts waiters that received a slot. ReleasedToWaiters counts slots that were
	// released while a waiter was queued for them. The two counters are equal unless a wake-up was
	// lost or wasted.
	AdmittedWaiters, ReleasedToWaiters uint64
	TotalReleased                      uint64 // total number of slots released
}

// NewSlots returns a semaphore with n free slots. It panics if n is less than 1.
func NewSlots(n int) *Slots {
	if n < 1 {
		panic(fmt.Sprintf("BUG: core: invalid slot count %d", n))
	}
	return &Slots{size: n, queues: make(map[uint64]*tenantQueue)}
}

// Acquire takes a slot for w and returns true, or queues w and returns false. It never blocks. A
// queued waiter is notified through w.Handler when it has a slot. The waiter is queued if its
// tenant already has waiters or if every free slot is reserved for other waiters.
func (s *Slots) Acquire(l *Loop, w *SlotWaiter) bool {
	l.AssertOwner()
	if w.queue != nil {
		panic(fmt.Sprintf("BUG: core: waiter of tenant %d acquires while it is queued", w.Tenant))
	}
	q := s.queues[w.Tenant]
	spareSlots := s.size - s.inUse - s.reservedForWaiters
	if spareSlots > 0 && (q == nil || q.waiters.Len() == 0) {
		s.inUse++
		return true
	}
	if w.Handler == nil || w.Bytes < 0 {
		panic(fmt.Sprintf("BUG: core: waiter of tenant %d with handler %v and %d bytes", w.Tenant, w.Handler, w.Bytes))
	}
	if q == nil {
		q = s.addTenant(w.Tenant)
	}
	w.queue = q
	q.waiters.PushBack(w, &w.link)
	s.waiterCount++
	if spareSlots > 0 {
		s.reserve(1)
	}
	return false
}

// TryAcquire takes a slot for the tenant and returns true if a slot is free and the tenant has no
// queued waiters. Otherwise it returns false and changes nothing.
func (s *Slots) TryAcquire(l *Loop, tenant uint64) bool {
	l.AssertOwner()
	q := s.queues[tenant]
	if s.size-s.inUse-s.reservedForWaiters <= 0 || q != nil && q.waiters.Len() > 0 {
		return false
	}
	s.inUse++
	return true
}

// Release frees k slots and admits one waiter per freed slot. Tenants are served by deficit round
// robin, and each tenant's waiters in arrival order. A call from within OnAdmit only frees the
// slots; the outer call admits the waiters, which avoids unbounded recursion.
func (s *Slots) Release(l *Loop, k int) {
	l.AssertOwner()
	if k < 0 || k > s.inUse {
		panic(fmt.Sprintf("BUG: core: release of %d slots with %d in use", k, s.inUse))
	}
	s.inUse -= k
	s.totalReleased += uint64(k)
	s.reserve(min(k, s.waiterCount-s.reservedForWaiters))
	if s.admittingWaiters {
		return
	}
	s.admittingWaiters = true
	for s.reservedForWaiters > 0 {
		w := s.dequeue()
		s.reservedForWaiters--
		s.inUse++
		s.totalAdmitted++
		w.Handler.OnAdmit(l)
		// A tenant that queued another waiter during OnAdmit keeps its position and its deficit.
		if q := s.admittingQueue; q.waiters.Len() == 0 {
			s.removeTenant(q)
		}
		s.admittingQueue = nil
	}
	s.admittingWaiters = false
}

// Cancel removes w from the queue and reports whether it was queued. A slot that was reserved for w
// goes to the next waiter.
func (s *Slots) Cancel(w *SlotWaiter) bool {
	if w.queue == nil {
		return false
	}
	s.remove(w)
	if s.reservedForWaiters > s.waiterCount {
		s.reservedForWaiters--
		s.releasedToWaiters--
	}
	return true
}

// Free returns the number of slots that are not held.
func (s *Slots) Free() int { return s.size - s.inUse }

// Stats returns a snapshot of the counters.
func (s *Slots) Stats() SlotStats {
	return SlotStats{
		Size: s.size, InUse: s.inUse, Waiting: s.waiterCount,
		AdmittedWaiters: s.totalAdmitted, ReleasedToWaiters: s.releasedToWaiters, TotalReleased: s.totalReleased,
	}
}

// reserve sets k free slots aside for waiters.
func (s *Slots) reserve(k int) {
	s.reservedForWaiters += k
	s.releasedToWaiters += uint64(k)
}

// dequeue removes and returns the next waiter in deficit round robin order. At least one waiter
// must be queued.
func (s *Slots) dequeue() *SlotWaiter {
	for {
		q := s.round.Front()
		w := q.waiters.Front()
		if s.round.Len() == 1 {
			// A single tenant needs no deficit accounting.
			s.admittingQueue = q
			s.remove(w)
			return w
		}
		if !q.creditedThisRound {
			q.creditedThisRound = true
			q.deficitBytes += roundRobinQuantumBytes
		}
		if cost := max(w.Bytes, 1); cost <= q.deficitBytes {
			q.deficitBytes -= cost
			s.admittingQueue = q
			s.remove(w)
			return w
		}
		q.creditedThisRound = false
		s.round.MoveToBack(&q.link)
	}
}

// remove unlinks w. If its tenant has no other waiters, the tenant leaves the round robin and
// forfeits its deficit, unless the tenant is currently being served.
func (s *Slots) remove(w *SlotWaiter) {
	q := w.queue
	q.waiters.Remove(&w.link)
	w.queue = nil
	s.waiterCount--
	if q.waiters.Len() == 0 && q != s.admittingQueue {
		s.removeTenant(q)
	}
}

// addTenant creates an empty queue for the tenant at the end of the current round.
func (s *Slots) addTenant(tenant uint64) *tenantQueue {
	q := s.freeQueues.Back()
	if q == nil {
		q = new(tenantQueue)
	} else {
		s.freeQueues.Remove(&q.link)
	}
	*q = tenantQueue{tenant: tenant}
	if s.round.Len() == 1 {
		// Reset the tenant that had no competition, so that both tenants start without a deficit.
		other := s.round.Front()
		other.deficitBytes, other.creditedThisRound = 0, false
	}
	s.round.PushBack(q, &q.link)
	s.queues[tenant] = q
	return q
}

// removeTenant takes an empty queue out of the round robin and keeps it for reuse.
func (s *Slots) removeTenant(q *tenantQueue) {
	delete(s.queues, q.tenant)
	s.round.Remove(&q.link)
	s.freeQueues.PushBack(q, &q.link)
}
