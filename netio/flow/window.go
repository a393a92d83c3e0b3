package flow

import (
	"context"
	"sync/atomic"

	"felix/core/pace"
)

// A Window limits the publishes in flight on one client stream. The stream's reader acquires a
// credit for each publish, and the loop releases it. While the window is full, the reader stops
// reading, and the transport's flow control slows the publisher.
type Window struct {
	limit    int32
	inFlight atomic.Int32
	waiting  atomic.Bool   // the reader is blocked in Wait
	wake     chan struct{} // wakes the reader; capacity 1
}

// NewWindow returns a window that allows limit publishes in flight.
func NewWindow(limit int) Window {
	return Window{limit: int32(limit), wake: make(chan struct{}, 1)}
}

// Acquire counts one publish. Only the reader may call it, and only after Full has returned false.
func (w *Window) Acquire() { w.inFlight.Add(1) }

// Full reports whether the window has reached its limit.
func (w *Window) Full() bool { return w.inFlight.Load() >= w.limit }

// InFlight returns the number of publishes in flight.
func (w *Window) InFlight() int { return int(w.inFlight.Load()) }

// Wait blocks until at most half of the window is used, so that one wake-up serves many publishes.
// If ctx is done first, it returns the context's cause.
func (w *Window) Wait(ctx context.Context) error {
	for {
		w.waiting.Store(true)
		if w.inFlight.Load() <= w.limit/2 {
			w.waiting.Store(false)
			return nil
		}
		select {
		case <-w.wake:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// Release frees the credits of n publishes that have completed, and wakes the reader once at most
// half of the window is in use. It is called on the event loop.
func (w *Window) Release(n int32) {
	if w.inFlight.Add(-n) <= w.limit/2 && w.waiting.Load() && w.waiting.CompareAndSwap(true, false) {
		pace.Wake(w.wake) // a pending token from an earlier wait also wakes the reader
	}
}
