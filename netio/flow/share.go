package flow

import (
	"context"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"weak"
)

const (
	// A reservation of n units must leave headroomFactor*(n-1) units free, but at most
	// 1/maxHeadroomDivisor of the limit. Large reservations therefore cannot lock out small ones.
	headroomFactor, maxHeadroomDivisor = 16, 4
	// A tenant or a connection that holds at most 1/oversizeDivisor of the limit may make an
	// oversized reservation.
	oversizeDivisor = 8
	// An oversized reservation within the limit must leave 1/minHeadroomDivisor of the limit free.
	minHeadroomDivisor = 16
	// The cores together keep at most 1/budgetCreditDivisor of the limit as credit.
	budgetCreditDivisor = 8
)

// SharedBudgetConfig configures a SharedBudget.
type SharedBudgetConfig struct {
	// Limit is the size of the budget, and ShareLimit is the most that one Share may hold. A single
	// reservation may exceed ShareLimit. A ShareLimit of zero means no fixed limit.
	Limit, ShareLimit int64
	// HasTenants reports whether several tenants compete for the budget. Otherwise only the
	// connections are limited to fair shares. It must not block. Nil means false.
	HasTenants func() bool
	// Overdraft allows reservations that exceed a fair share, so that a request of any size
	// eventually succeeds. They exceed Limit by at most an eighth of it plus one reservation.
	Overdraft bool
	// Memory is the limit of the process. A busy tenant gets no overdraft that would nearly exhaust
	// it, because the tenant would then lose connections. It may be nil.
	Memory *MemoryLimit
	// Kind is the kind of memory with which the meters of the shares are charged.
	Kind MemoryKind
	// PausesSenders is true if a connection is not read while it waits. Its sender backs off
	// meanwhile, and can take as long again to resume; see Contention.MustEnd.
	PausesSenders bool
	// OnWait is called without locks before a goroutine blocks in Share.Reserve. It may be nil.
	OnWait func()
}

// A SharedBudget is a weighted semaphore that gives each tenant, and each connection of a tenant, a
// fair share. The package documentation describes the rules. It is safe for concurrent use.
type SharedBudget struct {
	config            SharedBudgetConfig
	limit, shareLimit atomic.Int64
	held              Counter // includes the overdraft
	waiterCount       atomic.Int32
	lockedCalls       atomic.Uint64 // calls of TryReserve and Release that took mu
	overdraft         atomic.Int64  // sum of the overdrafts of all tenants; written under mu

	mu             sync.Mutex
	tenants        map[weak.Pointer[Meter]]*tenantShare
	waitingTenants []*tenantShare // in the order of their turns
	tick           int64          // number of calls of Tick
	penaltyEnd     int64          // the latest penaltyEnd of all tenants
}

// A tenantShare is the part of a SharedBudget that the connections of one tenant hold together.
type tenantShare struct {
	held Counter // includes the overdraft

	// A tenant has at most one overdraft, which the next releases of its owner repay. These fields
	// are written under SharedBudget.mu.
	overdraft      atomic.Int64
	overdraftOwner atomic.Pointer[Share]

	// The following fields are guarded by SharedBudget.mu.
	waitingShares  []*Share // in the order of their turns
	smallestWaiter int64    // lower limit of the amounts that waitingShares wait for
	released       int64    // total that was released while the budget had waiters
	penaltyEnd     int64    // the tick until which other tenants are served first
}

// A Share is one connection's access to a SharedBudget. It needs no cleanup once everything is
// released. It is safe for concurrent use.
type Share struct {
	budget     *SharedBudget
	tenant     *tenantShare
	meter      *Meter
	core       Core
	held       atomic.Int64
	hasWaiters atomic.Bool
	resumeTick atomic.Int64   // when the sender must have resumed after the last wait
	waiters    []*shareWaiter // oldest first; guarded by SharedBudget.mu
}

type shareWaiter struct {
	amount          int64
	startTick       int64
	releasedAtStart int64         // tenantShare.released when the wait began
	admitted        chan struct{} // closed once the amount is reserved
}

// NewSharedBudget returns a budget of which nothing is reserved.
func NewSharedBudget(config SharedBudgetConfig) *SharedBudget {
	b := &SharedBudget{config: config, tenants: make(map[weak.Pointer[Meter]]*tenantShare)}
	b.SetLimits(config.Limit, config.ShareLimit)
	return b
}

// SetLimits changes Limit and ShareLimit, and admits the waiters that now fit. Lowering a limit
// does not revoke reservations.
func (b *SharedBudget) SetLimits(limit, shareLimit int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.limit.Store(limit)
	b.shareLimit.Store(shareLimit)
	b.admitLocked()
}

// Held returns the amount that all shares have reserved.
func (b *SharedBudget) Held() int64 { return b.held.Load() }

