package shard

import (
	"bytes"
	"context"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/replicate"
	"felix/wal/record"
)

// This file forwards the attempts of relayed group requests to the leader of their lane, and executes
// them there. The requests and the responses of one loop pass share a frame per node and lane.
// queue_frames.go defines the frames.

const (
	// forwardedPollTimeout is the longest time that a forwarded poll or watch waits at the leader. It
	// then completes without a result. It must be less than forwardTimeout.
	forwardedPollTimeout = 5 * time.Second
	// maxForwardedPolls limits the forwarded polls of a core that fetch or hold records. Each has at most
	// MaxPollRecords records and logread.MaxPageBytes bytes, or one larger record. Each tenant gets a fair share.
	maxForwardedPolls = 16
	// forwardPermitTimeout is how long a poll waits while maxForwardedPolls other polls are being
	// forwarded. It then completes without records.
	forwardPermitTimeout = time.Second
	// maxInboundGroupRequests limits the group requests of other nodes that a lane executes at once.
	// Most of them are waiting polls and watches. Further requests fail with Overloaded.
	maxInboundGroupRequests = 1 << 16
	// maxInboundGroupReads limits the polls of other nodes whose records a lane reads or encodes off
	// the loop. Further polls of that kind complete without records.
	maxInboundGroupReads = 64
	// maxOnLoopResponseBytes is the size up to which the loop itself encodes the records of a poll.
	maxOnLoopResponseBytes = 512 << 10
)

// groupForwarding holds the group requests that a lane exchanges with other nodes. The limits on
// consumers and their settlements also limit the outbound requests.
type groupForwarding struct {
	lastID       uint64
	outbound     map[uint64]*groupAttempt // by request ID
	inbound      map[inboundGroupKey]*inboundGroupRequest
	inboundReads int
}

// A groupFrame collects the requests or the responses of one loop pass for one node and lane.
type groupFrame struct {
	kind    uint64
	to      NodeID
	lane    *Lane
	bytes   []byte
	entries int
	caller  []byte   // the caller of the frame's last request
	ids     []uint64 // the IDs of the frame's requests
}

// nextGroupEntry returns the frame to which the caller must append one entry. The pointer is valid
// until the next call.
func (ln *Lane) nextGroupEntry(l *core.Loop, kind uint64, to NodeID) *groupFrame {
	h := ln.host
	i := slices.IndexFunc(h.groupFrames, func(f groupFrame) bool {
		return f.kind == kind && f.to == to && f.lane == ln &&
			len(f.bytes) < forwardFrameBytes && f.entries < maxGroupFrameEntries
	})
	if i < 0 {
		i = len(h.groupFrames)
		head := record.AppendUvarints(make([]byte, 0, 512), kind, ln.ID())
		h.groupFrames = append(h.groupFrames, groupFrame{kind: kind, to: to, lane: ln, bytes: head})
		h.RequestPoll(l)
	}
	h.groupFrames[i].entries++
	return &h.groupFrames[i]
}

// sendGroupFrames queues the collected frames for their nodes. The requests of a frame that cannot
// be sent are retried. If a response cannot be sent, the other node times out.
func (h *Host) sendGroupFrames() {
	for _, f := range h.groupFrames {
		if h.send(f.to, replicate.ChannelForward, nil, f.bytes) {
			continue
		}
		for _, id := range f.ids {
			if a := f.lane.takeGroupAttempt(h.loop, id, f.to); a != nil {
				a.fail(h.loop, model.NotLeader)
			}
		}
	}
	h.groupFrames = slices.Delete(h.groupFrames, 0, len(h.groupFrames))
}

