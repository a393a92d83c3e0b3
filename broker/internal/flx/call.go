package flx

import (
	"cmp"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/poison"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file relays request-reply calls (wire.Call) from a caller to a responder, which is a client
// that serves the stream, and relays the replies back. Nothing is stored. The responders of a
// stream form a pool, which belongs to the loop that owns the stream's first shard.
//
//	caller's reader      checks permission, size and quota, and posts the request
//	pool's loop          picks a responder with capacity, and records a pendingCall under a new ID
//	responder's loop     writes the request at the end of the pass
//	responder's reader   reads the reply and posts it
//	pool's loop          finds the caller by the ID of the pendingCall
//	caller's loop        writes the reply at the end of the pass
//
// Clients connect to the port of the shard's owner, so the three loops are usually the same.
// Otherwise the frame crosses between cores through a ring. Call IDs are local to a connection, so
// a pendingCall could also refer to another broker.
//
// Failures are reported as follows:
//
//	the stream has no responder        caller: shard_unavailable, no_server
//	all responders are at capacity     caller: overloaded
//	the responder's stream ends        caller: unacknowledged, immediately
//	the caller's timeout expires       caller: unacknowledged; the call uses capacity until the reply
//	the caller has disconnected        no error; the reply is dropped
//	the broker drains                  both: draining; calls in flight are completed
//	the first shard moves              responders: not_leader; caller: shard_unavailable, moving
//	the stream is deleted              responders: not_found; calls in flight are completed

const (
	// maxCallWait is how long a call waits for its reply unless the caller sets a shorter timeout.
	maxCallWait = 10 * time.Minute
	// maxResponders limits the responders of one stream, because dispatching a call may scan all of
	// them. A further responder is rejected.
	maxResponders = 1024
	// maxCallBytesPerStream limits the headers and payloads of requests and replies that wait to be
	// written to one client stream. A call fails at this limit, and at the connection's share of
	// budgets.Calls.
	maxCallBytesPerStream = 4 << 20
)

// A responderPool holds the responders of a stream. It is attached to the stream's first shard for
// as long as it is not empty.
type responderPool struct {
	responders           []*responder
	nextResponderIndex   int           // where the next round-robin scan starts
	lastCallID           uint64        // ID of the most recently dispatched call
	callTimeoutTimer     core.Timer    // fails the calls whose deadline has passed
	timerDeadline        time.Duration // when timer fires
	nextTimeoutScan      time.Duration // timer does not fire before this time; see failExpiredCalls
	failExpiredCallsFunc func(*core.Loop)
}

// A responder is a client stream that replies to calls. Its immutable fields may be read anywhere.
// The other fields belong to the pool's loop, except for authorizedEpoch.
type responder struct {
	shard            *shard.Shard  // first shard of the served stream; immutable
	stream           *clientStream // immutable
	serveRequestID   uint64        // ID of the client's serve frame; immutable
	maxInFlightCalls int           // limit on concurrent calls; immutable
	// authorizedEpoch is the session's permission epoch at the last permission check.
	// Server.reauthorizeLoop owns it.
	authorizedEpoch uint64
	inFlightCalls   map[uint64]pendingCall
	stalled         bool // the client is not reading, and gets no calls until it replies
	hasLeftPool     bool // the client gets no more calls and has been notified
}

// A pendingCall is a call that was dispatched to a responder and has no reply yet.
type pendingCall struct {
	caller          *clientStream // nil once the caller has received a failure
	callerRequestID uint64        // the ID that the caller chose for the call
	deadline        time.Duration
}

// A callFrame is a request, reply or failure in transit between two clients. It belongs to the
// goroutine or event loop that is currently processing it. It is pooled, and is released when it
// has been encoded for its destination or dropped. Run may release it before it returns.
type callFrame struct {
	wire.Call
	server      *Server
	chunk       *flow.Chunk   // holds Headers and Payload; nil if the broker created the frame
	caller      *clientStream // waits for the reply; nil in the response to a serve frame
	shard       *shard.Shard  // first shard of the stream that a request addresses
	responder   *responder    // receives the request or has sent the reply
	destination *clientStream // receives the frame; nil until the pool has routed it
	guard       poison.Guard
}

// Call results, which index coreCounters.calls.
const (
	callNoResponder    = iota // the stream has no responder
	callRespondersBusy        // all responders are at capacity
	callDispatched            // passed to a responder
	callReplied               // dispatched, and the caller got the response
	callOutcomeUnknown        // dispatched, and the outcome is unknown to the caller
	numCallResults
)

var errDraining = &rejection{code: wire.CodeDraining, message: "broker is shutting down; connect to another broker"}

func (s *Server) newCallFrame() *callFrame {
	f, _ := s.callFramePool.Get().(*callFrame)
	if f == nil {
		f = new(callFrame)
	}
	poison.Acquire(f, &f.guard)
	f.server = s
	return f
}

// release releases the chunk of f and returns f to the pool.
func (f *callFrame) release() {
	f.guard.CheckInUse()
	if f.chunk != nil {
		f.chunk.Release()
	}
	s := f.server
	*f = callFrame{}
	poison.Release(f, &f.guard)
	s.callFramePool.Put(f)
}

// setFailure turns f into a failure frame with the same ID, and releases its chunk.
func (f *callFrame) setFailure(cause *rejection) {
	if f.chunk != nil {
		f.chunk.Release()
		f.chunk = nil
	}
	f.Call = wire.Call{
		Kind: wire.CallFailure, ID: f.ID, Code: cause.code, Retry: cause.retryClass(),
		RetryAfterMillis: uint32(cause.retryAfterMillis),
		Reason:           []byte(cause.reason), Payload: []byte(cause.message),
	}
}

// A callHandler serves a stream's request-reply frames, as a caller or as a responder.
type callHandler struct {
	stream *clientStream

	responder atomic.Pointer[responder] // nil unless the stream serves calls
}

// handleFrame handles a serve, request or reply frame that was read into c.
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
	if st.outbox.unpostedRun != nil || st.outbox.firstCacheRequest != nil || f.Kind == wire.CallServe {
		st.outbox.flush() // preserves the order of arrival
	}
	st.outbox.respondsViaLoop = true // the loop writes all further responses
	var rejected *rejection
	switch f.Kind {
	case wire.CallServe:
		rejected = h.handleServe(f)
		if rejected == nil {
			f.release()
			return nil
		}
		st.pendingRequests.addRequest()
		f.caller, f.destination = st, st
	case wire.CallRequest:
		st.pendingRequests.addRequest()
		f.caller = st
		rejected = h.routeRequest(f)
		if rejected != nil {
			f.destination = st
		}
	default:
		f.responder = h.responder.Load()
		if f.responder == nil {
			return st.outbox.reject(wire.CodeInvalidRequest,
				"received a reply on a client stream that has not registered as a responder")
		}
		// only the broker may set these fields
		f.Code, f.RetryAfterMillis, f.Reason = 0, 0, nil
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
		message: fmt.Sprintf("a request or reply is limited to %d bytes, got %d", wire.MaxCallBytes,
			len(f.Payload)),
	}
}

