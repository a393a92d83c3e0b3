package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"felix/netio/wire"
	"felix/wal/record"
)

// NamedSubscriptionInfo describes the stored positions of a [Named] subscription.
type NamedSubscriptionInfo struct {
	Name        string
	Lag         uint64   // retained records that have not been committed, in all shards
	LostRecords uint64   // records that retention has deleted before they were committed
	Positions   []Offset // offset of the next record, indexed by shard
}

// NamedSubscriptions lists the named subscriptions of a stream in the client's namespace, sorted by
// name, whether or not they have a subscriber. The error is ErrInvalid for an in-memory stream.
func (c *Client) NamedSubscriptions(ctx context.Context, stream string) ([]NamedSubscriptionInfo, error) {
	const op = "list subscriptions"
	if err := record.CheckName("stream", stream); err != nil {
		return nil, invalidf(op, stream, "%v", err)
	}
	var all []NamedSubscriptionInfo
	request := &wire.NamedList{Scope: c.wireScope(stream)}
	for {
		page, err := retry(c, ctx, retryIdempotent, op, stream, func(ctx context.Context) (*wire.NamedPage, error) {
			conn, err := c.entry().getConn(ctx)
			if err != nil {
				return nil, err
			}
			m, err := conn.query(ctx, op, stream, request)
			return expectResponse[*wire.NamedPage](op, stream, m, err)
		})
		if err != nil {
			return nil, err
		}
		for _, s := range page.Subscriptions {
			all = append(all, NamedSubscriptionInfo(s))
		}
		if page.NextCursor == "" {
			return all, nil
		}
		request.Cursor = page.NextCursor
	}
}

// ResetSubscription moves a [Named] subscription to [FromEarliest], [FromLatest], [FromTime],
// [FromOffset], [FromOffsets] or [FromCursor], and creates it if it does not exist. It moves every shard
// unless [Shard] or the given offsets select only some shards. A running subscriber ends with
// [ErrFenced], and cannot undo the reset.
//
// Shards move independently. If only some of them moved, the error matches ErrOutcomeUnknown and
// ErrPartial; repeat the call.
func (c *Client) ResetSubscription(ctx context.Context, stream, name string, to ...SeekOption) error {
	const op = "reset subscription"
	var o subscribeOptions
	err := errors.Join(
		record.CheckName("stream", stream), record.CheckName("subscription", name), applyReaderOptions(&o, to))
	if err != nil {
		return invalidf(op, stream, "%v", err)
	}
	t := &namedTarget{target: c.getStreamState(c.config.namespace, stream), name: name, incarnation: o.incarnation}
	shards, err := t.selectShards(ctx, op, &o)
	if err != nil {
		return err
	}
	var resets []*wire.NamedRequest
	for _, shard := range shards {
		resets = append(resets, &wire.NamedRequest{Type: wire.TypeNamedReset, Shard: shard})
	}
	// Resolve all times first, so that a failed lookup moves no shard.
	err = forEachParallel(resets, func(m *wire.NamedRequest) (err error) {
		m.Start, err = t.resolveStart(ctx, op, &o, m.Shard)
		return err
	})
	if err != nil {
		return err
	}
	resets = slices.DeleteFunc(resets, func(m *wire.NamedRequest) bool { return m.Start.Kind == record.StartDefault })
	if len(resets) == 0 {
		return invalidf(op, stream, "no position was given; use FromEarliest, FromLatest, FromTime or FromOffsets")
	}
	return applyToEach("shards", resets, func(m *wire.NamedRequest) error {
		_, err := t.send(ctx, op, m, retryIfNotApplied)
		return err
	})
}

// DeleteSubscription deletes the stored positions of a [Named] subscription in the client's namespace. A
// running subscriber ends with [ErrFenced]. The error is ErrNotFound if there is no such subscription, and
// ErrPartial if only some shards have deleted it.
func (c *Client) DeleteSubscription(ctx context.Context, stream, name string) error {
	const op = "delete subscription"
	if err := errors.Join(record.CheckName("stream", stream), record.CheckName("subscription", name)); err != nil {
		return invalidf(op, stream, "%v", err)
	}
	t := &namedTarget{target: c.getStreamState(c.config.namespace, stream), name: name}
	shards, err := t.selectShards(ctx, op, &subscribeOptions{})
	if err != nil {
		return err
	}
	var existed atomic.Bool
	err = applyToEach("shards", shards, func(shard uint32) error {
		m := &wire.NamedRequest{Type: wire.TypeNamedDelete, Shard: shard}
		position, err := t.send(ctx, op, m, retryIfNotApplied)
		if err == nil && position.Changed {
			existed.Store(true)
		}
		return err
	})
	if err != nil || existed.Load() {
		return err
	}
	return &Error{
		Op: op, Stream: stream, Code: wire.CodeNotFound, Retry: RetryFatal,
		Message: fmt.Sprintf("there is no named subscription %q", name),
	}
}