// forwardGroupAttempt sends a to the lane's leader, or fails it with NotLeader if no other node is known
// to lead the lane.
func (ln *Lane) forwardGroupAttempt(l *core.Loop, a *groupAttempt) {
	leader := ln.Route().Node
	if leader == 0 || leader == ln.host.peers.Self() {
		a.fail(l, model.NotLeader)
		return
	}
	if a.Op == GroupPoll && a.MaxRecords > 0 && a.forwardPermit == nil && !a.acquirePermit() {
		return
	}
	g := &ln.groupForwarding
	if g.outbound == nil {
		g.outbound = make(map[uint64]*groupAttempt)
		// The leader may still respond to requests from before a restart of this node, so IDs must not repeat.
		g.lastID = uint64(ln.host.AppendMicros(l)) << 8
	}
	g.lastID++
	id := g.lastID
	a.id = id
	a.leader = leader
	g.outbound[id] = a
	l.Arm(&a.timeout, forwardTimeout, func(l *core.Loop) { ln.takeGroupAttempt(l, id, leader).fail(l, model.LeaderLost) })

	f := ln.nextGroupEntry(l, frameGroupRequests, leader)
	f.ids = append(f.ids, id)
	newCaller := !bytes.Equal(a.CallerIdentity, f.caller)
	f.caller = a.CallerIdentity
	f.bytes = a.appendRequest(f.bytes, id, model.ShardID(a.target.stream.ID, a.target.index), newCaller)
}

// acquirePermit reserves a unit of Host.forwardedPolls for the attempt. If none is free, it returns
// false, and the attempt runs again once it has a unit.
func (a *groupAttempt) acquirePermit() bool {
	h := a.target.host
	permit := h.forwardedPolls.NewShare(a.target.tenant.Memory, nil)
	if permit.TryReserve(1) {
		a.forwardPermit = permit
		return true
	}
	h.reads.Spawn(func() {
		ctx, cancel := context.WithTimeout(context.Background(), forwardPermitTimeout)
		defer cancel()
		err := permit.Reserve(ctx, 1)
		_ = h.loop.PostOffCore(core.Func(func(l *core.Loop) {
			if err != nil {
				a.fail(l, model.Succeeded)
				return
			}
			a.forwardPermit = permit
			a.Run(l)
		}))
	})
	return false
}

// forwardCancel asks the leader to end the wait of a.
func (ln *Lane) forwardCancel(l *core.Loop, a *groupAttempt) {
	f := ln.nextGroupEntry(l, frameGroupRequests, a.leader)
	f.bytes = record.AppendUvarints(f.bytes, a.id, record.PackFlags(true))
}

// takeGroupAttempt removes and returns the attempt with the given ID. It returns nil unless that
// attempt is in flight to the given node.
func (ln *Lane) takeGroupAttempt(l *core.Loop, id uint64, leader NodeID) *groupAttempt {
	a := ln.groupForwarding.outbound[id]
	if a == nil || a.leader != leader {
		return nil
	}
	delete(ln.groupForwarding.outbound, id)
	l.Disarm(&a.timeout)
	a.id = 0
	return a
}

// abandonGroupAttempts stops waiting for the responses of the given nodes.
func (ln *Lane) abandonGroupAttempts(l *core.Loop, nodes ...NodeID) {
	if len(nodes) == 0 {
		return
	}
	for id, a := range ln.groupForwarding.outbound {
		if slices.Contains(nodes, a.leader) {
			ln.takeGroupAttempt(l, id, a.leader).fail(l, model.LeaderLost)
		}
	}
}

// onGroupResponses completes the attempts that have a response and were not abandoned.
func (ln *Lane) onGroupResponses(l *core.Loop, from NodeID, responses []groupResponse) {
	for i := range responses {
		a := ln.takeGroupAttempt(l, responses[i].id, from)
		switch {
		case a == nil:
		case responses[i].copyTo(&a.GroupRequest):
			a.OnGroupResponse(l, nil)
		default: // The response does not fit the request, so the result is unknown.
			a.fail(l, model.LeaderLost)
		}
	}
}

// An inboundGroupKey identifies a group request of another node within a lane.
type inboundGroupKey struct {
	from NodeID
	id   uint64
}