// SharedWrites returns the number of times that a reservation or a release wrote to a counter that
// all cores share, or took the budget's lock. It omits the tenants that no longer exist.
func (b *SharedBudget) SharedWrites() uint64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	total := b.held.SharedWrites() + b.lockedCalls.Load()
	for _, t := range b.tenants {
		total += t.held.SharedWrites()
	}
	return total
}

// lockForCall locks mu for a reservation or a release, and counts that in SharedWrites.
func (b *SharedBudget) lockForCall() {
	b.lockedCalls.Add(1)
	b.mu.Lock()
}

// WaiterCount returns the number of goroutines that are blocked in Share.Reserve.
func (b *SharedBudget) WaiterCount() int { return int(b.waiterCount.Load()) }

// CountWaitersWithinShareLimit is like WaiterCount, but omits the shares that have reached ShareLimit, which a
// larger Limit would not help. It takes the budget's lock and visits every waiting share.
func (b *SharedBudget) CountWaitersWithinShareLimit() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	count := 0
	for _, t := range b.waitingTenants {
		for _, s := range t.waitingShares {
			if !s.exceedsShareLimit(s.waiters[0].amount) {
				count += len(s.waiters)
			}
		}
	}
	return count
}

// NewShare returns a share for a connection. tenant is the tenant's meter, which serves only as
// its identity. The share's reservations are charged to meter, which may be nil.
func (b *SharedBudget) NewShare(tenant, meter *Meter) *Share {
	return b.NewShareOnCore(Core{}, tenant, meter)
}

// NewShareOnCore is like NewShare, but the share reserves from the credit of the given core if it can.
func (b *SharedBudget) NewShareOnCore(core Core, tenant, meter *Meter) *Share {
	key := weak.Make(tenant)
	b.mu.Lock()
	defer b.mu.Unlock()
	t := b.tenants[key]
	if t == nil {
		// The entry outlives the tenant's connections, so that reconnecting does not end a penalty.
		t = new(tenantShare)
		b.tenants[key] = t
		if tenant != nil {
			// The budget can reach the tenant through its callbacks, so a strong reference would keep both in memory.
			runtime.AddCleanup(tenant, func(budget weak.Pointer[SharedBudget]) {
				if b := budget.Value(); b != nil {
					b.forgetTenant(key)
				}
			}, weak.Make(b))
		}
	}
	return &Share{budget: b, tenant: t, meter: meter, core: core}
}

func (b *SharedBudget) forgetTenant(key weak.Pointer[Meter]) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.tenants, key)
}

func (b *SharedBudget) hasTenants() bool { return b.config.HasTenants != nil && b.config.HasTenants() }

// fits reports whether a connection of t that holds connHeld may reserve n while the whole budget
// holds totalHeld. It implements the dynamic thresholds, and ignores the overdraft. The credit of
// the cores counts as held by t, so only a true result is final.
func (b *SharedBudget) fits(t *tenantShare, totalHeld, connHeld, n int64) bool {
	return b.fitsGiven(t, totalHeld, t.held.UpperBound(), connHeld, n)
}

// fitsGiven is like fits for a tenant that holds tenantHeld.
func (b *SharedBudget) fitsGiven(t *tenantShare, totalHeld, tenantHeld, connHeld, n int64) bool {
	limit, overdraft := b.limit.Load(), b.overdraft.Load()
	available := limit - (totalHeld - overdraft) - n
	if b.hasTenants() {
		available -= tenantHeld - t.overdraft.Load() + n - 1
	}
	return available >= max(connHeld, min(headroomFactor*(n-1), limit/maxHeadroomDivisor))
}

// Held returns the amount that s has reserved.
func (s *Share) Held() int64 { return s.held.Load() }

// HasWaiters reports whether a goroutine is blocked in s.Reserve.
func (s *Share) HasWaiters() bool { return s.hasWaiters.Load() }

// Exhausted reports whether s, or its tenant, holds its whole fair share.
func (s *Share) Exhausted() bool { return !s.Fits(1) }

// Fits reports whether n more is within the fair share of s and of its tenant. It reserves nothing.
func (s *Share) Fits(n int64) bool {
	b, t := s.budget, s.tenant
	return b.fits(t, b.held.UpperBound(), s.held.Load(), n) ||
		b.fitsGiven(t, b.held.Load(), t.held.Load(), s.held.Load(), n)
}

func (s *Share) exceedsShareLimit(n int64) bool {
	limit, held := s.budget.shareLimit.Load(), s.held.Load()
	return limit > 0 && held > 0 && held+n > limit
}

