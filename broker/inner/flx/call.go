package flx

import (
	"cmp"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file carries requests from a client to one that serves their stream, and the replies back (wire.Call). Nothing
// is stored. The loop that owns the first shard of a stream owns its service, too:
//
//	caller's reader       rights, quota, size; one post
//	service's loop        the next responder with a free place, and an openCall under a number of the service
//	responder's loop      the request leaves with what the pass writes
//	responder's reader    the reply; one post
//	service's loop        the openCall of the number says who has asked
//	caller's loop         the reply leaves with what the pass writes
//
// Clients connect to the port of the shard's owner, so the three loops are mostly one; others are a ring apart. Ids
// belong to one connection each: an openCall could as well lead to another broker.
//
// Who is told what:
//
//	nobody serves the stream           caller: shard_unavailable, no_server
//	every responder has all it takes   caller: overloaded
//	the responder's stream ends        caller: unacknowledged, at once
//	no reply in the caller's time      caller: unacknowledged; the place stays taken until the reply comes
//	the caller has left                nobody; the reply is dropped
//	the broker drains                  both: draining. Responders reply to what they hold, and callers wait for that
//	the stream is deleted              responders: not_found, likewise

const (
	// maxCallWait is how long a request waits for its reply when its caller has set no earlier end.
	maxCallWait = 10 * time.Minute
	// maxResponders bounds those of one stream: a busy service looks at each for every request.
	maxResponders = 1024
	// callBytes bounds the requests and replies that wait until their client reads, callStreamBytes those of one
	// stream.
	callBytes       = 32 << 20
	callStreamBytes = 4 << 20
)

// A responderPool is the responders of a stream. It is attached to the stream's first shard while there are any.
type responderPool struct {
	responders []*responder
	next       int           // whose turn it is
	number     uint64        // of the last request
	timer      core.Timer    // for the earliest end of an openCall, or earlier
	due        time.Duration // when it fires
	rest       time.Duration // it does not fire before: see onTimer
	expire     func(*core.Loop)
}

// A responder is a client's stream that answers requests. The service's loop owns it, but for what is fixed.
type responder struct {
	shard  *shard.Shard  // first of the stream that it serves; fixed
	stream *clientStream // fixed
	id     uint64        // of the serve; fixed
	places int           // requests that it takes at a time; fixed
	judged uint64        // epoch of its session for which it may serve; owned by Server.judge
	open   map[uint64]openCall
	stuck  bool // it does not read, and gets nothing until it has replied
	left   bool // it gets no more requests, and has been told
}

// An openCall is a request that a responder holds.
type openCall struct {
	caller *clientStream // nil once it has been told something else than the reply
	id     uint64        // that the caller has given
	until  time.Duration
}

// A callFrame is a frame on its way from client to client. Whoever runs it owns it.
type callFrame struct {
	wire.Call
	server    *Server
	chunk     *flow.Chunk   // holds Payload; nil for a frame of the broker
	caller    *clientStream // who waits for the answer; nil for the end of a serve
	shard     *shard.Shard  // first of the stream that a request is for
	responder *responder    // who has the request, or answers it
	to        *clientStream // who gets the frame; nil until the service has said
}

// What becomes of requests, as a coreState counts it.
const (
	callUnserved = iota // nobody serves the stream
	callBusy
	callHeld
	callAnswered // of those held
	callLost     // of those held: the caller knows no outcome
	callResults
)

var errDraining = &refusal{code: wire.CodeDraining, message: "broker is shutting down; go to another one"}

func (s *Server) newCallFrame() *callFrame {
	f, _ := s.callFrames.Get().(*callFrame)
	if f == nil {
		f = new(callFrame)
	}
	f.server = s
	return f
}

// release ends the use of f and of the chunk that it was read into.
func (f *callFrame) release() {
	if f.chunk != nil {
		f.chunk.Release()
	}
	s := f.server
	*f = callFrame{}
	s.callFrames.Put(f)
}

// fail makes f the answer that there is no reply.
func (f *callFrame) fail(why *refusal) {
	if f.chunk != nil {
		f.chunk.Release()
		f.chunk = nil
	}
	f.Call = wire.Call{
		Kind: wire.CallFailure, ID: f.ID, Code: why.code, Retry: why.class(), RetryAfterMillis: uint32(why.retryAfterMillis),
		Reason: []byte(why.reason), Payload: []byte(why.message),
	}
}

// A callHandler serves a stream's request-reply frames, as a caller or as a responder.
type callHandler struct {
	stream *clientStream

	responder atomic.Pointer[responder] // nil unless the stream serves calls
}

// handleFrame takes a frame of request and reply, which lies in c.
func (h *callHandler) handleFrame(c *flow.Chunk, body []byte) error {
	st := h.stream
	if st.send == nil {
		return errEndStream
	}
	f := st.conn.server.newCallFrame()
	if err := f.Parse(body); err != nil {
		st.reader.reportMalformed(err)
		return st.outbox.reject(wire.CodeInvalidRequest, err.Error())
	}
	if st.outbox.run != nil || st.outbox.firstCacheRequest != nil || f.Kind == wire.CallServe {
		st.outbox.flush() // in the order in which they came
	}
	st.outbox.usesLoop = true // from now on the loop writes
	var refused *refusal
	switch f.Kind {
	case wire.CallServe:
		if refused = h.handleServe(f); refused == nil {
			f.release()
			return nil
		}
		st.pending.add()
		f.caller, f.to = st, st
	case wire.CallRequest:
		st.pending.add()
		f.caller = st
		if refused = h.routeRequest(f); refused != nil {
			f.to = st
		}
	default:
		if f.responder = h.responder.Load(); f.responder == nil {
			return st.outbox.reject(wire.CodeInvalidRequest, "a reply on a stream that serves nothing")
		}
		f.Code, f.RetryAfterMillis, f.Reason = 0, 0, nil // a client speaks for itself alone
		refused = tooLargeCall(f)
	}
	if refused != nil {
		f.fail(refused)
	} else {
		f.chunk = c
		c.Retain()
	}
	st.outbox.enqueue(f)
	return nil
}

func tooLargeCall(f *callFrame) *refusal {
	if len(f.Payload) <= wire.MaxCallBytes {
		return nil
	}
	return &refusal{
		code: wire.CodeInvalidRequest,
		message: fmt.Sprintf("a request or a reply may have %d bytes, and this one has %d", wire.MaxCallBytes,
			len(f.Payload)),
	}
}

// routeRequest finds the service that a request is for.
func (h *callHandler) routeRequest(f *callFrame) *refusal {
	st := h.stream
	if st.drained.Load() {
		return errDraining
	}
	s, refused := st.router.resolve(&publishing, nil, f.Tenant, f.Namespace, f.Stream)
	if refused != nil {
		return refused
	}
	f.shard = s.Shards[0]
	if refused = cmp.Or(tooLargeCall(f), st.router.requireLeader(f.shard)); refused != nil {
		return refused
	}
	return refusalFor(st.session.Account.ChargePublish(len(f.Payload), 1))
}

// handleServe makes the stream a responder, or lets it leave.
func (h *callHandler) handleServe(f *callFrame) *refusal {
	st := h.stream
	r := h.responder.Load()
	switch {
	case r != nil && r.id == f.ID && f.Limit == 0:
		r.post(func(l *core.Loop) { r.leave(l, nil) })
		return nil
	case r != nil || f.Limit == 0:
		return &refusal{code: wire.CodeInvalidRequest, message: "a stream serves once, and at least a request at a time"}
	}
	if refused := st.messages.checkRequestRate(); refused != nil {
		return refused
	}
	s, refused := st.router.resolve(&serving, nil, f.Tenant, f.Namespace, f.Stream)
	if refused == nil {
		refused = st.router.requireLeader(s.Shards[0])
	}
	if refused != nil {
		return refused
	}
	places := int(min(int64(f.Limit), int64(st.conn.server.limits.Load().Calls)))
	r = &responder{
		shard: s.Shards[0], stream: st, id: f.ID, places: places, judged: st.session.ResolvedEpoch(), open: make(map[uint64]openCall),
	}
	h.responder.Store(r) // before the post: a broker that drains from now on tells it
	r.post(r.join)
	return nil
}

// post runs f on the loop of the service, which outlives every connection.
func (r *responder) post(f core.Func) { _ = r.stream.conn.postTo(r.shard.Owner(), f) }

// join makes the responder known to its service.
func (r *responder) join(l *core.Loop) {
	config := &r.shard.Stream().Config
	s, _ := r.shard.Attached.(*responderPool)
	switch {
	case r.shard.Stream().Deleted() || !r.shard.ServedLocally():
		r.evict(l)
		return
	case s == nil:
		s = new(responderPool)
		s.expire = s.onTimer
		r.shard.Attached = s
	case len(s.responders) >= maxResponders:
		r.leave(l, &refusal{
			code:    wire.CodeLimitExceeded,
			message: fmt.Sprintf("%d clients serve stream %s, and no more can", maxResponders, config.Name),
		})
		return
	}
	s.responders = append(s.responders, r)
}

// leave ends the requests for the responder and answers its serve: with a reply when there is nothing to say.
func (r *responder) leave(l *core.Loop, why *refusal) {
	if r.left {
		return
	}
	r.left = true
	f := r.stream.conn.server.newCallFrame()
	f.to, f.Kind, f.ID = r.stream, wire.CallReply, r.id
	if why != nil {
		f.fail(why)
	}
	f.Run(l)
}

// end is called when nothing more is read from the responder.
func (r *responder) end(l *core.Loop) {
	r.leave(l, nil)
	for _, held := range r.open {
		held.lose(l, "the client that had the request has gone without a reply")
	}
	clear(r.open)
	s, _ := r.shard.Attached.(*responderPool)
	if s == nil {
		return // it was refused
	}
	s.responders = slices.DeleteFunc(s.responders, func(other *responder) bool { return other == r })
	if len(s.responders) == 0 {
		l.Disarm(&s.timer)
		r.shard.Attached = nil
	}
}

// OnDetached implements replicate.Attachment.
func (s *responderPool) OnDetached(l *core.Loop) {
	for _, r := range s.responders {
		r.evict(l)
	}
}

// evict has a responder leave whose stream is deleted, or served by another broker.
func (r *responder) evict(l *core.Loop) {
	why := shard.NotLeader
	if r.shard.Stream().Deleted() {
		why = shard.StreamDeleted
	}
	r.leave(l, logRefusal(why, r.shard))
}

// Run does with the frame what is next, or sends it to the loop that does.
func (f *callFrame) Run(l *core.Loop) {
	at, next := core.ID(0), handOn
	switch {
	case f.to != nil:
		at, next = f.to.conn.core, deliver
	case f.responder != nil:
		at, next = f.responder.shard.Owner(), answer
	default:
		at = f.shard.Owner()
	}
	if at != l.ID() {
		l.Send(at, f)
		return
	}
	next(l, f)
}

// handOn gives a request to a responder.
func handOn(l *core.Loop, f *callFrame) {
	s, _ := f.shard.Attached.(*responderPool)
	r, result := s.pick()
	f.server.cores[l.ID()].countCall(result)
	if r == nil {
		why := &refusal{
			code: wire.CodeShardUnavailable, reason: wire.ReasonNoServer, message: "no client serves the stream now",
		}
		switch {
		case f.server.draining.Load():
			why = errDraining // they have left before this caller was told
		case result == callBusy:
			why = &refusal{code: wire.CodeOverloaded, message: "all clients that serve the stream are busy"}
		}
		f.to = f.caller
		f.fail(why)
		f.Run(l)
		return
	}
	wait := maxCallWait
	if f.Limit != 0 {
		wait = min(wait, time.Duration(f.Limit)*time.Millisecond)
	}
	s.number++
	r.open[s.number] = openCall{f.caller, f.ID, l.Now() + wait}
	s.watch(l, l.Now()+wait)
	f.responder, f.to = r, r.stream
	f.ID, f.Tenant, f.Namespace, f.Stream = s.number, nil, nil, nil
	f.Run(l)
}

// pick returns the responder for the next request: of those that hold the fewest, the one whose turn it is. Without
// one it says why.
func (s *responderPool) pick() (best *responder, result int) {
	if s == nil {
		return nil, callUnserved
	}
	first := s.next
	for i := range s.responders {
		at := (first + i) % len(s.responders)
		r := s.responders[at]
		if r.left {
			continue
		}
		result = max(result, callBusy)
		if len(r.open) < r.places && !r.stuck && (best == nil || len(r.open) < len(best.open)) {
			best, s.next, result = r, at+1, callHeld
			if len(r.open) == 0 {
				break
			}
		}
	}
	return best, result
}

// answer takes what a responder says to a request, or the broker in its place.
func answer(l *core.Loop, f *callFrame) {
	r := f.responder
	held := r.open[f.ID]
	delete(r.open, f.ID)
	r.stuck = f.Code == wire.CodeOverloaded && len(r.open) > 0 // deliver says so; a client gives no codes
	if held.caller == nil {                                    // who has asked waits no more, or nobody has
		f.release()
		return
	}
	f.server.cores[l.ID()].countCall(callAnswered)
	f.caller, f.to, f.ID = held.caller, held.caller, held.id
	f.Run(l)
}

// lose tells the caller that the outcome of its request is not known.
func (held *openCall) lose(l *core.Loop, why string) {
	if held.caller == nil {
		return
	}
	f := held.caller.conn.server.newCallFrame()
	f.server.cores[l.ID()].countCall(callLost)
	f.caller, f.to, f.ID = held.caller, held.caller, held.id
	f.fail(&refusal{code: wire.CodeUnacknowledged, message: why})
	held.caller = nil
	f.Run(l)
}

// watch makes sure that the timer fires at until, or before, or at the end of its rest.
func (s *responderPool) watch(l *core.Loop, until time.Duration) {
	until = max(until, s.rest)
	if !s.timer.Armed() || until < s.due {
		s.due = until
		l.Arm(&s.timer, until-l.Now(), s.expire)
	}
}

// onTimer gives up the requests whose time is over. The responders hold them on. It looks at every request, and rests
// for a microsecond for each, so that it takes a small part of the loop's time however many there are.
func (s *responderPool) onTimer(l *core.Loop) {
	s.rest = l.Now()
	for _, r := range s.responders {
		s.rest += time.Duration(len(r.open)) * time.Microsecond
	}
	for _, r := range s.responders {
		for number, held := range r.open {
			switch {
			case held.caller == nil:
			case held.until <= l.Now():
				held.lose(l, "there was no reply in time")
				r.open[number] = held
			default:
				s.watch(l, held.until)
			}
		}
	}
}

// deliver puts the frame behind what is written to its stream next.
func deliver(l *core.Loop, f *callFrame) {
	st, isRequest := f.to, f.Kind == wire.CallRequest
	a := &st.writer
	if f.chunk != nil {
		n := int64(len(f.Payload))
		switch {
		case int64(len(a.encoded))+n <= callStreamBytes && f.server.calls.Try(n):
			a.calls.bytes += n
		case isRequest: // back to the service, as if it were the answer
			f.fail(&refusal{code: wire.CodeOverloaded, message: "the client that serves the stream does not read"})
			f.to = nil
			f.Run(l)
			return
		default:
			f.fail(&refusal{
				code: wire.CodeUnacknowledged, message: "there was no room for the reply: earlier ones are not read",
			})
		}
	}
	if !isRequest && f.caller == st {
		a.calls.answers++
	}
	a.encoded = wire.AppendCall(a.encoded, &f.Call)
	f.release()
	if a.over { // nobody is there to read it
		st.writer.releaseWritten()
		return
	}
	st.conn.coreState.queueResponses(st)
}

func (in *coreState) countCall(result int) {
	in.counters.calls[result]++
	in.active = true
}
