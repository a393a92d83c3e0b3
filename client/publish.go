package client

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"felix/core/pace"
	"felix/core/poison"
	"felix/netio/kafkabatch"
	"felix/netio/wire"
	"felix/wal/record"
)

// Offset is the position of a record in its shard. Offsets start at 0, but a stream that was
// deleted and created again starts at a multiple of 2^32.
type Offset = record.Offset

// Incarnation identifies one history of a stream; offsets are only meaningful together with it. It
// changes when the stream is deleted and created again, when the broker is restored from a backup or
// starts with an empty data directory, when a cluster recovers from the loss of its quorum, and,
// for an in-memory stream, when a standalone broker restarts. Zero means unknown and matches any.
type Incarnation = record.Incarnation

// Headers holds the name-value pairs that were published with a record; see [Header].
type Headers = record.Headers

// An Ack is the broker's acknowledgement of a publish. Its durability depends on the stream:
//   - For a durable stream with the fsync mode on_commit (the default), the records are on disk and
//     survive a power failure.
//   - With the fsync modes periodic and none, the records have been written to the operating system
//     and survive a crash of the broker process.
//   - For an in-memory stream, the records last as long as the broker process.
type Ack struct {
	// Offset is the offset of the first record; [Ack.Record] locates the others. It is valid
	// only if HasOffset is true, which is never the case with NoAck.
	Offset    Offset
	HasOffset bool
	// Shard is the shard that the records were published to.
	Shard uint32
	// Duplicate reports that nothing was stored, because the shard already had a message with the same [ID].
	// Offset is then the offset of that message.
	Duplicate bool

	records *[]Ack // by index in the batch; nil unless records with their own IDs may have been dropped
}

// A PublishOption configures [Client.Publish] and [Client.PublishBatch]: it is a [RecordOption], a [DeliveryOption], an
// [IDOption] or a [NamespaceOption].
type PublishOption interface{ isPublishOption() }

// A PublisherOption configures all publishes of a [Publisher]: it is a [RecordOption], a [DeliveryOption] or a
// [NamespaceOption].
type PublisherOption interface {
	PublishOption
	isPublisherOption()
}

// A SendOption configures one publish of a [Publisher], and is applied after the publisher's own options. It is a
// [RecordOption], a [DeliveryOption] or an [IDOption].
type SendOption interface {
	PublishOption
	isSendOption()
}

// A PublishIfOption configures [Client.PublishIf]: it is a [RecordOption], a [NamespaceOption] or an
// [IncarnationOption].
type PublishIfOption interface{ isPublishIfOption() }

// A TxPublishOption configures [Tx.Publish]: it is a [RecordOption] or a [NamespaceOption].
type TxPublishOption interface{ isTxPublishOption() }

// A RecordOption sets an attribute or the shard of records.
type RecordOption struct{ publishSetting }

// A NamespaceOption is the result of [InNamespace].
type NamespaceOption struct{ publishSetting }

// A DeliveryOption selects how records travel to the broker. If several of AtLeastOnce, AtMostOnce and NoAck
// are given, the last takes effect.
type DeliveryOption struct{ publishSetting }

// An IDOption is the result of [ID].
type IDOption struct{ publishSetting }

// An IncarnationOption is the result of [IfIncarnation].
type IncarnationOption struct{ publishSetting }

func (RecordOption) isPublishOption()        {}
func (RecordOption) isPublisherOption()      {}
func (RecordOption) isSendOption()           {}
func (RecordOption) isPublishIfOption()      {}
func (RecordOption) isTxPublishOption()      {}
func (NamespaceOption) isPublishOption()     {}
func (NamespaceOption) isPublisherOption()   {}
func (NamespaceOption) isPublishIfOption()   {}
func (NamespaceOption) isTxPublishOption()   {}
func (DeliveryOption) isPublishOption()      {}
func (DeliveryOption) isPublisherOption()    {}
func (DeliveryOption) isSendOption()         {}
func (IDOption) isPublishOption()            {}
func (IDOption) isSendOption()               {}
func (IncarnationOption) isPublishIfOption() {}