// reserveIfFits reserves n if it is within the fair share. Concurrent calls can exceed a fair share
// by one reservation each, but not the budget's limit. The credit of the cores counts as held, so the
// caller must reclaim it before it accepts a failure.
func (s *Share) reserveIfFits(n int64) bool {
	b := s.budget
	for !s.exceedsShareLimit(n) {
		total := b.held.UpperBound()
		if !b.fits(s.tenant, total, s.held.Load(), n) {
			break
		}
		if b.held.tryAdd(s.core, n, total) {
			s.charge(n)
			return true
		}
	}
	return false
}

// reserveOversizedLocked reserves n, which exceeds the fair share, if s and its tenant hold little.
// overtakenBy is the amount that the tenant has released while the request waited.
func (s *Share) reserveOversizedLocked(n, overtakenBy int64) bool {
	b := s.budget
	limit := b.limit.Load()
	if !b.config.Overdraft || s.held.Load() > limit/oversizeDivisor || s.exceedsShareLimit(n) {
		return false
	}
	switch {
	case b.overdraftAvailable(s.tenant) && b.mayOverdraw(s.tenant, n, overtakenBy):
		s.ForceReserve(n)
		b.overdraft.Add(n)
		s.tenant.overdraft.Store(n)
		s.tenant.overdraftOwner.Store(s)
		return true
	case b.fitsOversizedLocked(s.tenant, n):
		s.ForceReserve(n)
		return true
	}
	return false
}

func (b *SharedBudget) overdraftAvailable(t *tenantShare) bool {
	return t.overdraftOwner.Load() == nil && b.overdraft.Load() <= b.limit.Load()/oversizeDivisor
}

// mayOverdraw reports whether t is entitled to an overdraft of n. A busy tenant on a shared broker
// gets an overdraft only for a request that its other requests keep overtaking.
func (b *SharedBudget) mayOverdraw(t *tenantShare, n, overtakenBy int64) bool {
	if b.holdsLittle(t) {
		return true
	}
	memory := b.config.Memory
	hasMemory := n <= memory.FreeBytes()-memory.BudgetBytes()/oversizeDivisor
	return hasMemory && (!b.hasTenants() || overtakenBy >= b.limit.Load())
}

func (b *SharedBudget) holdsLittle(t *tenantShare) bool {
	return t.held.Load() <= b.limit.Load()/oversizeDivisor
}

// fitsOversizedLocked reports whether t may exceed its fair share by n without the overdraft.
func (b *SharedBudget) fitsOversizedLocked(t *tenantShare, n int64) bool {
	limit := b.limit.Load()
	free := limit - (b.held.UpperBound() - b.overdraft.Load())
	return b.holdsLittle(t) && t.penaltyEnd <= b.tick && free-n >= limit/minHeadroomDivisor
}

func (b *SharedBudget) maxCredit() int64 { return b.limit.Load() / budgetCreditDivisor }

// charge adds n to the counters below the budget's total.
func (s *Share) charge(n int64) {
	s.held.Add(n)
	s.tenant.held.Add(s.core, n, s.budget.maxCredit())
	s.meter.Add(s.budget.config.Kind, n)
}

// TryReserve reserves n without waiting, and reports whether it did. It does not overtake the
// waiters of s.
func (s *Share) TryReserve(n int64) bool {
	if s.hasWaiters.Load() {
		return false
	}
	if s.reserveIfFits(n) {
		return true
	}
	b := s.budget
	b.lockForCall()
	defer b.mu.Unlock()
	// Credit is reclaimed only under the lock. Otherwise admitLocked could miss an amount that has left
	// a core and not yet reached the pool, and a waiter would not be woken.
	b.held.reclaim()
	s.tenant.held.reclaim()
	return s.reserveIfFits(n) || s.reserveOversizedLocked(n, 0)
}

// ForceReserve reserves n regardless of all limits. It accounts for memory that is already
// allocated.
func (s *Share) ForceReserve(n int64) {
	s.budget.held.Add(s.core, n, s.budget.maxCredit())
	s.charge(n)
}

