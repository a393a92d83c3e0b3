package route

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/poison"
	"felix/replicate"
	"felix/wal/record"
)

// The kinds of frames; see the package documentation.
// The numbers are part of the peer protocol. Kinds 3 to 15 belong to package cluster.
const (
	FrameConsensus = 0
	FrameRequests  = 1
	FrameResponses = 2
	FrameCall      = 16
	FrameResult    = 17
)

const (
	// frameBytes is the approximate size limit of a frame of requests or responses.
	frameBytes = 256 << 10
	// MaxFrameEntries limits the requests or responses of one frame.
	MaxFrameEntries = 1024
	// A core keeps about maxUnsentBytes of responses that it could not send, and tries them again after resendInterval.
	maxUnsentBytes = 4 << 20
	resendInterval = 10 * time.Millisecond
)

// ErrBadFrame reports a frame that no correct peer sends.
var ErrBadFrame = errors.New("malformed frame from peer, or a frame of a later cluster version")

// Peers sends the frames of one core. Send and Flush must be called on the core's loop, and the other
// methods may be called from any goroutine. No method blocks.
type Peers interface {
	// Self returns the ID of this node.
	Self() replicate.NodeID
	// Endpoint returns this node's endpoint.
	Endpoint() *Endpoint
	// Send queues a frame until Flush. It returns false if the node is unreachable. head is copied,
	// but parts may be retained.
	Send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool
	// Flush transmits the queued frames.
	Flush()
}

// A Router sends the frames of the links of one core. It is owned by the core's loop. The zero value
// serves a standalone broker.
type Router struct {
	peers        atomic.Pointer[Peers]
	frames       []frame  // the responses and unordered requests of this loop pass
	hasUnflushed bool     // frames were sent since the last Peers.Flush
	headBuf      []byte   // reused to encode ordered requests and Raft messages
	partsBuf     [][]byte // reused for the payload slices of Raft messages

	unsent      []frame // see resendLater
	unsentBytes int
	resendTimer core.Timer
}

// JoinOffCore connects the router to a cluster. It must be called before any link has a leader.
func (r *Router) JoinOffCore(peers Peers) { r.peers.Store(&peers) }

// NewLink returns the link of a lane. Its request IDs start at the Unix time nowMicros, so that late
// responses to an earlier process match no new request. Any goroutine may call it.
func (r *Router) NewLink(ln *lane.Lane, nowMicros int64) *Link {
	k := &Link{router: r, lane: ln, lastID: uint64(nowMicros) << 8}
	k.leader.Store(new(Leader))
	return k
}

// send queues a frame until Flush. It returns false if the node is unreachable.
func (r *Router) send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool {
	r.hasUnflushed = true
	return (*r.peers.Load()).Send(to, channel, head, parts...)
}

// SendRaft queues a Raft message until Flush. It returns false if the node is unreachable.
func (r *Router) SendRaft(laneID uint64, channel int, message *replicate.Message) bool {
	r.headBuf = record.AppendUvarints(r.headBuf[:0], FrameConsensus, laneID)
	r.headBuf, r.partsBuf = message.Append(r.headBuf, r.partsBuf[:0])
	defer clear(r.partsBuf)
	return r.send(replicate.NodeOf(message.To), channel, r.headBuf, r.partsBuf...)
}

// Flush transmits the frames of this loop pass. The requests of a frame that cannot be sent fail with
// NotLeader. Responses that cannot be sent are tried again later.
func (r *Router) Flush(l *core.Loop) {
	// A failed request may add entries. They must go to a frame that this loop has yet to send.
	for i := 0; i < len(r.frames); i++ {
		f := r.frames[i]
		r.frames[i] = frame{}
		if r.send(f.to, replicate.ChannelForward, nil, f.bytes) {
			continue
		}
		if f.kind == FrameResponses {
			r.resendLater(l, f)
		}
		for _, id := range f.ids {
			f.link.endFlight(l, id, f.to, model.NotLeader, nil)
		}
	}
	r.frames = r.frames[:0]
	if !r.hasUnflushed {
		return
	}
	r.hasUnflushed = false
	(*r.peers.Load()).Flush()
	if poison.Enabled() {
		poison.Fill(r.headBuf)
		r.headBuf = r.headBuf[:0]
	}
}