// settingOf returns the content of an option, or the zero value for nil. It uses a type switch, because a call
// of an interface method would move each option to the heap.
func settingOf(option any) publishSetting {
	switch o := option.(type) {
	case RecordOption:
		return o.publishSetting
	case NamespaceOption:
		return o.publishSetting
	case DeliveryOption:
		return o.publishSetting
	case IDOption:
		return o.publishSetting
	case IncarnationOption:
		return o.publishSetting
	}
	return publishSetting{}
}

// A publishSetting is the content of any publish option.
type publishSetting struct {
	kind      publishOptionKind
	text      string // key, header name, namespace or codec
	value     string
	shard     uint32
	guarantee deliveryGuarantee

	incarnation Incarnation
	delay       time.Duration
	millis      int64 // producer timestamp in Unix milliseconds
}

type publishOptionKind uint8

const (
	optionKey publishOptionKind = iota + 1
	optionHeader
	optionOrdered
	optionShard
	optionNamespace
	optionGuarantee
	optionIncarnation
	optionDelay
	optionTimestamp
	optionNoTimestamp
	optionNullValue
	optionNullHeader
	optionCompression
	optionDeliverAt
	optionID
)

// Key sets the key of the records. Consumers receive it as Msg.Key. Records with
// the same key go to the same shard and keep their order. An empty key is a valid key. Records
// without a key are distributed over all shards, one batch at a time, unless [Ordered] or [ID] is given.
//
// A []byte key is not copied, and must not be modified until the publish call returns.
func Key[K ~string | ~[]byte](key K) RecordOption {
	o := publishSetting{kind: optionKey}
	switch k := any(key).(type) {
	case string:
		o.text = k
	case []byte:
		o.text = unsafe.String(unsafe.SliceData(k), len(k))
	default:
		o.text = string(key)
	}
	return RecordOption{o}
}

// Header adds a header to the records. Consumers receive it in Msg.Headers. Only the size of a
// record limits its key and headers. The name must be UTF-8 and not empty, and the value may
// hold any bytes. If a name is repeated, Headers.Get returns the last value.
func Header(name, value string) RecordOption {
	return RecordOption{publishSetting{kind: optionHeader, text: name, value: value}}
}

// Ordered sends records without a key to shard 0, so that they keep their publish order.
func Ordered() RecordOption {
	return RecordOption{publishSetting{kind: optionOrdered}}
}

// ToShard sends the records to the given shard, regardless of their key. The publish fails with
// ErrInvalid if the stream has no such shard.
func ToShard(shard uint32) RecordOption {
	return RecordOption{publishSetting{kind: optionShard, shard: shard}}
}

// InNamespace publishes to a stream in the given namespace instead of the client's namespace.
func InNamespace(namespace string) NamespaceOption {
	return NamespaceOption{publishSetting{kind: optionNamespace, text: namespace}}
}

// IfIncarnation makes PublishIf and PublishEventIf fail with ErrIncarnationChanged unless the stream still
// has the incarnation in which the caller read the expected offset.
func IfIncarnation(incarnation Incarnation) IncarnationOption {
	return IncarnationOption{publishSetting{kind: optionIncarnation, incarnation: incarnation}}
}

// AtLeastOnce turns off deduplication: the client resends records whose outcome is unknown, which
// may store them twice. The broker keeps no producer state for these publishes, and Tuning.Attempts
// does not apply to them.
func AtLeastOnce() DeliveryOption {
	return DeliveryOption{publishSetting{kind: optionGuarantee, guarantee: atLeastOnce}}
}

// AtMostOnce never resends records that may have been stored. If the acknowledgement is lost, the
// publish fails with ErrOutcomeUnknown. The broker keeps no producer state for these publishes.
func AtMostOnce() DeliveryOption {
	return DeliveryOption{publishSetting{kind: optionGuarantee, guarantee: atMostOnce}}
}

// NoAck publishes without an acknowledgement (fire and forget). The publish succeeds as soon as the
// records are queued for sending, and does not report whether they are lost or rejected later. An
// overloaded broker slows the publisher down through flow control. [Publisher.Flush] waits until
// the broker has read the records.
func NoAck() DeliveryOption {
	return DeliveryOption{publishSetting{kind: optionGuarantee, guarantee: noAck}}
}

