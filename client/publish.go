package client

import (
	"context"
	"sync"
	"sync/atomic"
	"unsafe"

	"felix/netio/wire"
	"felix/wal/record"
)

// Offset is the number of a record in its shard, from 0.
type Offset = record.Offset

// Incarnation identifies one history of a stream; offsets are only meaningful together with it. It
// changes when the stream is deleted and created again, when the broker is restored from a backup or
// starts with an empty data directory, when a cluster recovers from the loss of its quorum, and,
// for an in-memory stream, when a standalone broker restarts. Zero means unknown and matches any.
type Incarnation = record.Incarnation

// Headers are named values that travel with a record.
type Headers = record.Headers

// An Ack is the broker's answer to a publish, given at the level that the stream promises: of a durable stream with the
// fsync mode on_commit, which is the default, the records are on the broker's disk and survive a power cut; with
// periodic and none they are written and survive the end of the process; of a stream in memory they last as long as the
// process.
type Ack struct {
	// Offset is that of the first record; record i of a batch is at Offset + i. It counts with HasOffset only, which
	// NoAck leaves unset.
	Offset    Offset
	HasOffset bool
	// Shard is where the records are.
	Shard uint32
}

// A PublishOption says how records are published. Options of a Publisher hold for all its publishes; those of a call
// come on top. Of AtLeastOnce, AtMostOnce and NoAck the last one counts.
type PublishOption struct {
	kind      optionKind
	text      string // a key or a name
	value     string
	shard     uint32
	guarantee guarantee

	incarnation Incarnation
}

type optionKind uint8

const (
	optionKey optionKind = iota + 1
	optionHeader
	optionOrdered
	optionShard
	optionNamespace
	optionGuarantee
	optionIncarnation
)

// Key gives the records a key of at most 32 KiB, which Msg.Key has. Records with one key go to one shard and stay in
// order. An empty key is a key. Records without one go to all shards in turn, a batch at a time; see Ordered. A key given
// as bytes must not change until the call returns.
func Key[K ~string | ~[]byte](key K) PublishOption {
	o := PublishOption{kind: optionKey}
	switch k := any(key).(type) {
	case string:
		o.text = k
	case []byte:
		o.text = unsafe.String(unsafe.SliceData(k), len(k))
	default:
		o.text = string(key)
	}
	return o
}

// Header gives the records a named value, which Msg.Headers has: up to 64 of them, and 16 KiB together. The name has 1 to
// 255 bytes of UTF-8, the value any bytes. Of several with one name Headers.Get returns the last.
func Header(name, value string) PublishOption {
	return PublishOption{kind: optionHeader, text: name, value: value}
}

// Ordered keeps records without a key in the order in which they were published: all go to shard 0.
func Ordered() PublishOption { return PublishOption{kind: optionOrdered} }

// ToShard names the shard, whatever the key.
func ToShard(shard uint32) PublishOption { return PublishOption{kind: optionShard, shard: shard} }

// InNamespace names the namespace of the stream, instead of the client's.
func InNamespace(namespace string) PublishOption {
	return PublishOption{kind: optionNamespace, text: namespace}
}

// IfIncarnation makes PublishIf fail with ErrIncarnationChanged unless the stream still has the
// incarnation in which the caller read the expected offset. Other publish methods reject it.
func IfIncarnation(incarnation Incarnation) PublishOption {
	return PublishOption{kind: optionIncarnation, incarnation: incarnation}
}

// AtLeastOnce lets the broker store records again that it may have stored before, instead of ending their publish with
// ErrOutcomeUnknown. The broker then keeps no account of the client, and the number of refusals does not count.
func AtLeastOnce() PublishOption { return PublishOption{kind: optionGuarantee, guarantee: atLeastOnce} }

// AtMostOnce ends a publish whose answer was lost with ErrOutcomeUnknown, instead of sending it again. The broker then
// keeps no account of the client.
func AtMostOnce() PublishOption { return PublishOption{kind: optionGuarantee, guarantee: atMostOnce} }

