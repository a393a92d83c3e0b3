package client

import (
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// maxTopics bounds the streams whose routes are remembered. Beyond it those not used lately are forgotten, and asked
// for again on use.
const maxTopics = 4096

const (
	// refreshInterval is how often the width and the owners of streams in use are asked again (WIRE section 7.4).
	refreshInterval = 5 * time.Second
	// ownersTimeout bounds the wait for shard_owners, without which the entry connection serves.
	ownersTimeout = time.Second
)

// topicKey names a stream or a cache; the tenant is the client's.
type topicKey struct {
	namespace, stream string
	isCache           bool
}

// A topic is what the client knows about one stream or cache. It may be used from any goroutine.
type topic struct {
	lastForwardRefresh atomic.Int64 // see forwarded; on the client's clock

	client                    *Client
	isCache                   bool
	scope                     wire.Scope
	tenant, namespace, stream []byte // the scope as bytes, for the codec
	names                     string // all three, for their length

	route      atomic.Pointer[route]         // nil before the first answer, and after failures that cast doubt on it
	queues     atomic.Pointer[[]*shardQueue] // by shard; grows under mu
	roundRobin atomic.Uint32                 // shard, modulo their number, that has the turn for records without a key
	budget     *flow.Budget                  // for what is published and not answered, from the call on
	used       atomic.Bool                   // since the last refresh

	writeSlots chan struct{} // one place for each numbered write that is under way

	mu sync.Mutex
	// idleProducers are those who have nothing under way, by shard, with their next numbers; guarded by mu.
	idleProducers map[uint32][]wire.IdempotencyKey
	fetching      singleFlight[*route]
}

// A route says where the shards of a stream are. It does not change.
type route struct {
	shardCount uint32 // at least 1
	routing    record.Routing
	owners     []ShardOwner // none when the broker does not say
	// slots are where the shards are served, those of one owner spread over its streams. A nil one means the entry
	// broker; there are none when the owners are not known.
	slots []*publishSlot
}

// streamTopic returns the topic of a stream, the same one for the same name.
func (c *Client) streamTopic(namespace, stream string) *topic {
	return c.getTopic(topicKey{namespace: namespace, stream: stream})
}

func (c *Client) getTopic(key topicKey) *topic {
	if t := (*c.topics.Load())[key]; t != nil {
		return t
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	known := *c.topics.Load()
	if t := known[key]; t != nil {
		return t
	}
	scope := wire.Scope{TenantID: c.config.tenant, Namespace: key.namespace, Stream: key.stream}
	t := &topic{
		client: c, isCache: key.isCache, scope: scope, budget: flow.NewBudget(c.config.maxBufferedBytes),
		tenant: []byte(scope.TenantID), namespace: []byte(key.namespace), stream: []byte(key.stream),
		writeSlots: make(chan struct{}, maxIdempotentWrites), idleProducers: make(map[uint32][]wire.IdempotencyKey),
	}
	t.names = scope.TenantID + key.namespace + key.stream
	grown := make(map[topicKey]*topic, len(known)+1)
	for k, v := range known {
		if len(known) < maxTopics || v.used.Load() || v.budget.Held() > 0 {
			grown[k] = v
		}
	}
	if len(grown) >= maxTopics {
		maps.DeleteFunc(grown, func(_ topicKey, t *topic) bool { return t.budget.Held() == 0 })
	}
	grown[key] = t
	c.topics.Store(&grown)
	return t
}

func (t *topic) markUsed() {
	if !t.used.Load() {
		t.used.Store(true)
	}
}

// invalidateRoutes makes every stream ask for its route again.
func (c *Client) invalidateRoutes() {
	for _, t := range *c.topics.Load() {
		t.route.Store(nil)
	}
}

// getRoute returns the route, asking for it on first use. The error is of the operation op.
func (t *topic) getRoute(ctx context.Context, op string) (*route, error) {
	t.markUsed()
	if r := t.route.Load(); r != nil {
		return r, nil
	}
	return t.fetching.join(t.client, t.fetchRoute).wait(ctx, t.client, op, t.scope.Stream)
}

// connForShard returns the connection to whoever serves a shard.
func (t *topic) connForShard(ctx context.Context, op string, shard uint32) (*conn, error) {
	r, err := t.getRoute(ctx, op)
	if err != nil {
		return nil, err
	}
	if shard >= r.shardCount {
		return nil, invalidf(op, t.scope.Stream, "shard %d; there are %d", shard, r.shardCount)
	}
	return r.slotFor(t.client, shard).broker.getConn(ctx)
}

// routeWithRetry returns the route of a topic. It waits out lost connections.
func (c *Client) routeWithRetry(ctx context.Context, t *topic, op string) (*route, error) {
	if r := t.route.Load(); r != nil {
		t.markUsed()
		return r, nil
	}
	return retry(c, ctx, retryIdempotent, op, t.scope.Stream, func(ctx context.Context) (*route, error) { return t.getRoute(ctx, op) })
}

// freshRoute is routeWithRetry without the cached route. Operations that must cover every shard use it,
// because the stream or cache may have been recreated with another number of shards.
func (c *Client) freshRoute(ctx context.Context, t *topic, op string) (*route, error) {
	t.markUsed()
	return retry(c, ctx, retryIdempotent, op, t.scope.Stream, func(ctx context.Context) (*route, error) {
		return t.fetching.join(c, t.fetchRoute).wait(ctx, c, op, t.scope.Stream)
	})
}

// checkPositions rejects saved positions that name a shard which the route does not have.
func (r *route) checkPositions(op, name string, positions map[uint32]Offset) error {
	for shard := range positions {
		if shard >= r.shardCount {
			return recreatedError(op, name, "the positions name shard %d, but the last shard is %d; "+
				"discard them and start again", shard, r.shardCount-1)
		}
	}
	return nil
}

// fetchRoute asks the entry broker for the route.
func (t *topic) fetchRoute() (*route, error) {
	const op = "route"
	c, name := t.client, t.scope.Stream
	ctx, cancel := context.WithTimeout(c.ctx, c.config.Deadline)
	defer cancel()
	conn, err := c.entry.getConn(ctx)
	if err != nil {
		return nil, err
	}
	kind, shardsRequest := wire.ShardKindStream, wire.Message(&wire.StreamShards{Scope: t.scope})
	if t.isCache {
		kind, shardsRequest = wire.ShardKindCache, &wire.CacheShards{CacheScope: c.Cache(name).scope()}
	}
	m, err := conn.query(ctx, op, name, shardsRequest)
	r := new(route)
	switch m := m.(type) {
	case nil:
		return nil, err
	case *wire.StreamShardsView:
		if m.Rejection.HasCode {
			return nil, brokerError(op, name, &m.Rejection)
		}
		r.shardCount, r.routing = m.Shards, m.Routing
	case *wire.CacheShardsView:
		r.shardCount = m.Shards
	}
	if r.shardCount == 0 {
		return nil, &Error{
			Op: op, Stream: name, Code: wire.CodeNotFound, Retry: RetryAfter, Message: "the broker does not know the " + kind.String(),
		}
	}
	short, cancel := context.WithTimeout(ctx, ownersTimeout)
	defer cancel()
	m, _ = conn.query(short, op, name, &wire.ShardOwners{
		TenantID: t.scope.TenantID, Namespace: t.scope.Namespace, Name: name, Kind: kind,
	})
	if view, ok := m.(*wire.ShardOwnersView); ok && len(view.Owners) == int(r.shardCount) {
		r.owners, r.slots = view.Owners, c.assignSlots(conn, view.Owners)
	}
	t.route.Store(r)
	return r, nil
}

// assignSlots returns the slots of a stream's shards. An owner without an address has none.
func (c *Client) assignSlots(entry *conn, owners []ShardOwner) []*publishSlot {
	slots := make([]*publishSlot, len(owners))
	seen := make(map[string]int)
	for _, o := range owners {
		if int(o.Shard) >= len(slots) || o.Addr == entry.remote || !isHostPort(o.Addr) {
			continue
		}
		n := seen[o.Addr]
		seen[o.Addr]++
		if b := c.brokerAt(o.Addr); b != nil {
			b.node.Store(new(nodeOf(wire.Broker{NodeID: o.NodeID})))
			slots[o.Shard] = b.publishSlots[n%len(b.publishSlots)]
			if n == 0 && b.unreachable.Load() && c.inCluster() { // it is named, so it is back
				b.dialing.join(c, b.dial)
			}
		}
	}
	return slots
}

// shardOf returns the shard of a message.
func (r *route) shardOf(key string, keyed bool) uint32 {
	return record.ShardOf(r.routing, unsafe.Slice(unsafe.StringData(key), len(key)), keyed, r.shardCount)
}

// slotFor returns where to send what belongs to a shard: to its owner, or through the entry broker while the owner is
// unknown or cannot be reached.
func (r *route) slotFor(c *Client, shard uint32) *publishSlot {
	if int(shard) < len(r.slots) {
		if s := r.slots[shard]; s != nil && !s.broker.unreachable.Load() {
			return s
		}
	}
	return c.entry.publishSlots[int(shard)%len(c.entry.publishSlots)]
}

// StreamInfo says how a stream is served.
type StreamInfo struct {
	Shards int
	// Owners are the brokers, or cores of one, that own the shards, in order. NodeID and Addr are empty where the
	// broker does not say.
	Owners []ShardOwner
}

// A ShardOwner owns a shard.
type ShardOwner = wire.ShardOwner

// StreamInfo asks about a stream of the client's namespace. The error is ErrNotFound when the broker does not know it.
func (c *Client) StreamInfo(ctx context.Context, stream string) (StreamInfo, error) {
	const op = "stream info"
	t := c.streamTopic(c.config.namespace, stream)
	return retry(c, ctx, retryIdempotent, op, stream, func(ctx context.Context) (StreamInfo, error) {
		r, err := t.fetching.join(c, t.fetchRoute).wait(ctx, c, op, stream)
		if err != nil {
			return StreamInfo{}, err
		}
		return StreamInfo{Shards: int(r.shardCount), Owners: r.owners}, nil
	})
}

// StreamOptions say how a stream is made. The zero value is one shard whose records are kept on disk.
type StreamOptions struct {
	Shards   uint32        // fixed for life; 0 means 1
	InMemory bool          // records last as long as the broker's process
	MaxAge   time.Duration // of a record, at least 1 s; 0 means the broker's setting
	MaxBytes int64         // of each shard; 0 means the broker's setting
}

// CreateStream creates a stream in the client's namespace. It is no error when the stream exists just so, and ErrInvalid
// when it exists with other options. A broker that creates no streams by their first use refuses it with ErrForbidden,
// and one that knows no such request with ErrUnsupported.
func (c *Client) CreateStream(ctx context.Context, stream string, o StreamOptions) error {
	return c.sendStreamChange(ctx, "create", stream, &wire.StreamCreate{
		Scope: c.scope(stream), Shards: o.Shards, InMemory: o.InMemory,
		MaxAgeNanos: uint64(o.MaxAge), MaxBytes: uint64(o.MaxBytes),
	})
}

// DeleteStream deletes a stream of the client's namespace with its records, and ends its subscriptions with
// ErrStreamDeleted. Only CreateStream brings the name back. The error is ErrNotFound when there is no such stream; after
// a lost connection it may be this call that has deleted it. Others are as with CreateStream.
func (c *Client) DeleteStream(ctx context.Context, stream string) error {
	return c.sendStreamChange(ctx, "delete", stream, &wire.StreamDelete{Scope: c.scope(stream)})
}

// sendStreamChange asks for a change that may be carried out twice.
func (c *Client) sendStreamChange(ctx context.Context, op, stream string, request wire.Message) error {
	_, err := retry(c, ctx, retryIdempotent, op, stream, func(ctx context.Context) (*wire.OK, error) {
		conn, err := c.entry.getConn(ctx)
		if err != nil {
			return nil, err
		}
		m, err := conn.query(ctx, op, stream, request)
		return expectResponse[*wire.OK](op, stream, m, err)
	})
	return err
}

func (c *Client) scope(stream string) wire.Scope {
	return wire.Scope{TenantID: c.config.tenant, Namespace: c.config.namespace, Stream: stream}
}

// scopeWithIncarnation is scope for a request whose offsets belong to an incarnation.
func (c *Client) scopeWithIncarnation(stream string, incarnation Incarnation) wire.Scope {
	scope := c.scope(stream)
	scope.Incarnation = incarnation
	return scope
}

// A Record is one record of a Page.
type Record struct {
	Offset Offset
	Data   []byte    // the caller's, to keep and to change
	Time   time.Time // when the broker appended it
	// Key and Headers are what the record was published with; the key is nil when there was none. Publisher is whose token
	// it was, empty when that names nobody.
	Key       []byte
	Headers   Headers
	Publisher string
}

// A Page is some records of one shard, in order. Offsets jump where records are no longer kept.
type Page struct {
	Records []Record // none: there is nothing from the offset on, yet or up to ReadOptions.To
	Next    Offset   // where the next page begins
	// Incarnation is the incarnation of the stream that the offsets belong to.
	// Pass it in the ReadOptions of the next page.
	Incarnation Incarnation
}

// ReadOptions bound a page. The broker has bounds of its own, 4 MiB and 10,000 records, which 0 stands for; one larger
// record comes alone.
type ReadOptions struct {
	To         Offset // the first offset that is not wanted; 0 means no end
	MaxRecords int
	MaxBytes   int // of the records
	// Incarnation, unless it is 0, makes the read fail with ErrIncarnationChanged if the stream has
	// a different incarnation.
	Incarnation Incarnation
}

// ReadPage reads records of a durable stream from its log, without a subscription: committed ones only, and without
// waiting for any to come. It fails with a *CursorError when from is no longer kept or not there yet, with ErrInvalid
// for a stream in memory, and with ErrStorage when the broker cannot read its disk.
func (c *Client) ReadPage(ctx context.Context, stream string, shard uint32, from Offset, o ReadOptions) (Page, error) {
	const op = "read"
	m, err := c.queryOwner(ctx, op, stream, shard, &wire.StreamRead{
		Scope: c.scopeWithIncarnation(stream, o.Incarnation), Shard: shard, From: from, End: o.To, HasEnd: o.To > 0,
		MaxRecords: uint64(max(o.MaxRecords, 0)), MaxBytes: uint64(max(o.MaxBytes, 0)),
	})
	if err != nil {
		return Page{}, err
	}
	switch m := m.(type) {
	case *wire.StreamRecords:
		p := Page{Records: make([]Record, len(m.Records)), Next: m.NextOffset, Incarnation: m.Incarnation}
		for i, r := range m.Records {
			p.Records[i] = Record{
				Offset: r.Offset, Data: r.Payload, Time: time.UnixMicro(int64(r.TimestampMicros)),
				Key: r.Key, Headers: r.Headers, Publisher: r.Publisher,
			}
		}
		return p, nil
	case *wire.SubscribeCursorError:
		return Page{}, cursorError(op, stream, shard, m)
	}
	return Page{}, unavailableError(op, stream, errUnexpectedResponse)
}

// OffsetForTime returns the first record of a shard that was appended at or after a time; ok is false when there is
// none yet. It fails with ErrInvalid for a stream in memory, which keeps no times.
func (c *Client) OffsetForTime(ctx context.Context, stream string, shard uint32, at time.Time) (
	offset Offset, ok bool, err error,
) {
	const op = "offset for time"
	m, err := c.queryOwner(ctx, op, stream, shard, newOffsetForTimeRequest(c.scope(stream), shard, at))
	v, err := expectResponse[*wire.OffsetValue](op, stream, m, err)
	if err != nil {
		return 0, false, err
	}
	return v.Offset, v.HasOffset, nil
}

func newOffsetForTimeRequest(scope wire.Scope, shard uint32, at time.Time) *wire.OffsetForTime {
	return &wire.OffsetForTime{Scope: scope, Shard: shard, AtMicros: uint64(max(at.UnixMicro(), 0))}
}

// queryOwner puts a question to the owner of a shard.
func (c *Client) queryOwner(ctx context.Context, op, stream string, shard uint32, request wire.Message) (
	wire.Message, error,
) {
	if err := record.CheckName("stream", stream); err != nil {
		return nil, invalidf(op, stream, "%v", err)
	}
	t := c.streamTopic(c.config.namespace, stream)
	return retry(c, ctx, retryIdempotent, op, stream, func(ctx context.Context) (wire.Message, error) {
		conn, err := t.connForShard(ctx, op, shard)
		if err != nil {
			return nil, err
		}
		m, err := conn.query(ctx, op, stream, request)
		if err != nil {
			t.route.Store(nil) // another may own the shard by now
		}
		return m, err
	})
}

func cursorError(op, stream string, shard uint32, m *wire.SubscribeCursorError) *CursorError {
	return &CursorError{
		Op: op, Stream: stream, Shard: shard, Requested: m.Requested, Available: m.Available,
		InFuture: m.Reason == record.CursorInFuture,
	}
}

// isTooOld reports whether err says that retention has gone past an offset.
func isTooOld(err error) (available Offset, ok bool) {
	var cursor *CursorError
	if errors.As(err, &cursor) && !cursor.InFuture {
		return cursor.Available, true
	}
	return 0, false
}