// A deliveryGuarantee is the delivery guarantee of a publish.
type deliveryGuarantee uint8

const (
	exactlyOnce deliveryGuarantee = iota // resent with a sequence number and deduplicated by the broker
	atLeastOnce                          // resent even if it may have been stored
	atMostOnce                           // resent only if it was certainly not stored
	noAck                                // sent once and not acknowledged
)

// publishOptions holds the result of applying PublishOption values.
type publishOptions struct {
	guarantee       deliveryGuarantee
	codec           kafkabatch.Codec
	hasKey, ordered bool
	hasShard        bool // shard was set explicitly
	shard           uint32
	key             string
	id              string // empty if there is no message ID; not included in headers
	headers         Headers
	meta            record.Meta
	namespace       string
	conditional     bool // set by PublishIf before apply
	incarnation     Incarnation

	// The options Delay, DeliverAt and ID take precedence over their headers, which a program may have copied.
	delay              time.Duration
	deliveryTime       string // from DeliverAt; ignored if hasDelay is set
	hasDelay           bool
	hasDeliveryHeader  bool
	hasIDOption        bool
	isPublisherDefault bool // the options belong to a Publisher, so the delay has not started
}

// applyPublishOptions validates opts and applies them to o. stream is used only in errors.
func applyPublishOptions[O any](o *publishOptions, stream string, opts []O) error {
	var owned Headers // see addHeader
	for i := range opts {
		switch p := settingOf(opts[i]); p.kind {
		case optionKey:
			o.key, o.hasKey = p.text, true
		case optionID:
			if err := o.setID(stream, p.value); err != nil {
				return err
			}
			o.hasIDOption = true
		case optionHeader:
			if p.text == record.IDHeader {
				if o.hasIDOption {
					continue
				}
				if err := o.setID(stream, p.value); err != nil {
					return err
				}
				continue
			}
			if err := record.CheckHeaderName(p.text); err != nil {
				return invalidf("publish", stream, "%v", err)
			}
			owned = o.addHeader(owned, &p)
			if p.text == record.DeliverAtHeader {
				o.hasDeliveryHeader = true
			}
		case optionNullHeader:
			if err := checkNullHeader(stream, p.text); err != nil {
				return err
			}
			owned = o.addHeader(owned, &p)
		case optionTimestamp:
			if err := o.setTimestamp(stream, p.millis); err != nil {
				return err
			}
		case optionCompression:
			if err := o.setCodec(stream, Codec(p.text)); err != nil {
				return err
			}
		case optionNoTimestamp:
			o.meta.HasTimestamp = false
		case optionNullValue:
			o.meta.IsNull = true
		case optionDelay:
			o.delay, o.hasDelay = p.delay, true
		case optionDeliverAt:
			o.deliveryTime, o.hasDelay = p.value, false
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
			o.incarnation = p.incarnation
		default:
			return invalidf("publish", stream, "zero PublishOption; create options with functions such as Key")
		}
	}
	if o.hasDelay || o.deliveryTime != "" || o.hasDeliveryHeader {
		if err := o.applyDelay(stream); err != nil {
			return err
		}
	}
	return nil
}

// addHeader adds the valid header of p to o.headers, and returns the result. owned is the result of the previous
// call, or nil. Only the first call copies the headers, which a Publisher shares between its publishes.
func (o *publishOptions) addHeader(owned Headers, p *publishSetting) Headers {
	if owned == nil {
		size := len(o.headers) + record.HeaderBytes(len(p.text), len(p.value))
		owned = append(make(Headers, 0, size), o.headers...)
	}
	owned = record.AppendHeader(owned, p.text, p.value, p.kind == optionNullHeader)
	o.headers = owned
	return owned
}

// Publish publishes one record and blocks until the broker acknowledges it or the context ends. See
// [Ack] for the durability of an acknowledged record. data is copied, so the caller may reuse it
// after Publish returns.
//
// By default the record is stored exactly once, even across lost connections and broker restarts:
// the client resends it until it is acknowledged or the limits in [Tuning] are reached. The error
// is ErrOutcomeUnknown if the record may have been stored, for example because the context ended
// while it was in flight or the broker lost its deduplication state. After any other error the
// record was not stored. If the context ends before the record was sent, the publish is canceled.
func (c *Client) Publish(ctx context.Context, stream string, data []byte, opts ...PublishOption) (Ack, error) {
	return c.PublishBatch(ctx, stream, []BatchRecord{{Data: data}}, opts...)
}

