package auth

import (
	"context"
	"sync"
	"time"

	"felix/broker/internal/base/fair"
)

const (
	// maxWaitingVerifications limits the callers that wait for each of the two sets of slots.
	maxWaitingVerifications = 1024
	// After a failed verification, a slot for suspects stays occupied for penaltyFactor times as long
	// as the verification took, but for at most maxPenalty. Forged tokens can therefore use about 2 %
	// of the CPUs. With 1 %, waiting connections would exceed their authentication timeout.
	penaltyFactor, maxPenalty = 49, 500 * time.Millisecond
	// A queue stays a suspect for one or two periods of suspectPeriod after its last failure. A period
	// ends early once it has maxSuspectsPerPeriod suspects.
	suspectPeriod, maxSuspectsPerPeriod = 30 * time.Second, 8192
)

// A VerifyLimiter limits the CPU time that signature checks can use. Callers wait in named queues,
// which take turns. A queue in which a verification has recently failed is a suspect, and uses a
// separate set of slots with a penalty for each failure. Other queues never wait for a penalty.
type VerifyLimiter struct {
	slots, suspectSlots *fair.Semaphore
	now                 func() time.Duration
	maxPenalty          time.Duration

	mu                         sync.Mutex
	suspects, previousSuspects map[string]bool
	periodStart                time.Duration
}

// NewVerifyLimiter returns a limiter with slotCount slots in each set. now is a monotonic clock.
func NewVerifyLimiter(slotCount int, now func() time.Duration) *VerifyLimiter {
	limits := fair.Limits{Slots: slotCount, SlotsPerOwner: (slotCount + 1) / 2, Waiters: maxWaitingVerifications}
	return &VerifyLimiter{
		slots: fair.NewSemaphore(limits), suspectSlots: fair.NewSemaphore(limits), now: now,
		maxPenalty: maxPenalty, suspects: make(map[string]bool),
	}
}

// Acquire implements Config.AcquireVerifySlot. It blocks until a slot is free, and returns nil if ctx ends,
// or if too many callers are waiting and the queue has its share of them.
func (v *VerifyLimiter) Acquire(ctx context.Context, queue string) (done func(error)) {
	return v.acquire(ctx, queue, fair.Owner{Name: queue})
}

// acquire is like Acquire for queues that share the turns of one owner.
func (v *VerifyLimiter) acquire(ctx context.Context, queue string, owner fair.Owner) (done func(error)) {
	if v.isSuspect(queue) {
		return v.acquireAsSuspect(ctx, queue, owner)
	}
	release, err := v.slots.Acquire(ctx, owner)
	if err != nil {
		return nil
	}
	if v.isSuspect(queue) { // an earlier caller in the queue has failed meanwhile
		release()
		return v.acquireAsSuspect(ctx, queue, owner)
	}
	return func(err error) {
		if err != nil {
			v.addSuspect(queue)
		}
		release()
	}
}

func (v *VerifyLimiter) acquireAsSuspect(ctx context.Context, queue string, owner fair.Owner) (done func(error)) {
	release, err := v.suspectSlots.Acquire(ctx, owner)
	if err != nil {
		return nil
	}
	start := v.now()
	return func(err error) {
		if err == nil {
			release()
			return
		}
		v.addSuspect(queue)
		time.AfterFunc(min(penaltyFactor*(v.now()-start), v.maxPenalty), release)
	}
}

func (v *VerifyLimiter) isSuspect(queue string) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.advancePeriodLocked()
	return v.suspects[queue] || v.previousSuspects[queue]
}

func (v *VerifyLimiter) addSuspect(queue string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.advancePeriodLocked()
	v.suspects[queue] = true
}

func (v *VerifyLimiter) advancePeriodLocked() {
	now := v.now()
	age := now - v.periodStart
	if age < suspectPeriod && len(v.suspects) < maxSuspectsPerPeriod {
		return
	}
	v.previousSuspects = v.suspects
	if age >= 2*suspectPeriod {
		v.previousSuspects = nil
	}
	v.suspects = make(map[string]bool)
	v.periodStart = now
}