// NoAck asks for no answer: the publish ends as soon as it is queued for sending, and nobody is told when it is lost or
// refused. A full broker slows the publisher down through flow control. Flush waits until the broker has read them.
func NoAck() PublishOption { return PublishOption{kind: optionGuarantee, guarantee: noAck} }

// A guarantee is what holds for a publish when something fails on its way.
type guarantee uint8

const (
	exactlyOnce guarantee = iota // its frame is numbered: it is sent again and stored once
	atLeastOnce                  // it is sent again, whatever is stored already
	atMostOnce                   // it is not sent again when it may be stored
	noAck                        // it is sent once, and nobody hears more
)

// publishOptions is what options amount to.
type publishOptions struct {
	guarantee      guarantee
	keyed, ordered bool
	hasShard       bool // shard is
	shard          uint32
	key            string
	headers        Headers
	namespace      string
	conditional    bool // set by PublishIf before apply
	incarnation    Incarnation
}

// hasAttributes reports that the records have attributes, which then stand before their payload.
func (o *publishOptions) hasAttributes() bool { return o.keyed || len(o.headers) > 0 }

// apply adds options.
func (o *publishOptions) apply(stream string, opts []PublishOption) error {
	for i := range opts {
		switch p := &opts[i]; p.kind {
		case optionKey:
			if len(p.text) > record.MaxKeyBytes {
				return invalidf("publish", stream, "the key has %d bytes; give at most %d", len(p.text), record.MaxKeyBytes)
			}
			o.key, o.keyed = p.text, true
		case optionHeader:
			var err error
			if o.headers, err = record.AddHeader(o.headers, p.text, p.value); err != nil {
				return invalidf("publish", stream, "%v", err)
			}
		case optionOrdered:
			o.ordered = true
		case optionShard:
			o.shard, o.hasShard = p.shard, true
		case optionNamespace:
			if err := record.CheckName("namespace", p.text); err != nil {
				return invalidf("publish", stream, "%v", err)
			}
			o.namespace = p.text
		case optionGuarantee:
			o.guarantee = p.guarantee
		case optionIncarnation:
			if !o.conditional {
				return invalidf("publish", stream, "IfIncarnation is an option of PublishIf only")
			}
			o.incarnation = p.incarnation
		default:
			return invalidf("publish", stream, "option made without its function")
		}
	}
	return nil
}

// A message is one publish as its caller gave it. It lives on the caller's stack and holds views only.
type message struct {
	records       [][]byte
	isFlushMarker bool // has no records: its answer says that what was published before it to the shard was read
	publishOptions
}

// encodedBytes returns what the records take in a frame.
func (m *message) encodedBytes() (n int) {
	if m.hasAttributes() {
		n = len(m.records) * record.AttributesBytes(m.key, m.keyed, m.headers)
	}
	for _, data := range m.records {
		n += record.LengthPrefixBytes + len(data)
	}
	return n
}

// Publish publishes one record and waits for the answer, which comes at the level that the stream promises. data is
// copied before Publish returns.
//
// The record is stored once, also when connections are lost and brokers start again: it is sent again until it has an
// answer, or the reconnect policy ends that. The error is ErrOutcomeUnknown when nobody can tell whether it was stored:
// the context ended while the answer was out, or a broker has lost its memory. A context that ends before the record
// was sent takes it back.
func (c *Client) Publish(ctx context.Context, stream string, data []byte, opts ...PublishOption) (Ack, error) {
	return c.PublishBatch(ctx, stream, [][]byte{data}, opts...)
}

// PublishBatch publishes records together: to one shard, one after the other, with one answer. They must fit into a
// frame of 16 MiB. It is otherwise as Publish. An empty batch is refused.
func (c *Client) PublishBatch(ctx context.Context, stream string, batch [][]byte, opts ...PublishOption) (Ack, error) {
	var o publishOptions
	t, err := c.resolvePublishTopic(stream, &o, opts)
	if err != nil {
		return Ack{}, err
	}
	return c.publishAndWait(ctx, t, &message{records: batch, publishOptions: o})
}

