package flx

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

const (
	// openEventStreamTimeout limits the wait for QUIC stream credit. A client allows 1,024 open
	// event streams at once.
	openEventStreamTimeout = 10 * time.Second
	// eventWriteBytes is the number of bytes that a subscription takes from its queue at a time.
	// Frames that are adjacent in memory are sent in one write of up to this size.
	eventWriteBytes = 256 << 10
)

// A subscription is a client's position in one shard, together with the event stream that carries
// the records. Its goroutine runs writeLoop, which drains the fanout queue.
type subscription struct {
	fanout.Subscription
	conn           *conn
	shard          *shard.Shard
	watch          *cache.Watch  // nil unless this is a cache watch
	clientStream   *clientStream // the stream on which the client subscribed
	eventStream    netio.PushStream
	refill         refillTask
	dequeuedFrames []*fanout.Frame // dequeued and not yet written
	reencodeBuffer []byte          // reused for frames that are encoded again
	frameLayout    wire.Flags      // the event frame layout that the client reads
	// supportsAttributes is true if the client supports record attributes.
	supportsAttributes bool
	skips              skipReporter

	// These fields are set before writeLoop starts; see zones.go.
	zone           string
	minStay        time.Duration     // on the leader
	redirect       *followerRedirect // if not nil, the subscription ends before its first record
	allowsFollower bool
	leaderEnd      record.Offset // a follower must have reached it
	isOnFollower   bool

	// authorizedEpoch is the session's permission epoch at the last permission check.
	// Server.reauthorizeLoop owns it.
	authorizedEpoch uint64
	cancel          atomic.Pointer[context.CancelCauseFunc] // stops writeLoop; the cause is a *rejection

	subscriberID uint64             // unique within the server
	registeredAt time.Duration      // set by the shard's loop, on its clock
	lastSnapshot subscriberSnapshot // owned by CheckSubscribers

	writerPhase        atomic.Uint32 // writerOpening, writerWaiting, ...; set by writeLoop
	writeCount         atomic.Uint64 // number of writes started, by writeLoop or TryWrite
	blockedWriteNumber atomic.Uint64 // value of writeCount when CheckSubscribers found a write blocked
}

// A subscribeHandler starts subscriptions and cache watches. It runs on the stream's reader goroutine.
type subscribeHandler struct {
	stream *clientStream

	mux *eventMux // carries inline events; nil until it is needed
}

// handleSubscribe serves a subscribe request. It registers the subscription, opens its event
// stream, sends the response and starts delivery.
func (h *subscribeHandler) handleSubscribe(m *wire.Subscribe) error {
	return h.trySubscribe(m, 1)
}