// resendLater keeps a frame of responses for up to forwardTimeout. Each direction has its own connection, so requests
// can arrive while the way back is still being dialled. Their sender would notice a dropped response only by its timeout.
func (r *Router) resendLater(l *core.Loop, f frame) {
	if f.expiresAt == 0 {
		f.expiresAt = l.Now() + forwardTimeout
	}
	if l.Now() >= f.expiresAt || r.unsentBytes >= maxUnsentBytes {
		return
	}
	r.unsent = append(r.unsent, f)
	r.unsentBytes += cap(f.bytes)
	if !r.resendTimer.Armed() {
		l.Arm(&r.resendTimer, resendInterval, r.resend)
	}
}

func (r *Router) resend(l *core.Loop) {
	r.frames = append(r.frames, r.unsent...)
	r.unsent = nil
	r.unsentBytes = 0
	r.Flush(l)
}

// A frame collects the requests or the responses of one loop pass for one node and lane.
type frame struct {
	kind    uint64
	to      replicate.NodeID
	link    *Link
	bytes   []byte
	entries int
	caller  []byte   // the caller of the frame's last request
	ids     []uint64 // the IDs of the frame's unordered requests

	expiresAt time.Duration // loop time; 0 until Router.resendLater has kept the frame
}

func (f *frame) isFull() bool { return len(f.bytes) >= frameBytes || f.entries >= MaxFrameEntries }

// addRequest encodes r. lastMove is Order.AnnouncedMove, or 0 for an unordered request.
func (f *frame) addRequest(id uint64, t Target, lastMove uint32, r Request) {
	caller := r.Caller()
	isNewCaller := !slices.Equal(caller, f.caller)
	f.caller = caller
	f.entries++
	f.bytes = record.AppendUvarints(f.bytes, id, uint64(r.Kind()), t.ID(), uint64(lastMove))
	f.bytes = record.AppendUvarints(f.bytes, record.PackFlags(isNewCaller))
	if isNewCaller {
		f.bytes = record.AppendBytes(f.bytes, caller)
	}
	f.bytes = r.AppendRequest(f.bytes, t)
}

// addResponse encodes the response to r. Its length is written last, as a varint that is padded to
// four bytes, which saves a copy of the fields.
func (f *frame) addResponse(r *Reply, o model.Outcome) {
	f.entries++
	f.bytes = append(record.AppendUvarints(f.bytes, r.key.id, uint64(o)), 0x80, 0x80, 0x80, 0)
	start := len(f.bytes)
	f.bytes = r.request.AppendResponse(f.bytes)
	size := len(f.bytes) - start
	for i := range 4 {
		f.bytes[start-4+i] |= byte(size>>(7*i)) & 0x7f
	}
}

// newFrame returns a frame of responses or unordered requests that has no entries yet.
func (k *Link) newFrame(kind uint64, to replicate.NodeID) frame {
	head := record.AppendUvarints(make([]byte, 0, 512), kind, k.lane.ID())
	if kind == FrameRequests {
		head = append(head, 0) // no term
	}
	return frame{kind: kind, to: to, link: k, bytes: head}
}

// frameFor returns a frame that has space for another entry. The pointer is valid until the next call.
func (k *Link) frameFor(l *core.Loop, kind uint64, to replicate.NodeID) *frame {
	r := k.router
	for i := range r.frames {
		if f := &r.frames[i]; f.kind == kind && f.to == to && f.link == k && !f.isFull() {
			return f
		}
	}
	r.frames = append(r.frames, k.newFrame(kind, to))
	k.lane.Core().RequestPoll(l)
	return &r.frames[len(r.frames)-1]
}
