package flx

import (
	"cmp"
	"context"
	"encoding/base64"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/poison"
	"felix/core/silence"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file serves cache requests, counter requests and state_get. A stream may have many of them
// in flight. Each is executed on arrival and gets its response on completion, so it can overtake an
// earlier request that waits for the disk.
//
//	stream's reader     authorizes, validates and routes; the requests of one read are posted together
//	shard's loop        executes the request
//	connection's loop   encodes the response, which is written at the end of the pass
//	a goroutine         for a value above maxOnLoopValueBytes: reserves memory, resubmits and encodes
//
// A rejected request gets an error with a code, and the stream stays open. These requests are
// exempt from Limits.RequestsPerSecond, because a client sends all its cache traffic over one
// connection.

// maxOnLoopValueBytes is the largest value that an event loop copies and encodes itself.
const maxOnLoopValueBytes = service.MaxOnLoopValueBytes

// maxUnchargedKeyBytes is the longest key whose memory is not charged to the ingress budget.
// Limits.PendingRequests bounds the total size of such keys. A request with a longer key retains
// the chunk that it was read into, and that chunk is charged.
const maxUnchargedKeyBytes = 512

// A cacheRequest is an in-flight request for a cache, a counter or keyed state. It belongs to the
// goroutine or event loop that is currently processing it. It is pooled, and is released once its
// response is encoded and the shard has responded. After a timeout, the shard responds last.
type cacheRequest struct {
	service.CacheOperation
	stream                *clientStream
	request               wire.Message // the response repeats its names and key
	requestID             uint64
	hasRequestID          bool
	isBinary              bool        // the request is a cache frame, so Value aliases chunk
	chunk                 *flow.Chunk // retained for a value or a long key; otherwise nil
	rejection             *rejection
	omitValueFromResponse bool // the client may delete the value but not read it

	// The connection's loop owns these fields.
	resubmitInFlight bool // resubmit has sent the request, and the shard has not responded yet
	// fetchLargeValue has stopped waiting, so the shard's response releases the request
	fetchAbandoned bool

	next  *cacheRequest // the next request from the same read
	guard poison.Guard
}

// An idempotentMessage is a write request that can carry a producer ID and a sequence number, which
// the shard uses to discard duplicates.
type idempotentMessage interface {
	Idempotency() *wire.IdempotencyKey
}

// cacheHandler.handle finds these writes with a type assertion. If one of them lost the method, the
// assertion would fail silently and a retried write could be applied twice.
var (
	_ idempotentMessage = (*wire.CachePut)(nil)
	_ idempotentMessage = (*wire.CachePutIf)(nil)
	_ idempotentMessage = (*wire.CacheDelete)(nil)
	_ idempotentMessage = (*wire.CacheDeleteIf)(nil)
	_ idempotentMessage = (*wire.CounterAdd)(nil)
	_ idempotentMessage = (*wire.CounterDelete)(nil)
)

// A cacheHandler serves requests for caches, counters and keyed state.
type cacheHandler struct {
	stream *clientStream
}

// handleFrame serves a binary cache request. body is part of c, and so is the value of a put.
func (h *cacheHandler) handleFrame(c *flow.Chunk, body []byte) error {
	st := h.stream
	if st.send == nil {
		return errEndStream
	}
	m, id, err := wire.ParseCacheRequest(body)
	st.request.id = id
	if err != nil {
		return st.messageHandler.rejectMalformed(err)
	}
	st.request.requiredPermissions = requestRequirements[m.MessageType()]
	h.handle(c, m, wire.FrameCache, nil)
	return nil
}

// handle validates and routes a cache request that was read into c as a frame of the given kind, and
// queues it in the outbox. If authorized is not nil, it is the request's cache, and handle does not block.
func (h *cacheHandler) handle(c *flow.Chunk, m wire.Message, kind wire.FrameKind, authorized *shard.Stream) {
	st := h.stream
	req, _ := st.conn.server.cacheRequestPool.Get().(*cacheRequest)
	if req == nil {
		req = new(cacheRequest)
	}
	poison.Acquire(req, &req.guard)
	poison.CheckFilled(req.Result[:cap(req.Result)], "the result of a cache request")
	req.stream, req.request, req.hasRequestID = st, m, true
	req.isBinary = kind == wire.FrameCache
	req.MaxResultBytes = maxOnLoopValueBytes
	req.CallerIdentity = st.session.EncodedIdentity()
	var key *wire.CacheKey
	var ttl uint64
	var expires bool
	switch m := m.(type) {
	case *wire.CacheGet:
		req.Op, key, req.requestID, req.hasRequestID = cache.GetValue, &m.CacheKey, m.RequestID, m.HasRequestID
	case *wire.CacheDelete:
		req.Op, key, req.requestID, req.hasRequestID = cache.DeleteValue, &m.CacheKey, m.RequestID, m.HasRequestID
	case *wire.CachePut:
		req.Op, key, req.requestID, req.hasRequestID = cache.PutValue, &m.CacheKey, m.RequestID, m.HasRequestID
		req.Value, ttl, expires = m.Value, m.TTLMillis, m.HasTTL
	case *wire.CachePutIf:
		req.Op, key, req.requestID = cache.PutValue, &m.CacheKey, m.RequestID
		req.Condition, req.Version = cache.IfVersion, m.Version
		req.Value, ttl, expires = m.Value, m.TTLMillis, m.HasTTL
		if m.IfAbsent {
			req.Condition = cache.IfAbsent
		}
	case *wire.CacheDeleteIf:
		req.Op, key, req.requestID = cache.DeleteValue, &m.CacheKey, m.RequestID
		req.Condition, req.Version = cache.IfVersion, m.Version
	case *wire.CounterGet:
		req.Op, key, req.requestID = cache.GetCounter, &m.CacheKey, m.RequestID
	case *wire.CounterAdd:
		req.Op, key, req.requestID, req.Delta = cache.AddCounter, &m.CacheKey, m.RequestID, m.Delta
		ttl, expires = m.TTLMillis, m.HasTTL
	case *wire.CounterDelete:
		req.Op, key, req.requestID = cache.DeleteCounter, &m.CacheKey, m.RequestID
	case *wire.CounterList:
		key = &wire.CacheKey{CacheScope: m.CacheScope, Key: m.Prefix}
		req.Op, req.requestID, req.Cursor = cache.ListCounters, m.RequestID, m.Cursor
	case *wire.StateGet:
		req.Op, req.requestID = cache.GetValue, m.RequestID
		key = &wire.CacheKey{Key: string(stateKey(m.EntityKey, m.Key))}
	}
	if m, ok := m.(idempotentMessage); ok && st.features.Has(wire.FeatureIdempotentWrites) {
		id := m.Idempotency()
		req.Idempotent, req.ProducerID, req.Sequence = id.HasSequence, id.ProducerID, id.Sequence
	}
	req.Key = []byte(key.Key)
	req.TTL = time.Duration(ttl) * time.Millisecond
	const maxTTLMillis = uint64(cache.MaxTTL / time.Millisecond)
	if expires && (ttl == 0 || ttl > maxTTLMillis) {
		req.rejection = invalidRequest("ttl_ms is %d; it must be 1 to %d, or omitted for a value that does not expire",
			ttl, maxTTLMillis)
	} else {
		req.rejection = req.route(key, authorized)
	}
	if req.rejection == nil && (len(req.Value) > 0 || len(req.Key) > maxUnchargedKeyBytes) {
		req.chunk = c
		c.Retain()
	}
	st.pendingRequests.addRequest()
	if st.outbox.lastCacheRequest == nil {
		st.outbox.firstCacheRequest = req
	} else {
		st.outbox.lastCacheRequest.next = req
	}
	st.outbox.lastCacheRequest = req
}

// route validates and authorizes the request, and sets req.Shard. It returns nil on success.
func (req *cacheRequest) route(key *wire.CacheKey, authorized *shard.Stream) *rejection {
	st := req.stream
	if st.draining.Load() {
		return errDraining
	}
	namesBytes := len(key.TenantID) + len(key.Namespace) + len(key.Cache)
	if err := st.conn.server.service.CheckCacheSizes(namesBytes, len(req.Key), len(req.Value)); err != nil {
		return rejectionFor(err)
	}
	if m, ok := req.request.(*wire.StateGet); ok {
		to := newRouteTarget(m.Scope, m.EntityKey, true, m.Shard, m.HasShard)
		shard, rejected := st.router.route(&st.request.requiredPermissions, nil, to)
		req.Shard = shard
		if rejected != nil {
			return rejected
		}
		_, rejected = st.router.requireLeader(shard) // a replaced shard passes the request on
		return cmp.Or(requireDurableForCommit(shard), rejected)
	}
	tenant, namespace, name := []byte(key.TenantID), []byte(key.Namespace), []byte(key.Cache)
	list, isList := req.request.(*wire.CounterList)
	s := authorized
	var rejected *rejection
	if s == nil {
		s, rejected = st.router.resolve(&st.request.requiredPermissions, service.KeySubresource(key.Key, isList),
			tenant, namespace, name)
	}
	writes := req.Op == cache.PutValue || req.Op == cache.AddCounter
	if rejected == nil && writes {
		rejected = rejectionFor(st.session.AdmitCacheWrite(s, len(req.Key)+len(req.Value)))
	}
	if rejected != nil {
		return rejected
	}
	if isList {
		if int(list.Shard) >= len(s.Shards()) {
			return invalidRequest("cache %q has no shard %d; its shard count is %d", key.Cache, list.Shard, len(s.Shards()))
		}
		req.Shard = s.Shards()[list.Shard]
		return nil
	}
	req.Shard = s.ShardFor(req.Key, true)
	if _, returnsOldValue := req.request.(*wire.CacheDelete); returnsOldValue {
		req.omitValueFromResponse = !st.session.Allows(cacheReadRequirement, service.PermissionObject(s).CacheKey(key.Key))
	}
	return nil
}

// Run implements core.Task. It submits req and the requests that are linked to it, on the
// connection's loop.
func (req *cacheRequest) Run(l *core.Loop) {
	for req != nil {
		next := req.next
		req.next = nil
		if req.rejection != nil {
			req.OnComplete(l)
		} else {
			req.stream.conn.coreState.dispatcher.SubmitCache(l, &req.CacheOperation, req)
		}
		req = next
	}
}

// OnComplete implements service.Handler. It queues the response for the next write.
func (req *cacheRequest) OnComplete(*core.Loop) {
	req.guard.CheckInUse()
	st := req.stream
	if req.TimedOut() {
		req.release()
		return
	}
	needsFetch := req.Outcome == model.TooLarge && req.ValueBytes > req.MaxResultBytes
	if req.rejection == nil && needsFetch && !st.writer.sendFailed {
		st.conn.goroutines.Go(req.fetchLargeValue) // safe: the reader does not exit before this response
		return
	}
	st.writer.encodedResponses = req.appendResponse(st.writer.encodedResponses)
	req.release()
	st.writer.onResponseQueued(0)
}

// OnTimeout implements service.Handler.
func (req *cacheRequest) OnTimeout(_ *core.Loop, err error) {
	req.stream.writer.respondTimeout(req.requestID, req.hasRequestID, req.Op.IsRead(), err)
}

// waitingFetchBytes is the memory of a request in fetchLargeValue without its key and value. Most of
// it is the stack of its goroutine.
const waitingFetchBytes = 8 << 10

// fetchLargeValue completes a request whose value was too large to copy on the loop. The shard has
// not applied the request, so it is resubmitted once memory for the value is reserved. It runs on a
// goroutine of its own.
func (req *cacheRequest) fetchLargeValue() {
	st := req.stream
	memory := st.shares.Responses
	// A JSON request does not refer to its chunk, and a client could pad it to pin a large chunk.
	if !req.isBinary && req.chunk != nil && len(req.chunk.Buf) > flow.MaxReadChunkBytes {
		req.chunk.Release()
		req.chunk = nil
	}
	ownBytes := int64(waitingFetchBytes + 2*len(req.Key))
	st.chargeMemory(flow.MemoryResponses, ownBytes)
	defer st.chargeMemory(flow.MemoryResponses, -ownBytes)
	reservedBytes, frameBytes := int64(0), 0
	for size := 0; req.Outcome == model.TooLarge && req.ValueBytes > size; {
		memory.Release(reservedBytes)
		size = req.ValueBytes
		frameBytes = base64.StdEncoding.EncodedLen(size) + len(req.Key) + 2*wire.MaxNameBytes +
			wire.MaxStreamNameBytes + service.CacheResponseOverheadBytes
		if req.isBinary {
			frameBytes = size + service.CacheResponseOverheadBytes
		}
		reservedBytes = int64(size + frameBytes)
		err := memory.Reserve(st.send.Context(), reservedBytes)
		if err != nil {
			reservedBytes, frameBytes = 0, 0
		} else {
			req.MaxResultBytes = size
			limit := st.conn.server.service.Limits().AckWait
			ctx, cancel := silence.WithTimeout(st.conn.transport.Context(), limit, req.Shard.Lane().SilenceOffCore)
			err = req.resubmit(ctx)
			abandoned := err != nil && err == ctx.Err()
			cancel()
			if abandoned {
				memory.Release(reservedBytes)
				req.abandonFetch(st.conn.transport.Context().Err() == nil, limit)
				return
			}
		}
		if err != nil {
			req.rejection = errDraining // the stream or the loop is gone
			break
		}
	}
	frame := req.appendResponse(make([]byte, 0, frameBytes))
	req.release()
	reservedBytes = st.resizeReservation(reservedBytes, cap(frame))
	_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		st.writer.appendEncoded(frame)
		st.writer.onResponseQueued(reservedBytes)
	}))
}