// resolvePublishTopic returns the topic of publishes with these options, which it adds to o.
func (c *Client) resolvePublishTopic(stream string, o *publishOptions, opts []PublishOption) (*topic, error) {
	o.namespace = c.config.namespace
	if err := o.apply(stream, opts); err != nil {
		return nil, err
	}
	if err := record.CheckName("stream", stream); err != nil {
		return nil, invalidf("publish", stream, "%v", err)
	}
	return c.streamTopic(o.namespace, stream), nil
}

// publishAndWait publishes and waits for the end.
func (c *Client) publishAndWait(ctx context.Context, t *topic, m *message) (Ack, error) {
	var retries retryState
	for {
		p := c.newPending()
		l, err := t.enqueuePublish(ctx, m, p)
		if err != nil {
			c.pendingPool.Put(p)
			return Ack{}, err
		}
		if m.guarantee == noAck {
			c.pendingPool.Put(p)
			return Ack{Shard: l.shard}, nil
		}
		if s := p.inlineStream; s != nil {
			p.inlineStream = nil
			s.roundTripInline()
		}
		select {
		case <-p.wake:
		case <-ctx.Done():
			if err := l.cancelPublish(ctx, p); err != nil {
				return Ack{}, err
			}
			select {
			case <-p.wake: // it has ended as well
			default:
				return Ack{}, outcomeUnknownError("publish", t.scope.Stream, context.Cause(ctx)) // whoever has p ends it for nobody
			}
		}
		ack, err := p.ack, p.err
		p.err = nil
		c.pendingPool.Put(p)
		if e, ok := err.(*Error); ok && e.Code == wire.CodeStaleWidth {
			if err := c.waitForRetry(ctx, &retries, retryIfNotApplied, "publish", t.scope.Stream, err); err != nil {
				return Ack{}, err
			}
			continue // the key may belong to another shard by now
		}
		return ack, err
	}
}

// enqueuePublish puts m into the lane of its shard, which it returns. It waits for the route and for room. An error means that
// nothing was sent, and will not be.
func (t *topic) enqueuePublish(ctx context.Context, m *message, p *pendingPublish) (*shardQueue, error) {
	c, stream := t.client, t.scope.Stream
	bytes := m.encodedBytes()
	switch maxBytes := wire.MaxFrameBytes - frameHeadBytes - len(t.names); {
	case c.closeCalled.Load() && !m.isFlushMarker:
		return nil, closedError("publish", stream)
	case len(m.records) == 0 && !m.isFlushMarker:
		return nil, invalidf("publish", stream, "the batch is empty")
	case bytes > maxBytes:
		return nil, invalidf("publish", stream,
			"%d records take %d bytes in a frame, at most %d fit; publish smaller batches", len(m.records), bytes, maxBytes)
	case ctx.Err() != nil:
		return nil, contextError("publish", stream, ctx)
	}
	r, err := c.routeWithRetry(ctx, t, "publish")
	if err != nil {
		return nil, err
	}
	if m.hasShard && m.shard >= r.shardCount {
		return nil, invalidf("publish", stream, "shard %d of a stream with %d shards", m.shard, r.shardCount)
	}
	reservedBytes := int64(bytes + publishOverheadBytes)
	if !t.budget.ReserveUntil(ctx, c.closing, reservedBytes) {
		return nil, c.canceledError(ctx, "publish", stream)
	}
	queues := t.shardQueues(r.shardCount)
	var l *shardQueue
	switch {
	case m.hasShard:
		l = queues[m.shard]
	case m.keyed || m.ordered || r.shardCount == 1:
		l = queues[r.shardOf(m.key, m.keyed)]
	default:
		// One shard gets records until its frame is on its way; then it is the next one's turn.
		cursor := t.roundRobin.Load()
		if l = queues[cursor%r.shardCount]; l.add(ctx, m, p, r, bytes, reservedBytes, true) {
			return l, nil
		}
		t.roundRobin.CompareAndSwap(cursor, cursor+1)
		l = queues[t.roundRobin.Load()%r.shardCount]
	}
	if m.guarantee == noAck && !l.isActive() {
		// Nobody hears of it when no stream can be had, or when the client is closed before.
		if _, err := retry(c, ctx, retryIdempotent, "publish", stream, l.findStream); err != nil {
			t.budget.Release(reservedBytes)
			return nil, err
		}
	}
	l.add(ctx, m, p, r, bytes, reservedBytes, false)
	return l, nil
}

