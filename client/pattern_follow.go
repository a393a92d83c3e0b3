package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/core/pace"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file keeps the shards of a pattern subscription in step with the catalog.
//
// listLoop maintains the list of matching streams, and reconcileLoop starts their shards. The client never
// stops a shard: the broker ends it when its stream is deleted or its permission is revoked. The broker that
// lists a stream and the leader of a shard may learn of a change at different times, so a rejected shard
// is retried for as long as its stream is listed.

// minListInterval is the pause before each wait for a change of the list. It combines bursts of changes.
const minListInterval = 20 * time.Millisecond

// A followedStream is one incarnation of a stream in a pattern subscription.
type followedStream struct {
	pattern     *PatternSubscription
	name        string
	incarnation Incarnation
	// view is the subscription that the stream's shards see. It has the stream's name and route, and the
	// context and the queue of the carrier.
	view *Subscription

	// PatternSubscription.mu guards these fields.
	shards       map[uint32]*followedShard
	activeShards int
	deleted      bool   // a broker has reported the deletion, so the positions are useless
	departure    uint64 // rank among the streams that have left the list; 0 while it is listed or active
}

// A followedShard is a shard of a followedStream.
type followedShard struct {
	stream       *followedStream
	index        uint32
	subscription shardSubscription // owned by the holder of PatternSubscription.mu while active is false

	// PatternSubscription.mu guards these fields.
	active         bool // the shard is subscribed, or a goroutine is subscribing to it
	startOffset    Offset
	hasStartOffset bool

	// The goroutine that reads the subscription owns these fields.
	position    Offset // offset after the last record or gap that Next has returned
	hasPosition bool
}

func (x *followedShard) advanceTo(position Offset) { x.position, x.hasPosition = position, true }

func newPatternSubscription(c *Client, pattern string, o *subscribeOptions) *PatternSubscription {
	s := &Subscription{
		client: c, stream: pattern, queueCapacity: o.queueCapacity, extraFlags: o.extraFlags,
		batches: make(chan *eventBatch, maxBufferedEventBatches),
		shards:  []*shardSubscription{{}}, positions: make([]Offset, 1),
	}
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	return &PatternSubscription{
		carrier: s, maxShards: cmp.Or(o.pattern.maxShards, defaultMaxShards),
		selection:  wire.StreamPattern{TenantID: c.config.tenant, Namespace: o.namespace, Pattern: pattern},
		routeSlots: make(chan struct{}, maxIdleControlStreams), wake: make(chan struct{}, 1),
		streams: make(map[string]*followedStream),
	}
}

// start subscribes to the streams that match now, and starts the background goroutines. After an error,
// the caller must close the subscription.
func (p *PatternSubscription) start(ctx context.Context, o *subscribeOptions) error {
	const op = "subscribe"
	s, c := p.carrier, p.carrier.client
	c.mu.Lock()
	c.subscriptions[s] = struct{}{}
	c.mu.Unlock()
	var markSubscribed context.CancelFunc
	s.setupDone, markSubscribed = context.WithCancel(context.Background())
	defer markSubscribed()
	digest, err := p.updateList(ctx, retryIdempotent)
	if err != nil {
		return err
	}
	p.mu.Lock()
	for name, cursor := range o.pattern.cursors {
		p.restore(name, cursor)
	}
	shards := p.reconcile()
	p.mu.Unlock()
	results := make(chan error, len(shards))
	for _, x := range shards {
		if o.pattern.cursors == nil {
			x.subscription.start, x.subscription.startTime = o.start, o.startTime
		}
		s.spawn(func() { results <- x.subscribeInitially() })
	}
	s.spawn(p.reconcileLoop)
	if !s.spawn(func() { p.listLoop(digest) }) {
		return closedError(op, s.stream)
	}
	for range shards {
		select {
		case err := <-results:
			if err != nil {
				return err
			}
		case <-ctx.Done():
			return contextError(op, s.stream, ctx)
		}
	}
	return nil
}

// restore adds a stream with the positions of a cursor, unless it does not match the pattern. The caller
// holds p.mu.
func (p *PatternSubscription) restore(name string, cursor Cursor) {
	if !record.MatchPattern(p.selection.Pattern, name) {
		return
	}
	stream := p.addStream(name, cursor.Incarnation)
	for index, offset := range cursor.Offsets {
		x := stream.addShard(index)
		x.startOffset, x.hasStartOffset = offset, true
		x.subscription.nextOffset, x.subscription.subscribed = offset, true
	}
}