// resubmit sends the request to its shard again, and blocks until the shard has responded or ctx
// ends. If it returns ctx.Err(), the shard may still own the request, and the caller must call
// abandonFetch.
func (req *cacheRequest) resubmit(ctx context.Context) error {
	c := req.stream.conn
	done := make(chan struct{})
	onComplete := service.CompleterFunc(func(*core.Loop) {
		req.resubmitInFlight = false
		if req.fetchAbandoned {
			req.release()
		}
		close(done)
	})
	err := c.loop.PostOffCore(core.Func(func(l *core.Loop) {
		req.resubmitInFlight = true
		c.coreState.dispatcher.SubmitCacheWithoutTimeout(l, &req.CacheOperation, onComplete)
	}))
	if err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// abandonFetch is called when fetchLargeValue stops waiting for the shard. It sends a timeout error if
// the client is still connected, and releases the request once the shard has responded.
func (req *cacheRequest) abandonFetch(connected bool, waited time.Duration) {
	_ = req.stream.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if connected {
			req.OnTimeout(l, service.TimeoutError(req.Shard, waited))
		} else {
			req.stream.writer.onResponseQueued(0)
		}
		if req.resubmitInFlight {
			req.fetchAbandoned = true
		} else {
			req.release()
		}
	}))
}

// appendResponse appends the response frame to dst. The response to a cache frame is a cache frame,
// unless it is an error.
func (req *cacheRequest) appendResponse(dst []byte) []byte {
	response := req.buildResponse()
	if req.isBinary {
		if out, ok := wire.AppendCacheFrame(dst, response); ok {
			return out
		}
	}
	return wire.AppendMessage(dst, response)
}