// PublishBatch is like Publish, but publishes several records atomically: they get consecutive
// offsets in one shard and a single acknowledgement. It fails with ErrInvalid if the batch is empty
// or exceeds the broker's max_frame_bytes, which is 16 MiB by default.
// A record of a durable stream may have 12 MiB less 64 KiB, including its key and headers.
//
// Each [BatchRecord] may have its own key, headers and ID. The batch fails with ErrInvalid if these keys and IDs select
// different shards, unless [ToShard] is given. To spread records over the shards, use [Publisher.PublishAsync].
func (c *Client) PublishBatch(
	ctx context.Context, stream string, batch []BatchRecord, opts ...PublishOption,
) (Ack, error) {
	var o publishOptions
	t, err := c.resolvePublishTarget(stream, &o, opts)
	if err != nil {
		return Ack{}, err
	}
	return c.publishAndWait(ctx, t, &publishInput{records: batch, publishOptions: o})
}

// resolvePublishTarget applies opts to o, validates the stream name and returns the stream's state.
func (c *Client) resolvePublishTarget[O any](stream string, o *publishOptions, opts []O) (*streamOrCache, error) {
	o.namespace = c.config.namespace
	if err := applyPublishOptions(o, stream, opts); err != nil {
		return nil, err
	}
	if err := record.CheckName("stream", stream); err != nil {
		return nil, invalidf("publish", stream, "%v", err)
	}
	return c.getStreamStateForWrite(o.namespace, stream), nil
}

// publishAndWait enqueues m and blocks until it completes or ctx ends. It reroutes m if the
// stream's shard count has changed.
func (c *Client) publishAndWait(ctx context.Context, t *streamOrCache, m *publishInput) (Ack, error) {
	var retries retryState
	for {
		p := c.newPendingPublish()
		q, err := t.enqueuePublish(ctx, m, p)
		if err != nil {
			c.releasePendingPublish(p)
			return Ack{}, err
		}
		if m.guarantee == noAck {
			c.releasePendingPublish(p)
			return Ack{Shard: q.shard}, nil
		}
		if s := p.inlineStream; s != nil {
			p.inlineStream = nil
			s.roundTripInline()
		}
		select {
		case <-p.completed:
		case <-ctx.Done():
			if err := q.cancelPublish(ctx, p); err != nil {
				return Ack{}, err
			}
			select {
			case <-p.completed: // the publish completed at the same time
			default:
				// The frame still refers to p, so p must not return to the pool.
				return Ack{}, outcomeUnknownError("publish", t.scope.Stream, context.Cause(ctx))
			}
		}
		ack, err := p.ack, p.err
		c.releasePendingPublish(p)
		if e, ok := err.(*Error); ok && e.Code == wire.CodeStaleWidth {
			if err := c.waitForRetry(ctx, &retries, retryIfNotApplied, "publish", t.scope.Stream, err); err != nil {
				return Ack{}, err
			}
			continue // the key may now map to a different shard
		}
		return ack, err
	}
}