// routeRequest authorizes and validates a call, sets f.shard and charges the tenant's quota.
func (h *callHandler) routeRequest(f *callFrame) *rejection {
	st := h.stream
	if st.draining.Load() {
		return errDraining
	}
	s, rejected := st.router.resolveExisting(&publishRequirement, nil, f.Tenant, f.Namespace, f.Stream)
	if rejected != nil {
		return rejected
	}
	f.shard, rejected = st.router.requireLeader(s.Shards()[0])
	rejected = cmp.Or(checkCallSize(f), rejected)
	if rejected != nil {
		return rejected
	}
	return rejectionFor(st.session.Rates.ChargePublish(st.session.Core, f.ContentBytes(), 1))
}

// handleServe registers the client stream as a responder. A second serve frame with the same ID and
// a limit of 0 unregisters it.
func (h *callHandler) handleServe(f *callFrame) *rejection {
	st := h.stream
	r := h.responder.Load()
	switch {
	case r != nil && r.serveRequestID == f.ID && f.Limit == 0:
		r.postToPoolLoop(func(l *core.Loop) { r.leavePool(l, nil) })
		return nil
	case r != nil:
		return invalidRequest("invalid serve frame: this client stream is already registered as a responder; " +
			"open another client stream")
	case f.Limit == 0:
		return invalidRequest("invalid serve frame: the limit on concurrent calls is 0; it must be at least 1")
	}
	if rejected := st.messageHandler.checkRequestRate(); rejected != nil {
		return rejected
	}
	s, rejected := st.router.resolve(&serveRequirement, nil, f.Tenant, f.Namespace, f.Stream)
	var first *shard.Shard
	if rejected == nil {
		first, rejected = st.router.requireLeader(s.Shards()[0])
	}
	if rejected != nil {
		return rejected
	}
	maxInFlight := int(min(int64(f.Limit), int64(st.conn.server.service.Limits().PendingRequests)))
	r = &responder{
		shard: first, stream: st, serveRequestID: f.ID, maxInFlightCalls: maxInFlight,
		authorizedEpoch: st.session.LastAuthorizedEpoch(), inFlightCalls: make(map[uint64]pendingCall),
	}
	h.responder.Store(r) // before the post, so that a concurrent drain notifies the responder
	r.postToPoolLoop(r.joinPool)
	return nil
}