// buildResponse returns the response message for the completed or rejected request.
func (req *cacheRequest) buildResponse() wire.Message {
	if req.rejection == nil {
		req.rejection = req.outcomeRejection()
	}
	if req.rejection != nil && req.rejection.publishRefusalReason.Kind != 0 {
		return &wire.PublishRefused{
			RequestID: req.requestID, Reason: req.rejection.publishRefusalReason, Message: req.rejection.message,
		}
	}
	if req.rejection != nil {
		return req.stream.rejectionMessage(req.rejection, req.requestID)
	}
	switch m := req.request.(type) {
	case *wire.CachePut:
		if !req.hasRequestID {
			return &wire.OK{}
		}
		return &wire.CacheOK{RequestID: req.requestID}
	case *wire.CacheGet:
		return &wire.CacheValue{
			CacheKey: m.CacheKey, Value: req.Result, HasValue: req.Found,
			RequestID: req.requestID, HasRequestID: req.hasRequestID, Version: req.CurrentVersion,
			HasVersion: req.Found && req.stream.features.Has(wire.FeatureCacheConditional),
		}
	case *wire.CacheDelete:
		return &wire.CacheValue{
			CacheKey: m.CacheKey, Value: req.Result, HasValue: req.Found && !req.omitValueFromResponse,
			RequestID: req.requestID, HasRequestID: req.hasRequestID,
		}
	case *wire.StateGet:
		return &wire.StateValue{
			Value: req.Result, HasValue: req.Found, Version: req.CurrentVersion, HasVersion: req.Found,
			AsOf: req.CommittedOffset - 1, HasAsOf: req.CommittedOffset > 0, RequestID: req.requestID,
		}
	case *wire.CounterGet, *wire.CounterDelete:
		return &wire.CounterValue{Value: req.Counter, HasValue: req.Found, RequestID: req.requestID}
	case *wire.CounterAdd:
		return &wire.CounterValue{Value: req.Counter, HasValue: true, RequestID: req.requestID}
	case *wire.CounterList:
		return req.buildCounterPage()
	}
	exists := req.Found // before the request; an applied put or delete changes it
	if req.Applied {
		exists = req.Op == cache.PutValue
	}
	return &wire.CacheConditionResult{
		Applied: req.Applied, Version: req.CurrentVersion, HasVersion: exists, RequestID: req.requestID,
	}
}

