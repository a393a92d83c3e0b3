package route

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"felix/core/silence"
)

const (
	// PollWait is how long a handler waits for a long call before it responds that the call is still running.
	PollWait = CallTimeout / 4
	// maxLongCalls limits the calls in one LongCalls. Further calls are rejected.
	maxLongCalls = 4096
)

// LongCalls runs operations that may take longer than CallTimeout. The handler of a Method starts such a call in
// the background, and its sender polls until the result R is ready. The key K identifies the call across those polls.
// LongCalls is safe for concurrent use.
type LongCalls[K comparable, R any] struct {
	// Lease is the time without a Start or a Find after which a call is removed. Zero means no limit.
	Lease time.Duration
	// Silence, which may be nil, prolongs the leases while a slow link delays the polls.
	Silence silence.Source

	tasks sync.WaitGroup
	mu    sync.Mutex
	ctx   context.Context    // ends all calls
	calls map[K]*LongCall[R] // nil unless the table is open
}

// A LongCall is an operation that is running or has ended.
type LongCall[R any] struct {
	cancel    context.CancelFunc
	stopLease func()
	ended     chan struct{}
	result    R // valid once ended is closed
}

// Open makes t accept calls, which are canceled when ctx ends.
func (t *LongCalls[K, R]) Open(ctx context.Context) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ctx = ctx
	t.calls = map[K]*LongCall[R]{}
}

// Close cancels all calls and waits for them.
func (t *LongCalls[K, R]) Close() {
	t.mu.Lock()
	for key := range t.calls {
		t.removeLocked(key)
	}
	t.calls = nil
	t.mu.Unlock()
	t.tasks.Wait()
}

// Start returns the call with the given key. If there is none, it starts run on another goroutine.
func (t *LongCalls[K, R]) Start(key K, run func(context.Context) R) (*LongCall[R], error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch c := t.findLocked(key); {
	case c != nil:
		return c, nil
	case t.calls == nil:
		return nil, errors.New("the broker is starting or stopping; try again")
	case len(t.calls) >= maxLongCalls:
		return nil, fmt.Errorf("%d long requests of other brokers are running; try again", maxLongCalls)
	}
	ctx, cancel := context.WithCancel(t.ctx)
	c := &LongCall[R]{cancel: cancel, stopLease: func() {}, ended: make(chan struct{})}
	t.restartLeaseLocked(key, c)
	t.calls[key] = c
	t.tasks.Go(func() {
		defer close(c.ended)
		defer cancel()
		c.result = run(ctx)
	})
	return c, nil
}

// Find returns the call with the given key, or nil.
func (t *LongCalls[K, R]) Find(key K) *LongCall[R] {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.findLocked(key)
}

// findLocked is like Find. It also restarts the call's lease.
func (t *LongCalls[K, R]) findLocked(key K) *LongCall[R] {
	c := t.calls[key]
	if c != nil {
		t.restartLeaseLocked(key, c)
	}
	return c
}

func (t *LongCalls[K, R]) restartLeaseLocked(key K, c *LongCall[R]) {
	if t.Lease > 0 {
		c.stopLease()
		c.stopLease = silence.AfterFunc(t.Lease, t.Silence, func() { t.Remove(key) })
	}
}

// Remove cancels and forgets the call with the given key, if there is one. It does not wait for the call.
func (t *LongCalls[K, R]) Remove(key K) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.removeLocked(key)
}

func (t *LongCalls[K, R]) removeLocked(key K) {
	c := t.calls[key]
	if c == nil {
		return
	}
	delete(t.calls, key)
	c.cancel()
	c.stopLease()
}

// Poll waits for the result of c, for at most PollWait and until ctx ends.
func (c *LongCall[R]) Poll(ctx context.Context) (result R, hasEnded bool) {
	ctx, cancel := context.WithTimeout(ctx, PollWait)
	defer cancel()
	select {
	case <-c.ended:
		return c.result, true
	case <-ctx.Done():
		return result, false
	}
}