// postToPoolLoop runs f on the pool's loop. Errors are ignored because the loop outlives every connection.
func (r *responder) postToPoolLoop(f core.Func) { _ = r.stream.conn.postToCore(r.shard.Owner(), f) }

// joinPool adds the responder to its stream's pool, and creates the pool if necessary.
func (r *responder) joinPool(l *core.Loop) {
	config := &r.shard.Stream().Config
	pool, _ := r.shard.Attachments[shard.CallService].(*responderPool)
	switch {
	case r.shard.Stream().Deleted() || !r.shard.ServedLocally():
		r.evict(l)
		return
	case pool == nil:
		pool = new(responderPool)
		pool.failExpiredCallsFunc = pool.failExpiredCalls
		r.shard.Attachments[shard.CallService] = pool
	case len(pool.responders) >= maxResponders:
		r.leavePool(l, &rejection{
			code:    wire.CodeLimitExceeded,
			message: fmt.Sprintf("limit of %d responders reached for stream %s", maxResponders, config.Name),
		})
		return
	}
	pool.responders = append(pool.responders, r)
	r.stream.conn.server.streamsAwaitingResponders.Delete(r.shard.Stream().ID)
}

// leavePool stops dispatching calls to the responder and responds to its serve frame. The response is a
// failure with the given cause, or an empty reply if cause is nil.
func (r *responder) leavePool(l *core.Loop, cause *rejection) {
	if r.hasLeftPool {
		return
	}
	r.hasLeftPool = true
	f := r.stream.conn.server.newCallFrame()
	f.destination, f.Kind, f.ID = r.stream, wire.CallReply, r.serveRequestID
	if cause != nil {
		f.setFailure(cause)
	}
	f.Run(l)
}

// disconnect fails the responder's calls in flight and removes it from the pool. It is called after
// the responder's reader has stopped.
func (r *responder) disconnect(l *core.Loop) {
	r.leavePool(l, nil)
	for _, call := range r.inFlightCalls {
		call.failOutcomeUnknown(l, "the responder disconnected before it replied")
	}
	clear(r.inFlightCalls)
	pool, _ := r.shard.Attachments[shard.CallService].(*responderPool)
	if pool == nil {
		return // the responder never joined
	}
	pool.responders = slices.DeleteFunc(pool.responders, func(other *responder) bool { return other == r })
	if len(pool.responders) == 0 {
		l.Disarm(&pool.callTimeoutTimer)
		r.shard.Attachments[shard.CallService] = nil
	}
}