// enqueuePublish selects the shard for m, adds m to that shard's queue and returns the queue. It
// blocks until the route is known and the stream's buffer has space. After an error, m is never
// sent.
func (t *streamOrCache) enqueuePublish(ctx context.Context, m *publishInput, p *pendingPublish) (*shardQueue, error) {
	c, stream := t.client, t.scope.Stream
	m.deriveDelayedID()
	switch {
	case c.closeCalled.Load() && !m.isFlushMarker:
		return nil, closedError("publish", stream)
	case len(m.records) == 0 && !m.isFlushMarker:
		return nil, invalidf("publish", stream, "the batch is empty")
	case ctx.Err() != nil:
		return nil, contextError("publish", stream, ctx)
	}
	if err := m.validate(stream); err != nil {
		return nil, err
	}
	bytes := m.encodedBytes()
	r, err := c.routeWithRetry(ctx, t, "publish")
	if err == nil && m.hasShard {
		r, err = t.routeWithShard(ctx, "publish", r, m.shard)
	}
	if err != nil {
		return nil, err
	}
	if bytes > r.maxRecordBytes {
		t.invalidateRoute() // The next publish notices if the limit has been raised.
		return nil, invalidf("publish", stream, "the records take %d bytes in a frame, but the broker's max_frame_bytes "+
			"allows %d; publish smaller records or batches", bytes, r.maxRecordBytes)
	}
	if limit := r.maxSingleRecordBytes; limit > 0 && bytes > limit {
		if err := m.checkRecordSizes(stream, limit); err != nil {
			t.invalidateRoute() // The stream may have been recreated with another limit.
			return nil, err
		}
	}
	if m.hasShard && m.shard >= r.shardCount {
		return nil, invalidf("publish", stream, "shard %d of a stream with %d shards", m.shard, r.shardCount)
	}
	if (m.hasKey || m.ownKeyCount > 0) && !m.hasShard {
		if err := t.awaitEarlierLayouts(ctx, r.shardCount); err != nil {
			return nil, err
		}
	}
	if m.id != "" || m.ownIDCount > 0 {
		if r.idShardCount == 0 {
			return nil, unsupportedError("publish", stream, "message IDs")
		}
		m.idHashes = idHashes{hashID(m.idOf(&m.records[0])), hashID(m.idOf(&m.records[len(m.records)-1]))}
	}
	shard, hasShard, err := m.selectShard(stream, r)
	if err != nil {
		return nil, err
	}
	reservedBytes := int64(bytes + publishOverheadBytes)
	if !t.bufferBudget.ReserveUntil(ctx, c.closing, reservedBytes) {
		return nil, c.canceledError(ctx, "publish", stream)
	}
	queues := t.shardQueues(r.shardCount)
	var q *shardQueue
	if hasShard {
		q = queues[shard]
	} else {
		// Keep using one shard until its open frame is written, then move to the next shard.
		cursor := t.roundRobinCounter.Load()
		q = queues[cursor%r.shardCount]
		if q.addPublish(ctx, m, p, r, bytes, reservedBytes, true) {
			return q, nil
		}
		t.roundRobinCounter.CompareAndSwap(cursor, cursor+1)
		q = queues[t.roundRobinCounter.Load()%r.shardCount]
	}
	if m.guarantee == noAck && !q.isActive() {
		// Open the stream now, because a NoAck publish cannot report a later failure to connect or
		// a closed client.
		if _, err := retry(c, ctx, retryIdempotent, "publish", stream, q.findNoAckStream); err != nil {
			t.bufferBudget.Release(reservedBytes)
			return nil, err
		}
	}
	q.addPublish(ctx, m, p, r, bytes, reservedBytes, false)
	return q, nil
}

// A pendingPublish is the state of a publish that has not completed. Until then, exactly one frame
// refers to it. It is pooled: Publish releases it after it has read the result, and completePublish
// releases that of PublishAsync.
type pendingPublish struct {
	ack          Ack
	err          error
	completed    chan struct{}  // capacity 1; signals completion to a blocked Publish
	inlineStream *publishStream // if not nil, Publish writes and reads on this stream itself

	// These fields are used by PublishAsync.
	publisher  *Publisher // nil for Publish
	callback   func(Ack, error)
	flushEpoch uint32

	guard poison.Guard
}

func (c *Client) newPendingPublish() *pendingPublish {
	if p, _ := c.pendingPublishPool.Get().(*pendingPublish); p != nil {
		poison.Acquire(p, &p.guard)
		return p
	}
	return &pendingPublish{completed: make(chan struct{}, 1)}
}

// releasePendingPublish returns p to the pool. No frame may refer to it.
func (c *Client) releasePendingPublish(p *pendingPublish) {
	p.err, p.publisher, p.callback = nil, nil, nil
	poison.Release(p, &p.guard)
	c.pendingPublishPool.Put(p)
}

