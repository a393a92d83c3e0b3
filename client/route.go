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

// maxCachedRoutes limits the streams and caches whose routes are cached. At the limit, entries that
// were not used recently are evicted, and their routes are fetched again on the next use.
const maxCachedRoutes = 4096

const (
	// routeRefreshInterval is how often the shard count and shard owners of streams and caches in use
	// are refreshed.
	routeRefreshInterval = 5 * time.Second
	// shardOwnersTimeout limits the wait for the shard_owners response. Without that response, the
	// entry broker serves all shards.
	shardOwnersTimeout = time.Second
)

// A streamOrCacheKey identifies a stream or cache within the client's tenant.
type streamOrCacheKey struct {
	namespace, stream string
	isCache           bool
}

// A streamOrCache is the client's state for one stream or cache. It is safe for concurrent use.
type streamOrCache struct {
	lastRouteRefreshAfterForward atomic.Int64 // on the client clock; see refreshRouteAfterForward

	client                    *Client
	isCache                   bool
	scope                     wire.Scope
	tenant, namespace, stream []byte // the scope as bytes, for the codec
	concatenatedNames         string // the three names concatenated; only the length is used

	routeInvalidations atomic.Uint64 // counts the calls of invalidateRoute

	// route is nil until it has been fetched, and after a failure that may have made it stale.
	route             atomic.Pointer[route]
	queues            atomic.Pointer[[]*shardQueue] // indexed by shard; replaced under mu
	roundRobinCounter atomic.Uint32                 // modulo the shard count, the shard for records without a key
	bufferBudget      *flow.Budget                  // limits the bytes of unacknowledged publishes
	recentlyUsed      atomic.Bool                   // set if the stream or cache was used since the last refresh
	createIfMissing   atomic.Bool                   // set once the client publishes to the stream or serves it

	// knownShardCount is the latest shard count that the client has seen. Route fetches send it, so that
	// a broker that has not applied a growth of the stream yet does not report an earlier count.
	// It is written under mu.
	knownShardCount atomic.Uint32
	// lowestQueuedShardCount is at most the shard count of every queued frame that may have keys, or 0 if
	// there is no such frame. It is written under the lock of a shard queue. See awaitEarlierLayouts.
	lowestQueuedShardCount atomic.Uint32

	idempotentWriteSlots chan struct{} // semaphore that limits in-flight idempotent writes

	mu sync.Mutex
	// idleProducers holds, by shard, the producers that have no write in flight, each with its next
	// sequence number. It is guarded by mu.
	idleProducers map[uint32][]wire.IdempotencyKey
	routeFetch    singleFlight[*route]
}

// A route maps the shards of a stream or cache to brokers. It is immutable.
type route struct {
	shardCount   uint32 // at least 1
	idShardCount uint32 // see wire.StreamShardsView.IDShards; 0 if the broker does not support message IDs
	routing      record.Routing
	owners       []ShardOwner // empty if the broker did not report the owners
	// holderByShard holds the publishStreamHolder of each shard. The shards of one owner are spread
	// over its publish streams. A nil or missing element means that the entry broker serves the
	// shard.
	holderByShard []*publishStreamHolder
	// maxRecordBytes limits the encoded records of one publish frame. It follows from the frame limit of the entry broker.
	maxRecordBytes int
	// maxSingleRecordBytes is wire.StreamShardsView.MaxRecordBytes, or 0 if the broker did not report it.
	maxSingleRecordBytes int
	// requiresKeys is set for a compacted stream. It may be stale, so only the broker rejects records.
	requiresKeys bool
}

// getStreamState returns the client's state for a stream, creating it if necessary.
func (c *Client) getStreamState(namespace, stream string) *streamOrCache {
	return c.getStreamOrCache(streamOrCacheKey{namespace: namespace, stream: stream})
}

// getStreamStateForWrite is getStreamState for an operation that auto-creates a missing stream.
func (c *Client) getStreamStateForWrite(namespace, stream string) *streamOrCache {
	t := c.getStreamState(namespace, stream)
	if !t.createIfMissing.Load() {
		t.createIfMissing.Store(true)
	}
	return t
}

