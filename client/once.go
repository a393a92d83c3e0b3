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

// maxWrites bounds the numbered writes to a stream or cache that are under way: a broker knows 4,096 writers to a shard.
const maxWrites = 1024

// write sends a numbered request until it is answered.
func (q *request) write(c *Client, ctx context.Context) (wire.Message, error) {
	t := q.topic
	select {
	case t.writes <- struct{}{}:
		defer func() { <-t.writes }()
	case <-ctx.Done():
		return nil, contextError(q.op, t.scope.Stream, ctx)
	case <-c.closing:
		return nil, closedError(q.op, t.scope.Stream)
	}
	m, err := persist(c, ctx, isHarmless, q.op, t.scope.Stream, func(ctx context.Context) (wire.Message, error) {
		for {
			m, err := q.once(ctx)
			q.unknown = q.unknown || errors.Is(err, ErrOutcomeUnknown)
			if refused, ok := m.(*wire.PublishRefused); !ok || refused.Reason.Kind == wire.RefusalOffsetMismatch {
				return m, err
			}
			q.number.HasNumber = false // the broker has forgotten the writer: another one begins
		}
	})
	switch {
	case err == nil:
		q.number.Sequence++
		t.mu.Lock()
		defer t.mu.Unlock()
		t.writers[q.writesTo] = append(t.writers[q.writesTo], *q.number)
	case !q.unknown || errors.Is(err, ErrOutcomeUnknown):
	case ctx.Err() != nil:
		err = lost(q.op, t.scope.Stream, context.Cause(ctx))
	default:
		err = lost(q.op, t.scope.Stream, err) // an earlier try may have been applied, and the last one does not change that
	}
	return m, err
}

// enumerate gives a write a writer to its shard. Under the number of another one the broker would apply it once more.
func (q *request) enumerate() error {
	t := q.topic
	switch {
	case q.number == nil, q.number.HasNumber && q.writesTo == q.shard:
		return nil
	case q.unknown:
		return &Error{Retry: RetryFatal, Err: errForgotten}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	q.writesTo = q.shard
	if free := t.writers[q.shard]; len(free) > 0 {
		*q.number, t.writers[q.shard] = free[len(free)-1], free[:len(free)-1]
	} else {
		*q.number = wire.WriteNumber{HasNumber: true, ProducerID: rand.Uint64()}
	}
	return nil
}