// completePublish wakes the blocked caller of p or runs its callback. p may be reused immediately
// and must not be accessed afterwards.
func (c *Client) completePublish(p *pendingPublish, ack Ack, err error) {
	p.guard.CheckInUse()
	if err != nil {
		ack = Ack{}
	}
	publisher, done, epoch := p.publisher, p.callback, p.flushEpoch
	if publisher == nil {
		p.ack, p.err = ack, err
		p.completed <- struct{}{}
		return
	}
	c.releasePendingPublish(p)
	publisher.finishPublish(epoch, done, ack, err)
}

// A Publisher publishes to one stream and can keep many publishes in flight. It is safe for
// concurrent use. Publishes by one goroutine with the same key keep their order. All publishers of
// a client share its connections.
type Publisher struct {
	client  *Client
	target  *streamOrCache
	options publishOptions
	closed  atomic.Bool

	// Flush starts a new epoch, and in-flight publishes are counted separately for even and odd
	// epochs. Therefore Flush does not wait for publishes that start after it.
	flushEpoch   atomic.Uint32
	inFlight     [2]atomic.Int64
	epochDrained chan struct{} // capacity 1; signals that an framesInFlight counter reached 0
	flushLock    chan struct{} // capacity 1; serializes Flush calls

	mu       sync.Mutex
	firstErr error // first failure without a callback since the last Flush; guarded by mu
}

// Publisher returns a publisher for a stream, with opts applied to all its publishes. It does not
// contact the broker, and fails only with ErrInvalid for an invalid name or option. Close the
// publisher or the client after use.
func (c *Client) Publisher(stream string, opts ...PublisherOption) (*Publisher, error) {
	o := publishOptions{isPublisherDefault: true}
	t, err := c.resolvePublishTarget(stream, &o, opts)
	if err != nil {
		return nil, err
	}
	if o.id != "" {
		return nil, invalidf("publish", stream, "a Publisher does not accept the ID %q, because all its messages "+
			"after the first would be dropped as duplicates; pass an ID to each publish", o.id)
	}
	return &Publisher{
		client: c, target: t, options: o, epochDrained: make(chan struct{}, 1), flushLock: make(chan struct{}, 1),
	}, nil
}

// applyOptions applies the publisher's options and then opts to m. It fails if the publisher is
// closed.
func (p *Publisher) applyOptions(m *publishInput, opts []SendOption) error {
	stream := p.target.scope.Stream
	m.publishOptions = p.options
	m.isPublisherDefault = false
	if err := applyPublishOptions(&m.publishOptions, stream, opts); err != nil {
		return err
	}
	if p.closed.Load() {
		return closedError("publish", stream)
	}
	return nil
}

// Publish is like [Client.Publish], with the publisher's stream and options.
func (p *Publisher) Publish(ctx context.Context, data []byte, opts ...SendOption) (Ack, error) {
	return p.PublishBatch(ctx, []BatchRecord{{Data: data}}, opts...)
}

// PublishBatch is like [Client.PublishBatch], with the publisher's stream and options.
func (p *Publisher) PublishBatch(ctx context.Context, batch []BatchRecord, opts ...SendOption) (Ack, error) {
	m := publishInput{records: batch}
	if err := p.applyOptions(&m, opts); err != nil {
		return Ack{}, err
	}
	return p.client.publishAndWait(ctx, p.target, &m)
}

// PublishAsync publishes one record without waiting for the acknowledgement. data is copied before
// it returns. It blocks only while the client looks up or connects to the stream's shards, while
// the stream's 16 MiB buffer is full, or, for a record with a key, until the publishes from before
// [Client.GrowStream] have completed. ctx limits that wait, but does not cancel a record that has
// been queued.
//
// done is called exactly once with the result that Publish would return. It runs on the goroutine
// that reads acknowledgements, or before PublishAsync returns if the publish fails immediately or
// uses NoAck. It delays other acknowledgements, so it must return quickly and must not publish,
// flush or close. If done is nil, the next Flush returns the first failure.
//
// If the stream is recreated with a different shard count, Publish reroutes records that were not
// stored. PublishAsync fails them with the code stale_width instead. [Client.GrowStream] causes no
// such failure.
func (p *Publisher) PublishAsync(ctx context.Context, data []byte, done func(Ack, error), opts ...SendOption) {
	p.PublishBatchAsync(ctx, []BatchRecord{{Data: data}}, done, opts...)
}

