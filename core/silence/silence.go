// Package silence implements deadlines that limit the time without progress, instead of the total time. The duration of
// a transfer depends on its size and on the link, so a fixed deadline would fail a large transfer in every attempt.
//
// A wait ends once it has lasted for its limit and its Source has been silent for that limit too. Progress never
// shortens a wait. Because a Source may report the progress of other work, a wait lasts at most MaxFactor times its
// limit. The package reads no clock. docs/design/deadlines.md has the rule for its use.
package silence

import (
	"context"
	"io"
	"math"
	"sync"
	"time"
)

const (
	// MaxFactor is the ratio of the longest wait to its limit. With a limit of 5.5 s, a link of 1 Mbit/s can carry
	// a record of 16 MiB to two followers.
	MaxFactor = 60
	// Forever is the result of a Source that has seen no progress.
	Forever time.Duration = math.MaxInt64
	// stepBytes is the amount of data that a Reader counts as progress. It is the size of a TLS record.
	stepBytes = 16 << 10
)

// A Source returns the time since the latest progress, or Forever. It is called only after a wait has lasted for its
// limit, possibly on another goroutine. A nil Source reports no progress.
type Source func() time.Duration

// Remaining returns the time after which a wait must be checked again. The wait has expired unless it is positive.
func Remaining(limit, waited time.Duration, source Source) time.Duration {
	if waited < limit || source == nil {
		return limit - waited
	}
	if waited/MaxFactor >= limit {
		return 0
	}
	return limit - source()
}

// HasExpired reports whether a wait must end.
func HasExpired(limit, waited time.Duration, source Source) bool {
	return Remaining(limit, waited, source) <= 0
}

// AfterFunc calls f on another goroutine when a wait that starts now expires. stop does not wait for a running f.
func AfterFunc(limit time.Duration, source Source, f func()) (stop func()) {
	w := &wait{limit: limit, waited: limit, source: source, onExpiry: f}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(limit, w.check)
	return w.stop
}

// A wait is the state of one call of AfterFunc.
type wait struct {
	limit    time.Duration
	source   Source
	onExpiry func()

	mu        sync.Mutex
	timer     *time.Timer
	waited    time.Duration // at the next check
	isStopped bool
}

func (w *wait) check() {
	w.mu.Lock()
	waited := w.waited
	w.mu.Unlock()
	remaining := Remaining(w.limit, waited, w.source) // may take locks that a caller of stop holds
	w.mu.Lock()
	isStopped := w.isStopped
	if remaining > 0 && !isStopped {
		w.waited += remaining
		w.timer.Reset(remaining)
	}
	w.mu.Unlock()
	if remaining <= 0 && !isStopped {
		w.onExpiry()
	}
}

func (w *wait) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isStopped = true
	w.timer.Stop()
}

// WithTimeout is like context.WithTimeout for a wait that source prolongs. Deadline returns the deadline of parent.
func WithTimeout(parent context.Context, limit time.Duration, source Source) (context.Context, context.CancelFunc) {
	inner, cancel := context.WithCancelCause(parent)
	stop := AfterFunc(limit, source, func() { cancel(context.DeadlineExceeded) })
	return &timeoutContext{parent, inner}, func() {
		stop()
		cancel(nil)
	}
}

// A timeoutContext ends together with inner. Its method Value hides inner, because derived contexts would otherwise
// attach themselves to inner and report context.Canceled after an expiry.
type timeoutContext struct {
	context.Context
	inner context.Context
}

func (c *timeoutContext) Done() <-chan struct{} { return c.inner.Done() }

func (c *timeoutContext) Err() error {
	err := c.inner.Err()
	if err != nil && context.Cause(c.inner) == context.DeadlineExceeded {
		return context.DeadlineExceeded
	}
	return err
}

// AfterFunc lets package context derive a context without starting a goroutine.
func (c *timeoutContext) AfterFunc(f func()) (stop func() bool) { return context.AfterFunc(c.inner, f) }

// A Reader reads from From, and calls OnProgress whenever another 16 KiB have been read.
type Reader struct {
	From       io.Reader
	OnProgress func()

	unreportedBytes int
}

func (r *Reader) Read(b []byte) (int, error) {
	n, err := r.From.Read(b)
	r.unreportedBytes += n
	if r.unreportedBytes >= stepBytes {
		r.unreportedBytes = 0
		r.OnProgress()
	}
	return n, err
}
