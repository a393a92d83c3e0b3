package shard

import (
	"slices"
	"sync"

	"felix/broker/internal/quota"
)

const (
	// unbudgetedReadBytes is the buffer size up to which a read needs no reservation. The concurrency
	// limits of the readPool bound the memory of such reads.
	unbudgetedReadBytes = 256 << 10
	// maxReadsOverBudget is the number of reads that may run although they do not fit into the budget.
	// Each belongs to a different tenant, so the reads of one tenant never block all others.
	maxReadsOverBudget = 2
)

// A ReadBudget limits the buffers of the disk reads that run at a time. The number of reads is no
// sufficient limit, because reading one record loads its whole batch. A read that does not fit waits,
// and the waiting tenants take turns. A reservation lasts only while the broker reads and copies the
// records, so no client can prolong it. A ReadBudget is safe for concurrent use.
type ReadBudget struct {
	mu         sync.Mutex
	freeBytes  int
	overBudget []*quota.Tenant    // the tenants of the running reads that did not fit
	waiting    []*readReservation // at most the reads that the readPools run
}

// NewReadBudget returns a budget of the given size.
func NewReadBudget(bytes int64) *ReadBudget { return &ReadBudget{freeBytes: int(bytes)} }

// A readReservation is the part of a ReadBudget that one read holds. It belongs to the reading
// goroutine.
type readReservation struct {
	budget       *ReadBudget // nil if reads are not limited
	tenant       *quota.Tenant
	bytes        int // 0 before reserve
	isOverBudget bool
	granted      chan struct{}
}

// newReadReservation returns an empty reservation for a read of s. Any goroutine may call it.
func (s *Shard) newReadReservation() *readReservation {
	return &readReservation{budget: s.host.cfg.Reads, tenant: s.tenant}
}

// reserve blocks until the read may use a buffer of the given size. It is a wal.ReadLimits.BeforeLoad.
func (r *readReservation) reserve(bytes int) {
	if r.budget == nil || bytes <= max(r.bytes, unbudgetedReadBytes) {
		return
	}
	r.release() // reads that waited while they held a reservation could deadlock
	r.budget.enqueue(r, bytes)
	<-r.granted
}

// enqueue adds r to the waiting reads. r.granted is closed when it may proceed.
func (b *ReadBudget) enqueue(r *readReservation, bytes int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	r.bytes, r.granted = bytes, make(chan struct{})
	b.waiting = append(b.waiting, r)
	b.grant()
}

// release returns the reservation, if there is any.
func (r *readReservation) release() {
	if r.bytes == 0 {
		return
	}
	b := r.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if r.isOverBudget {
		b.overBudget = slices.DeleteFunc(b.overBudget, func(t *quota.Tenant) bool { return t == r.tenant })
	} else {
		b.freeBytes += r.bytes
	}
	r.bytes = 0
	b.moveToBack(r.tenant)
	b.grant()
}

// moveToBack puts the waiting reads of a tenant after all other waiting reads. The caller holds b.mu.
func (b *ReadBudget) moveToBack(tenant *quota.Tenant) {
	var moved []*readReservation
	b.waiting = slices.DeleteFunc(b.waiting, func(r *readReservation) bool {
		if r.tenant == tenant {
			moved = append(moved, r)
		}
		return r.tenant == tenant
	})
	b.waiting = append(b.waiting, moved...)
}

// grant starts the waiting reads that may run, in order. The caller holds b.mu.
func (b *ReadBudget) grant() {
	b.waiting = slices.DeleteFunc(b.waiting, func(r *readReservation) bool {
		r.isOverBudget = r.bytes > b.freeBytes
		switch {
		case !r.isOverBudget:
			b.freeBytes -= r.bytes
		case len(b.overBudget) < maxReadsOverBudget && !slices.Contains(b.overBudget, r.tenant):
			b.overBudget = append(b.overBudget, r.tenant)
		default:
			return false
		}
		close(r.granted)
		return true
	})
}
