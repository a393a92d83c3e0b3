package flx

import (
	"cmp"
	"context"
	"encoding/base64"
	"time"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file serves requests to caches and counters, and state_get. Any number may be on its way on a stream: each is carried out as it
// arrives and answered when it is done, also before an earlier one that waits for the disk.
//
//	reader            rights, bounds, shard; those of one read cross to the loop together
//	owner's loop      replicate.Shard.SubmitCache, which calls cacheRequest.OnAnswered
//	session's loop    the answer leaves with what the pass writes
//	a goroutine       for a value above smallValueBytes: waits for memory, asks again, and encodes the answer
//
// A refusal is an error with a code, and the stream goes on. Nothing here counts as one of the requests of which a
// connection may make so many in a second: a client has one connection for all that it does with a cache.

// smallValueBytes is the size up to which a loop copies and encodes a value itself.
const smallValueBytes = 4 << 10

// smallKeyBytes is the size up to which Limits.PendingRequests alone limits the keys of pending requests. A request
// with a longer key keeps its chunk, which counts towards the byte budgets.
const smallKeyBytes = 512

// A cacheRequest is a request to a cache on its way. Whoever runs it owns it.
type cacheRequest struct {
	service.CacheOperation
	stream    *clientStream
	request   wire.Message // whose names the answer repeats
	id        uint64
	hasID     bool
	chunk     *flow.Chunk // its memory stands for that of a value or a long key; nil when there is none
	rejected  *rejection
	hideValue bool // whoever deletes the value may not read it

	next *cacheRequest // behind it in what one read has brought
}

// A cacheHandler serves requests for caches, counters and keyed state.
type cacheHandler struct {
	stream *clientStream
}

// handle takes a request to a cache, which lies in c.
func (h *cacheHandler) handle(c *flow.Chunk, m wire.Message) {
	st := h.stream
	req, _ := st.conn.server.cacheRequests.Get().(*cacheRequest)
	if req == nil {
		req = new(cacheRequest)
	}
	req.stream, req.request, req.hasID = st, m, true
	req.MaxResultBytes, req.CallerIdentity = smallValueBytes, st.session.EncodedIdentity()
	var key *wire.CacheKey
	var ttl uint64
	var expires bool
	switch m := m.(type) {
	case *wire.CacheGet:
		req.Op, key, req.id, req.hasID = shard.GetValue, &m.CacheKey, m.RequestID, m.HasRequestID
	case *wire.CacheDelete:
		req.Op, key, req.id, req.hasID = shard.DeleteValue, &m.CacheKey, m.RequestID, m.HasRequestID
	case *wire.CachePut:
		req.Op, key, req.id, req.hasID = shard.PutValue, &m.CacheKey, m.RequestID, m.HasRequestID
		req.Value, ttl, expires = m.Value, m.TTLMillis, m.HasTTL
	case *wire.CachePutIf:
		req.Op, key, req.id, req.Condition, req.Version = shard.PutValue, &m.CacheKey, m.RequestID, shard.IfVersion, m.Version
		req.Value, ttl, expires = m.Value, m.TTLMillis, m.HasTTL
		if m.IfAbsent {
			req.Condition = shard.IfAbsent
		}
	case *wire.CacheDeleteIf:
		req.Op, key, req.id, req.Condition, req.Version = shard.DeleteValue, &m.CacheKey, m.RequestID, shard.IfVersion, m.Version
	case *wire.CounterGet:
		req.Op, key, req.id = shard.GetCounter, &m.CacheKey, m.RequestID
	case *wire.CounterAdd:
		req.Op, key, req.id, req.Delta = shard.AddCounter, &m.CacheKey, m.RequestID, m.Delta
	case *wire.StateGet:
		req.Op, key, req.id = shard.GetValue, &wire.CacheKey{Key: string(stateKey(m.EntityKey, m.Key))}, m.RequestID
	}
	if m, ok := m.(interface{ Idempotency() *wire.IdempotencyKey }); ok && st.features.Has(wire.FeatureIdempotentWrites) {
		n := m.Idempotency()
		req.Idempotent, req.ProducerID, req.Sequence = n.HasSequence, n.ProducerID, n.Sequence
	}
	req.Key, req.TTL = []byte(key.Key), time.Duration(ttl)*time.Millisecond
	const maxTTLMillis = uint64(shard.MaxTTL / time.Millisecond)
	if expires && (ttl == 0 || ttl > maxTTLMillis) {
		req.rejected = invalidRequest("ttl_ms is %d; give 1 to %d, or leave it out for a value that does not expire", ttl, maxTTLMillis)
	} else {
		req.rejected = req.route(key)
	}
	if req.rejected == nil && (len(req.Value) > 0 || len(req.Key) > smallKeyBytes) {
		req.chunk = c
		c.Retain()
	}
	st.pending.addRequest()
	if st.outbox.lastCacheRequest == nil {
		st.outbox.firstCacheRequest = req
	} else {
		st.outbox.lastCacheRequest.next = req
	}
	st.outbox.lastCacheRequest = req
}

// route finds the shard for a request, or says why it is not asked.
func (req *cacheRequest) route(key *wire.CacheKey) *rejection {
	st := req.stream
	// What is put must fit the answer to a get.
	names := len(key.TenantID) + len(key.Namespace) + len(key.Cache) + len(key.Key)
	availableBytes := st.conn.server.limits.Load().FrameBytes - responseOverheadBytes - maxJSONBytesPerByte*names
	maxValueBytes := base64.StdEncoding.DecodedLen(max(availableBytes, 0))
	switch {
	case st.draining.Load():
		return errDraining
	case len(req.Key) > shard.MaxKeyBytes:
		return invalidRequest("the key has %d bytes; give at most %d", len(req.Key), shard.MaxKeyBytes)
	case len(req.Value) > maxValueBytes:
		return invalidRequest("the value has %d bytes; give at most %d with this key", len(req.Value), maxValueBytes)
	}
	if m, ok := req.request.(*wire.StateGet); ok {
		shard, rejected := st.router.route(&st.request.required, nil, newRouteTarget(m.Scope, m.EntityKey, true, m.Shard, m.HasShard))
		if req.Shard = shard; rejected != nil {
			return rejected
		}
		return cmp.Or(requireDurableForCommit(shard), st.router.requireLeader(shard))
	}
	tenant, namespace, name := []byte(key.TenantID), []byte(key.Namespace), []byte(key.Cache)
	s, rejected := st.router.resolve(&st.request.required, service.KeySubresource(key.Key, false), tenant, namespace, name)
	writes := req.Op == shard.PutValue || req.Op == shard.AddCounter
	if rejected == nil && writes {
		rejected = rejectionFor(st.session.AdmitCacheWrite(s, len(req.Value)))
	}
	if rejected != nil {
		return rejected
	}
	req.Shard = s.ShardFor(req.Key, true)
	if req.Op == shard.DeleteValue {
		req.hideValue = !st.session.Allows(cacheReadRequirement, service.PermissionObject(s).CacheKey(key.Key))
	}
	return nil
}

// responseOverheadBytes is more than an answer has besides names, key and value.
const responseOverheadBytes = 256

// Run implements core.Task. It submits a and the requests that are linked to it, on the connection's loop.
func (req *cacheRequest) Run(l *core.Loop) {
	for req != nil {
		next := req.next
		req.next = nil
		if req.rejected != nil {
			req.OnComplete(l)
		} else {
			req.stream.conn.coreState.dispatcher.SubmitCache(l, &req.CacheOperation, req)
		}
		req = next
	}
}

// OnComplete implements service.Handler. It queues the response for the next write.
func (req *cacheRequest) OnComplete(*core.Loop) {
	st := req.stream
	if req.TimedOut() {
		req.release()
		return
	}
	if req.rejected == nil && req.Outcome == shard.TooLarge && req.ValueBytes > req.MaxResultBytes && !st.writer.broken {
		st.conn.goroutines.Go(req.fetchLargeValue) // the stream's reader is there, or waits for the answer
		return
	}
	before := len(st.writer.encoded)
	st.writer.encoded = wire.AppendMessage(st.writer.encoded, req.buildResponse())
	reservedBytes := int64(len(st.writer.encoded) - before)
	st.conn.server.pageBytes.ForceReserve(reservedBytes)
	req.release()
	st.writer.responseQueued(reservedBytes)
}

// OnTimeout implements service.Handler.
func (req *cacheRequest) OnTimeout(_ *core.Loop, err error) {
	req.stream.writer.respondTimeout(req.id, req.hasID, req.Op == shard.GetValue || req.Op == shard.GetCounter, err)
}

// fetch answers a request whose value is large. It waits for memory first, and asks again: nothing was done yet.
func (req *cacheRequest) fetchLargeValue() {
	st := req.stream
	server, connCtx := st.conn.server, st.conn.transport.Context()
	reservedBytes := int64(0)
	limit := server.limits.Load().AckWait
	ctx, cancel := context.WithTimeout(connCtx, limit)
	defer cancel()
	for size := 0; req.Outcome == shard.TooLarge && req.ValueBytes > size; {
		server.pageBytes.Release(reservedBytes)
		size = req.ValueBytes
		reservedBytes = 3 * int64(size) // as read and, with a third more, as JSON
		err := server.pageBytes.Reserve(connCtx, reservedBytes)
		if err != nil {
			reservedBytes = 0
		} else {
			req.MaxResultBytes = size
			err = st.conn.coreState.dispatcher.DoCacheOffCore(ctx, &req.CacheOperation)
			if err != nil && err == ctx.Err() {
				server.pageBytes.Release(reservedBytes)
				req.abandon(connCtx.Err() == nil, limit)
				return
			}
		}
		if err != nil {
			req.rejected = errDraining // nobody will read it
			break
		}
	}
	frame := wire.AppendMessage(nil, req.buildResponse())
	server.pageBytes.Release(reservedBytes - int64(len(frame)))
	req.release()
	_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		if out := &st.writer; len(out.encoded) == 0 {
			out.encoded = frame
		} else {
			out.encoded = append(out.encoded, frame...)
		}
		st.writer.responseQueued(int64(len(frame)))
	}))
}