func (h *subscribeHandler) trySubscribe(m *wire.Subscribe, attempt int) error {
	st := h.stream
	server := st.conn.server
	s, rejected := st.router.resolve(&st.request.requiredPermissions, nil,
		[]byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream))
	if rejected == nil {
		rejected = checkIncarnation(s, m.Incarnation)
	}
	if rejected == nil {
		rejected = rejectionFor(st.session.AwaitShards(s, m.Shard+1))
	}
	if rejected == nil && m.Shard >= uint32(len(s.Shards())) {
		rejected = shardOutOfRangeRejection(s, m.Shard)
	}
	offsets := st.supportedFrameFlags.Has(wire.FlagEventOffsets)
	start := m.Start
	if rejected == nil && !offsets && start.Kind == record.StartOffset {
		rejected = rejectf(wire.CodeInvalidRequest, "a start offset requires a client that has negotiated event offsets")
	}
	var sh *shard.Shard
	allowsFollower := m.AllowsFollower && (start.Kind == record.StartOffset || m.Zone == wire.AnyZone)
	if rejected == nil && allowsFollower {
		sh = s.Shards()[m.Shard].Current()
	} else if rejected == nil {
		sh, rejected = st.router.requireLeader(s.Shards()[m.Shard])
	}
	var id uint64
	if rejected == nil {
		id, rejected = h.reserveID(m.SubscriptionID, m.HasSubscriptionID)
	}
	if rejected != nil {
		server.counters.subscribesRejected.Add(1)
		return st.outbox.rejectWith(rejected)
	}
	if start.Kind == record.StartOffset && start.Offset >= wire.LiveOffsetBias {
		// the client resumes at the live_offset that it received
		start.Offset -= wire.LiveOffsetBias
	}
	sub := &subscription{
		conn: st.conn, shard: sh, clientStream: st, authorizedEpoch: st.session.LastAuthorizedEpoch(),
	}
	sub.ID = id
	sub.Memory = st.memory
	sub.QueueFrames = server.service.Limits().SubscriberQueue
	if m.HasQueueCapacity {
		sub.QueueFrames = int(min(max(m.QueueCapacity, 1), fanout.MaxQueueFrames))
	}
	sub.Policy = s.Settings().OnSlow
	sub.EndOnDrop = s.Config.Durable && offsets && st.features.Has(wire.FeatureSubscriptionLagged)
	// Incarnations make it safe to resubscribe even to an in-memory stream.
	sub.EndOnTrailingGap = offsets && st.features.Has(wire.FeatureSubscriptionLagged) &&
		st.features.Has(wire.FeatureIncarnations)
	sub.skips.supportsCounts = offsets && st.supportedFrameFlags.Has(wire.FlagEventSkipped)
	sub.skips.supportsEmptyFrames = sub.skips.supportsCounts && st.features.Has(wire.FeatureIncarnations)
	sub.refill.sub = sub
	sub.enableDirectWrites()
	const exact = wire.FlagEventPublisher | wire.FlagEventTimestamps
	sub.frameLayout = wire.FlagEventBatchShared | st.supportedFrameFlags&(wire.FlagEventOffsets|exact)
	sub.supportsAttributes = st.features.Has(wire.FeatureRecordAttributes)
	sub.KeepsCompressed = sub.supportsAttributes && st.features.Has(wire.FeatureCompression)
	sub.OneBatchPerFrame = sub.frameLayout&exact != 0
	sub.CompactedBefore = m.CompactedBefore

	if offsets && st.features.Has(wire.FeatureShardMoved) && len(m.Zone) <= shard.MaxZoneBytes {
		sub.zone = m.Zone
		sub.minStay = time.Duration(m.StayMillis) * time.Millisecond
		sub.allowsFollower = allowsFollower
	}
	if sub.allowsFollower {
		sub.awaitFollower(start)
	} else if sub.minStay == 0 {
		sub.redirect = sub.findFollower()
	}

	from, tail, err := sub.register(start)
	err = sub.confirmRejection(err)
	if err == nil {
		err = sub.open()
	}
	if err != nil {
		h.releaseID(id)
		if errors.Is(err, model.ErrNotLeader) && attempt < maxRegisterAttempts && !allowsFollower {
			return h.trySubscribe(m, attempt+1)
		}
		server.counters.subscribesRejected.Add(1)
		return h.replyFailure(err, s)
	}
	server.counters.subscribesAccepted.Add(1)
	response := &wire.Subscribed{SubscriptionID: id}
	if offsets {
		response.StartOffset, response.HasStartOffset = from, true
		response.LiveOffset, response.HasLiveOffset = wire.LiveOffsetBias+tail, true
	}
	if st.features.Has(wire.FeatureIncarnations) {
		response.Incarnation = s.Incarnation()
		response.Shards = s.ShardCount()
		response.CompactedBefore = sub.CompactedBefore
	}
	if m.HasQueueCapacity {
		response.QueueCapacity, response.HasQueueCapacity = uint64(sub.QueueFrames), true
	}
	// The response must precede the events, which may share its stream. The subscription outlives
	// the requesting stream, so it starts even if the response fails.
	err = st.outbox.reply(response)
	st.session.Retain()
	st.conn.goroutines.Go(sub.writeLoop)
	return err
}

