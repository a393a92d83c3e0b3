package catalog

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/pace"
)

const (
	// returnTimeout limits how long a client waits for a returning broker to catch up. It covers an election, and is
	// well below the time that a connection has to authenticate.
	returnTimeout = 3 * time.Second
	// confirmTimeout limits the other waits for a barrier. It delays each login while the catalog has no quorum.
	confirmTimeout = time.Second
	// contactTimeout is the longest pause of the process, and the longest silence of the catalog's leader, that does
	// not count as an absence. It equals three heartbeat intervals.
	contactTimeout = 1200 * time.Millisecond
	// barrierRetryDelay is the pause after a failed read barrier.
	barrierRetryDelay = 50 * time.Millisecond
)

// The errors of Freshness. Clients may retry after both.
var (
	// ErrCatchingUp means that the local catalog has probably missed changes, so it must not admit clients.
	ErrCatchingUp = errors.New("this broker has not caught up with its cluster's catalog since it started or " +
		"lost contact; `felix cluster status` shows which brokers are unreachable")
	// ErrUnconfirmed means that the catalog's quorum is unreachable. The local catalog may admit clients, but its
	// rejections are not final.
	ErrUnconfirmed = errors.New("this broker cannot reach the quorum of its cluster's catalog, so it may have " +
		"missed a change; `felix cluster status` shows which brokers are unreachable")
)

// Freshness tracks whether requests may rely on the local catalog. A broker is returning after its start, after a
// pause of its process, and when it hears from the catalog's leader after a silence. That state ends when a read
// barrier has succeeded. Concurrent callers share their barriers, so at most one is in flight.
//
// It is safe for concurrent use. Until Start is called, as on a standalone broker, the catalog is always current.
type Freshness struct {
	elapsed     atomic.Pointer[func() time.Duration] // a monotonic clock; nil until Start
	tickAt      atomic.Int64                         // when the process was last seen running
	isReturning atomic.Bool                          // written with mu held

	mu             sync.Mutex
	catalog        FollowedCatalog
	wake           chan struct{} // capacity 1; asks Run for a barrier
	next           *barrier      // has not begun yet
	returnCount    uint64
	returnedAt     time.Duration
	contactAt      time.Duration // the latest heartbeat of the catalog's leader, or successful barrier
	leaderRevision uint64        // from that heartbeat
	hasFailed      bool          // a caller has waited in vain since the latest successful barrier
}

// A FollowedCatalog is the part of a Catalog that Freshness uses.
type FollowedCatalog interface {
	CatchUp(context.Context) error
	Revision() uint64
}

// A barrier is one call of Catalog.CatchUp. The field succeeded is valid once done is closed.
type barrier struct {
	done      chan struct{}
	succeeded bool
}

// Start marks the broker as returning. The caller must then call Run, and call Tick several times per second.
func (f *Freshness) Start(c FollowedCatalog, elapsed func() time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.catalog = c
	f.wake = make(chan struct{}, 1)
	f.next = &barrier{done: make(chan struct{})}
	f.tickAt.Store(int64(elapsed()))
	f.markReturningLocked(elapsed())
	f.elapsed.Store(&elapsed)
}

func (f *Freshness) now() time.Duration { return (*f.elapsed.Load())() }

func (f *Freshness) markReturningLocked(now time.Duration) {
	f.returnCount++
	f.returnedAt = now
	f.isReturning.Store(true)
}

// requestBarrierLocked returns a barrier that begins after the call.
func (f *Freshness) requestBarrierLocked() *barrier {
	select {
	case f.wake <- struct{}{}:
	default:
	}
	return f.next
}

// Run executes the requested barriers until ctx ends.
func (f *Freshness) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.wake:
		}
		if !f.runBarrier(ctx) {
			pace.Sleep(ctx, barrierRetryDelay)
		}
	}
}

func (f *Freshness) runBarrier(ctx context.Context) bool {
	f.mu.Lock()
	b, returnCount, start := f.next, f.returnCount, f.now()
	f.next = &barrier{done: make(chan struct{})}
	f.mu.Unlock()
	defer close(b.done)

	ctx, cancel := context.WithTimeout(ctx, returnTimeout)
	defer cancel()
	if f.catalog.CatchUp(ctx) != nil {
		return false
	}
	f.Tick() // The process may have paused during the barrier.
	f.mu.Lock()
	defer f.mu.Unlock()
	b.succeeded = f.returnCount == returnCount
	if b.succeeded {
		f.contactAt = max(f.contactAt, start)
		f.hasFailed = false
		f.isReturning.Store(false)
	}
	return true
}

