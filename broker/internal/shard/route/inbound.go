package route

import (
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/replicate"
	"felix/wal"
)

// This file executes the requests of other nodes on the leader.

const (
	// maxInboundWait is the longest time that a long poll waits at the leader. It then completes without
	// a result. It must be less than forwardTimeout.
	maxInboundWait = 5 * time.Second
	// maxInboundRequests limits the unordered requests of other nodes that a link executes at once.
	// Most of them are long polls. Further requests fail with Overloaded.
	maxInboundRequests = 1 << 16
	// maxDeferredResponses limits the responses that a link prepares off the loop; see Reply.Defer.
	maxDeferredResponses = 64
)

// An Inbound is a request that another node has forwarded to this node. It must embed Reply. A long poll
// also needs a method Cancel(*core.Loop), which ends its wait.
type Inbound interface {
	// Submit starts the request on the lane's loop. The request ends with Reply.Respond or Reply.Defer.
	Submit(l *core.Loop)
	// AppendResponse appends the response's fields, less than 256 MiB, to dst. It is also called for
	// a request that was rejected instead of submitted.
	AppendResponse(dst []byte) []byte
	reply() *Reply
}

type canceler interface{ Cancel(*core.Loop) }

// An inboundKey identifies a request of another node within a lane.
type inboundKey struct {
	from replicate.NodeID
	id   uint64
}

// A Reply holds the state that a link needs to respond to an Inbound.
type Reply struct {
	request     Inbound // nil for a cancellation
	link        *Link
	key         inboundKey
	nextInFrame *Reply
	order       *Order      // for an ordered request that was not rejected
	wait        *core.Timer // not nil while a long poll has not completed
	lastMove    uint32
	rejection   model.Outcome // not Pending if the request was rejected while it was decoded
}

func (r *Reply) reply() *Reply { return r }

// A RequestFrame decodes the requests of a frame off the loop, and then executes them as a core.Task.
type RequestFrame struct {
	// Decoder is positioned at the fields of the current request's kind.
	Decoder
	// The remaining exported fields describe the current request.
	Kind        Kind
	TargetID    uint64
	LastMove    uint32 // the sender's Order.AnnouncedMove
	Caller      []byte
	IsNewCaller bool // Caller may differ from the caller of the previous request

	link        *Link
	key         inboundKey
	term        wal.Term
	entries     int
	first, last *Reply
}

// ReadRequestsOffCore starts to decode a request frame without its kind and lane.
func (k *Link) ReadRequestsOffCore(from replicate.NodeID, requests []byte) RequestFrame {
	f := RequestFrame{Decoder: *NewDecoder(requests), link: k, key: inboundKey{from: from}}
	f.term = wal.Term(f.Uvarint())
	return f
}

// Next advances to the next request, which the caller must decode and add. After it has returned false,
// Done reports whether the frame is valid.
func (f *RequestFrame) Next() bool {
	for len(f.Rest()) > 0 && f.entries < MaxFrameEntries {
		f.entries++
		f.key.id = f.Uvarint()
		f.Kind = Kind(f.UpTo(math.MaxUint8))
		if f.Kind == kindCancel {
			f.add(new(Reply), nil, model.Pending, false)
			continue
		}
		f.TargetID = f.Uvarint()
		f.LastMove = uint32(f.UpTo(math.MaxUint32))
		f.UnpackFlags(&f.IsNewCaller)
		if f.IsNewCaller {
			f.Caller = f.Bytes()
		}
		return !f.Failed()
	}
	return false
}

// Previous returns the request that was added last, or nil. A decoder can reuse its strings.
func (f *RequestFrame) Previous() Inbound {
	if f.last == nil {
		return nil
	}
	return f.last.request
}

// AddOrdered adds the current request, which will submit a request with the given state. If rejection is
// not Pending, the link only responds with it, and order may be nil.
func (f *RequestFrame) AddOrdered(in Inbound, state *ForwardState, order *Order, rejection model.Outcome) {
	state.leaderTerm = f.term
	state.senderLastMove = f.LastMove
	f.add(in.reply(), in, rejection, true)
	f.last.order = order
}