// Usage implements shard.Attachment. Responders are charged to their connections.
func (pool *responderPool) Usage() shard.Usage { return shard.Usage{} }

// SettledOffset implements shard.Attachment.
func (pool *responderPool) SettledOffset() record.Offset { return 0 }

// OnShardEvent implements shard.Attachment. It evicts all responders when the shard is no longer served.
func (pool *responderPool) OnShardEvent(l *core.Loop, e shard.Event) {
	if e != shard.ServingEnded {
		return
	}
	for _, r := range pool.responders {
		r.evict(l)
	}
}

// evict makes the responder leave because its stream was deleted or has moved to another broker.
func (r *responder) evict(l *core.Loop) {
	cause := model.NotLeader
	if r.shard.Stream().Deleted() {
		cause = model.StreamDeleted
	} else if !r.hasLeftPool {
		r.stream.conn.server.awaitResponders(l, r.shard.Stream().ID)
	}
	r.leavePool(l, shardRejection(cause, r.shard))
}

// Run implements core.Task. It performs the frame's next routing step, or sends the frame to the
// loop that must perform it.
func (f *callFrame) Run(l *core.Loop) {
	f.guard.CheckInUse()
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

// dispatchCall passes a request to a responder, or fails it if no responder is available.
func dispatchCall(l *core.Loop, f *callFrame) {
	pool, _ := f.shard.Attachments[shard.CallService].(*responderPool)
	r, result := pool.pickResponder()
	f.server.cores[l.ID()].countCall(result)
	if r == nil {
		cause := &rejection{
			code: wire.CodeShardUnavailable, reason: wire.ReasonNoServer, message: "the stream has no responder",
		}
		switch {
		case f.server.draining.Load():
			cause = errDraining // the responders left because of the drain
		case result == callRespondersBusy:
			cause = &rejection{code: wire.CodeOverloaded, message: "all responders of the stream are busy"}
		case f.server.isAwaitingResponders(f.shard.Stream().ID):
			cause = errRespondersMoving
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
	r.inFlightCalls[pool.lastCallID] = pendingCall{f.caller, f.ID, l.Now() + wait}
	pool.armTimer(l, l.Now()+wait)
	f.responder, f.destination = r, r.stream
	f.ID, f.Tenant, f.Namespace, f.Stream = pool.lastCallID, nil, nil, nil
	f.Run(l)
}

// pickResponder returns the available responder with the fewest calls in flight, and breaks ties
// round-robin. result is callDispatched, or the reason why best is nil. pool may be nil.
func (pool *responderPool) pickResponder() (best *responder, result int) {
	if pool == nil {
		return nil, callNoResponder
	}
	first := pool.nextResponderIndex
	for i := range pool.responders {
		index := (first + i) % len(pool.responders)
		r := pool.responders[index]
		if r.hasLeftPool {
			continue
		}
		result = max(result, callRespondersBusy)
		if len(r.inFlightCalls) < r.maxInFlightCalls && !r.stalled &&
			(best == nil || len(r.inFlightCalls) < len(best.inFlightCalls)) {
			best, result = r, callDispatched
			pool.nextResponderIndex = index + 1
			if len(r.inFlightCalls) == 0 {
				break
			}
		}
	}
	return best, result
}

// routeReply passes a responder's reply to the caller. It also handles the failure that the broker
// generates when it cannot deliver a request.
func routeReply(l *core.Loop, f *callFrame) {
	r := f.responder
	call := r.inFlightCalls[f.ID]
	delete(r.inFlightCalls, f.ID)
	// only deliverCallFrame sets a code
	r.stalled = f.Code == wire.CodeOverloaded && len(r.inFlightCalls) > 0
	if call.caller == nil { // the call has timed out, or the ID is unknown
		f.release()
		return
	}
	f.server.cores[l.ID()].countCall(callReplied)
	f.caller, f.destination, f.ID = call.caller, call.caller, call.callerRequestID
	f.Run(l)
}

// failOutcomeUnknown sends the caller an unacknowledged error, unless the call has already failed.
func (call *pendingCall) failOutcomeUnknown(l *core.Loop, cause string) {
	if call.caller == nil {
		return
	}
	f := call.caller.conn.server.newCallFrame()
	f.server.cores[l.ID()].countCall(callOutcomeUnknown)
	f.caller, f.destination, f.ID = call.caller, call.caller, call.callerRequestID
	f.setFailure(&rejection{code: wire.CodeUnacknowledged, message: cause})
	call.caller = nil
	f.Run(l)
}

// armTimer ensures that the pool's timer fires by the given deadline, but never before
// nextTimeoutScan.
func (pool *responderPool) armTimer(l *core.Loop, until time.Duration) {
	until = max(until, pool.nextTimeoutScan)
	if !pool.callTimeoutTimer.Armed() || until < pool.timerDeadline {
		pool.timerDeadline = until
		l.Arm(&pool.callTimeoutTimer, until-l.Now(), pool.failExpiredCallsFunc)
	}
}

// failExpiredCalls fails the calls whose deadline has passed. These calls still count as in flight
// at their responders. The method scans every call, so it postpones the next scan by one
// microsecond per call to limit its share of the loop's time.
func (pool *responderPool) failExpiredCalls(l *core.Loop) {
	pool.nextTimeoutScan = l.Now()
	for _, r := range pool.responders {
		pool.nextTimeoutScan += time.Duration(len(r.inFlightCalls)) * time.Microsecond
	}
	for _, r := range pool.responders {
		for number, call := range r.inFlightCalls {
			switch {
			case call.caller == nil:
			case call.deadline <= l.Now():
				call.failOutcomeUnknown(l, "timed out waiting for the responder's reply")
				r.inFlightCalls[number] = call
			default:
				pool.armTimer(l, call.deadline)
			}
		}
	}
}

// deliverCallFrame appends f to the output of its destination stream. If its contents exceed a byte
// limit, the call fails instead.
func deliverCallFrame(l *core.Loop, f *callFrame) {
	st, isRequest := f.destination, f.Kind == wire.CallRequest
	w := &st.writer
	if f.chunk != nil {
		if !st.features.Has(wire.FeatureCallHeaders) {
			f.Headers = nil
		}
		n := int64(f.ContentBytes())
		switch {
		case int64(len(w.encodedResponses))+n <= maxCallBytesPerStream && st.shares.Calls.TryReserve(n):
			w.reservation.callBytes += n
		case isRequest: // return the failure to the pool in place of a reply
			st.session.Account.Usage.RecordHit(quota.Memory)
			f.setFailure(&rejection{code: wire.CodeOverloaded, message: "the responder is not reading its requests"})
			f.destination = nil
			f.Run(l)
			return
		default:
			f.setFailure(&rejection{
				code: wire.CodeUnacknowledged, message: "reply dropped: too many earlier replies are still unread",
			})
		}
	}
	if !isRequest && f.caller == st {
		w.reservation.responseCount++
	}
	w.encodedResponses = wire.AppendCall(w.encodedResponses, &f.Call)
	f.release()
	if w.closed { // the stream is closed, so drop the frame
		st.writer.releaseWrittenResponses()
		return
	}
	st.conn.coreState.queueResponses(st)
}

func (cs *coreState) countCall(result int) {
	cs.counters.calls[result]++
	cs.activeSinceLastPoll = true
}
