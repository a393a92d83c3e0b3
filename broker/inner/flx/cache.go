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
//	a goroutine       for a value above smallValue: waits for memory, asks again, and encodes the answer
//
// A refusal is an error with a code, and the stream goes on. Nothing here counts as one of the requests of which a
// connection may make so many in a second: a client has one connection for all that it does with a cache.

// smallValue is the size up to which a loop copies and encodes a value itself.
const smallValue = 4 << 10

// smallKey is the size up to which Limits.Calls alone limits the keys of pending requests. A request
// with a longer key keeps its chunk, which counts towards the byte budgets.
const smallKey = 512

// A cacheRequest is a request to a cache on its way. Whoever runs it owns it.
type cacheRequest struct {
	service.CacheOperation
	stream  *clientStream
	request wire.Message // whose names the answer repeats
	id      uint64
	hasID   bool
	chunk   *flow.Chunk // its memory stands for that of a value or a long key; nil when there is none
	refused *refusal
	unseen  bool // whoever deletes the value may not read it

	next *cacheRequest // behind it in what one read has brought
}

// A cacheHandler serves requests for caches, counters and keyed state.
type cacheHandler struct {
	stream *clientStream
}

// handle takes a request to a cache, which lies in c.
func (h *cacheHandler) handle(c *flow.Chunk, m wire.Message) {
	st := h.stream
	a, _ := st.conn.server.cacheRequests.Get().(*cacheRequest)
	if a == nil {
		a = new(cacheRequest)
	}
	a.stream, a.request, a.hasID = st, m, true
	a.MaxResultBytes, a.Caller = smallValue, st.session.EncodedIdentity()
	var key *wire.CacheKey
	var ttl uint64
	var expires bool
	switch m := m.(type) {
	case *wire.CacheGet:
		a.Op, key, a.id, a.hasID = shard.GetValue, &m.CacheKey, m.RequestID, m.HasRequestID
	case *wire.CacheDelete:
		a.Op, key, a.id, a.hasID = shard.DeleteValue, &m.CacheKey, m.RequestID, m.HasRequestID
	case *wire.CachePut:
		a.Op, key, a.id, a.hasID = shard.PutValue, &m.CacheKey, m.RequestID, m.HasRequestID
		a.Value, ttl, expires = m.Value, m.TTLMillis, m.HasTTL
	case *wire.CachePutIf:
		a.Op, key, a.id, a.Condition, a.Version = shard.PutValue, &m.CacheKey, m.RequestID, shard.IfVersion, m.Version
		a.Value, ttl, expires = m.Value, m.TTLMillis, m.HasTTL
		if m.IfAbsent {
			a.Condition = shard.IfAbsent
		}
	case *wire.CacheDeleteIf:
		a.Op, key, a.id, a.Condition, a.Version = shard.DeleteValue, &m.CacheKey, m.RequestID, shard.IfVersion, m.Version
	case *wire.CounterGet:
		a.Op, key, a.id = shard.GetCounter, &m.CacheKey, m.RequestID
	case *wire.CounterAdd:
		a.Op, key, a.id, a.Delta = shard.AddCounter, &m.CacheKey, m.RequestID, m.Delta
	case *wire.StateGet:
		a.Op, key, a.id = shard.GetValue, &wire.CacheKey{Key: string(stateKey(m.EntityKey, m.Key))}, m.RequestID
	}
	if m, ok := m.(interface{ Idempotency() *wire.IdempotencyKey }); ok && st.features.Has(wire.FeatureIdempotentWrites) {
		n := m.Idempotency()
		a.Idempotent, a.ProducerID, a.Sequence = n.HasSequence, n.ProducerID, n.Sequence
	}
	a.Key, a.TTL = []byte(key.Key), time.Duration(ttl)*time.Millisecond
	const mostMillis = uint64(shard.MaxTTL / time.Millisecond)
	if expires && (ttl == 0 || ttl > mostMillis) {
		a.refused = invalid("ttl_ms is %d; give 1 to %d, or leave it out for a value that does not expire", ttl, mostMillis)
	} else {
		a.refused = a.route(key)
	}
	if a.refused == nil && (len(a.Value) > 0 || len(a.Key) > smallKey) {
		a.chunk = c
		c.Retain()
	}
	st.pending.add()
	if st.outbox.lastCacheRequest == nil {
		st.outbox.firstCacheRequest = a
	} else {
		st.outbox.lastCacheRequest.next = a
	}
	st.outbox.lastCacheRequest = a
}

