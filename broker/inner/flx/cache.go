package flx

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"time"

	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file serves requests to caches and counters, and state_get. Any number may be on its way on a stream: each is carried out as it
// arrives and answered when it is done, also before an earlier one that waits for the disk.
//
//	reader            rights, bounds, shard; those of one read cross to the loop together
//	owner's loop      replicate.Shard.SubmitCache, which calls cacheAsk.OnAnswered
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

// A cacheAsk is a request to a cache on its way. Whoever runs it owns it.
type cacheAsk struct {
	shard.CacheRequest
	stream  *stream
	request wire.Message // whose names the answer repeats
	id      uint64
	hasID   bool
	chunk   *flow.Chunk // its memory stands for that of a value or a long key; nil when there is none
	refused *refusal
	unseen  bool // whoever deletes the value may not read it
	done    bool // the shard has answered, or will not be asked
	begun   bool // the session's loop has seen it
	late    bool // answered while the shard still has it; owned by the session's loop, as is wait
	wait    waitLink[overdueAsk]
	again   chan struct{} // capacity 1: a goroutine waits for the shard's answer; nil when the loop does
	asOf    record.Offset // state_get: the shard's next offset when the answer was made
	next    *cacheAsk     // behind it in what one read has brought
}

// askCache takes a request to a cache, which lies in c.
func (st *stream) askCache(c *flow.Chunk, m wire.Message) {
	a, _ := st.conn.server.cacheAsks.Get().(*cacheAsk)
	if a == nil {
		a = new(cacheAsk)
	}
	a.stream, a.request, a.hasID, a.Done, a.MaxResultBytes, a.Caller = st, m, true, a, smallValue, st.caller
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
		if m.Absent {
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
	if m, ok := m.(interface{ Number() *wire.WriteNumber }); ok && st.features.Has(wire.FeatureNumberedWrites) {
		n := m.Number()
		a.Idempotent, a.ProducerID, a.Sequence = n.HasNumber, n.ProducerID, n.Sequence
	}
	a.Key, a.TTL = []byte(key.Key), time.Duration(ttl)*time.Millisecond
	const mostMillis = uint64(shard.MaxTTL / time.Millisecond)
	if expires && (ttl == 0 || ttl > mostMillis) {
		a.refused = invalid("ttl_ms is %d; give 1 to %d, or leave it out for a value that does not expire", ttl, mostMillis)
	} else {
		a.refused = a.route(key)
	}
	if a.done = a.refused != nil; !a.done && (len(a.Value) > 0 || len(a.Key) > smallKey) {
		a.chunk = c
		c.Use()
	}
	st.owe()
	if st.lastAsk == nil {
		st.asks = a
	} else {
		st.lastAsk.next = a
	}
	st.lastAsk = a
}

func invalid(format string, args ...any) *refusal {
	return &refusal{code: wire.CodeInvalidRequest, message: fmt.Sprintf(format, args...)}
}

// route finds the shard for a request, or says why it is not asked.
func (a *cacheAsk) route(key *wire.CacheKey) *refusal {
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
		shard, refused := st.route(&st.need, nil, targetOf(m.Scope, m.EntityKey, true, m.Shard, m.HasShard))
		if a.Shard = shard; refused != nil {
			return refused
		}
		return cmp.Or(noState(shard), st.here(shard))
	}
	tenant, namespace, name := []byte(key.TenantID), []byte(key.Namespace), []byte(key.Cache)
	s, refused := st.resolve(&st.need, keysOf(key.Key, false), tenant, namespace, name)
	writes := a.Op == shard.PutValue || a.Op == shard.AddCounter
	if refused == nil && writes && st.account.full.Load() {
		refused = st.account.noRoom(s)
	}
	if refused == nil && writes {
		refused = st.account.overQuota(len(a.Value), 1)
	}
	if refused != nil {
		return refused
	}
	a.Shard = s.ShardFor(a.Key, true)
	if a.Op == shard.DeleteValue {
		a.unseen = !st.could(reading, objectOf(s).Key(key.Key))
	}
	return nil
}

// answerBytes is more than an answer has besides names, key and value.
const answerBytes = 256

// Run does with the request what is next where it has arrived, and with those behind it.
func (a *cacheAsk) Run(l *core.Loop) {
	for a != nil {
		next := a.next
		a.next = nil
		if !a.begun {
			a.begun = true
			in := a.stream.conn.ingress
			in.asks.push(l, &a.wait, a)
			in.asks.arm(l, in.server.limits.Load().AckWait)
		}
		switch {
		case a.done:
			a.deliver(l)
		case a.Shard.Owner() != l.ID():
			l.Send(a.Shard.Owner(), a)
		default:
			a.Shard.SubmitCache(l, &a.CacheRequest)
		}
		a = next
	}
}

// OnCacheResponse implements replicate.KeyedCompleter.
func (a *cacheAsk) OnCacheResponse(l *core.Loop, _ *shard.CacheRequest) {
	if _, ok := a.request.(*wire.StateGet); ok {
		a.asOf = a.Shard.Stats().Committed
	}
	if a.again != nil {
		a.again <- struct{}{}
		return
	}
	a.done = true
	if session := a.stream.conn.core; session != l.ID() {
		l.Send(session, a)
		return
	}
	a.deliver(l)
}

