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
//	service's loop        the next responder with a free place, and an pendingCall under a number of the service
//	responder's loop      the request leaves with what the pass writes
//	responder's reader    the reply; one post
//	service's loop        the pendingCall of the number says who has asked
//	caller's loop         the reply leaves with what the pass writes
//
// Clients connect to the port of the shard's owner, so the three loops are mostly one; others are a ring apart. Ids
// belong to one connection each: an pendingCall could as well lead to another broker.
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
	// callBudgetBytes bounds the requests and replies that wait until their client reads, maxCallBytesPerStream those of one
	// stream.
	callBudgetBytes       = 32 << 20
	maxCallBytesPerStream = 4 << 20
)

// A responderPool is the responders of a stream. It is attached to the stream's first shard while there are any.
type responderPool struct {
	responders    []*responder
	nextIndex     int           // whose turn it is
	lastCallID    uint64        // of the last request
	timer         core.Timer    // for the earliest end of an pendingCall, or earlier
	timerDeadline time.Duration // when it fires
	nextScanTime  time.Duration // it does not fire before: see onTimer
	onTimerFunc   func(*core.Loop)
}

// A responder is a client's stream that answers requests. The service's loop owns it, but for what is fixed.
type responder struct {
	shard           *shard.Shard  // first of the stream that it serves; fixed
	stream          *clientStream // fixed
	serveID         uint64        // of the serve; fixed
	maxInFlight     int           // requests that it takes at a time; fixed
	authorizedEpoch uint64        // epoch of its session for which it may serve; owned by Server.reauthorizeLoop
	inFlight        map[uint64]pendingCall
	stalled         bool // it does not read, and gets nothing until it has replied
	hasLeft         bool // it gets no more requests, and has been told
}

// An pendingCall is a request that a responder holds.
type pendingCall struct {
	caller   *clientStream // nil once it has been told something else than the reply
	callerID uint64        // that the caller has given
	deadline time.Duration
}

// A callFrame is a frame on its way from client to client. Whoever runs it owns it.
type callFrame struct {
	wire.Call
	server      *Server
	chunk       *flow.Chunk   // holds Payload; nil for a frame of the broker
	caller      *clientStream // who waits for the answer; nil for the end of a serve
	shard       *shard.Shard  // first of the stream that a request is for
	responder   *responder    // who has the request, or answers it
	destination *clientStream // who gets the frame; nil until the service has said
}

// What becomes of requests, as a coreState counts it.
const (
	callNoResponder = iota // nobody serves the stream
	callBusy
	callDispatched
	callReplied // of those held
	callLost    // of those held: the caller knows no outcome
	numCallResults
)

var errDraining = &rejection{code: wire.CodeDraining, message: "broker is shutting down; go to another one"}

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

