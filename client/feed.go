package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"felix/netio/flow"
	"felix/netio/wire"
)

// An eventBatch holds the event frames from one read of a feed, in order per shard. Ownership
// passes from the feed to the reader through Subscription.queue.
type eventBatch struct {
	frames   []eventFrame
	err      error       // if not nil, the subscription ends with this error
	chunk    *flow.Chunk // backing memory of the records; nil if there are none
	retained bool        // a Msg points into chunk, so it must not return to the pool
}

// An eventFrame holds consecutive records of one shard that the program has not read yet, and the
// gap that precedes them, if any.
type eventFrame struct {
	shardIndex    int // index into Subscription.shards
	base          Offset
	hasTimestamps bool
	hasAttributes bool // each record starts with its key and headers
	count         uint32
	records       []byte
	publisher     string // principal that published the records
	gapFrom       Offset // the records [gapFrom, gapTo) were missed just before base
	gapTo         Offset
}

// appendEvents parses an event frame, detects a gap before it, and appends it to d.
func (ss *shardSubscription) appendEvents(d *eventBatch, flags wire.Flags, body []byte) error {
	var e wire.Events
	if err := e.Parse(flags, body); err != nil {
		return err
	}
	if string(e.Publisher) != ss.publisher { // avoids allocating a string per frame
		ss.publisher = string(e.Publisher)
	}
	f := eventFrame{
		shardIndex: ss.index, base: e.Base, hasTimestamps: flags.Has(wire.FlagEventTimestamps),
		count: e.Count, records: e.Records,
		publisher: ss.publisher, hasAttributes: flags.Has(wire.FlagEventAttributes),
	}
	// The offsets in [first, base) hold no events, so they are not a gap.
	if first := f.base - min(f.base, Offset(e.Skipped)); first > ss.next {
		f.gapFrom, f.gapTo = ss.next, first
	}
	ss.next = f.base + Offset(f.count)
	ss.idleSinceResume = false
	if f.count > 0 || f.gapTo > 0 {
		d.frames = append(d.frames, f)
	}
	return nil
}

// A feed is the transport stream on which one broker serves its shards of a subscription.
//
// The client subscribes to each shard on the feed, and the broker withholds events until the client
// sends a deliver message. Otherwise the events of the first shards, which the program cannot read
// yet, would fill the stream and block the remaining responses. An event_stream_hello message
// identifies the shard of the events that follow, and subscription_ended marks the end of a shard's
// events.
//
// The feed's goroutine owns all fields that mu does not guard.
type feed struct {
	*frameStream // nil until the stream is authenticated; set under mu
	conn         *conn
	sub          *Subscription

	shards      map[uint64]*shardSubscription // subscribed shards by subscription ID
	current     *shardSubscription            // shard of the events that follow
	endReason   error                         // reason that the broker gave for the next subscription_ended
	endedShards []*shardSubscription          // shards whose subscriptions ended in the current read

	mu         sync.Mutex
	unsent     []byte              // messages queued before authentication; guarded by mu
	pending    []*pendingSubscribe // subscribes without a response, oldest first; guarded by mu
	delivering bool                // the broker may send events; guarded by mu
	err        error               // reason why the feed ended; guarded by mu
}

// A pendingSubscribe is a subscribe request that is waiting for its response.
type pendingSubscribe struct {
	shard    *shardSubscription
	response chan wire.Message // capacity 1; closed if the feed ends first
}

var (
	errUnknownSubscription = errors.New("received events for an unknown subscription")
	errLagged              = errors.New("the subscriber fell behind")
	errShardMoved          = errors.New("another broker serves the shard")
)

// getFeed returns the feed of s on this connection, starting the feed if necessary.
func (c *conn) getFeed(s *Subscription) (*feed, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.feeds[s]
	if f == nil {
		f = &feed{conn: c, sub: s, shards: make(map[uint64]*shardSubscription)}
		if !s.spawn(f.run) {
			return nil, closedError("subscribe", s.stream)
		}
		c.feeds[s] = f
	}
	return f, nil
}