// addStream adds a stream without shards, in place of any earlier incarnation. The caller holds p.mu.
func (p *PatternSubscription) addStream(name string, incarnation Incarnation) *followedStream {
	s := p.carrier
	stream := &followedStream{
		pattern: p, name: name, incarnation: incarnation, shards: make(map[uint32]*followedShard),
		view: &Subscription{
			client: s.client, stream: name, queueCapacity: s.queueCapacity, ctx: s.ctx, batches: s.batches,
		},
	}
	p.streams[name] = stream
	return stream
}

// addShard adds an inactive shard. The caller holds PatternSubscription.mu.
func (stream *followedStream) addShard(index uint32) *followedShard {
	x := &followedShard{stream: stream, index: index}
	x.subscription = shardSubscription{sub: stream.view, shard: index, incarnation: stream.incarnation, followed: x}
	stream.shards[index] = x
	return x
}

// updateList replaces p.listed with the streams that match now, and returns their digest.
func (p *PatternSubscription) updateList(ctx context.Context, mode retryMode) (digest uint64, err error) {
	const op = "subscribe"
	listed := make(map[string]ListedStream)
	shards := 0
	for s, err := range p.carrier.client.listStreams(ctx, mode, op, p.selection) {
		if err != nil {
			return 0, err
		}
		shards += int(s.Shards)
		if shards > p.maxShards {
			return 0, &Error{
				Op: op, Stream: p.selection.Pattern, Retry: RetryFatal, Err: ErrTooManyShards,
				Message: fmt.Sprintf("the matching streams have more than %d shards; use narrower patterns, or raise "+
					"MaxShards and the broker's max_subscriptions_per_conn", p.maxShards),
			}
		}
		listed[s.Name] = s
		digest += (*wire.ListedStream)(&s).Digest()
	}
	p.setListed(listed)
	return digest, nil
}

func (p *PatternSubscription) setListed(listed map[string]ListedStream) {
	p.mu.Lock()
	p.listed = listed
	p.mu.Unlock()
	p.requestReconcile()
}

func (p *PatternSubscription) requestReconcile() { pace.Wake(p.wake) }

// listLoop updates the list whenever it may have changed. digest is that of the current list. The loop
// runs until the subscription ends.
func (p *PatternSubscription) listLoop(digest uint64) {
	s, c := p.carrier, p.carrier.client
	var waiter listWaiter
	defer waiter.close()
	failures := 0
	for c.sleep(s.ctx, "", "", minListInterval) == nil {
		// An error of the wait only causes a backoff, because updateList reports a lasting failure.
		if waiter.wait(s.ctx, c, &wire.StreamListWait{StreamPattern: p.selection, Digest: digest}) == nil {
			failures = 0
		} else {
			failures++
			if c.sleep(s.ctx, "", "", c.backoff(failures, 0)) != nil {
				return
			}
		}
		var err error
		digest, err = p.updateList(s.ctx, retryResume)
		if errors.Is(err, ErrForbidden) { // the last permission was revoked, and may be granted again
			p.setListed(nil)
		} else if err != nil {
			p.fail(err)
			return
		}
	}
}

// fail ends the subscription with err, after the records that are already queued.
func (p *PatternSubscription) fail(err error) {
	if p.carrier.ctx.Err() == nil {
		p.carrier.pushBatch(&eventBatch{err: err})
	}
}

// reconcileLoop starts the shards that join the subscription. It runs until the subscription ends.
func (p *PatternSubscription) reconcileLoop() {
	for {
		select {
		case <-p.wake:
		case <-p.carrier.ctx.Done():
			return
		}
		p.mu.Lock()
		shards := p.reconcile()
		p.mu.Unlock()
		for _, x := range shards {
			x.resumeInBackground(nil)
		}
	}
}

// reconcile marks the inactive shards of the listed streams as active, and returns them. The caller holds
// p.mu, and must subscribe to the shards.
func (p *PatternSubscription) reconcile() (started []*followedShard) {
	activeShards := p.forgetDeparted()
	for name, listed := range p.listed {
		// The shards of deleted streams stay active while the program does not read. Until it does, the
		// limit keeps further streams from accumulating.
		if activeShards >= 2*p.maxShards {
			break
		}
		stream := p.streams[name]
		// The next incarnation waits for the end of the previous incarnation, so that their records stay in order.
		if stream == nil || stream.incarnation != listed.Incarnation && stream.activeShards == 0 {
			stream = p.addStream(name, listed.Incarnation)
		}
		if !stream.isWanted() {
			continue
		}
		if stream.view.target == nil {
			stream.view.target = p.carrier.client.getStreamState(p.selection.Namespace, name)
		}
		stream.departure = 0
		for index := range listed.Shards {
			x := stream.shards[index]
			if x == nil {
				x = stream.addShard(index)
			}
			if !x.active {
				x.subscription.start, x.subscription.startTime = record.Start{Kind: record.StartEarliest}, time.Time{}
				x.active = true
				stream.activeShards++
				activeShards++
				started = append(started, x)
			}
		}
	}
	return started
}