// setFailure makes f the answer that there is no reply.
func (f *callFrame) setFailure(cause *rejection) {
	if f.chunk != nil {
		f.chunk.Release()
		f.chunk = nil
	}
	f.Call = wire.Call{
		Kind: wire.CallFailure, ID: f.ID, Code: cause.code, Retry: cause.retryClass(), RetryAfterMillis: uint32(cause.retryAfterMillis),
		Reason: []byte(cause.reason), Payload: []byte(cause.message),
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
	var rejected *rejection
	switch f.Kind {
	case wire.CallServe:
		if rejected = h.handleServe(f); rejected == nil {
			f.release()
			return nil
		}
		st.pending.addRequest()
		f.caller, f.destination = st, st
	case wire.CallRequest:
		st.pending.addRequest()
		f.caller = st
		if rejected = h.routeRequest(f); rejected != nil {
			f.destination = st
		}
	default:
		if f.responder = h.responder.Load(); f.responder == nil {
			return st.outbox.reject(wire.CodeInvalidRequest, "a reply on a stream that serves nothing")
		}
		f.Code, f.RetryAfterMillis, f.Reason = 0, 0, nil // a client speaks for itself alone
		rejected = checkCallSize(f)
	}
	if rejected != nil {
		f.setFailure(rejected)
	} else {
		f.chunk = c
		c.Retain()
	}
	st.outbox.enqueue(f)
	return nil
}

func checkCallSize(f *callFrame) *rejection {
	if len(f.Payload) <= wire.MaxCallBytes {
		return nil
	}
	return &rejection{
		code: wire.CodeInvalidRequest,
		message: fmt.Sprintf("a request or a reply may have %d bytes, and this one has %d", wire.MaxCallBytes,
			len(f.Payload)),
	}
}

// routeRequest finds the service that a request is for.
func (h *callHandler) routeRequest(f *callFrame) *rejection {
	st := h.stream
	if st.draining.Load() {
		return errDraining
	}
	s, rejected := st.router.resolve(&publishRequirement, nil, f.Tenant, f.Namespace, f.Stream)
	if rejected != nil {
		return rejected
	}
	f.shard = s.Shards[0]
	if rejected = cmp.Or(checkCallSize(f), st.router.requireLeader(f.shard)); rejected != nil {
		return rejected
	}
	return rejectionFor(st.session.Account.ChargePublish(len(f.Payload), 1))
}

// handleServe makes the stream a responder, or lets it leave.
func (h *callHandler) handleServe(f *callFrame) *rejection {
	st := h.stream
	r := h.responder.Load()
	switch {
	case r != nil && r.serveID == f.ID && f.Limit == 0:
		r.post(func(l *core.Loop) { r.leave(l, nil) })
		return nil
	case r != nil || f.Limit == 0:
		return &rejection{code: wire.CodeInvalidRequest, message: "a stream serves once, and at least a request at a time"}
	}
	if rejected := st.messages.checkRequestRate(); rejected != nil {
		return rejected
	}
	s, rejected := st.router.resolve(&serveRequirement, nil, f.Tenant, f.Namespace, f.Stream)
	if rejected == nil {
		rejected = st.router.requireLeader(s.Shards[0])
	}
	if rejected != nil {
		return rejected
	}
	maxInFlight := int(min(int64(f.Limit), int64(st.conn.server.limits.Load().PendingRequests)))
	r = &responder{
		shard: s.Shards[0], stream: st, serveID: f.ID, maxInFlight: maxInFlight, authorizedEpoch: st.session.LastAuthorizedEpoch(), inFlight: make(map[uint64]pendingCall),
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
	pool, _ := r.shard.Attachment.(*responderPool)
	switch {
	case r.shard.Stream().Deleted() || !r.shard.ServedLocally():
		r.evict(l)
		return
	case pool == nil:
		pool = new(responderPool)
		pool.onTimerFunc = pool.onTimer
		r.shard.Attachment = pool
	case len(pool.responders) >= maxResponders:
		r.leave(l, &rejection{
			code:    wire.CodeLimitExceeded,
			message: fmt.Sprintf("%d clients serve stream %s, and no more can", maxResponders, config.Name),
		})
		return
	}
	pool.responders = append(pool.responders, r)
}

// leave ends the requests for the responder and answers its serve: with a reply when there is nothing to say.
func (r *responder) leave(l *core.Loop, cause *rejection) {
	if r.hasLeft {
		return
	}
	r.hasLeft = true
	f := r.stream.conn.server.newCallFrame()
	f.destination, f.Kind, f.ID = r.stream, wire.CallReply, r.serveID
	if cause != nil {
		f.setFailure(cause)
	}
	f.Run(l)
}

// disconnect is called when nothing more is read from the responder.
func (r *responder) disconnect(l *core.Loop) {
	r.leave(l, nil)
	for _, call := range r.inFlight {
		call.failOutcomeUnknown(l, "the client that had the request has gone without a reply")
	}
	clear(r.inFlight)
	pool, _ := r.shard.Attachment.(*responderPool)
	if pool == nil {
		return // it was refused
	}
	pool.responders = slices.DeleteFunc(pool.responders, func(other *responder) bool { return other == r })
	if len(pool.responders) == 0 {
		l.Disarm(&pool.timer)
		r.shard.Attachment = nil
	}
}

// OnDetached implements replicate.Attachment.
func (pool *responderPool) OnDetached(l *core.Loop) {
	for _, r := range pool.responders {
		r.evict(l)
	}
}

// evict has a responder leave whose stream is deleted, or served by another broker.
func (r *responder) evict(l *core.Loop) {
	cause := shard.NotLeader
	if r.shard.Stream().Deleted() {
		cause = shard.StreamDeleted
	}
	r.leave(l, shardRejection(cause, r.shard))
}

// Run does with the frame what is next, or sends it to the loop that does.
func (f *callFrame) Run(l *core.Loop) {
	owner, next := core.ID(0), dispatchCall
	switch {
	case f.destination != nil:
		owner, next = f.destination.conn.core, deliverCallFrame
	case f.responder != nil:
		owner, next = f.responder.shard.Owner(), routeReply
	default:
		owner = f.shard.Owner()
	}
	if owner != l.ID() {
		l.Send(owner, f)
		return
	}
	next(l, f)
}

// dispatchCall gives a request to a responder.
func dispatchCall(l *core.Loop, f *callFrame) {
	pool, _ := f.shard.Attachment.(*responderPool)
	r, result := pool.pickResponder()
	f.server.cores[l.ID()].countCall(result)
	if r == nil {
		cause := &rejection{
			code: wire.CodeShardUnavailable, reason: wire.ReasonNoServer, message: "no client serves the stream now",
		}
		switch {
		case f.server.draining.Load():
			cause = errDraining // they have left before this caller was told
		case result == callBusy:
			cause = &rejection{code: wire.CodeOverloaded, message: "all clients that serve the stream are busy"}
		}
		f.destination = f.caller
		f.setFailure(cause)
		f.Run(l)
		return
	}
	wait := maxCallWait
	if f.Limit != 0 {
		wait = min(wait, time.Duration(f.Limit)*time.Millisecond)
	}
	pool.lastCallID++
	r.inFlight[pool.lastCallID] = pendingCall{f.caller, f.ID, l.Now() + wait}
	pool.armTimer(l, l.Now()+wait)
	f.responder, f.destination = r, r.stream
	f.ID, f.Tenant, f.Namespace, f.Stream = pool.lastCallID, nil, nil, nil
	f.Run(l)
}

// pick returns the responder for the next request: of those that hold the fewest, the one whose turn it is. Without
// one it says why.
func (pool *responderPool) pickResponder() (best *responder, result int) {
	if pool == nil {
		return nil, callNoResponder
	}
	first := pool.nextIndex
	for i := range pool.responders {
		index := (first + i) % len(pool.responders)
		r := pool.responders[index]
		if r.hasLeft {
			continue
		}
		result = max(result, callBusy)
		if len(r.inFlight) < r.maxInFlight && !r.stalled && (best == nil || len(r.inFlight) < len(best.inFlight)) {
			best, pool.nextIndex, result = r, index+1, callDispatched
			if len(r.inFlight) == 0 {
				break
			}
		}
	}
	return best, result
}

// routeReply takes what a responder says to a request, or the broker in its place.
func routeReply(l *core.Loop, f *callFrame) {
	r := f.responder
	call := r.inFlight[f.ID]
	delete(r.inFlight, f.ID)
	r.stalled = f.Code == wire.CodeOverloaded && len(r.inFlight) > 0 // deliver says so; a client gives no codes
	if call.caller == nil {                                          // who has asked waits no more, or nobody has
		f.release()
		return
	}
	f.server.cores[l.ID()].countCall(callReplied)
	f.caller, f.destination, f.ID = call.caller, call.caller, call.callerID
	f.Run(l)
}

// lose tells the caller that the outcome of its request is not known.
func (call *pendingCall) failOutcomeUnknown(l *core.Loop, cause string) {
	if call.caller == nil {
		return
	}
	f := call.caller.conn.server.newCallFrame()
	f.server.cores[l.ID()].countCall(callLost)
	f.caller, f.destination, f.ID = call.caller, call.caller, call.callerID
	f.setFailure(&rejection{code: wire.CodeUnacknowledged, message: cause})
	call.caller = nil
	f.Run(l)
}

// watch makes sure that the timer fires at until, or before, or at the end of its rest.
func (pool *responderPool) armTimer(l *core.Loop, until time.Duration) {
	until = max(until, pool.nextScanTime)
	if !pool.timer.Armed() || until < pool.timerDeadline {
		pool.timerDeadline = until
		l.Arm(&pool.timer, until-l.Now(), pool.onTimerFunc)
	}
}

// onTimer gives up the requests whose time is over. The responders hold them on. It looks at every request, and rests
// for a microsecond for each, so that it takes a small part of the loop's time however many there are.
func (pool *responderPool) onTimer(l *core.Loop) {
	pool.nextScanTime = l.Now()
	for _, r := range pool.responders {
		pool.nextScanTime += time.Duration(len(r.inFlight)) * time.Microsecond
	}
	for _, r := range pool.responders {
		for number, call := range r.inFlight {
			switch {
			case call.caller == nil:
			case call.deadline <= l.Now():
				call.failOutcomeUnknown(l, "there was no reply in time")
				r.inFlight[number] = call
			default:
				pool.armTimer(l, call.deadline)
			}
		}
	}
}

// deliverCallFrame puts the frame behind what is written to its stream next.
func deliverCallFrame(l *core.Loop, f *callFrame) {
	st, isRequest := f.destination, f.Kind == wire.CallRequest
	w := &st.writer
	if f.chunk != nil {
		n := int64(len(f.Payload))
		switch {
		case int64(len(w.encoded))+n <= maxCallBytesPerStream && f.server.callBytes.TryReserve(n):
			w.reserved.callBytes += n
		case isRequest: // back to the service, as if it were the answer
			f.setFailure(&rejection{code: wire.CodeOverloaded, message: "the client that serves the stream does not read"})
			f.destination = nil
			f.Run(l)
			return
		default:
			f.setFailure(&rejection{
				code: wire.CodeUnacknowledged, message: "there was no room for the reply: earlier ones are not read",
			})
		}
	}
	if !isRequest && f.caller == st {
		w.reserved.responses++
	}
	w.encoded = wire.AppendCall(w.encoded, &f.Call)
	f.release()
	if w.closed { // nobody is there to read it
		st.writer.releaseWritten()
		return
	}
	st.conn.coreState.queueResponses(st)
}

func (cs *coreState) countCall(result int) {
	cs.counters.calls[result]++
	cs.active = true
}
