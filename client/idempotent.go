package client

import (
	"context"
	"errors"
	"math/rand/v2"

	"felix/netio/wire"
)

// This file makes cache writes, counter updates, commits and conditional publishes idempotent. Each
// write carries a producer ID and a sequence number, which the broker uses to discard duplicates. A
// producer has at most one write in flight, to one shard. Concurrent calls use separate producers,
// and a producer is reused after its write succeeds.

// maxIdempotentWrites limits the in-flight idempotent writes per stream or cache, because a broker
// remembers only 4,096 producers per shard. Further writes block.
const maxIdempotentWrites = 1024

// An idempotentMessage is a write request that carries a producer ID and a sequence number.
type idempotentMessage interface {
	Idempotency() *wire.IdempotencyKey
}

// This assertion checks the interface at compile time. sendRequest detects idempotent messages with
// a type assertion, which would fail silently if the method changed.
var _ idempotentMessage = (*wire.CachePut)(nil)

// sendIdempotent sends an idempotent write and retries it until the broker responds or the retry
// policy gives up.
func (q *request) sendIdempotent(c *Client, ctx context.Context) (wire.Message, error) {
	t := q.target
	select {
	case t.idempotentWriteSlots <- struct{}{}:
		defer func() { <-t.idempotentWriteSlots }()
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
			// The broker lost the producer's state; retry with another producer.
			q.idempotencyKey.HasSequence = false
		}
	})
	switch {
	case err == nil:
		q.idempotencyKey.Sequence++
		t.mu.Lock()
		defer t.mu.Unlock()
		t.idleProducers[q.producerShard] = append(t.idleProducers[q.producerShard], *q.idempotencyKey)
	case !q.maybeApplied || errors.Is(err, ErrOutcomeUnknown):
	case ctx.Err() != nil:
		err = outcomeUnknownError(q.op, t.scope.Stream, context.Cause(ctx))
	default:
		err = outcomeUnknownError(q.op, t.scope.Stream, err) // an earlier attempt may have been applied
	}
	return m, err
}

// assignProducer gives an idempotent write a producer for its shard, unless it already has one. It
// fails if an earlier attempt may have been applied, because the broker could not deduplicate the
// write under a different producer ID.
func (q *request) assignProducer() error {
	t := q.target
	switch {
	case q.idempotencyKey == nil, q.idempotencyKey.HasSequence && q.producerShard == q.shard:
		return nil
	case q.maybeApplied:
		return &Error{Retry: RetryFatal, Err: errProducerStateLost}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	q.producerShard = q.shard
	if free := t.idleProducers[q.shard]; len(free) > 0 {
		*q.idempotencyKey = free[len(free)-1]
		t.idleProducers[q.shard] = free[:len(free)-1]
	} else {
		*q.idempotencyKey = wire.IdempotencyKey{HasSequence: true, ProducerID: rand.Uint64()}
	}
	return nil
}
