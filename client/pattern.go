package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"sync"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file is the API of pattern subscriptions. pattern_follow.go finds and follows their streams.

// defaultMaxShards is the default of MaxShards. It equals the default of the broker's setting
// max_subscriptions_per_conn.
const defaultMaxShards = 4096

// ErrTooManyShards means that the streams that match a pattern have more shards than [MaxShards] allows.
var ErrTooManyShards = errors.New("client: pattern is too broad")

// patternOptions holds the options that apply only to SubscribePattern.
type patternOptions struct {
	maxShards int               // 0 means defaultMaxShards
	cursors   map[string]Cursor // nil unless the subscription resumes
}

// MaxShards sets how many shards the streams of a pattern subscription may have in total, from 1 to
// 65,536. The default is 4,096. Each shard also counts as one subscription towards the broker's setting
// max_subscriptions_per_conn and the tenant's quota.
func MaxShards(n int) PatternOption {
	return readerOptionFunc(func(o *subscribeOptions) error {
		if n < 1 || n > 1<<16 {
			return fmt.Errorf("invalid MaxShards %d; use 1 to %d", n, 1<<16)
		}
		o.pattern.maxShards = n
		return nil
	})
}

// A PatternCursor is the position of a pattern subscription. It can be stored as JSON.
type PatternCursor struct {
	// Streams holds the cursor of each stream, by name. It is nil only in the zero PatternCursor.
	Streams map[string]Cursor `json:"streams"`
}

// FromPatternCursor resumes a pattern subscription at a cursor from [PatternSubscription.Cursor], which
// may belong to a different pattern. Streams and shards that the cursor does not list, and streams that
// were recreated since, start at their first record. Records that retention has deleted in the meantime
// are reported as a [*GapError]. With the zero PatternCursor, the other options select the start.
func FromPatternCursor(cursor PatternCursor) PatternOption {
	return readerOptionFunc(func(o *subscribeOptions) error {
		o.pattern.cursors = maps.Clone(cursor.Streams)
		return nil
	})
}

// A PatternSubscription delivers the records of all streams that match a pattern, in order per shard.
// Close may be called from any goroutine; the other methods must not be called concurrently.
//
// All streams share one connection to each broker and the buffers of a single [Subscription].
type PatternSubscription struct {
	// carrier owns the transport streams, the goroutines and the queue of records. Its only shard is a
	// placeholder, for which Next substitutes the shard that each frame names.
	carrier    *Subscription
	selection  wire.StreamPattern
	maxShards  int
	routeSlots chan struct{} // semaphore that limits concurrent route fetches
	wake       chan struct{} // capacity 1; makes reconcileLoop compare streams with listed

	mu         sync.Mutex
	listed     map[string]ListedStream    // the latest list of matching streams; guarded by mu
	streams    map[string]*followedStream // guarded by mu
	departures uint64                     // number of streams that have left the list; guarded by mu
}

// SubscribePattern subscribes to all streams of a namespace that match a pattern and that the caller may
// subscribe to. A pattern is a stream name in which each * stands for any sequence of characters, including
// dots and the empty sequence: "orders.*" matches "orders.eu" and "orders.eu.paid", but not "orders".
//
// The start options apply to the streams that match now, and the call blocks until all of them are
// subscribed. It succeeds if there are none. A stream that is created or recreated later, or that the
// caller gains permission to read, is read from its first record, as is an added shard. A stream leaves the
// subscription without an error if it is deleted or the caller loses the permission. If the permission
// returns, the stream continues at its position.
//
// The error is ErrTooManyShards if the streams exceed [MaxShards], and ErrForbidden if the caller has no
// permission to subscribe in the namespace. It is ErrInvalid for an invalid pattern or option. Retries and the
// context work as in [Client.Subscribe].
func (c *Client) SubscribePattern(
	ctx context.Context, pattern string, opts ...PatternOption,
) (*PatternSubscription, error) {
	const op = "subscribe"
	o := subscribeOptions{namespace: c.config.namespace, start: record.Start{Kind: record.StartLatest}}
	if err := applyReaderOptions(&o, opts); err != nil {
		return nil, invalidf(op, pattern, "%v", err)
	}
	if c.closeCalled.Load() {
		return nil, closedError(op, pattern)
	}
	p := newPatternSubscription(c, pattern, &o)
	if err := p.start(ctx, &o); err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// Next returns the next record, as [Subscription.Next] does. Msg.Stream names its stream, and
// Msg.Incarnation changes when that stream is recreated.
//
// After a context error or a [*GapError], Next can be called again. All other errors are permanent:
// ErrClosed, ErrTooManyShards, or the error with which a shard could not be subscribed, such as an
// exhausted quota. Cursor remains valid after any error.
func (p *PatternSubscription) Next(ctx context.Context) (Msg, error) {
	s := p.carrier
	m, err := s.Next(ctx)
	if err == nil {
		x := s.frame.followed
		m.Stream, m.Shard, m.Incarnation = x.stream.name, x.index, x.stream.incarnation
		x.advanceTo(m.Offset + 1)
	} else if gap, ok := err.(*GapError); ok {
		x := s.batch.frames[s.nextFrameIndex].followed
		gap.Stream, gap.Shard = x.stream.name, x.index
		x.advanceTo(gap.To)
	}
	return m, err
}

// All iterates over the records by calling Next, as [Subscription.All] does.
func (p *PatternSubscription) All(ctx context.Context) iter.Seq2[Msg, error] {
	return allMessages(ctx, p.Next)
}

// Cursor returns the position after the last record returned, for use with [FromPatternCursor]. The
// caller owns it. Its cost grows with the number of shards, so do not call it for every record of a
// broad pattern. It must not be called concurrently with Next.
func (p *PatternSubscription) Cursor() PatternCursor {
	p.mu.Lock()
	defer p.mu.Unlock()
	cursor := PatternCursor{Streams: make(map[string]Cursor, len(p.streams))}
	for name, stream := range p.streams {
		offsets := make(map[uint32]Offset, len(stream.shards))
		for index, x := range stream.shards {
			switch {
			case x.hasPosition:
				offsets[index] = x.position
			case x.hasStartOffset:
				offsets[index] = x.startOffset
			}
		}
		cursor.Streams[name] = Cursor{Incarnation: stream.incarnation, Offsets: offsets}
	}
	return cursor
}

// Close ends the subscription and waits for its goroutines to exit. A blocked call to Next returns
// ErrClosed. Close always returns nil and may be called more than once.
func (p *PatternSubscription) Close() error { return p.carrier.Close() }