// reserveID charges a subscription or watch to the limits of its tenant and connection, and returns
// its ID.
func (h *subscribeHandler) reserveID(requestedID uint64, hasID bool) (uint64, *rejection) {
	st := h.stream
	if rejected := st.checkMemoryShare(subscriptionBytes); rejected != nil {
		return 0, rejected
	}
	if err := st.session.Account.AcquireSubscription(); err != nil {
		return 0, rejectionFor(err)
	}
	id, err := st.conn.reserveSubscription(requestedID, hasID, st.session.Account)
	if err != nil {
		st.session.Account.ReleaseSubscription()
	}
	switch {
	case errors.Is(err, errSubscriptionLimit):
		return 0, &rejection{code: wire.CodeLimitExceeded, message: fmt.Sprintf(
			"%v: at most %d; close some or use another connection, or raise max_subscriptions_per_conn",
			err, st.conn.server.service.Limits().Subscriptions)}
	case err != nil:
		return 0, &rejection{code: wire.CodeInvalidRequest, message: fmt.Sprintf("%v: %d", err, requestedID)}
	}
	st.memory.Add(flow.MemoryConnections, subscriptionBytes)
	return id, nil
}

// releaseID reverses reserveID. Any goroutine may call it.
func (h *subscribeHandler) releaseID(id uint64) {
	h.stream.memory.Add(flow.MemoryConnections, -subscriptionBytes)
	h.stream.conn.releaseSubscription(id)
}

// register adds the subscription to its shard, and returns its start offset and the shard's tail.
// No records are queued until open is called.
func (sub *subscription) register(start record.Start) (from, tail record.Offset, err error) {
	ctx := sub.conn.transport.Context()
	done := make(chan struct{})
	postErr := sub.conn.postToCore(sub.shard.Owner(), core.Func(func(l *core.Loop) {
		err = model.ErrNotLeader
		if sub.shard.ServedLocally() {
			from, tail, err = sub.shard.Topic().Subscribe(l, &sub.Subscription, start)
		} else if sub.allowsFollower {
			from, tail, err = sub.subscribeOnFollower(l, start)
		}
		sub.registeredAt = l.Now()
		close(done)
	}))
	if postErr != nil {
		return 0, 0, postErr
	}
	// The loop responds within one pass. Waiting unconditionally keeps register and unregister in
	// order.
	<-done
	if err == nil && ctx.Err() != nil {
		sub.unregister()
		err = context.Cause(ctx)
	}
	return from, tail, err
}

// open adds the subscription to the server's registry, opens its event stream and starts delivery.
// It unregisters the subscription on failure.
func (sub *subscription) open() error {
	sub.conn.server.subscribers.add(sub)
	ctx, cancel := context.WithTimeout(sub.conn.transport.Context(), openEventStreamTimeout)
	defer cancel()
	events, err := sub.clientStream.subscribeHandler.openEventStream(ctx, sub.ID)
	if err == nil {
		sub.eventStream = events
		if sub.watch == nil && sub.redirect == nil {
			err = sub.conn.postToCore(sub.shard.Owner(), core.Func(func(l *core.Loop) {
				sub.shard.Topic().Start(l, &sub.Subscription)
			}))
		}
	}
	if err != nil {
		sub.conn.server.subscribers.remove(sub)
		sub.unregister()
	}
	return err
}

// unregister removes the subscription from its shard and waits for the removal. It is safe to call
// after the shard has ended the subscription.
func (sub *subscription) unregister() {
	done := make(chan struct{})
	err := sub.conn.postToCore(sub.shard.Owner(), core.Func(func(l *core.Loop) {
		if sub.watch != nil {
			cache.StopWatch(l, sub.shard, sub.watch)
		} else {
			sub.shard.Topic().Unsubscribe(l, &sub.Subscription)
		}
		close(done)
	}))
	if err == nil {
		<-done
	}
}