// Reserve blocks until it has reserved n. The waiters of one share are served in arrival order. If
// ctx is done first, it reserves nothing and returns ctx.Err(). To avoid a deadlock, the caller
// must not hold a reservation that it releases only after Reserve has returned.
func (s *Share) Reserve(ctx context.Context, n int64) error {
	if s.TryReserve(n) {
		return nil
	}
	b := s.budget
	w := s.enqueue(n)
	if b.config.OnWait != nil {
		b.config.OnWait()
	}
	select {
	case <-w.admitted:
		return nil
	case <-ctx.Done():
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	i := slices.Index(s.waiters, w)
	if i < 0 {
		return nil // admitted concurrently with the cancellation
	}
	s.removeWaiterLocked(i)
	if i == 0 {
		b.admitLocked() // the next waiter may fit even though w did not
	}
	return ctx.Err()
}

func (s *Share) enqueue(n int64) *shareWaiter {
	b, t := s.budget, s.tenant
	b.mu.Lock()
	defer b.mu.Unlock()
	w := &shareWaiter{amount: n, startTick: b.tick, releasedAtStart: t.released, admitted: make(chan struct{})}
	if len(t.waitingShares) == 0 {
		b.waitingTenants = append(b.waitingTenants, t)
	}
	if len(s.waiters) == 0 {
		t.waitingShares = append(t.waitingShares, s)
		t.smallestWaiter = min(t.smallestWaiter, n)
	}
	s.waiters = append(s.waiters, w)
	s.hasWaiters.Store(true)
	b.waiterCount.Add(1)
	b.admitLocked() // capacity may have been released since the caller's attempt
	return w
}

func (s *Share) removeWaiterLocked(i int) {
	b, t := s.budget, s.tenant
	b.waiterCount.Add(-1)
	s.waiters = slices.Delete(s.waiters, i, i+1)
	if len(s.waiters) > 0 {
		t.smallestWaiter = min(t.smallestWaiter, s.waiters[0].amount)
		return
	}
	s.waiters = nil
	s.hasWaiters.Store(false)
	t.waitingShares = remove(t.waitingShares, s)
	if len(t.waitingShares) == 0 {
		b.waitingTenants = remove(b.waitingTenants, t)
	}
}

// remove deletes element, which must be present, from list.
func remove[T comparable](list []T, element T) []T {
	i := slices.Index(list, element)
	return slices.Delete(list, i, i+1)
}

// Release releases n and admits the waiters that now fit. A reservation may be released in parts.
func (s *Share) Release(n int64) {
	b := s.budget
	if s.tenant.overdraftOwner.Load() == s {
		s.repayOverdraft(n)
	} else {
		s.ForceReserve(-n)
	}
	if b.waiterCount.Load() > 0 {
		b.lockForCall()
		s.tenant.released += n
		b.admitLocked()
		b.mu.Unlock()
	}
}

// repayOverdraft releases n of a share that owned the overdraft a moment ago.
func (s *Share) repayOverdraft(n int64) {
	b, t := s.budget, s.tenant
	b.lockForCall()
	defer b.mu.Unlock()
	if t.overdraftOwner.Load() == s {
		repaid := min(t.overdraft.Load(), n)
		b.overdraft.Add(-repaid)
		t.overdraft.Add(-repaid)
		if t.overdraft.Load() == 0 {
			t.overdraftOwner.Store(nil)
		}
	}
	s.ForceReserve(-n)
}

// admitLocked admits waiters until none fits.
func (b *SharedBudget) admitLocked() {
	b.held.reclaim()
	for b.admitNextLocked(false) || b.admitNextLocked(true) {
	}
}

// admitNextLocked admits one waiter of a tenant with or without a penalty, and reports whether it
// found a waiter that fits. Tenants take turns. After a penalty, the newest goes first instead,
// because a long queue then probably consists of further clients that will stall.
func (b *SharedBudget) admitNextLocked(penalized bool) bool {
	newestFirst := b.penaltyEnd > b.tick
	for i := range b.waitingTenants {
		if newestFirst {
			i = len(b.waitingTenants) - 1 - i
		}
		t := b.waitingTenants[i]
		if (t.penaltyEnd > b.tick) != penalized || !b.admitConnectionLocked(t, penalized) {
			continue
		}
		if len(t.waitingShares) > 0 && !newestFirst {
			b.waitingTenants = append(remove(b.waitingTenants, t), t)
		}
		return true
	}
	return false
}

// admitConnectionLocked is like admitNextLocked for the connections of one tenant.
func (b *SharedBudget) admitConnectionLocked(t *tenantShare, newestFirst bool) bool {
	t.held.reclaim()
	// Skip a tenant that is over its share without visiting its connections.
	mayExceed := b.config.Overdraft && (b.overdraftAvailable(t) || b.fitsOversizedLocked(t, t.smallestWaiter))
	if !mayExceed && !b.fits(t, b.held.UpperBound(), 0, t.smallestWaiter) {
		return false
	}
	smallest := int64(math.MaxInt64)
	for i := range t.waitingShares {
		if newestFirst {
			i = len(t.waitingShares) - 1 - i
		}
		s := t.waitingShares[i]
		w := s.waiters[0]
		if !s.reserveIfFits(w.amount) && !s.reserveOversizedLocked(w.amount, t.released-w.releasedAtStart) {
			smallest = min(smallest, w.amount)
			continue
		}
		if b.config.PausesSenders {
			s.resumeTick.Store(b.tick + min(b.tick-w.startTick, maxResumeTicks))
		}
		s.removeWaiterLocked(0)
		if len(s.waiters) > 0 && !newestFirst {
			t.waitingShares = append(remove(t.waitingShares, s), s)
		}
		close(w.admitted)
		return true
	}
	t.smallestWaiter = smallest
	return false
}
