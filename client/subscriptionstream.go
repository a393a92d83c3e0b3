package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"felix/core/poison"
	"felix/netio/flow"
	"felix/netio/wire"
)

// An eventBatch holds the event frames from one read of a subscription stream, in order per shard.
// Ownership passes from the subscription stream to the reader through Subscription.batches. The reader
// recycles it when it moves to the next batch.
type eventBatch struct {
	frames     []eventFrame
	err        error       // if not nil, the subscription ends with this error
	added      *addedShard // if not nil, this shard joins the subscription
	chunk      *flow.Chunk // backing memory of the records; nil if there are none
	chunkInUse bool        // a Msg points into chunk, so it must not return to the pool
	guard      poison.Guard
}

// An eventFrame holds consecutive records of one shard that the program has not read yet, and the
// gap that precedes them, if any. A frame without records advances the position to baseOffset, unless that is 0.
type eventFrame struct {
	shardIndex    int // index into Subscription.shards
	baseOffset    Offset
	hasTimestamps bool
	hasAttributes bool      // each record starts with its key and headers
	isCompressed  bool      // the frame arrived compressed; see decompress
	appendTime    time.Time // of all records; set by decompress
	recordCount   uint32
	records       []byte
	publisher     string // principal that published the records
	gapFrom       Offset // the records [gapFrom, gapTo) were missed just before baseOffset
	gapTo         Offset

	followed *followedShard // the shard, if it belongs to a pattern subscription
}

// appendEvents parses an event frame, detects a gap before it, and appends it to d.
func (ss *shardSubscription) appendEvents(d *eventBatch, flags wire.Flags, body []byte) error {
	var e wire.Events
	if err := e.Parse(flags, body); err != nil {
		return undecodableEventsError("subscribe", ss.sub.stream, err)
	}
	if string(e.Publisher) != ss.publisher { // avoids allocating a string per frame
		ss.publisher = string(e.Publisher)
	}
	f := eventFrame{
		shardIndex: ss.index, baseOffset: e.BaseOffset, hasTimestamps: flags.Has(wire.FlagEventTimestamps),
		recordCount: e.Count, records: e.Records, followed: ss.followed,
		publisher: ss.publisher, hasAttributes: flags.Has(wire.FlagEventAttributes),
		isCompressed: flags.Has(wire.FlagEventCompressed),
	}
	// The offsets in [first, base) hold no events, so they are not a gap.
	if first := f.baseOffset - min(f.baseOffset, Offset(e.SkippedOffsets)); first > ss.nextOffset {
		f.gapFrom, f.gapTo = ss.nextOffset, first
	}
	ss.nextOffset = f.baseOffset + Offset(f.recordCount)
	ss.idleSinceResume = false
	if f.recordCount > 0 || f.gapTo > 0 || e.SkippedOffsets > 0 {
		d.frames = append(d.frames, f)
	}
	return nil
}

// A subscriptionStream is the transport stream on which one broker serves its shards of a
// subscription.
//
// The client subscribes to each shard on the subscription stream, and the broker withholds events
// until the client sends a deliver message. Otherwise the events of the first shards, which the
// program cannot read yet, would fill the stream and block the remaining responses. An
// event_stream_hello message identifies the shard of the events that follow, and subscription_ended
// marks the end of a shard's events.
//
// The subscription stream's goroutine owns all fields that mu does not guard.
type subscriptionStream struct {
	*frameStream // nil until the stream is authenticated; set under mu
	conn         *conn
	sub          *Subscription

	shards       map[uint64]*shardSubscription // subscribed shards by subscription ID
	currentShard *shardSubscription            // shard of the events that follow
	endReason    error                         // reason that the broker gave for the next subscription_ended
	endedShards  []*shardSubscription          // shards whose subscriptions ended in the current read

	mu                sync.Mutex
	unsentMessages    []byte              // messages queued before authentication; guarded by mu
	pendingSubscribes []*pendingSubscribe // subscribes without a response, oldest first; guarded by mu
	deliveryStarted   bool                // the broker may send events; guarded by mu
	err               error               // reason why the subscription stream ended; guarded by mu
}

// A pendingSubscribe is a subscribe request that is waiting for its response.
type pendingSubscribe struct {
	shard    *shardSubscription
	response chan wire.Message // capacity 1; closed if the subscription stream ends first

	isForAnyFollower bool
}