// route finds the shard for a request, or says why it is not asked.
func (a *cacheRequest) route(key *wire.CacheKey) *refusal {
	st := a.stream
	// What is put must fit the answer to a get.
	names := len(key.TenantID) + len(key.Namespace) + len(key.Cache) + len(key.Key)
	room := st.conn.server.limits.Load().FrameBytes - answerBytes - maxQuotedBytes*names
	most := base64.StdEncoding.DecodedLen(max(room, 0))
	switch {
	case st.drained.Load():
		return errDraining
	case len(a.Key) > shard.MaxKeyBytes:
		return invalid("the key has %d bytes; give at most %d", len(a.Key), shard.MaxKeyBytes)
	case len(a.Value) > most:
		return invalid("the value has %d bytes; give at most %d with this key", len(a.Value), most)
	}
	if m, ok := a.request.(*wire.StateGet); ok {
		shard, refused := st.router.route(&st.request.required, nil, targetOf(m.Scope, m.EntityKey, true, m.Shard, m.HasShard))
		if a.Shard = shard; refused != nil {
			return refused
		}
		return cmp.Or(noState(shard), st.router.requireLeader(shard))
	}
	tenant, namespace, name := []byte(key.TenantID), []byte(key.Namespace), []byte(key.Cache)
	s, refused := st.router.resolve(&st.request.required, service.KeySubresource(key.Key, false), tenant, namespace, name)
	writes := a.Op == shard.PutValue || a.Op == shard.AddCounter
	if refused == nil && writes {
		refused = refusalFor(st.session.AdmitWrite(s, len(a.Value)))
	}
	if refused != nil {
		return refused
	}
	a.Shard = s.ShardFor(a.Key, true)
	if a.Op == shard.DeleteValue {
		a.unseen = !st.session.Allows(reading, service.ObjectOf(s).Key(key.Key))
	}
	return nil
}

// answerBytes is more than an answer has besides names, key and value.
const answerBytes = 256

// Run implements core.Task. It submits a and the requests that are linked to it, on the connection's loop.
func (a *cacheRequest) Run(l *core.Loop) {
	for a != nil {
		next := a.next
		a.next = nil
		if a.refused != nil {
			a.OnComplete(l)
		} else {
			a.stream.conn.coreState.dispatcher.SubmitCache(l, &a.CacheOperation, a)
		}
		a = next
	}
}

// OnComplete implements service.Handler. It queues the response for the next write.
func (a *cacheRequest) OnComplete(*core.Loop) {
	st := a.stream
	if a.TimedOut() {
		a.release()
		return
	}
	if a.refused == nil && a.Outcome == shard.TooLarge && a.ValueBytes > a.MaxResultBytes && !st.writer.broken {
		st.conn.goroutines.Go(a.fetch) // the stream's reader is there, or waits for the answer
		return
	}
	before := len(st.writer.encoded)
	st.writer.encoded = wire.AppendMessage(st.writer.encoded, a.answer())
	held := int64(len(st.writer.encoded) - before)
	st.conn.server.pages.ForceReserve(held)
	a.release()
	st.writer.responseQueued(held)
}

// OnTimeout implements service.Handler.
func (a *cacheRequest) OnTimeout(_ *core.Loop, err error) {
	a.stream.writer.respondTimeout(a.id, a.hasID, a.Op == shard.GetValue || a.Op == shard.GetCounter, err)
}