// Tick records that the process is running, and detects that it has paused.
func (f *Freshness) Tick() {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := f.now()
	if now-time.Duration(f.tickAt.Load()) > contactTimeout {
		f.markReturningLocked(now)
	}
	f.tickAt.Store(int64(now))
}

// ObserveLeader records a heartbeat of the catalog's leader, which may be this broker, with the leader's revision.
func (f *Freshness) ObserveLeader(revision uint64) {
	if f.elapsed.Load() == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	now := f.now()
	if now-f.contactAt > contactTimeout {
		f.markReturningLocked(now)
	}
	f.contactAt = now
	f.leaderRevision = revision
	if f.isReturning.Load() || f.hasFailed {
		f.requestBarrierLocked()
	}
}

// IsReturning reports whether the broker has yet to catch up after an absence. It does not block.
func (f *Freshness) IsReturning() bool {
	if f.elapsed.Load() == nil {
		return false
	}
	// Tick sets isReturning before it advances tickAt, so they are read in the opposite order.
	return f.now()-time.Duration(f.tickAt.Load()) > contactTimeout || f.isReturning.Load()
}

// AwaitReturn returns at once unless the broker is returning. It then waits until the broker has caught up, but not
// beyond returnTimeout after the return. The error is ErrCatchingUp.
func (f *Freshness) AwaitReturn(ctx context.Context) error {
	if !f.IsReturning() {
		return nil
	}
	f.Tick()
	f.mu.Lock()
	remaining := f.returnedAt + returnTimeout - f.now()
	f.mu.Unlock()
	if f.await(ctx, remaining) || !f.IsReturning() {
		return nil
	}
	return ErrCatchingUp
}

// Confirm waits until the local catalog has every change that was acknowledged before the call, for up to
// confirmTimeout or returnTimeout. The error is ErrCatchingUp or ErrUnconfirmed.
func (f *Freshness) Confirm(ctx context.Context) error {
	timeout := confirmTimeout
	if f.IsReturning() {
		timeout = returnTimeout
	}
	if f.elapsed.Load() == nil || f.await(ctx, timeout) {
		return nil
	}
	return f.failure()
}

// Check is a cheaper form of Confirm that can miss the changes of the last contactTimeout. It does not wait while the
// broker hears from the catalog's leader, nor once another caller has waited in vain.
func (f *Freshness) Check(ctx context.Context) error {
	if f.elapsed.Load() == nil {
		return nil
	}
	f.mu.Lock()
	hasFailed, isInContact := f.hasFailed, f.now()-f.contactAt <= contactTimeout
	f.mu.Unlock()
	if !hasFailed && (isInContact && !f.IsReturning() || f.await(ctx, confirmTimeout)) {
		return nil
	}
	return f.failure()
}

// PrepareLogin calls Confirm before a credential is verified, or Check if isRoutine is true. If needsCatalog returns
// false, as it does for the root key, PrepareLogin only waits for a returning broker and returns nil.
func (f *Freshness) PrepareLogin(ctx context.Context, needsCatalog func() bool, isRoutine bool) error {
	if f.IsReturning() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, returnTimeout)
		defer cancel()
		// The missed changes may enable authentication, so this comes first. The calls below report a failure.
		_ = f.AwaitReturn(ctx)
	}
	switch {
	case !needsCatalog():
		return nil
	case isRoutine:
		return f.Check(ctx)
	}
	return f.Confirm(ctx)
}

// failure returns the error for a catalog that could not be confirmed.
func (f *Freshness) failure() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.IsReturning() || f.leaderRevision > f.catalog.Revision() {
		return ErrCatchingUp
	}
	return ErrUnconfirmed
}

// await reports whether a barrier that began after the call has succeeded within timeout.
func (f *Freshness) await(ctx context.Context, timeout time.Duration) bool {
	if timeout <= 0 {
		return false
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	for {
		f.mu.Lock()
		b := f.requestBarrierLocked()
		f.mu.Unlock()
		select {
		case <-b.done:
			if b.succeeded {
				return true
			}
		case <-ctx.Done():
			return false
		case <-timer.C:
			f.mu.Lock()
			f.hasFailed = true
			f.mu.Unlock()
			return false
		}
	}
}