// subscribe sends a subscribe request for shard x on its feed and waits for the response.
func (c *conn) subscribe(ctx context.Context, x *shardSubscription, request *wire.Subscribe) (wire.Message, error) {
	f, err := c.getFeed(x.sub)
	if err != nil {
		return nil, err
	}
	waiter := &pendingSubscribe{x, make(chan wire.Message, 1)}
	f.mu.Lock()
	if f.err != nil {
		f.mu.Unlock()
		return nil, f.err
	}
	f.pending = append(f.pending, waiter)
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

// send writes m, or queues it until the feed is authenticated. Write errors are ignored, because
// the reader detects the failure. The caller must hold f.mu.
func (f *feed) send(m wire.Message) {
	f.unsent = wire.AppendMessage(f.unsent, m)
	if f.frameStream != nil {
		f.Write(f.unsent)
		f.unsent = f.unsent[:0]
	}
}

// run opens the feed's stream, sends the queued requests in one write, and reads until the stream
// ends. It then fails the pending subscribes and resumes the feed's shards.
func (f *feed) run() {
	s := f.sub
	st, err := f.conn.openControl(s.ctx, s.extraFlags)
	if err == nil {
		f.mu.Lock()
		f.frameStream = st
		f.Write(f.unsent)
		f.unsent = f.unsent[:0]
		f.mu.Unlock()
		stop := context.AfterFunc(s.subscribed, f.startDeliveryIfReady)
		err = f.readLoop()
		stop()
		f.abort()
		f.releaseBuffer()
	}
	f.conn.mu.Lock()
	delete(f.conn.feeds, s)
	f.conn.mu.Unlock()
	f.mu.Lock()
	f.err = err
	pending := f.pending
	f.mu.Unlock()
	for _, waiter := range pending {
		close(waiter.response)
	}
	if f.endReason != nil {
		err = f.endReason
	}
	for _, x := range f.shards {
		x.resumeInBackground(err)
	}
}

// startDeliveryIfReady lets the broker send events once the subscription's initial subscribes have
// finished and this feed has no pending subscribe.
func (f *feed) startDeliveryIfReady() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.delivering && len(f.pending) == 0 && f.sub.subscribed.Err() != nil {
		f.delivering = true
		f.send(&wire.Deliver{})
	}
}

// completeSubscribe passes m to the oldest pending subscribe. It returns false if none is pending.
func (f *feed) completeSubscribe(m wire.Message) bool {
	f.mu.Lock()
	if len(f.pending) == 0 {
		f.mu.Unlock()
		return false
	}
	waiter := f.pending[0]
	f.pending = f.pending[1:]
	f.mu.Unlock()
	if m, ok := m.(*wire.Subscribed); ok {
		x := waiter.shard
		f.shards[m.SubscriptionID] = x
		if !x.subscribed {
			x.subscribed = true
			x.next = m.StartOffset
			x.incarnation = m.Incarnation
			x.shardCount = m.Shards
			f.sub.positions[x.index] = m.StartOffset
		}
	}
	waiter.response <- m
	f.startDeliveryIfReady()
	return true
}

// readLoop pushes the events of each read to the subscription as one batch, until the stream or the
// subscription ends.
func (f *feed) readLoop() error {
	s := f.sub
	stop := context.AfterFunc(s.ctx, f.abort)
	defer stop()
	d := s.newEventBatch()
	for {
		end := f.parseBuffered(d)
		if len(d.frames) > 0 {
			d.chunk = f.chunk
			d.chunk.Retain()
			if !s.push(d) {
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
func (f *feed) parseBuffered(d *eventBatch) error {
	for {
		h, body, ok, err := f.bufferedFrame()
		if err != nil || !ok {
			return err
		}
		switch {
		case h.Flags == 0:
			err = f.handleMessage(body)
		case f.current == nil:
			err = errUnknownSubscription
		default:
			err = f.current.appendEvents(d, h.Flags, body)
		}
		if err != nil {
			return err
		}
	}
}

// handleMessage processes a frame that holds a control message rather than events.
func (f *feed) handleMessage(body []byte) error {
	m, err := wire.ParseMessage(body)
	if err != nil {
		return err
	}
	switch m := m.(type) {
	case *wire.EventStreamHello:
		f.current = f.shards[m.SubscriptionID]
	case *wire.SubscriptionEnded:
		if x := f.shards[m.SubscriptionID]; x != nil {
			delete(f.shards, m.SubscriptionID)
			x.endCause = cmp.Or(f.endReason, io.EOF)
			f.endedShards = append(f.endedShards, x)
		}
		f.endReason = nil
	case *wire.SubscriptionLagged:
		f.endReason = errLagged
	case *wire.ShardMoved:
		if x := f.shards[m.SubscriptionID]; x != nil && m.HasResumeFrom {
			x.next = max(x.next, m.ResumeFrom)
		}
		f.endReason = errShardMoved
	case *wire.StreamDeleted:
		f.endReason = &Error{Op: "subscribe", Stream: f.sub.stream, Retry: RetryFatal, Err: ErrStreamDeleted}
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