// abandon ends a fetch whose request the shard still has, so a is not released. If the client is
// still connected, it receives a timeout.
func (req *cacheRequest) abandon(connected bool, waited time.Duration) {
	_ = req.stream.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if connected {
			req.OnTimeout(l, service.TimeoutError(req.Shard, waited))
		} else {
			req.stream.writer.responseQueued(0)
		}
	}))
}

// answer is the message that answers the request.
func (req *cacheRequest) buildResponse() wire.Message {
	if req.rejected == nil {
		req.rejected = req.outcomeRejection()
	}
	if req.rejected != nil && req.rejected.producerReason.Kind != 0 {
		return &wire.PublishRefused{RequestID: req.id, Reason: req.rejected.producerReason, Message: req.rejected.message}
	}
	if req.rejected != nil {
		return req.stream.rejectionMessage(req.rejected, req.id)
	}
	switch m := req.request.(type) {
	case *wire.CachePut:
		if !req.hasID {
			return &wire.OK{}
		}
		return &wire.CacheOK{RequestID: req.id}
	case *wire.CacheGet:
		return &wire.CacheValue{
			CacheKey: m.CacheKey, Value: req.Result, HasValue: req.Found, RequestID: req.id, HasRequestID: req.hasID,
			Version: req.CurrentVersion, HasVersion: req.Found && req.stream.features.Has(wire.FeatureCacheConditional),
		}
	case *wire.CacheDelete:
		return &wire.CacheValue{
			CacheKey: m.CacheKey, Value: req.Result, HasValue: req.Found && !req.hideValue, RequestID: req.id, HasRequestID: req.hasID,
		}
	case *wire.StateGet:
		return &wire.StateValue{
			Value: req.Result, HasValue: req.Found, Version: req.CurrentVersion, HasVersion: req.Found, AsOf: req.CommittedOffset - 1, HasAsOf: req.CommittedOffset > 0,
			RequestID: req.id,
		}
	case *wire.CounterGet, *wire.CounterAdd:
		return &wire.CounterValue{Value: req.Counter, HasValue: req.Found || req.Applied, RequestID: req.id}
	}
	exists := req.Found // as it was; a put has made it so, a delete has ended it
	if req.Applied {
		exists = req.Op == shard.PutValue
	}
	return &wire.CacheConditionResult{Applied: req.Applied, Version: req.CurrentVersion, HasVersion: exists, RequestID: req.id}
}

// outcome says why the shard has not done what was asked; nil when it has.
func (req *cacheRequest) outcomeRejection() *rejection {
	if rejected := sequenceRejection(req.Outcome, req.ProducerID, req.Sequence, req.ExpectedSequence); rejected != nil {
		return rejected
	}
	return rejectionFor(service.CacheError(&req.CacheRequest))
}

// release forgets the request. The memory of small values is kept for the next one.
func (req *cacheRequest) release() {
	if req.chunk != nil {
		req.chunk.Release()
	}
	server, result := req.stream.conn.server, req.Result[:0]
	if cap(result) > smallValueBytes {
		result = nil
	}
	*req = cacheRequest{}
	req.Result = result
	server.cacheRequests.Put(req)
}
