package flow

import (
	"context"
	"sync/atomic"
)

// A Budget is a number of bytes that may be held at a time. Readers reserve before they read and release when the last
// use is over.
type Budget struct {
	limit atomic.Int64
	held  atomic.Int64
	queue queue
}

// NewBudget returns a budget of limit bytes.
func NewBudget(limit int64) *Budget {
	b := new(Budget)
	b.limit.Store(limit)
	return b
}

// SetLimit changes the budget and admits waiters that fit now. What is held beyond a lower one stays held.
func (b *Budget) SetLimit(limit int64) {
	b.limit.Store(limit)
	b.queue.admit(b)
}

// Held returns the bytes that are reserved.
func (b *Budget) Held() int64 { return b.held.Load() }

// Waiting returns the number of goroutines that wait in Reserve.
func (b *Budget) Waiting() int { return int(b.queue.waiting.Load()) }

// Try reserves n bytes if that keeps the budget and nobody waits. A request larger than the whole budget counts as the
// whole budget, so that the largest frame can pass when it is alone.
func (b *Budget) Try(n int64) bool { return b.queue.waiting.Load() == 0 && b.add(n) }

func (b *Budget) add(n int64) bool {
	for {
		held := b.held.Load()
		if held+n > b.limit.Load() && held > 0 {
			return false
		}
		if b.held.CompareAndSwap(held, held+n) {
			return true
		}
	}
}

func (b *Budget) take(w *waiter) bool { return b.add(w.wants.Bytes) }

// Reserve waits for n bytes, in order of arrival. It ends early with the context's error and then holds nothing.
func (b *Budget) Reserve(ctx context.Context, n int64) error {
	if b.ReserveUntil(ctx, nil, n) {
		return nil
	}
	return ctx.Err()
}

// ReserveUntil is Reserve that ends with stop, too. It reports whether the bytes are held.
func (b *Budget) ReserveUntil(ctx context.Context, stop <-chan struct{}, n int64) bool {
	return b.Try(n) || b.queue.wait(ctx, stop, b, Volume{Bytes: n})
}

// Take reserves n bytes for what is here already, beyond the budget if need be.
func (b *Budget) Take(n int64) { b.held.Add(n) }

// Release gives n bytes back and admits waiters that fit now.
func (b *Budget) Release(n int64) {
	b.held.Add(-n)
	if b.queue.waiting.Load() > 0 {
		b.queue.admit(b)
	}
}