// A pendingPublish is a publish that has not ended. One frame of one lane has it until it does.
type pendingPublish struct {
	ack          Ack
	err          error
	wake         chan struct{}  // capacity 1; Publish waits for it
	inlineStream *publishStream // that Publish carries it over itself; mostly nil

	// Of PublishAsync.
	publisher  *Publisher // nil for Publish
	done       func(Ack, error)
	flushEpoch uint32
}

func (c *Client) newPending() *pendingPublish {
	if p, _ := c.pendingPool.Get().(*pendingPublish); p != nil {
		return p
	}
	return &pendingPublish{wake: make(chan struct{}, 1)}
}

// completePublish tells the caller what became of a publish. p may be somebody else's afterwards.
func (c *Client) completePublish(p *pendingPublish, ack Ack, err error) {
	if err != nil {
		ack = Ack{}
	}
	publisher, done, epoch := p.publisher, p.done, p.flushEpoch
	if publisher == nil {
		p.ack, p.err = ack, err
		p.wake <- struct{}{}
		return
	}
	p.publisher, p.done = nil, nil
	c.pendingPool.Put(p)
	publisher.finishPublish(epoch, done, ack, err)
}

// A Publisher publishes to one stream with many publishes under way. Its methods may be called from any goroutine;
// publishes of one goroutine with one key keep their order. Publishers of a client share its connections.
type Publisher struct {
	client  *Client
	topic   *topic
	options publishOptions
	closed  atomic.Bool

	// Publishes under way are counted by round, even ones apart from odd ones, so that Flush need not wait for those
	// that begin after it.
	flushEpoch atomic.Uint32
	inFlight   [2]atomic.Int64
	drained    chan struct{} // capacity 1: a count has fallen to 0
	flushLock  chan struct{} // capacity 1; held by Flush

	mu  sync.Mutex
	err error // of the first publish without a function that failed since the last Flush; guarded by mu
}

// Publisher returns a publisher for a stream. It sends nothing yet. Close it, or the client, when it is no longer used.
func (c *Client) Publisher(stream string, opts ...PublishOption) (*Publisher, error) {
	var o publishOptions
	t, err := c.resolvePublishTopic(stream, &o, opts)
	if err != nil {
		return nil, err
	}
	return &Publisher{
		client: c, topic: t, options: o, drained: make(chan struct{}, 1), flushLock: make(chan struct{}, 1),
	}, nil
}

// prepare gives m the options of the publisher and of the call.
func (p *Publisher) prepare(m *message, opts []PublishOption) error {
	stream := p.topic.scope.Stream
	m.publishOptions = p.options
	if err := m.apply(stream, opts); err != nil {
		return err
	}
	if m.namespace != p.options.namespace {
		return invalidf("publish", stream, "a publisher stays in its namespace %q", p.options.namespace)
	}
	if p.closed.Load() {
		return closedError("publish", stream)
	}
	return nil
}

// Publish is Client.Publish with the publisher's stream and options.
func (p *Publisher) Publish(ctx context.Context, data []byte, opts ...PublishOption) (Ack, error) {
	return p.PublishBatch(ctx, [][]byte{data}, opts...)
}

// PublishBatch is Client.PublishBatch with the publisher's stream and options.
func (p *Publisher) PublishBatch(ctx context.Context, batch [][]byte, opts ...PublishOption) (Ack, error) {
	m := message{records: batch}
	if err := p.prepare(&m, opts); err != nil {
		return Ack{}, err
	}
	return p.client.publishAndWait(ctx, p.topic, &m)
}

// PublishAsync starts to publish one record. data is copied before it returns. It returns at once while there is room
// for the record, and otherwise waits for room until the context ends, which does not end the publish.
//
// done is called once with what Publish would return: where the answers are read, or before PublishAsync returns when
// the publish fails at once or with NoAck. It must not block or take long, since the answers to other publishes wait
// for it, and so it must neither publish nor flush nor close. Without done, nil, the next Flush returns the first
// failure.
//
// When the stream is made again with another number of shards, Publish routes anew what was not stored. PublishAsync
// does not: it ends with the code stale_width.
func (p *Publisher) PublishAsync(ctx context.Context, data []byte, done func(Ack, error), opts ...PublishOption) {
	p.PublishBatchAsync(ctx, [][]byte{data}, done, opts...)
}