// replyFailure responds to a subscribe or cache_watch request that failed with err.
func (h *subscribeHandler) replyFailure(err error, s *shard.Stream) error {
	st := h.stream
	var cursor *fanout.CursorError
	switch {
	case errors.As(err, &cursor):
		return st.outbox.reply(&wire.SubscribeCursorError{Reason: cursor.Reason, RequestedOffset: cursor.Requested,
			AvailableOffset: cursor.Available})
	case errors.Is(err, fanout.ErrDeleted):
		rejected := notFoundRejection(s.Config.Kind.Noun(), s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		return st.outbox.reject(rejected.code, rejected.message)
	case errors.Is(err, model.ErrNotLeader):
		return st.outbox.reject(wire.CodeNotLeader, err.Error())
	case errors.Is(err, fanout.ErrTooManySubscriptions):
		return st.outbox.reject(wire.CodeLimitExceeded, err.Error())
	case errors.Is(err, cache.ErrLogFailed):
		return st.outbox.rejectWith(&rejection{code: wire.CodeStorage, retryOverride: wire.RetryRetry, message: err.Error()})
	case errors.Is(err, cache.ErrPossiblyStale):
		return st.outbox.rejectWith(&rejection{code: wire.CodeStorage, retryOverride: wire.RetryFatal, message: err.Error()})
	case errors.Is(err, cache.ErrTooManyKeys):
		return st.outbox.reject(wire.CodeLimitExceeded, err.Error())
	case errors.Is(err, context.DeadlineExceeded):
		return st.outbox.reject(wire.CodeLimitExceeded,
			fmt.Sprintf("could not open an event stream within %s: the client's stream limit is reached",
				openEventStreamTimeout))
	}
	return err // the connection is going away
}

// writeLoop is the subscription's goroutine. It copies frames from the queue to the event stream
// until either ends, and then releases the subscription.
func (sub *subscription) writeLoop() {
	// ctx ends when the client stops the stream, disconnects or loses its permission.
	ctx, stop := context.WithCancelCause(sub.eventStream.Context())
	defer stop(nil)
	sub.cancel.Store(&stop)
	sub.redirectWhenPossible(ctx, stop)
	finished, err := false, error(nil)
	sub.writerPhase.Store(writerWaiting)
	if sub.watch != nil {
		finished, err = sub.writeInitialEvents(ctx)
	}
	for err == nil && !finished {
		if sub.Wait(ctx) != nil || ctx.Err() != nil {
			break
		}
		sub.dequeuedFrames = sub.TakeFrames(sub.dequeuedFrames[:0], eventWriteBytes)
		if sub.NeedsRefill() && sub.conn.postToCore(sub.shard.Owner(), &sub.refill) != nil {
			break
		}
		err = sub.writeFrames(ctx)
		if err != nil {
			break
		}
		if reason, ended := sub.Finished(); ended {
			// waiting for a new leader must not count as a stall
			sub.writerPhase.Store(writerClosing)
			sub.finish(reason)
			finished = true
		}
	}
	if cause, ok := context.Cause(ctx).(*rejection); ok && !finished {
		sub.close(sub.clientStream.toWireError(cause))
		finished = true
	}
	if redirect, ok := context.Cause(ctx).(*followerRedirect); ok && !finished {
		sub.close(&redirect.ShardMoved)
		finished = true
	}
	sub.writerPhase.Store(writerClosing)
	fanout.ReleaseAll(sub.dequeuedFrames)
	sub.unregister()
	sub.conn.server.subscribers.remove(sub)
	if !finished {
		sub.eventStream.CancelWrite()
	}
	sub.clientStream.recordEndedReader(sub.shard.Stream(), "")
	sub.clientStream.subscribeHandler.releaseID(sub.ID)
	sub.clientStream.session.Release()
}

// writeFrames writes and releases the dequeued frames. It combines frames that are adjacent in
// memory into one write.
func (sub *subscription) writeFrames(ctx context.Context) error {
	frames := sub.dequeuedFrames
	for len(frames) > 0 {
		sendable := sub.skips.sendable(frames)
		if len(sendable) == 0 {
			sub.skips.withhold(frames[0])
			fanout.ReleaseAll(frames[:1])
			frames = frames[1:]
			continue
		}
		var n int
		var err error
		if stored := sub.countPassthroughFrames(sendable); stored > 0 {
			var b []byte
			b, n = fanout.Coalesce(frames[:stored])
			err = sub.write(b)
		} else {
			n, err = sub.writeReencoded(ctx, sendable)
		}
		if err != nil {
			sub.dequeuedFrames = frames
			return err
		}
		for _, f := range frames[:n] {
			sub.conn.server.countDelivered(sub.conn.core, f)
		}
		fanout.ReleaseAll(frames[:n])
		frames = frames[n:]
	}
	sub.dequeuedFrames = sub.dequeuedFrames[:0]
	return nil
}

// write writes encoded frames to the event stream.
func (sub *subscription) write(b []byte) error {
	sub.beginWrite()
	defer sub.endWrite()
	// A wait for the delivery quota counts as a write that the client blocks.
	sub.clientStream.session.AwaitDeliveryQuota(sub.eventStream.Context(), len(b))
	_, err := sub.eventStream.Write(b)
	return err
}

// countPassthroughFrames returns how many leading frames can be sent as they are stored, without
// encoding them again.
func (sub *subscription) countPassthroughFrames(frames []*fanout.Frame) int {
	if sub.frameLayout != wire.EventsHeadFlags {
		return 0
	}
	for i, f := range frames {
		switch {
		case sub.KeepsCompressed && f.HasCompressedCopy(),
			!sub.supportsAttributes && f.HasAttributes(),
			sub.skips.countFor(f) != f.RemovedBefore():
			return i
		}
	}
	return len(frames)
}

// finish closes the event stream, with a final message for reason if the client supports one.
func (sub *subscription) finish(reason fanout.EndReason) {
	if sub.isOnFollower && sub.shard.Stream().Deleted() {
		reason = fanout.Deleted
	}
	switch {
	case sub.isOnFollower && (reason == fanout.LeaderMoved || reason == fanout.Failed):
		sub.close(new(sub.movedToLeader()))
	case reason == fanout.LeaderMoved:
		sub.finishAfterLeaderMoved()
	case sub.watch != nil:
		sub.finishWatch(reason)
	case reason == fanout.Deleted && sub.clientStream.features.Has(wire.FeatureStreamDeleted):
		sub.close(&wire.StreamDeleted{SubscriptionID: sub.ID})
	case reason == fanout.Lagged:
		sub.close(&wire.SubscriptionLagged{SubscriptionID: sub.ID, ResumeFrom: sub.resumeOffset()})
	case reason == fanout.Failed:
		sub.close(sub.clientStream.toWireError(logReadRejection(sub.Err())))
	default:
		sub.close(nil)
	}
}

// close writes finalMessage, unless it is nil, and closes the event stream.
func (sub *subscription) close(finalMessage wire.Message) {
	sub.beginWrite()
	cause, isError := finalMessage.(*wire.Error)
	inline, isInline := sub.eventStream.(*inlineEventStream)
	if isError && cause.HasCode && isInline && sub.watch == nil && sub.clientStream.features.Has(wire.FeaturePatterns) {
		inline.closeWithCause(*cause)
		return
	}
	if finalMessage != nil {
		sub.eventStream.Write(wire.AppendMessage(nil, finalMessage))
	}
	sub.eventStream.Close()
}

// A refillTask makes the shard's loop read more of the log for a subscription that is catching up.
// At most one is in flight per subscription, because NeedsRefill reports each pause only once.
type refillTask struct{ sub *subscription }

func (t *refillTask) Run(l *core.Loop) {
	t.sub.shard.Topic().Refill(l, &t.sub.Subscription)
}