// deliver puts the answer behind what is written to the stream next.
func (a *cacheAsk) deliver(l *core.Loop) {
	st := a.stream
	st.conn.ingress.asks.remove(&a.wait)
	if a.late {
		a.release()
		return
	}
	if a.refused == nil && a.Outcome == shard.TooLarge && a.ValueBytes > a.MaxResultBytes && !st.answers.broken {
		a.done, a.again = false, make(chan struct{}, 1)
		st.conn.goroutines.Go(a.fetch) // the stream's reader is there, or waits for the answer
		return
	}
	before := len(st.answers.encoded)
	st.answers.encoded = wire.AppendMessage(st.answers.encoded, a.answer())
	held := int64(len(st.answers.encoded) - before)
	st.conn.server.pages.Take(held)
	a.release()
	st.delivered(held)
}

// giveUp implements overdueAsk. The shard keeps the request until it has done with it.
func (a *cacheAsk) giveUp(_ *core.Loop, waited time.Duration) {
	a.late = true
	a.stream.conn.ingress.asks.remove(&a.wait)
	a.stream.giveUpAsk(a.id, a.hasID, a.Shard, a.Op == shard.GetValue || a.Op == shard.GetCounter, waited)
}

// delivered accounts for an answer of so many bytes that was encoded.
func (st *stream) delivered(pages int64) {
	a := &st.answers
	a.calls.answers++
	a.calls.pages += pages
	if a.over { // nobody is there to read it
		st.written()
		return
	}
	st.conn.ingress.settle(st)
}

// fetch answers a request whose value is large. It waits for memory first, and asks again: nothing was done yet.
func (a *cacheAsk) fetch() {
	st := a.stream
	server, gone := st.conn.server, st.conn.transport.Context()
	held := int64(0)
	limit := server.limits.Load().AckWait
	late := time.NewTimer(limit)
	defer late.Stop()
	for size := 0; a.Outcome == shard.TooLarge && a.ValueBytes > size; {
		server.pages.Release(held)
		size = a.ValueBytes
		held = 3 * int64(size) // as read and, with a third more, as JSON
		err := server.pages.Reserve(gone, held)
		if err != nil {
			held = 0
		} else {
			a.MaxResultBytes = size
			err = st.conn.postTo(a.Shard.Owner(), a)
		}
		if err != nil {
			a.refused = errDraining // nobody will read it
			break
		}
		select {
		case <-a.again:
		case <-late.C:
			server.pages.Release(held)
			_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) { a.giveUp(l, limit) })) // the shard still has a
			return
		case <-gone.Done():
			server.pages.Release(held)
			_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) { st.delivered(0) })) // the shard still has a
			return
		}
	}
	frame := wire.AppendMessage(nil, a.answer())
	server.pages.Release(held - int64(len(frame)))
	a.release()
	_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		if out := &st.answers; len(out.encoded) == 0 {
			out.encoded = frame
		} else {
			out.encoded = append(out.encoded, frame...)
		}
		st.delivered(int64(len(frame)))
	}))
}

// answer is the message that answers the request.
func (a *cacheAsk) answer() wire.Message {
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
			Value: a.Result, HasValue: a.Found, Version: a.CurrentVersion, HasVersion: a.Found, AsOf: a.asOf - 1, HasAsOf: a.asOf > 0,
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
func (a *cacheAsk) outcome() *refusal {
	switch a.Outcome {
	case shard.Succeeded:
		return nil
	case shard.Overloaded:
		return &refusal{
			code:    wire.CodeOverloaded,
			message: "the log of this shard is busy; nothing was changed, try again",
			reason:  wire.ReasonPublishQueueFull,
		}
	case shard.PossiblyStale:
		return &refusal{
			code: wire.CodeStorage, retry: wire.RetryFatal,
			message: fmt.Sprintf("%s has lost changes to damage on its disk, perhaps to this key, which has not been "+
				"written since; put or delete it to go on", a.Shard.Stream().ShardName(a.Shard.Index())),
		}
	case shard.TooLarge:
		return invalid("the value has %d bytes, more than the log takes at once", len(a.Value))
	case shard.CounterOverflow:
		return invalid("%d more would take the counter out of the range of 64 bits; it is as it was", a.Delta)
	}
	if refused := numberRefusal(a.Outcome, a.ProducerID, a.Sequence, a.ExpectedSequence); refused != nil {
		return refused
	}
	return logRefusal(a.Outcome, a.Shard)
}

// release forgets the request. The memory of small values is kept for the next one.
func (a *cacheAsk) release() {
	if a.chunk != nil {
		a.chunk.Release()
	}
	server, result := a.stream.conn.server, a.Result[:0]
	if cap(result) > smallValue {
		result = nil
	}
	*a = cacheAsk{}
	a.Result = result
	server.cacheAsks.Put(a)
}
