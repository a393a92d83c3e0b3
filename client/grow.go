package client

import (
	"context"
	"slices"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// shardCountInterval is how often the client requests the shard count of each stream to which it has a
// subscription for all shards.
const shardCountInterval = time.Second

// layoutCheckInterval is how often a publish checks whether the frames of an earlier shard count have
// completed.
const layoutCheckInterval = 2 * time.Millisecond

// GrowStream raises the shard count of a stream in the client's namespace to shards, and blocks until
// the broker responds or the context ends. It succeeds if the stream already has that count.
//
// Records stay in their shards, and most keys map to a different shard afterwards. Only a
// key-ordered consumer group keeps the order of such a key across the change. Running publishers,
// subscriptions and consumers start to use the added shards without an error.
//
// The error is ErrInvalid if the stream has more shards, is compacted, or has keyed state from
// [Client.PublishEvent]. A stream that has grown cannot be compacted later. Other errors are as for CreateStream.
func (c *Client) GrowStream(ctx context.Context, stream string, shards uint32) error {
	request := &wire.StreamGrow{Scope: c.wireScope(stream), Shards: shards}
	err := c.sendStreamChange(ctx, retryRepeatable, "grow", stream, request)
	if err == nil {
		c.getStreamState(c.config.namespace, stream).observeShardCount(shards)
	}
	return err
}

// observeShardCount records that a broker has reported count shards, and discards a cached route
// that has fewer.
func (t *streamOrCache) observeShardCount(count uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if count > t.knownShardCount.Load() {
		t.knownShardCount.Store(count)
	}
	if r := t.route.Load(); r != nil && r.shardCount < count {
		t.route.CompareAndSwap(r, nil)
	}
}

// tryCacheRoute caches r and returns true, unless the client has learned of more shards while it fetched r.
// knownBefore is the count that it knew at the start. A route may have fewer if the stream was recreated.
func (t *streamOrCache) tryCacheRoute(r *route, knownBefore uint32) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.knownShardCount.Load() > max(knownBefore, r.shardCount) {
		return false
	}
	t.knownShardCount.Store(r.shardCount)
	t.route.Store(r)
	return true
}

// routeWithShard returns r if it has the given shard. Otherwise the shard may have been added since r
// was fetched, so it fetches the route again. That route may still lack the shard.
func (t *streamOrCache) routeWithShard(ctx context.Context, op string, r *route, shard uint32) (*route, error) {
	if shard < r.shardCount || t.isCache {
		return r, nil
	}
	t.observeShardCount(shard + 1)
	return t.client.freshRoute(ctx, t, op)
}

// recordQueuedShardCount records that a frame with keys was routed by count shards. The caller must hold
// the lock of the frame's queue.
func (t *streamOrCache) recordQueuedShardCount(count uint32) {
	for {
		lowest := t.lowestQueuedShardCount.Load()
		if lowest != 0 && lowest <= count || t.lowestQueuedShardCount.CompareAndSwap(lowest, count) {
			return
		}
	}
}

// awaitEarlierLayouts blocks until no queued frame with keys was routed by fewer than count shards.
// A record in the new shard of a key is therefore stored after the client's records in the old shard,
// even if these are resent.
func (t *streamOrCache) awaitEarlierLayouts(ctx context.Context, count uint32) error {
	if lowest := t.lowestQueuedShardCount.Load(); lowest == 0 || lowest >= count {
		return nil
	}
	for !t.tryRaiseQueuedShardCount(count) {
		if err := t.client.sleep(ctx, "publish", t.scope.Stream, layoutCheckInterval); err != nil {
			return err
		}
	}
	return nil
}

// tryRaiseQueuedShardCount sets lowestQueuedShardCount to count and returns true, unless a queued frame
// with keys has a lower count. It holds the locks of all queues that can have such a frame.
func (t *streamOrCache) tryRaiseQueuedShardCount(count uint32) bool {
	isEarlier := func(f *publishFrame) bool { return f.hasAttributes && f.shardCount < count }
	for _, q := range t.shardQueues(count) {
		q.mu.Lock()
		defer q.mu.Unlock()
		if slices.ContainsFunc(q.frames, isEarlier) {
			return false
		}
	}
	t.lowestQueuedShardCount.Store(count)
	return true
}

// shardCountLoop extends the subscriptions for all shards to the shards that are added to their
// streams. It runs until the client closes.
func (c *Client) shardCountLoop() {
	for c.sleep(c.ctx, "", "", shardCountInterval) == nil {
		byStream := make(map[*streamOrCache][]*Subscription)
		c.mu.Lock()
		for s := range c.subscriptions {
			if s.followedShards.Load() > 0 {
				byStream[s.target] = append(byStream[s.target], s)
			}
		}
		c.mu.Unlock()
		for t, subscriptions := range byStream {
			count := t.fetchShardCount()
			t.observeShardCount(count)
			for _, s := range subscriptions {
				s.addShards(count)
			}
		}
	}
}

// fetchShardCount requests the stream's shard count from the entry broker. It returns 0 after a
// failure, because its caller repeats the request anyway.
func (t *streamOrCache) fetchShardCount() uint32 {
	ctx, cancel := context.WithTimeout(t.client.ctx, routeRefreshInterval)
	defer cancel()
	m, _ := t.client.entry().query(ctx, "route", t.scope.Stream, &wire.StreamShards{Scope: t.scope})
	if view, ok := m.(*wire.StreamShardsView); ok {
		return view.Shards
	}
	return 0
}

// addShards subscribes to the shards below count that s does not have yet, each from its first
// record. It does not block. Only shardCountLoop calls it.
func (s *Subscription) addShards(count uint32) {
	for i := s.followedShards.Load(); i < count; i++ {
		x := &shardSubscription{
			sub: s, index: int(i), shard: i, incarnation: s.incarnation, addedLater: true,
			start: record.Start{Kind: record.StartEarliest},
		}
		x.resumeInBackground(nil)
		s.followedShards.Store(i + 1)
	}
}

// An addedShard notifies the reader of a subscription that a shard has joined it.
type addedShard struct {
	shard       *shardSubscription
	startOffset Offset
}

// firstOffsetAlignment divides the offset of every shard's first record; see Offset.
const firstOffsetAlignment Offset = 1 << 32

// newAddedShardBatch returns the batch that announces an added shard, whose oldest retained record is at start.
// The earlier records were published and deleted during the subscription, so they are a gap.
func newAddedShardBatch(x *shardSubscription, start Offset) *eventBatch {
	first := start - start%firstOffsetAlignment
	batch := &eventBatch{added: &addedShard{x, first}}
	if first < start {
		batch.frames = []eventFrame{{shardIndex: x.index, gapFrom: first, gapTo: start}}
	}
	return batch
}

// registerShard makes an added shard known to the reading goroutine, before any of its records.
func (s *Subscription) registerShard(added *addedShard) {
	index := added.shard.index
	for len(s.shards) <= index {
		s.shards = append(s.shards, nil)
		s.positions = append(s.positions, 0)
	}
	s.shards[index] = added.shard
	s.positions[index] = added.startOffset
	if s.committer != nil {
		s.committer.addShard(index, added.shard.shard, added.startOffset)
	}
}
