package shard

import (
	"fmt"
	"slices"
	"time"

	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file forwards appends and cache requests to the leader of their shard.
//
//	Shard.Append, SubmitCache -> Lane.outboundRequests -> one frame per loop pass -> leader authorizes and executes
//	Done                      <- onResponses   <- one frame per loop pass <-
//
// Requests stay in order across leader changes. A frame carries the term of its target leader, and a
// node that has stopped serving never resumes in the same term. A leader that rejects one request
// with NotLeader therefore rejects all later requests too. Nothing is sent to the next leader until
// all requests to the previous leader are resolved.
//
// The frames consist of the numbers, flags and length-prefixed byte strings of record.Decoder:
//
//	forward frame   frameForward, lane, term, requests
//	request         request ID, shard ID, last move, flags(is append, has caller, has shard count), [caller],
//	                [shard count], append or cache request
//	append          flags(attributed, idempotent, has key, has deadline, conditional, has IDs), count,
//	                producer, sequence, [expected offset], key, publisher, records
//	cache request   flags(idempotent), op, condition, TTL in ns, version, delta, producer, sequence,
//	                max result bytes, cursor, key, value
//	response frame  frameResponses, lane, responses
//	response        request ID, outcome, base offset or version, expected sequence, value size,
//	                counter, flags(applied, found), result or duplicates
//
// The last move is the generation of the latest move of the shard whose outcome the sender knows.
// A request without a caller has the caller of the previous request in the frame.
// An append that may have keys has the sender's shard count if the stream has grown. The leader waits
// until it knows that count, so that it stores the records after its GrowthMark.

const (
	// leaderWaitTimeout is how long a request waits for its lane to have a leader.
	leaderWaitTimeout = 2500 * time.Millisecond
	// forwardTimeout is how long a forwarded request waits for the leader's response, including its
	// time in the outbound queue.
	forwardTimeout = 5500 * time.Millisecond
	// forwardFrameBytes is the approximate size limit of a frame.
	forwardFrameBytes = 256 << 10
)

// An outboundRequest is an append or cache request that waits for a leader or has been forwarded to
// it. The limits on client requests also limit the number of outbound requests.
type outboundRequest struct {
	shard  *Shard  // nil once the request has completed
	append *Append // exactly one of append and cache is set
	cache  *CacheRequest

	queuedAt     time.Duration // loop time
	id           uint64        // request ID while the request is in flight, otherwise 0
	maybeApplied bool          // a leader may have applied the request without responding
}

// ForwardState holds the forwarding state of a request.
type ForwardState struct {
	// CallerIdentity identifies the client in the encoding that Directory.Authorize expects. It is nil for
	// the broker's own requests.
	CallerIdentity []byte
	// Forwarded is set in the response if another node served the request.
	Forwarded bool

	// leaderTerm is set for a request from another node. It is the term of the leader to which that
	// node sent the request.
	leaderTerm     wal.Term
	senderLastMove uint32 // for a request from another node; see Shard.rejectsForwarded
	maybeApplied   bool   // an earlier attempt may have been applied
}

// finalOutcome returns the outcome to report for o. It replaces a rejection with LeaderLost if an
// earlier attempt may have been applied, because a rejection would claim that nothing changed.
func (p *ForwardState) finalOutcome(o model.Outcome) model.Outcome {
	maybeApplied := p.maybeApplied
	p.maybeApplied = false
	if maybeApplied && o != model.Appended && o != model.Duplicate && o != model.Succeeded && o != model.CounterOverflow {
		return model.LeaderLost
	}
	return o
}

func (req *outboundRequest) forwardState() *ForwardState {
	if req.append != nil {
		return &req.append.ForwardState
	}
	return &req.cache.ForwardState
}

// retryable reports whether the request is safe to retry even if it has already been applied.
func (req *outboundRequest) retryable() bool {
	if req.append != nil {
		return req.append.Idempotent && req.append.Commit == nil && req.shard.log != nil
	}
	return req.cache.Idempotent && req.shard.log != nil || req.cache.Op.IsRead()
}

// finish clears req and completes its request with o.
func (req *outboundRequest) finish(l *core.Loop, o model.Outcome) {
	a, r := req.append, req.cache
	*req = outboundRequest{}
	if a != nil {
		a.finish(l, o)
		return
	}
	r.Outcome = r.finalOutcome(o)
	r.Done.OnCacheResponse(l, r)
}

// forwardingLane returns the lane in whose outbound queue the shard's requests must wait, or nil if
// this broker can serve them directly. A leader also uses the queue while older requests are still
// in it, to preserve their order.
func (s *Shard) forwardingLane() *Lane {
	ln := s.lane()
	if ln == nil || s.deleted {
		return nil
	}
	if len(ln.outboundRequests) > 0 || !s.ServedLocally() || s.awaitsPredecessor || s.isRetired {
		return ln
	}
	return nil
}

// queueOutbound adds req to the requests that dispatchOutbound handles at the end of the loop pass.
func (ln *Lane) queueOutbound(l *core.Loop, req outboundRequest) {
	req.queuedAt = l.Now()
	ln.outboundRequests = append(ln.outboundRequests, req)
	ln.host.RequestPoll(l)
}

// abandonInFlight stops waiting for responses to the forwarded requests. They are marked as
// possibly applied, and are retried if that is safe.
func (ln *Lane) abandonInFlight() {
	for i := range ln.outboundRequests[:ln.dispatchedCount] {
		if req := &ln.outboundRequests[i]; req.id != 0 {
			req.id = 0
			req.maybeApplied = true
			ln.needsResend = true
		}
	}
}

// dispatchOutbound forwards, serves or rejects the queued requests, oldest first. It returns the
// number of requests that it served or rejected.
func (ln *Lane) dispatchOutbound(l *core.Loop) (progress int) {
	if len(ln.outboundRequests) == 0 && len(ln.settlingShards) == 0 {
		return 0
	}
	inFlight := slices.IndexFunc(ln.outboundRequests[:ln.dispatchedCount], func(req outboundRequest) bool { return req.id != 0 })
	if inFlight >= 0 && l.Now()-ln.outboundRequests[inFlight].queuedAt > forwardTimeout {
		ln.abandonInFlight()
		inFlight = -1
	}
	if inFlight < 0 {
		// With nothing in flight, it is safe to start over with the current leader.
		ln.dispatchedCount = 0
		ln.needsResend = false
		ln.forwardTarget = ln.Route()
		ln.unparkAll()
		ln.settleMoves(l)
	}
	canSend := !ln.needsResend && ln.forwardTarget == ln.Route() && ln.Role() != lane.SteppingDown
	var frame forwardFrame
	for ; ln.dispatchedCount < len(ln.outboundRequests); ln.dispatchedCount++ {
		req := &ln.outboundRequests[ln.dispatchedCount]
		if req.shard == nil {
			continue
		}
		if o := ln.checkOutbound(l, req); o != model.Pending {
			req.finish(l, o)
			progress++
		} else if req.shard.hasHandedOver {
			req.passToSuccessor(l)
		} else if ln.mustPark(l, req.shard) {
			ln.park(l, req.shard)
		} else if canSend && req.shard.ServedLocally() {
			req.serveLocally(l)
			progress++
		} else if !canSend || ln.Role() != lane.Following || ln.forwardTarget.Node == 0 || !frame.add(ln, req) {
			break
		}
	}
	frame.send(ln)

	done := 0
	for done < ln.dispatchedCount && ln.outboundRequests[done].shard == nil {
		done++
	}
	ln.outboundRequests = slices.Delete(ln.outboundRequests, 0, done)
	ln.dispatchedCount -= done
	return progress
}

// checkOutbound returns the outcome with which req must fail, or Pending if it can proceed.
func (ln *Lane) checkOutbound(l *core.Loop, req *outboundRequest) model.Outcome {
	p := req.forwardState()
	p.maybeApplied = p.maybeApplied || req.maybeApplied && (req.cache == nil || !req.cache.Op.IsRead())
	switch {
	case req.shard.deleted:
		return model.StreamDeleted
	case p.maybeApplied && !req.retryable():
		return model.LeaderLost
	case p.leaderTerm != 0 && (ln.Role() != lane.Leading || ln.Term() != p.leaderTerm):
		return model.NotLeader
	case p.leaderTerm != 0 && req.shard.rejectsForwarded(p.senderLastMove):
		return model.Moved
	case req.append != nil && !req.append.mayForward() && ln.Role() == lane.Following:
		return model.NotLeader
	case l.Now()-req.queuedAt > leaderWaitTimeout:
		return model.NoLeader
	}
	return model.Pending
}

// mayForward reports whether a follower may send a to the leader.
func (a *Append) mayForward() bool {
	return !a.FromKafka && (a.Commit == nil || a.Commit.Changes == nil)
}

// serveLocally clears req and submits its request to the local shard.
func (req *outboundRequest) serveLocally(l *core.Loop) {
	s, a, r := req.shard, req.append, req.cache
	*req = outboundRequest{}
	if a != nil {
		s.appendLocal(l, a)
	} else {
		s.submitCacheLocal(l, r)
	}
}

// A forwardFrame collects the requests that one loop pass forwards. It borrows the host's frame
// buffer.
type forwardFrame struct {
	bytes             []byte
	firstRequestIndex int    // index of the frame's first request in Lane.outboundRequests
	caller            []byte // the caller of the frame's last request
}

// add encodes req, the lane's next outbound request, and first sends the frame if it is full. It
// returns false if the leader is unreachable.
func (f *forwardFrame) add(ln *Lane, req *outboundRequest) bool {
	if len(f.bytes) >= forwardFrameBytes && !f.send(ln) {
		return false
	}
	if f.bytes == nil {
		f.bytes = record.AppendUvarints(ln.host.frameHeaderBuf[:0], frameForward, ln.ID(), uint64(ln.forwardTarget.Term))
		f.firstRequestIndex = ln.dispatchedCount
	}
	ln.lastRequestID++
	req.id = ln.lastRequestID
	caller := req.forwardState().CallerIdentity
	newCaller := !slices.Equal(caller, f.caller)
	s := req.shard
	mayHaveKeys := req.append != nil && (req.append.Key != nil || req.append.HasAttributes)
	hasShardCount := mayHaveKeys && len(s.stream.Growths()) > 0
	f.bytes = record.AppendUvarints(f.bytes, req.id, model.ShardID(s.stream.ID, s.index), uint64(s.announcedMove),
		record.PackFlags(req.append != nil, newCaller, hasShardCount))
	f.caller = caller
	if newCaller {
		f.bytes = record.AppendBytes(f.bytes, caller)
	}
	if hasShardCount {
		f.bytes = record.AppendUvarints(f.bytes, uint64(s.stream.ShardCount()))
	}
	if req.append != nil {
		f.bytes = req.append.appendEncoded(f.bytes)
	} else {
		f.bytes = req.cache.appendEncoded(f.bytes)
	}
	return true
}

// send transmits and resets the frame. If the leader is unreachable, it requeues the frame's
// requests and returns false.
func (f *forwardFrame) send(ln *Lane) bool {
	sent := f.bytes == nil || ln.host.send(ln.forwardTarget.Node, replicate.ChannelForward, f.bytes)
	for ; !sent && ln.dispatchedCount > f.firstRequestIndex; ln.dispatchedCount-- {
		ln.outboundRequests[ln.dispatchedCount-1].id = 0
	}
	if f.bytes != nil && cap(f.bytes) <= model.MaxScratchBytes {
		ln.host.frameHeaderBuf = f.bytes
	}
	*f = forwardFrame{}
	return sent
}

// appendEncoded appends the forwarded encoding of a to dst.
func (a *Append) appendEncoded(dst []byte) []byte {
	dst = record.AppendUvarints(dst,
		record.PackFlags(a.HasAttributes, a.Idempotent, a.Key != nil, a.Deadline != 0, a.Commit != nil, a.HasIDs),
		uint64(a.RecordCount), a.ProducerID, a.Sequence)
	if a.Commit != nil {
		dst = record.AppendUvarints(dst, uint64(a.Commit.ExpectedOffset))
	}
	return record.AppendBytes(record.AppendBytes(record.AppendBytes(dst, a.Key), a.Publisher), a.Records)
}

// parseRequest decodes the output of appendEncoded. The append's slices point into the frame, and
// Deadline is set to a duration relative to now. If Publisher already holds the decoded name, the
// string is reused.
func (a *Append) parseRequest(f *record.Decoder) {
	var keyed, timed, conditional bool
	f.UnpackFlags(&a.HasAttributes, &a.Idempotent, &keyed, &timed, &conditional, &a.HasIDs)
	a.RecordCount, a.ProducerID, a.Sequence = uint32(f.Uvarint()), f.Uvarint(), f.Uvarint()
	if conditional {
		a.Commit = &Commit{ExpectedOffset: f.Offset(), HasExpectedOffset: true}
	}
	if key := f.Bytes(); keyed {
		a.Key = key
	}
	if name := f.Bytes(); string(name) != a.Publisher {
		a.Publisher = string(name)
	}
	a.Records = f.Bytes()
	if timed {
		a.Deadline = leaderWaitTimeout
	}
}

// appendEncoded appends the forwarded encoding of r to dst.
func (r *CacheRequest) appendEncoded(dst []byte) []byte {
	dst = record.AppendUvarints(dst, record.PackFlags(r.Idempotent),
		uint64(r.Op), uint64(r.Condition), uint64(r.TTL), uint64(r.Version),
		uint64(r.Delta), r.ProducerID, r.Sequence, uint64(r.MaxResultBytes), r.Cursor)
	return record.AppendBytes(record.AppendBytes(dst, r.Key), r.Value)
}

// parseRequest decodes the output of appendEncoded. Key and Value point into the frame.
func (r *CacheRequest) parseRequest(f *record.Decoder) {
	f.UnpackFlags(&r.Idempotent)
	r.Op = CacheOp(f.Uvarint())
	r.Condition = CacheCondition(f.Uvarint())
	r.TTL = time.Duration(f.Uvarint())
	r.Version = f.Offset()
	r.Delta = int64(f.Uvarint())
	r.ProducerID = f.Uvarint()
	r.Sequence = f.Uvarint()
	r.MaxResultBytes = int(f.Uvarint())
	r.Cursor = f.Uvarint()
	r.Key = f.Bytes()
	r.Value = f.Bytes()
}

// An inboundRequest is an append or cache request that another node has forwarded to this node.
type inboundRequest struct {
	Append
	cache       *CacheRequest // if not nil, the request is this cache request instead of the Append
	from        NodeID
	lane        *Lane
	id          uint64 // the sender's request ID
	nextInFrame *inboundRequest
}

// parseForwardFrame decodes, authorizes and validates the requests of a frame. It runs off the loop
// and returns a task that executes the requests.
func (ln *Lane) parseForwardFrame(d Directory, from NodeID, f *record.Decoder) (core.Task, error) {
	term := wal.Term(f.Uvarint())
	var caller []byte
	var allowed *Stream // the last stream to which caller was authorized to publish
	first := new(inboundRequest)
	for last := first; len(f.Rest()) > 0; last = last.nextInFrame {
		in := &inboundRequest{from: from, lane: ln, id: f.Uvarint()}
		id := f.Uvarint()
		in.senderLastMove = uint32(f.Uvarint())
		var publishes, newCaller, hasShardCount bool
		f.UnpackFlags(&publishes, &newCaller, &hasShardCount)
		if newCaller {
			caller, allowed = f.Bytes(), nil
		}
		var senderShards uint32
		if hasShardCount {
			senderShards = uint32(f.Uvarint())
		}
		if publishes {
			in.Publisher = last.Publisher // usually unchanged, which saves an allocation
			in.Done = in
			in.leaderTerm = term
			in.parseRequest(f)
		} else {
			in.cache = &CacheRequest{Done: in, ForwardState: ForwardState{leaderTerm: term, senderLastMove: in.senderLastMove}}
			in.cache.parseRequest(f)
		}
		in.Shard, in.Outcome = ln.resolveForwarded(d, id, in.senderLastMove, senderShards)
		switch {
		case in.Shard == nil, publishes && in.Shard.stream == allowed:
		case len(caller) > 0 && !d.Authorize(caller, in.Shard.stream, in.cache):
			in.Outcome = model.Forbidden
		case publishes:
			allowed = in.Shard.stream
		}
		if in.Shard != nil && in.Shard.raftLane.Load() != ln {
			return nil, errBadFrame
		}
		if err := in.validate(); err != nil {
			return nil, fmt.Errorf("%w: forwarded request: %w", errBadFrame, err)
		}
		last.nextInFrame = in
	}
	if !f.Done() || first.nextInFrame == nil || term == 0 {
		return nil, errBadFrame
	}
	return first.nextInFrame, nil
}

// resolveForwarded returns the shard that a forwarded request names, or nil and the outcome with which to
// reject the request. If the sender knows of a later move or growth, it waits for the catalog. Responding with
// Moved instead would let the following requests overtake this request once the catalog has caught up.
func (ln *Lane) resolveForwarded(d Directory, id uint64, senderLastMove, senderShards uint32) (*Shard, model.Outcome) {
	s, outcome := d.Shard(id/model.MaxShards, uint32(id%model.MaxShards))
	if s == nil {
		return nil, outcome
	}
	if stream := s.stream; stream.ShardCount() < senderShards {
		if !d.AwaitCatalog(func() bool { return stream.ShardCount() >= senderShards || stream.Deleted() }) {
			return nil, model.NoLeader
		}
		s = s.Current()
	}
	if s.lastMove.Load() < senderLastMove {
		behind := s
		if !d.AwaitCatalog(func() bool { return behind.hasEndedMove(senderLastMove) }) {
			return nil, model.NoLeader
		}
		s = s.Current()
	}
	switch {
	case s.stream.Deleted():
		return nil, model.StreamDeleted
	case s.Placement().Generation > senderLastMove:
		return nil, model.Moved
	}
	return s, model.Pending
}

// Run implements core.Task. It submits the request and the rest of its frame to their shards.
func (in *inboundRequest) Run(l *core.Loop) {
	for ; in != nil; in = in.nextInFrame {
		term := in.leaderTerm
		if in.cache != nil {
			term = in.cache.leaderTerm
		}
		switch ln := in.lane; {
		case ln.Role() != lane.Leading || ln.Term() != term:
			in.respond(l, &CacheRequest{Outcome: model.NotLeader})
		case in.Outcome != model.Pending:
			in.respond(l, &CacheRequest{Outcome: in.Outcome})
		case in.Shard.rejectsForwarded(in.senderLastMove):
			in.respond(l, &CacheRequest{Outcome: model.Moved})
		case in.cache != nil:
			in.Shard.SubmitCache(l, in.cache)
		default:
			if in.Deadline != 0 {
				in.Deadline += l.Now()
			}
			in.Shard.Append(l, &in.Append)
		}
	}
}

// OnAppended implements AppendCompleter.
func (in *inboundRequest) OnAppended(l *core.Loop, a *Append) {
	in.respond(l, &CacheRequest{
		Outcome: a.Outcome, CurrentVersion: a.BaseOffset, ExpectedSequence: a.ExpectedSequence,
		Result: a.Duplicates.AppendEncoded(nil),
	})
}

// OnCacheResponse implements CacheCompleter.
func (in *inboundRequest) OnCacheResponse(l *core.Loop, r *CacheRequest) { in.respond(l, r) }

// A responseFrame collects the responses of one loop pass for one node and lane.
type responseFrame struct {
	to    NodeID
	lane  *Lane
	bytes []byte
}

// respond adds a response to the frame for the sending node. Appends use the same encoding as cache
// requests, with their base offset in CurrentVersion.
func (in *inboundRequest) respond(l *core.Loop, r *CacheRequest) {
	h := in.lane.host
	i := slices.IndexFunc(h.responses, func(f responseFrame) bool {
		return f.to == in.from && f.lane == in.lane && len(f.bytes) < forwardFrameBytes
	})
	if i < 0 {
		i = len(h.responses)
		head := record.AppendUvarints(make([]byte, 0, 512), frameResponses, in.lane.ID())
		h.responses = append(h.responses, responseFrame{in.from, in.lane, head})
		h.RequestPoll(l)
	}
	f := &h.responses[i]
	f.bytes = record.AppendUvarints(f.bytes, in.id, uint64(r.Outcome), uint64(r.CurrentVersion),
		r.ExpectedSequence, uint64(r.ValueBytes), uint64(r.Counter), record.PackFlags(r.Applied, r.Found))
	f.bytes = record.AppendBytes(f.bytes, r.Result)
}

// sendResponses queues the collected response frames for their nodes.
func (h *Host) sendResponses() {
	for _, f := range h.responses {
		// on failure, the other node times out
		h.send(f.to, replicate.ChannelForward, nil, f.bytes)
	}
	h.responses = slices.Delete(h.responses, 0, len(h.responses))
}

// onResponses completes the forwarded requests for which frame has a response.
func (ln *Lane) onResponses(l *core.Loop, from NodeID, frame []byte) {
	at := 0 // search position; responses arrive almost in request order
	for f := record.NewDecoder(frame); len(f.Rest()) > 0 && from == ln.forwardTarget.Node && ln.dispatchedCount > 0; {
		number, o, current, expected := f.Uvarint(), model.Outcome(f.Uvarint()), f.Offset(), f.Uvarint()
		size, sum := int(f.Uvarint()), int64(f.Uvarint())
		var applied, found bool
		f.UnpackFlags(&applied, &found)
		result := f.Bytes()
		if f.Failed() || int(o) >= model.NumOutcomes {
			return // a malformed response is ignored, and its request times out
		}
		for looked := 0; looked < ln.dispatchedCount && ln.outboundRequests[at].id != number; looked++ {
			at = (at + 1) % ln.dispatchedCount
		}
		switch req := &ln.outboundRequests[at]; {
		case req.id != number || number == 0: // the request was abandoned
		case o == model.Moved:
			req.id = 0
			req.shard.pausedUntil = l.Now() + movedPause
			ln.park(l, req.shard)
		case o == model.NotLeader || o == model.LeaderLost:
			req.id = 0
			req.maybeApplied = req.maybeApplied || o == model.LeaderLost
			ln.needsResend = true
			ln.lastEndedTerm = max(ln.lastEndedTerm, ln.forwardTarget.Term)
			if ln.Route() == ln.forwardTarget {
				ln.route.Store(&Route{Term: ln.lastEndedTerm})
			}
		case req.append != nil:
			duplicates, err := record.ParseDuplicates(result, req.append.RecordCount)
			if err != nil {
				return
			}
			req.append.Duplicates = duplicates
			req.append.BaseOffset, req.append.ExpectedSequence = current, expected
			req.append.Forwarded = true
			req.finish(l, o)
		default:
			r := req.cache
			r.CurrentVersion, r.ExpectedSequence = current, expected
			r.ValueBytes, r.Counter = size, sum
			r.Applied, r.Found = applied, found
			r.Result = append(r.Result[:0], result...)
			r.Forwarded = true
			req.finish(l, o)
		}
	}
}