// getStreamOrCache returns the state for key, creating it if necessary. The map is copied on write,
// so lookups take no lock.
func (c *Client) getStreamOrCache(key streamOrCacheKey) *streamOrCache {
	if t := (*c.streamsAndCaches.Load())[key]; t != nil {
		return t
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	known := *c.streamsAndCaches.Load()
	if t := known[key]; t != nil {
		return t
	}
	scope := wire.Scope{TenantID: c.config.tenant, Namespace: key.namespace, Stream: key.stream}
	t := &streamOrCache{
		client: c, isCache: key.isCache, scope: scope, bufferBudget: flow.NewBudget(c.config.maxBufferedBytes),
		tenant: []byte(scope.TenantID), namespace: []byte(key.namespace), stream: []byte(key.stream),
		idempotentWriteSlots: make(chan struct{}, maxIdempotentWrites), idleProducers: make(map[uint32][]wire.IdempotencyKey),
	}
	t.concatenatedNames = scope.TenantID + key.namespace + key.stream
	grown := make(map[streamOrCacheKey]*streamOrCache, len(known)+1)
	for k, v := range known {
		if len(known) < maxCachedRoutes || v.recentlyUsed.Load() || v.bufferBudget.Held() > 0 {
			grown[k] = v
		}
	}
	if len(grown) >= maxCachedRoutes {
		maps.DeleteFunc(grown, func(_ streamOrCacheKey, t *streamOrCache) bool { return t.bufferBudget.Held() == 0 })
	}
	grown[key] = t
	c.streamsAndCaches.Store(&grown)
	return t
}

func (t *streamOrCache) markUsed() {
	if !t.recentlyUsed.Load() {
		t.recentlyUsed.Store(true)
	}
}

// invalidateRoute discards the cached route, and keeps a fetch that is in flight from caching its result.
func (t *streamOrCache) invalidateRoute() {
	t.routeInvalidations.Add(1)
	t.route.Store(nil)
}

// invalidateRoutes discards all cached routes.
func (c *Client) invalidateRoutes() {
	for _, t := range *c.streamsAndCaches.Load() {
		t.invalidateRoute()
	}
}

// getRoute returns the cached route, or makes one attempt to fetch it. op is the operation name for
// errors.
func (t *streamOrCache) getRoute(ctx context.Context, op string) (*route, error) {
	t.markUsed()
	if r := t.route.Load(); r != nil {
		return r, nil
	}
	r, hasJoined, err := t.awaitRouteFetch(ctx, op)
	// The stream may have been created since that fetch began. A reader's fetch also does not create it for a writer.
	if hasJoined && errors.Is(err, ErrNotFound) {
		r, _, err = t.awaitRouteFetch(ctx, op)
	}
	return r, err
}

// getFreshRoute makes one attempt to fetch a route that reflects all changes which were complete before the call.
func (t *streamOrCache) getFreshRoute(ctx context.Context, op string) (*route, error) {
	r, hasJoined, err := t.awaitRouteFetch(ctx, op)
	if hasJoined && (err == nil || errors.Is(err, ErrNotFound)) {
		r, _, err = t.awaitRouteFetch(ctx, op)
	}
	return r, err
}

// awaitRouteFetch waits for the running fetch of the route, or for a new fetch if none is running. hasJoined reports
// that the fetch began before the call.
func (t *streamOrCache) awaitRouteFetch(ctx context.Context, op string) (r *route, hasJoined bool, err error) {
	earlier := t.routeFetch.runningCall()
	call := t.routeFetch.startOrJoin(t.client, t.fetchRoute)
	r, err = call.wait(ctx, t.client, op, t.scope.Stream)
	return r, call == earlier, err
}

// connForShard returns a connection to the broker that serves the shard.
func (t *streamOrCache) connForShard(ctx context.Context, op string, shard uint32) (*conn, error) {
	r, err := t.getRoute(ctx, op)
	if err == nil {
		r, err = t.routeWithShard(ctx, op, r, shard)
	}
	if err != nil {
		return nil, err
	}
	if shard >= r.shardCount {
		return nil, invalidf(op, t.scope.Stream, "shard %d does not exist; the shard count is %d", shard, r.shardCount)
	}
	return r.holderForShard(t.client, shard).broker.getConn(ctx)
}

// routeWithRetry is like streamOrCache.getRoute, but retries according to the retry policy.
func (c *Client) routeWithRetry(ctx context.Context, t *streamOrCache, op string) (*route, error) {
	if r := t.route.Load(); r != nil {
		t.markUsed()
		return r, nil
	}
	return retry(c, ctx, retryIdempotent, op, t.scope.Stream, func(ctx context.Context) (*route, error) {
		return t.getRoute(ctx, op)
	})
}

// freshRoute is like routeWithRetry, but bypasses the cache. Operations that must cover every shard
// use it, because the stream or cache may have been recreated with a different shard count.
func (c *Client) freshRoute(ctx context.Context, t *streamOrCache, op string) (*route, error) {
	t.markUsed()
	return retry(c, ctx, retryIdempotent, op, t.scope.Stream, func(ctx context.Context) (*route, error) {
		return t.getFreshRoute(ctx, op)
	})
}

// checkPositions returns ErrIncarnationChanged if the saved positions include a shard that the
// stream or cache does not have.
func (r *route) checkPositions(op, name string, positions map[uint32]Offset) error {
	for shard := range positions {
		if shard >= r.shardCount {
			return recreatedError(op, name, "the positions name shard %d, but the last shard is %d; "+
				"discard them and start again", shard, r.shardCount-1)
		}
	}
	return nil
}

// fetchRoute requests the shard count and the shard owners from the entry broker and caches the
// route. It must run through t.routeFetch.
func (t *streamOrCache) fetchRoute() (*route, error) {
	const op = "route"
	c, name := t.client, t.scope.Stream
	ctx, cancel := context.WithTimeout(c.ctx, c.config.RetryTimeout)
	defer cancel()
	conn, err := c.entry().getConn(ctx)
	if err != nil {
		return nil, err
	}
	invalidations := t.routeInvalidations.Load()
	knownShards := t.knownShardCount.Load()
	kind, shardsRequest := wire.ShardKindStream, wire.Message(&wire.StreamShards{
		Scope: t.scope, Create: t.createIfMissing.Load(), KnownShards: knownShards,
	})
	if t.isCache {
		kind, shardsRequest = wire.ShardKindCache, &wire.CacheShards{CacheScope: c.Cache(name).wireScope()}
	}
	ownersRequest := &wire.ShardOwners{TenantID: t.scope.TenantID, Namespace: t.scope.Namespace, Name: name, Kind: kind}
	m, owners, err := conn.queryRoute(ctx, op, shardsRequest, ownersRequest)
	r := &route{maxRecordBytes: conn.brokerFrameBytes - maxPublishHeaderBytes - len(t.concatenatedNames)}
	switch m := m.(type) {
	case nil:
		return nil, err
	case *wire.StreamShardsView:
		if m.Rejection.HasCode {
			return nil, brokerError(op, name, &m.Rejection)
		}
		r.shardCount, r.routing = m.Shards, m.Routing
		r.idShardCount = min(m.IDShards, m.Shards)
		r.maxSingleRecordBytes = int(m.MaxRecordBytes)
		r.requiresKeys = m.RequiresKeys
	case *wire.CacheShardsView:
		if m.Rejection.HasCode {
			return nil, brokerError(op, name, &m.Rejection)
		}
		r.shardCount = m.Shards
	}
	if r.shardCount == 0 {
		return nil, &Error{
			Op: op, Stream: name, Code: wire.CodeNotFound, Retry: RetryAfter,
			Message: "the " + kind.String() + " does not exist",
		}
	}
	if view, ok := owners.(*wire.ShardOwnersView); ok && len(view.Owners) == int(r.shardCount) {
		c.completeOwners(ctx, conn, ownersRequest, view.Owners)
		r.owners, r.holderByShard = view.Owners, c.assignPublishHolders(conn, view.Owners)
	}
	if !t.tryCacheRoute(r, knownShards) {
		return t.fetchRoute() // Each repeat requires a higher known shard count.
	}
	// Checking after the store also covers an invalidation that runs concurrently with it.
	if t.routeInvalidations.Load() != invalidations {
		t.route.Store(nil)
	}
	return r, nil
}

// assignPublishHolders returns the publishStreamHolder for each shard. An element is nil if the
// owner is the entry broker or has no valid address. A substitute for the entry broker changes no shard's holder.
func (c *Client) assignPublishHolders(entry *conn, owners []ShardOwner) []*publishStreamHolder {
	slots := make([]*publishStreamHolder, len(owners))
	seen := make(map[string]int)
	isSubstitute, original := entry.broker != c.entryBroker, c.entryBroker.liveConn()
	for _, o := range owners {
		if int(o.Shard) >= len(slots) || !isSubstitute && o.Addr == entry.remoteAddr || !isHostPort(o.Addr) {
			continue
		}
		if isSubstitute && original != nil && o.Addr == original.remoteAddr {
			slots[o.Shard] = c.entryBroker.holderForShard(o.Shard)
			continue
		}
		n := seen[o.Addr]
		seen[o.Addr]++
		if b := c.brokerAt(o.Addr); b != nil {
			b.advertisedNode.Store(new(nodeNameOf(wire.Broker{NodeID: o.NodeID})))
			slots[o.Shard] = b.publishHolders[n%len(b.publishHolders)]
			// The route lists the unreachable owner again, so it may have recovered.
			if n == 0 && b.unreachable.Load() && c.inCluster() {
				b.dialing.startOrJoin(c, b.dial)
			}
		}
	}
	return slots
}

// shardOf returns the shard for a record with the given key. keyed is false for a record without a
// key.
func (r *route) shardOf(key string, keyed bool) uint32 {
	return record.ShardOf(r.routing, unsafe.Slice(unsafe.StringData(key), len(key)), keyed, r.shardCount)
}

// holderForShard returns the publishStreamHolder, and thereby the broker, that serves a shard. That
// is the shard's owner, or the entry broker while the owner is unknown or unreachable.
func (r *route) holderForShard(c *Client, shard uint32) *publishStreamHolder {
	if int(shard) < len(r.holderByShard) {
		if s := r.holderByShard[shard]; s != nil && !s.broker.unreachable.Load() {
			return s
		}
	}
	return c.entry().holderForShard(shard)
}

// holderOrForwarder is holderForShard for a request that any broker can forward, so it bypasses an avoided owner.
func (r *route) holderOrForwarder(c *Client, shard uint32) *publishStreamHolder {
	if s := r.holderForShard(c, shard); !s.broker.isBypassed() {
		return s
	}
	return c.entry().holderForShard(shard)
}

// holderForShard returns the holder that the entry broker or its substitute b uses for a shard.
func (b *remoteBroker) holderForShard(shard uint32) *publishStreamHolder {
	return b.publishHolders[int(shard)%len(b.publishHolders)]
}
