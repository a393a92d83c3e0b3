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
	// returnTimeout limits how long a client waits for a returning or isolated broker to catch up. It covers an
	// election or a new connection to a peer.
	returnTimeout = 3 * time.Second
	// confirmTimeout limits the other waits for a barrier. It delays each login while the catalog has no quorum.
	confirmTimeout = time.Second
	// maxWait limits a wait that further absences extend. It is below the time that a connection has to authenticate.
	maxWait = 8 * time.Second
	// majorityDelay is how long after a return only a barrier can end it. By then, the heartbeats that were queued
	// during the absence have been read. Two heartbeat intervals remain until returnTimeout.
	majorityDelay = 2 * time.Second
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
// barrier has succeeded or, failing that, when the broker hears from a majority of the nodes and none has a newer
// catalog. Concurrent callers share their barriers, so at most one is in flight.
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
	majorityAt     time.Duration // see ObservePeers
	peerRevision   uint64        // see ObservePeers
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
	pace.Wake(f.wake)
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
	// The callers have arrived before the barrier began, so a pause since then matters only to later callers.
	b.succeeded = true
	f.hasFailed = false
	if f.returnCount == returnCount {
		f.contactAt = max(f.contactAt, start)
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

// ObservePeers records the highest revision among the reachable nodes, and the latest time since which a majority of
// the nodes, including this one, have been heard.
func (f *Freshness) ObservePeers(revision uint64, majorityAt time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.peerRevision = revision
	f.majorityAt = majorityAt
	if f.isReturning.Load() && majorityAt >= f.returnedAt+majorityDelay && revision <= f.catalog.Revision() {
		f.isReturning.Store(false)
	}
}

// IsOverdue reports whether the broker is returning and has stopped waiting, so that it rejects requests.
func (f *Freshness) IsOverdue() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.isReturning.Load() && f.now() > f.returnedAt+returnTimeout
}

// CanCatchUp reports whether the broker hears from the catalog's leader, or from a node with a newer catalog. It must
// not be called before Start.
func (f *Freshness) CanCatchUp() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.now()-f.contactAt <= contactTimeout || f.peerRevision > f.catalog.Revision()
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
// beyond returnTimeout after the latest return. The error is ErrCatchingUp.
func (f *Freshness) AwaitReturn(ctx context.Context) error {
	if !f.IsReturning() || f.await(ctx, f.now(), 0, 0) || !f.IsReturning() {
		return nil
	}
	return ErrCatchingUp
}

// Confirm waits until the local catalog has every change that was acknowledged before the call. Without a quorum, it
// gives up after confirmTimeout, or after returnTimeout if the broker is returning or isolated. The error is
// ErrCatchingUp or ErrUnconfirmed.
func (f *Freshness) Confirm(ctx context.Context) error {
	if f.elapsed.Load() == nil {
		return nil
	}
	return f.confirm(ctx, f.now())
}

// confirm implements Confirm for a caller that has been waiting since start.
func (f *Freshness) confirm(ctx context.Context, start time.Duration) error {
	if f.await(ctx, start, confirmTimeout, returnTimeout) {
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
	if !hasFailed && (isInContact && !f.IsReturning() || f.await(ctx, f.now(), confirmTimeout, confirmTimeout)) {
		return nil
	}
	return f.failure()
}

// PrepareLogin calls Confirm before a credential is verified, or Check if isRoutine is true. If needsCatalog returns
// false, as it does for the root key, PrepareLogin only waits for a returning broker and returns nil.
func (f *Freshness) PrepareLogin(ctx context.Context, needsCatalog func() bool, isRoutine bool) error {
	if f.elapsed.Load() == nil {
		return nil
	}
	start := f.now()
	// The missed changes may enable authentication, so this comes first. The calls below report a failure.
	if f.IsReturning() && f.await(ctx, start, 0, 0) {
		return nil
	}
	switch {
	case !needsCatalog():
		return nil
	case isRoutine:
		return f.Check(ctx)
	}
	return f.confirm(ctx, start)
}

// failure returns the error for a catalog that could not be confirmed.
func (f *Freshness) failure() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	newest := f.peerRevision
	// The last entry of a leader that has gone may be out of reach. It must not end the admission of known clients.
	if f.now()-f.contactAt <= contactTimeout {
		newest = max(newest, f.leaderRevision)
	}
	if f.IsReturning() || newest > f.catalog.Revision() {
		return ErrCatchingUp
	}
	return ErrUnconfirmed
}

// await reports whether a barrier that began after the call has succeeded in time. It waits until timeout after start,
// or until absentTimeout after start while the broker is returning or hears from neither the catalog's leader nor a
// majority. Every return extends the wait, so that repeated pauses of the process delay a request but do not fail it.
func (f *Freshness) await(ctx context.Context, start, timeout, absentTimeout time.Duration) bool {
	var b *barrier
	for {
		f.Tick()
		f.mu.Lock()
		now, deadline := f.now(), start+timeout
		if f.isReturning.Load() {
			deadline = max(start+absentTimeout, min(f.returnedAt+returnTimeout, start+maxWait))
		} else if now-max(f.contactAt, f.majorityAt) > contactTimeout {
			deadline = start + absentTimeout
		}
		if now >= deadline {
			f.hasFailed = f.hasFailed || b != nil
			f.mu.Unlock()
			return false
		}
		if b == nil {
			b = f.requestBarrierLocked()
		}
		f.mu.Unlock()
		select {
		case <-b.done:
			if b.succeeded {
				return true
			}
			f.mu.Lock()
			b = f.requestBarrierLocked()
			f.mu.Unlock()
		case <-ctx.Done():
			return false
		case <-time.After(deadline - now):
		}
	}
}
