package client

import (
	"context"
	"errors"
	"math/rand/v2"

	"felix/netio/wire"
)

// This file numbers writes to caches and counters, commits and conditional publishes. Under its number a broker applies
// a write once, however often it comes. A writer is a producer that has one write to a shard on its way at a time. There
// are as many as there are calls at a time, and an answered write leaves its writer to the next call.

// maxIdempotentWrites bounds the numbered writes to a stream or cache that are under way: a broker knows 4,096 writers to a shard.
const maxIdempotentWrites = 1024

// sendIdempotent sends a numbered request until it is answered.
func (q *request) sendIdempotent(c *Client, ctx context.Context) (wire.Message, error) {
	t := q.topic
	select {
	case t.writeSlots <- struct{}{}:
		defer func() { <-t.writeSlots }()
	case <-ctx.Done():
		return nil, contextError(q.op, t.scope.Stream, ctx)
	case <-c.closing:
		return nil, closedError(q.op, t.scope.Stream)
	}
	m, err := retryLoop(c, ctx, retryIdempotent, q.op, t.scope.Stream, func(ctx context.Context) (wire.Message, error) {
		for {
			m, err := q.sendOnce(ctx)
			q.maybeApplied = q.maybeApplied || errors.Is(err, ErrOutcomeUnknown)
			if rejected, ok := m.(*wire.PublishRefused); !ok || rejected.Reason.Kind == wire.RefusalOffsetMismatch {
				return m, err
			}
			q.number.HasSequence = false // the broker has forgotten the writer: another one begins
		}
	})
	switch {
	case err == nil:
		q.number.Sequence++
		t.mu.Lock()
		defer t.mu.Unlock()
		t.idleProducers[q.producerShard] = append(t.idleProducers[q.producerShard], *q.number)
	case !q.maybeApplied || errors.Is(err, ErrOutcomeUnknown):
	case ctx.Err() != nil:
		err = outcomeUnknownError(q.op, t.scope.Stream, context.Cause(ctx))
	default:
		err = outcomeUnknownError(q.op, t.scope.Stream, err) // an earlier try may have been applied, and the last one does not change that
	}
	return m, err
}

// assignProducer gives a write a writer to its shard. Under the number of another one the broker would apply it once more.
func (q *request) assignProducer() error {
	t := q.topic
	switch {
	case q.number == nil, q.number.HasSequence && q.producerShard == q.shard:
		return nil
	case q.maybeApplied:
		return &Error{Retry: RetryFatal, Err: errProducerStateLost}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	q.producerShard = q.shard
	if free := t.idleProducers[q.shard]; len(free) > 0 {
		*q.number, t.idleProducers[q.shard] = free[len(free)-1], free[:len(free)-1]
	} else {
		*q.number = wire.IdempotencyKey{HasSequence: true, ProducerID: rand.Uint64()}
	}
	return nil
}
