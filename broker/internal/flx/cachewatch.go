package flx

import (
	"cmp"
	"context"
	"errors"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio/wire"
)

// This file serves cache watches. A watch is a subscription whose queue receives the changes of a
// key or a key prefix.

// watchQueueFrames is the capacity of a watcher's queue. It is the maximum, because every changed
// key takes a frame of its own.
const watchQueueFrames = fanout.MaxQueueFrames

// handleWatch serves a cache_watch request. It registers the watch, opens its event stream, sends
// the response and starts delivery.
func (h *subscribeHandler) handleWatch(m *wire.CacheWatch) error {
	return h.tryWatch(m, 1)
}

func (h *subscribeHandler) tryWatch(m *wire.CacheWatch, attempt int) error {
	st := h.stream
	server := st.conn.server
	sh, rejected := h.routeWatch(m)
	if rejected == nil {
		sh, rejected = st.router.requireLeader(sh)
	}
	var id uint64
	if rejected == nil {
		id, rejected = h.reserveID(m.SubscriptionID, m.HasSubscriptionID)
	}
	if rejected != nil {
		server.counters.subscribesRejected.Add(1)
		return st.outbox.rejectWith(rejected)
	}
	sub := &subscription{
		conn: st.conn, shard: sh, clientStream: st, frameLayout: wire.EventsHeadFlags,
		authorizedEpoch: st.session.LastAuthorizedEpoch(),
	}
	sub.ID, sub.QueueFrames = id, watchQueueFrames
	sub.Memory = st.memory
	sub.watch = &cache.Watch{Queue: &sub.Subscription, Key: m.Key, FromVersion: m.FromOffset,
		HasFromVersion: m.HasFromOffset, SendCurrentValues: m.Retained,
		Encoder: cacheEventEncoder{useBinaryFrames: st.features.Has(wire.FeatureBinaryCacheEvents)}}
	if m.HasPrefix {
		sub.watch.Key, sub.watch.IsPrefix = m.Prefix, true
	}
	err := sub.startWatch()
	if err == nil {
		err = sub.open()
	}
	if err != nil {
		h.releaseID(id)
		if errors.Is(err, model.ErrNotLeader) && attempt < maxRegisterAttempts {
			return h.tryWatch(m, attempt+1)
		}
		server.counters.subscribesRejected.Add(1)
		return h.replyFailure(err, sh.Stream())
	}
	server.counters.subscribesAccepted.Add(1)
	response := &wire.CacheWatchStarted{SubscriptionID: id, ResumeOffset: sub.watch.VersionBase + sub.watch.FirstLiveOffset,
		Resnapshot: sub.watch.HistoryTrimmed, RetainedCount: sub.watch.InitialValueCount, HasRetainedCount: m.Retained}
	if st.features.Has(wire.FeatureIncarnations) {
		response.Shards = sh.Stream().ShardCount()
	}
	if sub.watch.HasFromVersion {
		// the client resumes here if it has received no change
		response.ResumeOffset = m.FromOffset
	}
	err = st.outbox.reply(response) // must precede the events
	st.session.Retain()
	st.conn.goroutines.Go(sub.writeLoop)
	return err
}

// routeWatch validates and authorizes a cache_watch request, and returns its shard.
func (h *subscribeHandler) routeWatch(m *wire.CacheWatch) (*shard.Shard, *rejection) {
	switch {
	case m.HasKey == m.HasPrefix:
		return nil, invalidRequest(
			"cache_watch needs exactly one of key and prefix; use the prefix \"\" to watch all keys")
	case m.Retained && m.HasFromOffset:
		return nil, invalidRequest("cache_watch cannot combine retained (start with the current values) and " +
			"from_offset (replay the changes since an offset)")
	case max(len(m.Key), len(m.Prefix)) > shard.MaxKeyBytes:
		return nil, invalidRequest("the key or prefix has %d bytes; the limit is %d", max(len(m.Key), len(m.Prefix)),
			shard.MaxKeyBytes)
	}
	key, isPrefix := m.Key, m.HasPrefix
	if isPrefix {
		key = m.Prefix
	}
	s, rejected := h.stream.router.resolve(&h.stream.request.requiredPermissions, service.KeySubresource(key, isPrefix),
		[]byte(m.TenantID), []byte(m.Namespace), []byte(m.Cache))
	switch {
	case rejected != nil:
		return nil, rejected
	case m.HasKey:
		return s.ShardFor([]byte(m.Key), true), nil
	case !m.HasShard && len(s.Shards()) > 1:
		return nil, invalidRequest("cache %s has %d shards, so a prefix watch must name its shard; "+
			"watch every shard to see all keys", m.Cache, len(s.Shards()))
	case m.Shard >= uint32(len(s.Shards())):
		return nil, invalidRequest("shard %d is out of range: cache %s has %d shards", m.Shard, m.Cache, len(s.Shards()))
	}
	return s.Shards()[m.Shard], nil
}

// A watchStartResult is a channel that receives the result of cache.StartWatch.
type watchStartResult chan error

func (w watchStartResult) OnWatching(_ *core.Loop, err error) { w <- err }

// startWatch registers the watch with its shard, and blocks until the shard has determined the
// initial events or the connection ends.
func (sub *subscription) startWatch() error {
	ctx, done := sub.conn.transport.Context(), make(watchStartResult, 1)
	sub.watch.Done = done
	err := sub.conn.postToCore(sub.shard.Owner(), core.Func(func(l *core.Loop) {
		sub.registeredAt = l.Now()
		cache.StartWatch(l, sub.shard, sub.watch)
	}))
	if err != nil {
		return err
	}
	select {
	case err = <-done:
	case <-ctx.Done():
		err = context.Cause(ctx)
		sub.unregister()
	}
	return err
}

// writeInitialEvents writes the retained values or the history that precede a watch's live changes.
// finished reports that reading them failed and that the event stream has been closed.
func (sub *subscription) writeInitialEvents(ctx context.Context) (finished bool, err error) {
	failed := sub.watch.WriteInitialEventsOffCore(ctx, func(events []byte) error {
		err = ctx.Err()
		if err != nil {
			return err
		}
		sub.beginWrite()
		_, err = sub.eventStream.Write(events)
		sub.endWrite()
		return err
	})
	if failed == nil || err != nil || ctx.Err() != nil {
		return false, cmp.Or(err, ctx.Err())
	}
	switch cursor, isTrimmed := errors.AsType[*fanout.CursorError](failed); {
	case isTrimmed:
		// The history is gone. A watch that resumes at this offset starts with the current values.
		sub.close(&wire.CacheWatchLagged{ResumeFrom: sub.watch.VersionBase + cursor.Requested})
	case errors.Is(failed, fanout.ErrDeleted):
		sub.finishWatch(fanout.Deleted)
	case errors.Is(failed, model.ErrNotLeader):
		sub.finishWatch(fanout.LeaderMoved)
	default:
		sub.close(sub.clientStream.toWireError(logReadRejection(failed)))
	}
	return true, nil
}

// finishWatch closes the event stream of a watch, with a final message that depends on reason.
func (sub *subscription) finishWatch(reason fanout.EndReason) {
	switch c := &sub.shard.Stream().Config; reason {
	case fanout.Lagged:
		sub.close(&wire.CacheWatchLagged{ResumeFrom: sub.watch.VersionBase + sub.Stats().Next})
	case fanout.Deleted:
		sub.close(sub.clientStream.toWireError(notFoundRejection("cache", c.Tenant, c.Namespace, c.Name)))
	default:
		sub.close(nil)
	}
}