// PublishBatchAsync starts to publish records together, as Client.PublishBatch does. It is otherwise as PublishAsync.
func (p *Publisher) PublishBatchAsync(
	ctx context.Context, batch [][]byte, done func(Ack, error), opts ...PublishOption,
) {
	m := message{records: batch}
	if err := p.prepare(&m, opts); err != nil {
		p.reportResult(done, Ack{}, err)
		return
	}
	p.startPublish(ctx, &m, done)
}

// startPublish publishes m. The next Flush waits for its end.
func (p *Publisher) startPublish(ctx context.Context, m *message, done func(Ack, error)) {
	pending := p.client.newPending()
	pending.publisher, pending.done, pending.flushEpoch = p, done, p.flushEpoch.Load()
	p.inFlight[pending.flushEpoch&1].Add(1)
	l, err := p.topic.enqueuePublish(ctx, m, pending)
	switch {
	case err != nil:
		p.client.completePublish(pending, Ack{}, err)
	case m.guarantee == noAck:
		p.client.completePublish(pending, Ack{Shard: l.shard}, nil)
	}
}

// finishPublish is called with the outcome of every publish that begin has begun.
func (p *Publisher) finishPublish(epoch uint32, done func(Ack, error), ack Ack, err error) {
	p.reportResult(done, ack, err)
	if p.inFlight[epoch&1].Add(-1) == 0 {
		select {
		case p.drained <- struct{}{}:
		default:
		}
	}
}

func (p *Publisher) reportResult(done func(Ack, error), ack Ack, err error) {
	if done != nil {
		done(ack, err)
		return
	}
	p.saveFirstError(err)
}

// saveFirstError keeps the first failure for Flush.
func (p *Publisher) saveFirstError(err error) {
	if err == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err == nil {
		p.err = err
	}
}

// Flush waits until every PublishAsync that was called before has ended, its function included, and until the broker
// has read what was published with NoAck. The error is the context's, that of the first publish without a function that
// failed, or says that publishes without answer may be lost.
func (p *Publisher) Flush(ctx context.Context) error {
	stream := p.topic.scope.Stream
	select {
	case p.flushLock <- struct{}{}:
		defer func() { <-p.flushLock }()
	case <-ctx.Done():
		return outcomeUnknownError("flush", stream, context.Cause(ctx))
	}
	for _, l := range p.topic.shardQueues(0) {
		if l.hasUnconfirmedNoAck() {
			m := message{isFlushMarker: true, publishOptions: publishOptions{guarantee: atMostOnce, hasShard: true, shard: l.shard}}
			p.startPublish(ctx, &m, func(_ Ack, err error) {
				// What has a code was refused, and so it was read. That the context has ended is this Flush's to tell.
				if e, ok := err.(*Error); ok && e.Code == 0 && ctx.Err() == nil {
					p.saveFirstError(err)
				}
				p.saveFirstError(l.takeNoAckError())
			})
		}
	}
	if ctx.Err() != nil {
		return outcomeUnknownError("flush", stream, context.Cause(ctx))
	}
	epoch := p.flushEpoch.Load()
	for _, n := range [2]uint32{epoch + 1, epoch} { // the first are left from a Flush that gave up
		if n == epoch {
			p.flushEpoch.Store(epoch + 1)
		}
		for p.inFlight[n&1].Load() > 0 {
			select {
			case <-p.drained:
			case <-ctx.Done():
				return outcomeUnknownError("flush", stream, context.Cause(ctx))
			}
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	err := p.err
	p.err = nil
	return err
}

// Close flushes and ends the publisher: later publishes fail with ErrClosed. It returns what Flush returns.
func (p *Publisher) Close(ctx context.Context) error {
	p.closed.Store(true)
	return p.Flush(ctx)
}