// fetch answers a request whose value is large. It waits for memory first, and asks again: nothing was done yet.
func (a *cacheRequest) fetch() {
	st := a.stream
	server, gone := st.conn.server, st.conn.transport.Context()
	held := int64(0)
	limit := server.limits.Load().AckWait
	ctx, cancel := context.WithTimeout(gone, limit)
	defer cancel()
	for size := 0; a.Outcome == shard.TooLarge && a.ValueBytes > size; {
		server.pages.Release(held)
		size = a.ValueBytes
		held = 3 * int64(size) // as read and, with a third more, as JSON
		err := server.pages.Reserve(gone, held)
		if err != nil {
			held = 0
		} else {
			a.MaxResultBytes = size
			err = st.conn.coreState.dispatcher.DoCacheOffCore(ctx, &a.CacheOperation)
			if err != nil && err == ctx.Err() {
				server.pages.Release(held)
				a.abandon(gone.Err() == nil, limit)
				return
			}
		}
		if err != nil {
			a.refused = errDraining // nobody will read it
			break
		}
	}
	frame := wire.AppendMessage(nil, a.answer())
	server.pages.Release(held - int64(len(frame)))
	a.release()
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
func (a *cacheRequest) abandon(connected bool, waited time.Duration) {
	_ = a.stream.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if connected {
			a.OnTimeout(l, service.TimeoutError(a.Shard, waited))
		} else {
			a.stream.writer.responseQueued(0)
		}
	}))
}

// answer is the message that answers the request.
func (a *cacheRequest) answer() wire.Message {
	if a.refused == nil {
		a.refused = a.outcome()
	}
	if a.refused != nil && a.refused.producer.Kind != 0 {
		return &wire.PublishRefused{RequestID: a.id, Reason: a.refused.producer, Message: a.refused.message}
	}
	if a.refused != nil {
		return a.stream.refusalMessage(a.refused, a.id)
	}
	switch m := a.request.(type) {
	case *wire.CachePut:
		if !a.hasID {
			return &wire.OK{}
		}
		return &wire.CacheOK{RequestID: a.id}
	case *wire.CacheGet:
		return &wire.CacheValue{
			CacheKey: m.CacheKey, Value: a.Result, HasValue: a.Found, RequestID: a.id, HasRequestID: a.hasID,
			Version: a.CurrentVersion, HasVersion: a.Found && a.stream.features.Has(wire.FeatureCacheConditional),
		}
	case *wire.CacheDelete:
		return &wire.CacheValue{
			CacheKey: m.CacheKey, Value: a.Result, HasValue: a.Found && !a.unseen, RequestID: a.id, HasRequestID: a.hasID,
		}
	case *wire.StateGet:
		return &wire.StateValue{
			Value: a.Result, HasValue: a.Found, Version: a.CurrentVersion, HasVersion: a.Found, AsOf: a.Committed - 1, HasAsOf: a.Committed > 0,
			RequestID: a.id,
		}
	case *wire.CounterGet, *wire.CounterAdd:
		return &wire.CounterValue{Value: a.Counter, HasValue: a.Found || a.Applied, RequestID: a.id}
	}
	there := a.Found // as it was; a put has made it so, a delete has ended it
	if a.Applied {
		there = a.Op == shard.PutValue
	}
	return &wire.CacheConditionResult{Applied: a.Applied, Version: a.CurrentVersion, HasVersion: there, RequestID: a.id}
}

// outcome says why the shard has not done what was asked; nil when it has.
func (a *cacheRequest) outcome() *refusal {
	if refused := numberRefusal(a.Outcome, a.ProducerID, a.Sequence, a.ExpectedSequence); refused != nil {
		return refused
	}
	return refusalFor(service.CacheError(&a.CacheRequest))
}

// release forgets the request. The memory of small values is kept for the next one.
func (a *cacheRequest) release() {
	if a.chunk != nil {
		a.chunk.Release()
	}
	server, result := a.stream.conn.server, a.Result[:0]
	if cap(result) > smallValue {
		result = nil
	}
	*a = cacheRequest{}
	a.Result = result
	server.cacheRequests.Put(a)
}
