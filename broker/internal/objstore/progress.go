package objstore

import (
	"context"
	"sync/atomic"
	"time"

	"felix/core/silence"
)

// A progress records when the data of one request or listing last moved.
type progress struct {
	op      *operation
	elapsed func() time.Duration
	hasSlot atomic.Bool
	movedAt atomic.Int64 // a value of elapsed, or 0
}

type progressKey struct{}

// withProgress returns a context for the requests of op, which ReportProgress accepts.
func (c *Client) withProgress(ctx context.Context, op *operation) context.Context {
	return context.WithValue(ctx, progressKey{}, &progress{op: op, elapsed: c.elapsed})
}

// progressOf returns nil unless ctx is derived from a result of withProgress.
func progressOf(ctx context.Context) *progress {
	p, _ := ctx.Value(progressKey{}).(*progress)
	return p
}

// ReportProgress restarts the deadline of the Client's request to which ctx belongs, if there is one. A backend calls
// it when it has sent or received a part of the data.
func ReportProgress(ctx context.Context) {
	if p := progressOf(ctx); p != nil {
		now := int64(p.elapsed())
		p.movedAt.Store(now)
		p.op.movedAt.Store(now)
	}
}

// onSlotAcquired ends the time in which the request depends on the progress of the requests that hold the slots.
func (p *progress) onSlotAcquired() {
	p.movedAt.Store(p.op.movedAt.Load())
	p.hasSlot.Store(true)
}

// silence implements silence.Source.
func (p *progress) silence() time.Duration {
	at := p.op.movedAt.Load()
	if p.hasSlot.Load() {
		at = p.movedAt.Load()
	}
	if at == 0 {
		return silence.Forever
	}
	return p.elapsed() - time.Duration(at)
}
