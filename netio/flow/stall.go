package flow

import (
	"sync/atomic"
	"time"
)

// This file decides which transfers must end because other clients wait for their memory.

// TickInterval is the time between two calls of SharedBudget.Tick.
const TickInterval = 50 * time.Millisecond

// penaltyTicks is how long other tenants are served first after a tenant's transfer was ended.
const penaltyTicks = int64(10 * time.Second / TickInterval)

// maxResumeTicks limits the time that a sender gets to resume after its connection has waited.
const maxResumeTicks = int64(30 * time.Second / TickInterval)

// minStallTicks and maxStallTicks are the shortest and the longest window of the stallRules.
const minStallTicks, maxStallTicks = 5, 40

// A stallRule ends a transfer that has moved less than 1/sizeDivisor of its size in windowTicks, if
// a request has waited for waitTicks.
type stallRule struct {
	waitTicks, windowTicks, sizeDivisor int64
	// protectsTenants is set if only the requests of other tenants count, and only while those
	// tenants are within their share and have no penalty.
	protectsTenants bool
}

// The first two rules keep the wait of a tenant that is within its share below one second. The
// last rule also applies within a tenant, so it tolerates the pauses of a busy client.
var stallRules = [...]stallRule{
	{waitTicks: 2, windowTicks: minStallTicks, sizeDivisor: 64, protectsTenants: true},
	{waitTicks: 10, windowTicks: 10, sizeDivisor: 2, protectsTenants: true},
	{waitTicks: 10, windowTicks: maxStallTicks, sizeDivisor: 256},
}

// A Transfer tracks reserved memory whose release depends on a client: a frame that has not fully
// arrived, or a response that the client has not read. The zero value is idle. One goroutine at a
// time may call Begin and End, concurrently with Contention.MustEnd.
type Transfer struct {
	sizeBytes atomic.Int64 // 0 while idle
	number    atomic.Int64 // counts the calls of Begin

	// The goroutine that calls Contention.MustEnd owns these fields.
	observedNumber int64
	lastProgress   [len(stallRules)]progressMark
}

// A progressMark records when a transfer last satisfied a stallRule.
type progressMark struct{ tick, movedBytes int64 }

// Begin starts a transfer of sizeBytes.
func (t *Transfer) Begin(sizeBytes int64) {
	t.number.Add(1)
	t.sizeBytes.Store(sizeBytes)
}

// End makes t idle.
func (t *Transfer) End() { t.sizeBytes.Store(0) }

// SizeBytes returns the size of the current transfer, or 0 if t is idle.
func (t *Transfer) SizeBytes() int64 { return t.sizeBytes.Load() }

// A Contention describes the requests that waited for a SharedBudget at one tick. It counts only
// the requests of connections that hold little, because the other connections wait for themselves.
type Contention struct {
	budget *SharedBudget
	tick   int64
	// the tenants that hold more than an equal part of the budget, or an overdraft
	exceedsShare map[*tenantShare]bool

	// The longest waits in ticks: of all tenants, of the tenants that are within their share and
	// have no penalty, and of each tenant.
	longestWait, longestProtectedWait int64
	longestWaitByTenant               map[*tenantShare]int64
}

// Tick advances the budget's clock. One goroutine must call it every TickInterval while the budget
// has waiters. It returns nil unless a request has waited since the previous tick. Otherwise the
// caller passes each transfer that holds a part of the budget to Contention.MustEnd.
func (b *SharedBudget) Tick() *Contention {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tick++
	b.admitLocked() // a penalty may have ended
	if len(b.waitingTenants) == 0 {
		return nil
	}
	holders := int64(0)
	for _, t := range b.tenants {
		if t.held.Load() > 0 {
			holders++
		}
	}
	limit := b.limit.Load()
	c := &Contention{
		budget: b, tick: b.tick,
		exceedsShare: make(map[*tenantShare]bool), longestWaitByTenant: make(map[*tenantShare]int64),
	}
	for _, t := range b.tenants {
		if t.held.Load() > limit/(holders+1) || t.overdraft.Load() > 0 {
			c.exceedsShare[t] = true
		}
	}
	for _, t := range b.waitingTenants {
		wait := int64(0)
		for _, s := range t.waitingShares {
			if w := s.waiters[0]; s.held.Load() <= limit/oversizeDivisor && !s.exceedsShareLimit(w.amount) {
				wait = max(wait, b.tick-w.startTick)
			}
		}
		c.longestWaitByTenant[t] = wait
		c.longestWait = max(c.longestWait, wait)
		if t.penaltyEnd <= b.tick && !c.exceedsShare[t] {
			c.longestProtectedWait = max(c.longestProtectedWait, wait)
		}
	}
	if c.longestWait < 2 {
		return nil
	}
	return c
}

// MustEnd reports whether the caller must end a transfer of s because it is too slow. movedBytes is
// a counter that grows with the transfer's progress. If the result is true, the tenant of s gets a
// penalty: the waiters of other tenants are served first for a while.
func (c *Contention) MustEnd(s *Share, t *Transfer, movedBytes int64) bool {
	size, number := t.sizeBytes.Load(), t.number.Load()
	if size == 0 {
		return false
	}
	isNew := number != t.observedNumber
	t.observedNumber = number
	mustEnd := false
	for i, rule := range stallRules {
		mark := &t.lastProgress[i]
		isResuming := !rule.protectsTenants && c.tick < s.resumeTick.Load()
		if isNew || isResuming || movedBytes-mark.movedBytes > size/rule.sizeDivisor {
			*mark = progressMark{c.tick, movedBytes}
		}
		if c.tick-mark.tick >= rule.windowTicks && c.waitCausedBy(s.tenant, rule) >= rule.waitTicks {
			mustEnd = true
		}
	}
	if mustEnd {
		b := c.budget
		b.mu.Lock()
		defer b.mu.Unlock()
		b.penaltyEnd = c.tick + penaltyTicks
		s.tenant.penaltyEnd = b.penaltyEnd
	}
	return mustEnd
}

// waitCausedBy returns the longest wait, in ticks, for which the rule holds t responsible.
func (c *Contention) waitCausedBy(t *tenantShare, rule stallRule) int64 {
	exceeds := c.exceedsShare[t]
	switch {
	case exceeds && rule.protectsTenants:
		return c.longestProtectedWait
	case rule.protectsTenants:
		return 0
	case exceeds:
		return c.longestWait
	}
	return c.longestWaitByTenant[t]
}
