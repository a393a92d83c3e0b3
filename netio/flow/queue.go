package flow

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// A waitQueue holds the goroutines that are blocked on a resource and admits them in arrival order.
type waitQueue struct {
	waiterCount atomic.Int32 // len(waiters), readable without the mutex

	mu      sync.Mutex
	waiters []*waiter // guarded by mu; oldest first
}

type waiter struct {
	amount   Volume
	admitted chan struct{} // closed once the resource has been acquired for the waiter
}

// A resource is the budget or quota that a waitQueue waits for.
type resource interface {
	// tryAcquire acquires w's amount and reports whether it succeeded. It is called with the
	// queue's mutex held.
	tryAcquire(w *waiter) bool
}

// wait blocks until the amount has been acquired from the resource and returns true. If ctx is done
// or stop is closed first, it acquires nothing and returns false.
func (q *waitQueue) wait(ctx context.Context, stop <-chan struct{}, res resource, amount Volume) bool {
	w := &waiter{amount: amount, admitted: make(chan struct{})}
	q.mu.Lock()
	q.waiters = append(q.waiters, w)
	q.waiterCount.Store(int32(len(q.waiters)))
	q.admitLocked(res) // capacity may have been released since the caller's attempt
	q.mu.Unlock()
	select {
	case <-w.admitted:
		return true
	case <-stop:
	case <-ctx.Done():
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	i := slices.Index(q.waiters, w)
	if i < 0 {
		return true // admitted concurrently with the cancellation
	}
	q.waiters = slices.Delete(q.waiters, i, i+1)
	q.waiterCount.Store(int32(len(q.waiters)))
	q.admitLocked(res) // the next waiter may fit even though w did not
	return false
}

// admit admits waiters, oldest first, until the resource is exhausted.
func (q *waitQueue) admit(res resource) {
	q.mu.Lock()
	q.admitLocked(res)
	q.mu.Unlock()
}

// admitLocked is like admit, but the caller holds mu.
func (q *waitQueue) admitLocked(res resource) {
	for len(q.waiters) > 0 && res.tryAcquire(q.waiters[0]) {
		w := q.waiters[0]
		q.waiters[0] = nil
		q.waiters = q.waiters[1:]
		q.waiterCount.Store(int32(len(q.waiters))) // before the wake-up; see invariant 3
		close(w.admitted)
	}
	if len(q.waiters) == 0 {
		q.waiters = nil
	}
}