// AddUnordered is like AddOrdered for an unordered request. A long poll supplies the timer with which the link
// limits its wait. For other requests, wait is nil.
func (f *RequestFrame) AddUnordered(in Inbound, wait *core.Timer, rejection model.Outcome) {
	f.add(in.reply(), in, rejection, false)
	f.last.wait = wait
}

func (f *RequestFrame) add(r *Reply, in Inbound, rejection model.Outcome, isOrdered bool) {
	if isOrdered != (f.term != 0) || isOrdered != (f.key.id&unorderedBit == 0) {
		f.Fail()
	}
	*r = Reply{request: in, link: f.link, key: f.key, lastMove: f.LastMove, rejection: rejection}
	if f.last == nil {
		f.first = r
	} else {
		f.last.nextInFrame = r
	}
	f.last = r
}

// Run implements core.Task. It submits the requests of a valid frame, on the lane's loop.
func (f *RequestFrame) Run(l *core.Loop) {
	for f.first != nil {
		r := f.first
		f.first = r.nextInFrame
		r.nextInFrame = nil // A long poll must not keep the later requests in memory.
		switch {
		case f.term == 0:
			f.link.submitUnordered(l, r)
		case !f.link.leadsIn(f.term):
			r.Respond(l, model.NotLeader)
		case r.rejection != model.Pending:
			r.Respond(l, r.rejection)
		case r.order.rejects(r.lastMove):
			r.Respond(l, model.Moved)
		default:
			r.request.Submit(l)
		}
	}
}

// submitUnordered handles an unordered request or a cancellation.
func (k *Link) submitUnordered(l *core.Loop, r *Reply) {
	if k.inbound == nil {
		k.inbound = make(map[inboundKey]*Reply)
	}
	switch running := k.inbound[r.key]; {
	case r.request == nil:
		if running != nil {
			running.cancel(l)
		}
	case running != nil: // Only a faulty peer repeats an ID. It gets one response.
	case r.rejection != model.Pending:
		r.Respond(l, r.rejection)
	case len(k.inbound) >= maxInboundRequests:
		r.Respond(l, model.Overloaded)
	default:
		k.inbound[r.key] = r
		if r.wait != nil {
			l.Arm(r.wait, maxInboundWait, r.cancel)
		}
		r.request.Submit(l)
	}
}

// cancel ends the wait of a long poll.
func (r *Reply) cancel(l *core.Loop) {
	if poll, ok := r.request.(canceler); ok && r.wait != nil {
		r.stopWaiting(l)
		poll.Cancel(l)
	}
}

func (r *Reply) stopWaiting(l *core.Loop) {
	if r.wait != nil {
		l.Disarm(r.wait)
		r.wait = nil
	}
}

// Respond adds the response to the frame for the sending node.
func (r *Reply) Respond(l *core.Loop, o model.Outcome) {
	if r.key.id&unorderedBit != 0 {
		r.stopWaiting(l)
		delete(r.link.inbound, r.key)
	}
	r.link.frameFor(l, FrameResponses, r.key.from).addResponse(r, o)
}

// Defer announces a call of RespondOffCore, for a response that is large or needs the disk. At
// maxDeferredResponses it returns false, and the caller must use Respond.
func (r *Reply) Defer(l *core.Loop) bool {
	r.stopWaiting(l)
	if r.link.deferredCount >= maxDeferredResponses {
		return false
	}
	r.link.deferredCount++
	return true
}

// RespondOffCore encodes a deferred response, and passes it to the loop as a frame of its own.
func (r *Reply) RespondOffCore(o model.Outcome) {
	k := r.link
	f := k.newFrame(FrameResponses, r.key.from)
	f.addResponse(r, o)
	f.entries = MaxFrameEntries
	_ = k.lane.Core().Loop().PostOffCore(core.Func(func(l *core.Loop) {
		k.deferredCount--
		delete(k.inbound, r.key)
		k.router.frames = append(k.router.frames, f)
		k.lane.Core().RequestPoll(l)
	}))
}