// An inboundGroupRequest is a group request that another node has forwarded to this node, or the
// cancellation of such a request.
type inboundGroupRequest struct {
	GroupRequest // Outcome is not Pending if the request was rejected while it was decoded
	key          inboundGroupKey
	lane         *Lane
	isCancel     bool
	completed    bool // the shard has responded
	waitTimer    core.Timer
}

// executeGroupRequests submits the requests of a frame to their shards.
func (ln *Lane) executeGroupRequests(l *core.Loop, requests []*inboundGroupRequest) {
	g := &ln.groupForwarding
	if g.inbound == nil {
		g.inbound = make(map[inboundGroupKey]*inboundGroupRequest)
	}
	for _, in := range requests {
		running := g.inbound[in.key]
		switch {
		case in.isCancel:
			if running != nil {
				running.cancel(l)
			}
		case running != nil: // Only a faulty peer repeats an ID. It gets one response.
		case in.Outcome != model.Pending:
			in.respond(l, nil)
		case len(g.inbound) >= maxInboundGroupRequests:
			in.Outcome = model.Overloaded
			in.respond(l, nil)
		default:
			g.inbound[in.key] = in
			if in.Wait {
				l.Arm(&in.waitTimer, forwardedPollTimeout, in.cancel)
			}
			in.shard.SubmitGroup(l, &in.GroupRequest)
		}
	}
}

// cancel ends the wait of a poll or watch.
func (in *inboundGroupRequest) cancel(l *core.Loop) {
	if !in.completed && in.Wait {
		in.shard.CancelPoll(l, &in.GroupRequest)
	}
}

// OnGroupResponse implements GroupCompleter.
func (in *inboundGroupRequest) OnGroupResponse(l *core.Loop, r *GroupRequest) {
	in.completed = true
	l.Disarm(&in.waitTimer)
	if r.Op != GroupPoll || r.Outcome != model.Succeeded || len(r.Claims) == 0 {
		in.respond(l, nil)
		return
	}
	if !r.NeedsDiskRead {
		records := r.RecordsInMemory(nil)
		if payloadBytes(records) <= min(maxOnLoopResponseBytes, 2*r.byteLimit()) {
			in.respond(l, records)
			return
		}
	}
	g := &in.lane.groupForwarding
	if g.inboundReads >= maxInboundGroupReads {
		r.ReturnClaims(l)
		in.respond(l, nil)
		return
	}
	g.inboundReads++
	in.lane.host.reads.Spawn(in.readRecordsOffCore)
}

// readRecordsOffCore reads and encodes claimed records that are large or only in the log, and
// passes the response to the loop as a frame of its own.
func (in *inboundGroupRequest) readRecordsOffCore() {
	ln := in.lane
	records, err := in.RecordsOffCore(nil, in.byteLimit(), 0)
	if err != nil {
		in.Outcome = model.StorageFailed
		if !in.shard.ServedLocally() {
			in.Outcome = model.NotLeader
		}
	}
	frame := groupFrame{kind: frameGroupResponses, to: in.key.from, lane: ln, entries: maxGroupFrameEntries}
	frame.bytes = in.appendResponse(record.AppendUvarints(nil, frame.kind, ln.ID()), in.key.id, records)
	in.Release()
	_ = ln.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
		ln.groupForwarding.inboundReads--
		delete(ln.groupForwarding.inbound, in.key)
		ln.host.groupFrames = append(ln.host.groupFrames, frame)
		ln.host.RequestPoll(l)
	}))
}

// respond adds the response to the frame for the sending node, and releases the poll's records.
func (in *inboundGroupRequest) respond(l *core.Loop, records []GroupRecord) {
	delete(in.lane.groupForwarding.inbound, in.key)
	f := in.lane.nextGroupEntry(l, frameGroupResponses, in.key.from)
	f.bytes = in.appendResponse(f.bytes, in.key.id, records)
	in.Release()
}

// payloadBytes returns the total size of the records' payloads.
func payloadBytes(records []GroupRecord) (n int) {
	for i := range records {
		n += len(records[i].Payload)
	}
	return n
}