// PublishBatchAsync is like PublishAsync, but publishes several records atomically, as
// [Client.PublishBatch] does.
func (p *Publisher) PublishBatchAsync(
	ctx context.Context, batch []BatchRecord, done func(Ack, error), opts ...SendOption,
) {
	m := publishInput{records: batch}
	if err := p.applyOptions(&m, opts); err != nil {
		p.reportResult(done, Ack{}, err)
		return
	}
	p.startPublish(ctx, &m, done)
}

// startPublish enqueues m and counts it as in flight, so that the next Flush waits for it.
func (p *Publisher) startPublish(ctx context.Context, m *publishInput, done func(Ack, error)) {
	pending := p.client.newPendingPublish()
	pending.publisher = p
	pending.callback = done
	pending.flushEpoch = p.flushEpoch.Load()
	p.inFlight[pending.flushEpoch&1].Add(1)
	q, err := p.target.enqueuePublish(ctx, m, pending)
	switch {
	case err != nil:
		p.client.completePublish(pending, Ack{}, err)
	case m.guarantee == noAck:
		p.client.completePublish(pending, Ack{Shard: q.shard}, nil)
	}
}

// finishPublish reports the result of a publish that startPublish started, and wakes Flush if it
// was the last publish of its epoch.
func (p *Publisher) finishPublish(epoch uint32, done func(Ack, error), ack Ack, err error) {
	p.reportResult(done, ack, err)
	if p.inFlight[epoch&1].Add(-1) == 0 {
		pace.Wake(p.epochDrained)
	}
}

// reportResult calls done, or saves err for Flush if done is nil.
func (p *Publisher) reportResult(done func(Ack, error), ack Ack, err error) {
	if done != nil {
		done(ack, err)
		return
	}
	p.saveFirstError(err)
}

// saveFirstError saves err for the next Flush, unless err is nil or an error is already saved.
func (p *Publisher) saveFirstError(err error) {
	if err == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.firstErr == nil {
		p.firstErr = err
	}
}

// Flush blocks until all earlier asynchronous publishes have completed and their callbacks have
// returned, and until the broker has read all earlier NoAck publishes.
//
// It returns the first failure since the previous Flush among publishes without a callback, or an
// error if NoAck publishes may have been lost. If the context ends first, the error matches both
// the context's error and ErrOutcomeUnknown.
func (p *Publisher) Flush(ctx context.Context) error {
	stream := p.target.scope.Stream
	select {
	case p.flushLock <- struct{}{}:
		defer func() { <-p.flushLock }()
	case <-ctx.Done():
		return outcomeUnknownError("flush", stream, context.Cause(ctx))
	}
	for _, q := range p.target.shardQueues(0) {
		if q.hasUnconfirmedNoAck() {
			m := publishInput{
				isFlushMarker:  true,
				publishOptions: publishOptions{guarantee: atMostOnce, hasShard: true, shard: q.shard},
			}
			p.startPublish(ctx, &m, func(_ Ack, err error) {
				// An error with a code came from the broker, which therefore has read the marker.
				// Flush itself reports an ended context.
				if e, ok := err.(*Error); ok && e.Code == 0 && ctx.Err() == nil {
					p.saveFirstError(err)
				}
				p.saveFirstError(q.takeNoAckError())
			})
		}
	}
	if ctx.Err() != nil {
		return outcomeUnknownError("flush", stream, context.Cause(ctx))
	}
	epoch := p.flushEpoch.Load()
	// The other counter holds leftovers of a canceled Flush.
	for _, n := range [2]uint32{epoch + 1, epoch} {
		if n == epoch {
			p.flushEpoch.Store(epoch + 1)
		}
		for p.inFlight[n&1].Load() > 0 {
			select {
			case <-p.epochDrained:
			case <-ctx.Done():
				return outcomeUnknownError("flush", stream, context.Cause(ctx))
			}
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	err := p.firstErr
	p.firstErr = nil
	return err
}

// Close flushes the publisher and returns the result of Flush. Later publishes fail with ErrClosed.
func (p *Publisher) Close(ctx context.Context) error {
	p.closed.Store(true)
	return p.Flush(ctx)
}