var (
	errUnknownSubscription = errors.New("received events for an unknown subscription")
	errLagged              = errors.New("the subscriber fell behind")
	errShardMoved          = errors.New("another broker serves the shard")
)

// getSubscriptionStream returns the subscription stream of s on this connection, starting the
// subscription stream if necessary.
func (c *conn) getSubscriptionStream(s *Subscription) (*subscriptionStream, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.subscriptionStreams[s]
	if f == nil {
		f = &subscriptionStream{conn: c, sub: s, shards: make(map[uint64]*shardSubscription)}
		if !s.spawn(f.run) {
			return nil, closedError("subscribe", s.stream)
		}
		c.subscriptionStreams[s] = f
	}
	return f, nil
}

// subscribe sends a subscribe request for shard x on its subscription stream and waits for the
// response.
func (c *conn) subscribe(ctx context.Context, x *shardSubscription, request *wire.Subscribe) (wire.Message, error) {
	f, err := c.getSubscriptionStream(x.carrier())
	if err != nil {
		return nil, err
	}
	waiter := &pendingSubscribe{x, make(chan wire.Message, 1), request.AllowsFollower && request.Zone == wire.AnyZone}
	f.mu.Lock()
	if f.err != nil {
		f.mu.Unlock()
		return nil, f.err
	}
	f.pendingSubscribes = append(f.pendingSubscribes, waiter)
	f.send(request)
	f.mu.Unlock()
	select {
	case m := <-waiter.response:
		if m == nil {
			return nil, f.err
		}
		return m, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// send writes m, or queues it until the subscription stream is authenticated. Write errors are
// ignored, because the reader detects the failure. The caller must hold f.mu.
func (f *subscriptionStream) send(m wire.Message) {
	f.unsentMessages = wire.AppendMessage(f.unsentMessages, m)
	if f.frameStream != nil {
		f.Write(f.unsentMessages)
		f.unsentMessages = f.unsentMessages[:0]
	}
}

// run opens the stream, sends the queued requests in one write, and reads until the stream
// ends. It then fails the pending subscribes and resumes the subscription stream's shards.
func (f *subscriptionStream) run() {
	s := f.sub
	st, err := f.conn.openControlStream(s.ctx, s.extraFlags)
	if err == nil {
		f.mu.Lock()
		f.frameStream = st
		f.Write(f.unsentMessages)
		f.unsentMessages = f.unsentMessages[:0]
		f.mu.Unlock()
		stop := context.AfterFunc(s.setupDone, f.startDeliveryIfReady)
		stopAbort := st.abortOnInterrupt()
		err = f.readLoop()
		stopAbort()
		stop()
		f.abort()
		f.releaseBuffer()
	}
	f.conn.mu.Lock()
	delete(f.conn.subscriptionStreams, s)
	f.conn.mu.Unlock()
	f.mu.Lock()
	f.err = err
	pending := f.pendingSubscribes
	f.mu.Unlock()
	for _, waiter := range pending {
		close(waiter.response)
	}
	if f.endReason != nil {
		err = f.endReason
	}
	for _, x := range f.shards {
		x.resumeInBackground(cmp.Or(x.endCause, err))
	}
}

// startDeliveryIfReady lets the broker send events once the subscription's initial subscribes have
// finished and this subscription stream has no pending subscribe.
func (f *subscriptionStream) startDeliveryIfReady() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.deliveryStarted && len(f.pendingSubscribes) == 0 && f.sub.setupDone.Err() != nil {
		f.deliveryStarted = true
		f.send(&wire.Deliver{})
	}
}

// completeSubscribe passes m to the oldest pending subscribe. It returns false if none is pending.
func (f *subscriptionStream) completeSubscribe(m wire.Message) bool {
	f.mu.Lock()
	if len(f.pendingSubscribes) == 0 {
		f.mu.Unlock()
		return false
	}
	waiter := f.pendingSubscribes[0]
	f.pendingSubscribes = f.pendingSubscribes[1:]
	f.mu.Unlock()
	if m, ok := m.(*wire.Subscribed); ok {
		x := waiter.shard
		f.shards[m.SubscriptionID] = x
		x.endCause = nil
		x.compactedBefore = m.CompactedBefore
		x.isOnAnyFollower = waiter.isForAnyFollower
		if !x.subscribed {
			x.subscribed = true
			x.nextOffset = m.StartOffset
			x.incarnation = m.Incarnation
			x.shardCount = m.Shards
			switch {
			case x.followed != nil:
				x.followed.setStartOffset(m.StartOffset)
			case x.addedLater:
				f.sub.pushBatch(newAddedShardBatch(x, m.StartOffset))
			default:
				f.sub.positions[x.index] = m.StartOffset
				x.initialEnd = m.LiveOffset - wire.LiveOffsetBias
			}
		}
	}
	waiter.response <- m
	f.startDeliveryIfReady()
	return true
}

// readLoop pushes the events of each read to the subscription as one batch, until the stream or the
// subscription ends.
func (f *subscriptionStream) readLoop() error {
	s := f.sub
	stop := context.AfterFunc(s.ctx, f.abort)
	defer stop()
	d := s.newEventBatch()
	for {
		end := f.parseBuffered(d)
		if len(d.frames) > 0 {
			f.recordDelivery()
			d.chunk = f.chunk
			d.chunk.Retain()
			if !s.pushBatch(d) {
				return s.ctx.Err()
			}
			d = s.newEventBatch()
		}
		for _, x := range f.endedShards { // only after their last events were pushed
			x.resumeInBackground(x.endCause)
		}
		f.endedShards = f.endedShards[:0]
		if end == nil {
			end = f.fillBuffer()
		}
		if end != nil {
			return end
		}
	}
}

// parseBuffered processes all complete frames in the read buffer and appends their events to d.
func (f *subscriptionStream) parseBuffered(d *eventBatch) error {
	for {
		h, body, ok, err := f.bufferedFrame()
		if err != nil || !ok {
			return err
		}
		switch {
		case h.Flags == 0:
			err = f.handleMessage(body)
		case f.currentShard == nil:
			err = errUnknownSubscription
		default:
			err = f.currentShard.appendEvents(d, h.Flags, body)
		}
		if err != nil {
			return err
		}
	}
}

// setEndCause records why the broker is about to end a subscription. The messages of several subscriptions may
// interleave, so the cause does not necessarily belong to the next subscription_ended.
func (f *subscriptionStream) setEndCause(subscriptionID uint64, cause error) {
	if x := f.shards[subscriptionID]; x != nil {
		x.endCause = cause
	}
}

// handleMessage processes a frame that holds a control message rather than events.
func (f *subscriptionStream) handleMessage(body []byte) error {
	m, err := wire.ParseMessage(body)
	if err != nil {
		return err
	}
	switch m := m.(type) {
	case *wire.EventStreamHello:
		f.currentShard = f.shards[m.SubscriptionID]
	case *wire.SubscriptionEnded:
		if x := f.shards[m.SubscriptionID]; x != nil {
			delete(f.shards, m.SubscriptionID)
			x.endCause = cmp.Or(x.endCause, f.endReason, io.EOF)
			if m.Cause.HasCode {
				x.endCause = brokerError("subscribe", x.sub.stream, &m.Cause)
			}
			f.endedShards = append(f.endedShards, x)
		}
		f.endReason = nil
	case *wire.SubscriptionLagged:
		f.setEndCause(m.SubscriptionID, errLagged)
	case *wire.ShardMoved:
		// ResumeFrom is ignored, because it can lie beyond deleted records that must be reported as a gap.
		f.setEndCause(m.SubscriptionID, errShardMoved)
		if m.IsFollower && isHostPort(m.Addr) {
			f.setEndCause(m.SubscriptionID, &followerRedirect{NodeID: m.NodeID, Addr: m.Addr})
		} else if m.NodeID == "" && f.sub.client.config.zone != "" {
			f.conn.failureSuspected.Store(true) // A follower that is cut off may also be the entry broker.
		}
	case *wire.StreamDeleted:
		deleted := &Error{Op: "subscribe", Stream: f.sub.stream, Retry: RetryFatal, Err: ErrStreamDeleted}
		f.setEndCause(m.SubscriptionID, deleted)
	case *wire.Goodbye:
		f.conn.retire() // the broker closes the stream next
	default:
		if f.completeSubscribe(m) {
			return nil
		}
		rejected, ok := m.(*wire.Error)
		if !ok {
			return fmt.Errorf("unexpected message %q on a subscription stream", m.MessageType())
		}
		f.endReason = brokerError("subscribe", f.sub.stream, rejected)
	}
	return nil
}