// buildCounterPage returns the response to a completed counter_list request.
func (req *cacheRequest) buildCounterPage() *wire.CounterPage {
	page := &wire.CounterPage{RequestID: req.requestID}
	counters, nextCursor, more := req.Page()
	if more {
		page.NextCursor = nextCursor
	}
	for c := range counters {
		page.Counters = append(page.Counters, wire.ListedCounter{
			Key: string(c.Key), Value: c.Value, ExpiresMillis: uint64(c.ExpiresMillis), PossiblyStale: c.PossiblyStale,
		})
	}
	return page
}

// outcomeRejection converts the shard's outcome to an error for the client. It returns nil if the
// request succeeded.
func (req *cacheRequest) outcomeRejection() *rejection {
	if rejected := sequenceRejection(req.Outcome, req.ProducerID, req.Sequence, req.ExpectedSequence); rejected != nil {
		return rejected
	}
	return rejectionFor(service.CacheError(&req.Request))
}

// release releases the request's chunk and returns the request to the pool. A small result buffer
// is kept for reuse.
func (req *cacheRequest) release() {
	req.guard.CheckInUse()
	if req.chunk != nil {
		req.chunk.Release()
	}
	server, result := req.stream.conn.server, req.Result[:0]
	if cap(result) > maxOnLoopValueBytes {
		result = nil
	}
	*req = cacheRequest{}
	req.Result = result
	poison.Fill(result[:cap(result)])
	poison.Release(req, &req.guard)
	server.cacheRequestPool.Put(req)
}
