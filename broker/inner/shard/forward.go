package shard

import (
	"fmt"
	"slices"
	"time"

	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file takes publishes and requests to caches to the node that serves their shard.
//
//	Shard.Append, SubmitCache -> Lane.detours -> one frame for a pass -> the owner judges, and asks its shard
//	Done                   <- onResponses    <- one frame for a pass <-
//
// Ordering: a frame carries the term of its target leader, which never resumes serving in a term once it has stopped.
// So a leader that refuses one request refuses all later ones. Nothing is sent to the next leader until all requests to
// the previous one are resolved.

const (
	// leaderWait is how long a request waits for its lane to have a leader; forwardTimeout how long for that one's answer.
	leaderWait     = 2500 * time.Millisecond
	forwardTimeout = 5500 * time.Millisecond
	// forwardFrameBytes is the approximate size limit of a frame.
	forwardFrameBytes = 256 << 10
)

// A outboundRequest is a request whose shard is not served here, or not yet. Their number is bounded as that of the requests.
type outboundRequest struct {
	shard  *Shard
	append *Append // or
	cache  *CacheRequest

	queuedAt     time.Duration
	id           uint64 // while it is with another node
	maybeApplied bool   // it may have been applied
}

// ForwardState holds the forwarding state of a request.
type ForwardState struct {
	// Caller is who asks, in a form that Directory.Authorize reads; nil for the broker itself.
	Caller []byte
	// Forwarded is set in the answer if another node served the request.
	Forwarded bool

	leaderTerm   wal.Term // of a request that another node has forwarded: of the leader that it is for
	maybeApplied bool     // an earlier try may have been applied
}

// finalOutcome returns o, unless that says that nothing was applied and an earlier try may have been.
func (p *ForwardState) finalOutcome(o Outcome) Outcome {
	maybeApplied := p.maybeApplied
	if p.maybeApplied = false; maybeApplied && o != Appended && o != Duplicate && o != Succeeded && o != CounterOverflow {
		return LeaderLost
	}
	return o
}

func (req *outboundRequest) forwardState() *ForwardState {
	if req.append != nil {
		return &req.append.ForwardState
	}
	return &req.cache.ForwardState
}

// repeatable reports whether the request is safe to retry when it may have been applied.
func (req *outboundRequest) retryable() bool {
	if req.append != nil {
		return req.append.Idempotent && req.append.Commit == nil && req.shard.log != nil
	}
	return req.cache.Idempotent && req.shard.log != nil || req.cache.isRead()
}

func (r *CacheRequest) isRead() bool { return r.Op == GetValue || r.Op == GetCounter }

// end gives the answer, and empties d.
func (req *outboundRequest) finish(l *core.Loop, o Outcome) {
	a, r := req.append, req.cache
	if *req = (outboundRequest{}); a != nil {
		a.finish(l, o)
		return
	}
	r.Outcome = r.finalOutcome(o)
	r.Done.OnCacheResponse(l, r)
}

// forwardingLane returns the lane of a shard whose requests have to wait or go to another node, else nil.
func (s *Shard) forwardingLane() *Lane {
	if ln := s.raftLane.Load(); ln != nil && (len(ln.outbound) > 0 || !s.ServedLocally()) && !s.deleted {
		return ln
	}
	return nil
}

func (ln *Lane) queueOutbound(l *core.Loop, req outboundRequest) {
	req.queuedAt = l.Now()
	ln.outbound = append(ln.outbound, req)
	ln.host.requestPass(l)
}

// recall gives up waiting for the node that has the forwarded requests.
func (ln *Lane) abandonInFlight() {
	for i := range ln.outbound[:ln.dispatched] {
		if req := &ln.outbound[i]; req.id != 0 {
			req.id, req.maybeApplied, ln.needsResend = 0, true, true
		}
	}
}

// pump sends, serves or refuses the requests that wait, oldest first.
func (ln *Lane) dispatchOutbound(l *core.Loop) (progress int) {
	if len(ln.outbound) == 0 {
		return 0
	}
	inFlight := slices.IndexFunc(ln.outbound[:ln.dispatched], func(req outboundRequest) bool { return req.id != 0 })
	if inFlight >= 0 && l.Now()-ln.outbound[inFlight].queuedAt > forwardTimeout {
		ln.abandonInFlight()
		inFlight = -1
	}
	if inFlight < 0 {
		ln.dispatched, ln.needsResend, ln.sentTo = 0, false, ln.Route()
	}
	canSend := !ln.needsResend && ln.sentTo == ln.Route() && ln.role != steppingDown
	var frame forwardFrame
	for ; ln.dispatched < len(ln.outbound); ln.dispatched++ {
		req := &ln.outbound[ln.dispatched]
		if req.shard == nil {
			continue
		}
		if o := ln.checkOutbound(l, req); o != Pending {
			req.finish(l, o)
			progress++
		} else if canSend && req.shard.ServedLocally() {
			req.serveLocally(l)
			progress++
		} else if !canSend || ln.role != following || ln.sentTo.Node == 0 || !frame.add(ln, req) {
			break
		}
	}
	frame.send(ln)

	done := 0
	for done < ln.dispatched && ln.outbound[done].shard == nil {
		done++
	}
	ln.outbound, ln.dispatched = slices.Delete(ln.outbound, 0, done), ln.dispatched-done
	return progress
}

// refusal returns why d goes no further; Pending when it does.
func (ln *Lane) checkOutbound(l *core.Loop, req *outboundRequest) Outcome {
	p := req.forwardState()
	p.maybeApplied = p.maybeApplied || req.maybeApplied && (req.cache == nil || !req.cache.isRead())
	switch {
	case req.shard.deleted:
		return StreamDeleted
	case p.maybeApplied && !req.retryable():
		return LeaderLost
	case p.leaderTerm != 0 && (ln.role != leading || ln.term != p.leaderTerm):
		return NotLeader
	case req.append != nil && req.append.Commit != nil && req.append.Commit.Changes != nil && ln.role == following:
		return NotLeader
	case l.Now()-req.queuedAt > leaderWait:
		return NoLeader
	}
	return Pending
}

// serve hands d to its shard, and empties it.
func (req *outboundRequest) serveLocally(l *core.Loop) {
	s, a, r := req.shard, req.append, req.cache
	if *req = (outboundRequest{}); a != nil {
		s.appendLocal(l, a)
	} else {
		s.submitCacheLocal(l, r)
	}
}

// A forwardFrame gathers the requests of a pass. Its memory is the host's.
type forwardFrame struct {
	bytes  []byte
	first  int    // place of its first request in detours
	caller []byte // of its last one
}

// add adds the next request of the lane. It returns false when there is no way to the leader.
func (f *forwardFrame) add(ln *Lane, req *outboundRequest) bool {
	if len(f.bytes) >= forwardFrameBytes && !f.send(ln) {
		return false
	}
	if f.bytes == nil {
		f.bytes, f.first = record.AppendNumbers(ln.host.frameHeaderBuf[:0], frameForward, ln.id, uint64(ln.sentTo.Term)), ln.dispatched
	}
	ln.lastRequestID++
	req.id = ln.lastRequestID
	caller := req.forwardState().Caller
	newCaller := !slices.Equal(caller, f.caller)
	f.bytes = record.AppendNumbers(f.bytes, req.id, req.shard.ID(), record.Flags(req.append != nil, newCaller))
	if f.caller = caller; newCaller {
		f.bytes = record.AppendBytes(f.bytes, caller)
	}
	if req.append != nil {
		f.bytes = req.append.appendRequest(f.bytes)
	} else {
		f.bytes = req.cache.appendRequest(f.bytes)
	}
	return true
}

// send sends the frame. If the leader is unreachable, its requests are queued again.
func (f *forwardFrame) send(ln *Lane) bool {
	sent := f.bytes == nil || ln.host.send(ln.sentTo.Node, replicate.ChannelForward, f.bytes)
	for ; !sent && ln.dispatched > f.first; ln.dispatched-- {
		ln.outbound[ln.dispatched-1].id = 0
	}
	if f.bytes != nil && cap(f.bytes) <= maxScratchBytes {
		ln.host.frameHeaderBuf = f.bytes
	}
	*f = forwardFrame{}
	return sent
}

func (a *Append) appendRequest(dst []byte) []byte {
	dst = record.AppendNumbers(dst,
		record.Flags(a.Attributed, a.Idempotent, a.Key != nil, a.Deadline != 0, a.Commit != nil),
		uint64(a.Count), a.ProducerID, a.Sequence)
	if a.Commit != nil {
		dst = record.AppendNumbers(dst, uint64(a.Commit.Expected))
	}
	return record.AppendBytes(record.AppendBytes(record.AppendBytes(dst, a.Key), a.Publisher), a.Records)
}

// parseRequest reads one back. A Deadline is how long it may wait. a has the publisher of the request before.
func (a *Append) parseRequest(f *record.Fields) {
	var keyed, timed, conditional bool
	f.Flags(&a.Attributed, &a.Idempotent, &keyed, &timed, &conditional)
	a.Count, a.ProducerID, a.Sequence = uint32(f.Number()), f.Number(), f.Number()
	if conditional {
		a.Commit = &Commit{Expected: f.Offset(), HasExpected: true}
	}
	if key := f.Bytes(); keyed {
		a.Key = key
	}
	if name := f.Bytes(); string(name) != a.Publisher {
		a.Publisher = string(name)
	}
	if a.Records = f.Bytes(); timed {
		a.Deadline = leaderWait
	}
}

func (r *CacheRequest) appendRequest(dst []byte) []byte {
	dst = record.AppendNumbers(dst, record.Flags(r.Idempotent),
		uint64(r.Op), uint64(r.Condition), uint64(r.TTL), uint64(r.Version),
		uint64(r.Delta), r.ProducerID, r.Sequence, uint64(r.MaxResultBytes))
	return record.AppendBytes(record.AppendBytes(dst, r.Key), r.Value)
}

func (r *CacheRequest) parseRequest(f *record.Fields) {
	f.Flags(&r.Idempotent)
	r.Op, r.Condition, r.TTL, r.Version = CacheOp(f.Number()), CacheCondition(f.Number()), time.Duration(f.Number()), f.Offset()
	r.Delta, r.ProducerID, r.Sequence, r.MaxResultBytes = int64(f.Number()), f.Number(), f.Number(), int(f.Number())
	r.Key, r.Value = f.Bytes(), f.Bytes()
}

// A inboundRequest is a request that another node has forwarded.
type inboundRequest struct {
	Append
	cache       *CacheRequest // in its place
	from        NodeID
	lane        *Lane
	id          uint64
	nextInFrame *inboundRequest // in its frame
}

// parseForwardFrame reads and judges the requests of a frame, off the loop.
func (ln *Lane) parseForwardFrame(d Directory, from NodeID, f *record.Fields) (core.Task, error) {
	term := wal.Term(f.Number())
	var caller []byte
	var allowed *Stream // to publish to, for caller
	first := new(inboundRequest)
	for last := first; len(f.Rest()) > 0; last = last.nextInFrame {
		in := &inboundRequest{from: from, lane: ln, id: f.Number()}
		id := f.Number()
		var publishes, newCaller bool
		if f.Flags(&publishes, &newCaller); newCaller {
			caller, allowed = f.Bytes(), nil
		}
		if publishes {
			in.Publisher, in.Done, in.leaderTerm = last.Publisher, in, term
			in.parseRequest(f)
		} else {
			in.cache = &CacheRequest{Done: in, ForwardState: ForwardState{leaderTerm: term}}
			in.cache.parseRequest(f)
		}
		in.Shard, in.Outcome = d.Shard(id/MaxShards, uint32(id%MaxShards))
		switch {
		case in.Shard == nil, publishes && in.Shard.stream == allowed:
		case len(caller) > 0 && !d.Authorize(caller, in.Shard.stream, in.cache):
			in.Outcome = Forbidden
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

// Run hands g, and those behind it, to their shards.
func (in *inboundRequest) Run(l *core.Loop) {
	for ; in != nil; in = in.nextInFrame {
		term := in.leaderTerm
		if in.cache != nil {
			term = in.cache.leaderTerm
		}
		switch ln := in.lane; {
		case ln.role != leading || ln.term != term:
			in.respond(l, &CacheRequest{Outcome: NotLeader})
		case in.Outcome != Pending:
			in.respond(l, &CacheRequest{Outcome: in.Outcome})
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

// OnAppended implements Completer.
func (in *inboundRequest) OnAppended(l *core.Loop, a *Append) {
	in.respond(l, &CacheRequest{Outcome: a.Outcome, CurrentVersion: a.Base, ExpectedSequence: a.ExpectedSequence})
}

// OnCacheResponse implements CacheCompleter.
func (in *inboundRequest) OnCacheResponse(l *core.Loop, r *CacheRequest) { in.respond(l, r) }

// An responseFrame gathers the answers of a pass for one node and lane.
type responseFrame struct {
	to    NodeID
	lane  *Lane
	bytes []byte
}

// answer has one form for both kinds of requests.
func (in *inboundRequest) respond(l *core.Loop, r *CacheRequest) {
	h := in.lane.host
	i := slices.IndexFunc(h.responses, func(f responseFrame) bool {
		return f.to == in.from && f.lane == in.lane && len(f.bytes) < forwardFrameBytes
	})
	if i < 0 {
		i = len(h.responses)
		head := record.AppendNumbers(make([]byte, 0, 512), frameResponses, in.lane.id)
		h.responses = append(h.responses, responseFrame{in.from, in.lane, head})
		h.requestPass(l)
	}
	f := &h.responses[i]
	f.bytes = record.AppendBytes(record.AppendNumbers(f.bytes, in.id, uint64(r.Outcome), uint64(r.CurrentVersion), r.ExpectedSequence,
		uint64(r.ValueBytes), uint64(r.Counter), record.Flags(r.Applied, r.Found)), r.Result)
}

func (h *Host) sendResponses() {
	for _, f := range h.responses {
		h.send(f.to, replicate.ChannelForward, nil, f.bytes) // without a way the other node gives up by itself
	}
	h.responses = slices.Delete(h.responses, 0, len(h.responses))
}

// onResponses ends the requests that a frame answers.
func (ln *Lane) onResponses(l *core.Loop, from NodeID, frame []byte) {
	at := 0 // they come nearly in order
	for f := record.NewFields(frame); len(f.Rest()) > 0 && from == ln.sentTo.Node && ln.dispatched > 0; {
		number, o, current, expected := f.Number(), Outcome(f.Number()), f.Offset(), f.Number()
		size, sum := int(f.Number()), int64(f.Number())
		var applied, found bool
		f.Flags(&applied, &found)
		result := f.Bytes()
		for looked := 0; looked < ln.dispatched && ln.outbound[at].id != number; looked++ {
			at = (at + 1) % ln.dispatched
		}
		switch req := &ln.outbound[at]; {
		case req.id != number || number == 0: // it was recalled
		case o == NotLeader || o == LeaderLost:
			req.id, req.maybeApplied, ln.needsResend = 0, req.maybeApplied || o == LeaderLost, true
			if ln.endedTerm = max(ln.endedTerm, ln.sentTo.Term); ln.Route() == ln.sentTo {
				ln.route.Store(&Route{Term: ln.endedTerm})
			}
		case req.append != nil:
			req.append.Base, req.append.ExpectedSequence, req.append.Forwarded = current, expected, true
			req.finish(l, o)
		default:
			r := req.cache
			r.CurrentVersion, r.ExpectedSequence, r.ValueBytes, r.Counter, r.Applied, r.Found = current, expected, size, sum, applied, found
			r.Result, r.Forwarded = append(r.Result[:0], result...), true
			req.finish(l, o)
		}
	}
}