// forgetDeparted removes the streams that are neither listed nor active, and returns the number of active shards.
// A stream that is not known to be deleted may only have lost its permission, so the most recent such
// streams keep their positions, for up to maxShards shards. The caller holds p.mu.
func (p *PatternSubscription) forgetDeparted() (activeShards int) {
	var departed []*followedStream
	for name, stream := range p.streams {
		activeShards += stream.activeShards
		_, isListed := p.listed[name]
		switch {
		case isListed || stream.activeShards > 0:
		case stream.deleted:
			delete(p.streams, name)
		default:
			if stream.departure == 0 {
				p.departures++
				stream.departure = p.departures
			}
			departed = append(departed, stream)
		}
	}
	slices.SortFunc(departed, func(a, b *followedStream) int { return cmp.Compare(b.departure, a.departure) })
	keptShards := 0
	for _, stream := range departed {
		keptShards += max(len(stream.shards), 1)
		if keptShards > p.maxShards {
			delete(p.streams, stream.name)
		}
	}
	return activeShards
}

// isWanted reports whether this incarnation is listed and not known to be deleted. The caller holds
// PatternSubscription.mu.
func (stream *followedStream) isWanted() bool {
	listed, ok := stream.pattern.listed[stream.name]
	return ok && listed.Incarnation == stream.incarnation && !stream.deleted
}

// subscribeInitially subscribes to the shard during SubscribePattern.
func (x *followedShard) subscribeInitially() error {
	ss := &x.subscription
	err := x.retryWhileListed(func() error { return ss.subscribe(ss.sub.ctx, retryIdempotent, nil) })
	if _, tooOld := isOffsetTooOld(err); tooOld {
		// Reporting the gap may block until the program reads.
		x.resumeInBackground(nil)
		return nil
	}
	return err
}

// resumeInBackground subscribes to the shard after its events ended with cause, which is nil if the shard has just
// become active.
func (x *followedShard) resumeInBackground(cause error) {
	p := x.stream.pattern
	p.carrier.spawn(func() {
		err := x.retryWhileListed(func() error {
			err := x.subscription.resume(cause)
			cause = nil
			return err
		})
		if err != nil {
			p.fail(err)
		}
	})
}

// retryWhileListed repeats subscribe while a broker reports that the stream is missing or forbidden. If the stream
// leaves the list meanwhile, it makes the shard inactive and returns nil.
func (x *followedShard) retryWhileListed(subscribe func() error) error {
	s := x.stream.view
	for failures := 1; ; failures++ {
		err := subscribe()
		deleted := errors.Is(err, ErrStreamDeleted)
		missing := deleted || errors.Is(err, ErrNotFound) || errors.Is(err, ErrIncarnationChanged)
		if !missing && !errors.Is(err, ErrForbidden) {
			return err
		}
		if x.deactivateIfUnwanted(deleted) {
			return nil
		}
		if err := s.client.sleep(s.ctx, "subscribe", s.stream, s.client.backoff(failures, 0)); err != nil {
			return err
		}
		if x.deactivateIfUnwanted(false) {
			return nil
		}
	}
}

// deactivateIfUnwanted makes the shard inactive if its stream is no longer wanted, and reports whether it did so.
func (x *followedShard) deactivateIfUnwanted(deleted bool) bool {
	stream, p := x.stream, x.stream.pattern
	p.mu.Lock()
	defer p.mu.Unlock()
	stream.deleted = stream.deleted || deleted
	if stream.isWanted() {
		return false
	}
	x.active = false
	stream.activeShards--
	p.requestReconcile()
	return true
}

// fetchRoute caches the route of the shard's stream. Only a few shards do so at a time, so that thousands of
// streams reuse the idle control streams and leave query slots to the rest of the program.
func (x *followedShard) fetchRoute(ctx context.Context) error {
	slots := x.stream.pattern.routeSlots
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return contextError("subscribe", x.stream.name, ctx)
	}
	_, err := x.stream.view.target.getRoute(ctx, "subscribe")
	return err
}

// setStartOffset records the offset at which the broker has started the shard.
func (x *followedShard) setStartOffset(offset Offset) {
	p := x.stream.pattern
	p.mu.Lock()
	defer p.mu.Unlock()
	x.startOffset, x.hasStartOffset = offset, true
}

// carrier returns the subscription whose transport streams carry the shard.
func (ss *shardSubscription) carrier() *Subscription {
	if ss.followed != nil {
		return ss.followed.stream.pattern.carrier
	}
	return ss.sub
}
