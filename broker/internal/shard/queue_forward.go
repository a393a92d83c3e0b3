package shard

import (
	"context"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core"
)

// This file relays group requests to the leader of their shard, and executes them there. queue_frames.go
// defines their encoding.

const kindGroupRequest route.Kind = 3

const (
	// maxForwardedPolls limits the forwarded polls of a core that fetch or hold records. Each has at most
	// MaxPollRecords records and logread.MaxPageBytes bytes, or one larger record. Each tenant gets a fair share.
	maxForwardedPolls = 16
	// forwardPermitTimeout is how long a poll waits while maxForwardedPolls other polls are being
	// forwarded. It then completes without records.
	forwardPermitTimeout = time.Second
	// maxOnLoopResponseBytes is the size up to which the loop itself encodes the records of a poll.
	maxOnLoopResponseBytes = 512 << 10
)

func init() { HandleForwarded(kindGroupRequest, decodeGroupRequest) }

// startRelay relays r, which its shard could not execute. It runs on the loop of r.shard.
func (r *GroupRequest) startRelay(l *core.Loop) {
	r.Release()
	r.relay = route.StartRelay(l, r.shard.Target(), (*relayedGroupRequest)(r), r.Wait)
}

// A relayedGroupRequest is a GroupRequest with the methods of route.Relayed.
type relayedGroupRequest GroupRequest

func (r *relayedGroupRequest) NewAttempt(t route.Target) route.Unordered {
	a := &groupAttempt{GroupRequest: GroupRequest(*r)}
	a.shard = Of(t)
	a.Done = a
	a.ForwardToLeader = false
	a.relay = nil
	if a.Op == GroupPoll { // Discard the delivery of a leader that could not commit it.
		a.Claims = nil
		a.NeedsDiskRead = false
		a.MemoryBytes = 0
	}
	return a
}

func (r *relayedGroupRequest) MarkResent() { (*GroupRequest)(r).markResent() }

func (r *relayedGroupRequest) FinishRelay(l *core.Loop, last route.Unordered, o model.Outcome) {
	if last != nil {
		done := r.Done
		*r = relayedGroupRequest(last.(*groupAttempt).GroupRequest)
		r.Done = done
		r.ForwardToLeader = true
	}
	r.relay = nil
	r.Outcome = o
	r.Done.OnGroupResponse(l, (*GroupRequest)(r))
}

// A groupAttempt is a route.Unordered for a GroupRequest.
type groupAttempt struct {
	route.Attempt
	GroupRequest
}

func (a *groupAttempt) Kind() route.Kind { return kindGroupRequest }
func (a *groupAttempt) Caller() []byte   { return a.CallerIdentity }

func (a *groupAttempt) Execute(l *core.Loop, t route.Target) { Of(t).SubmitGroup(l, &a.GroupRequest) }
func (a *groupAttempt) Cancel(l *core.Loop, t route.Target)  { Of(t).CancelPoll(l, &a.GroupRequest) }

// OnGroupResponse implements GroupCompleter.
func (a *groupAttempt) OnGroupResponse(l *core.Loop, _ *GroupRequest) { a.Finish(l, nil, a.Outcome) }

func (a *groupAttempt) Finish(l *core.Loop, _ route.Target, o model.Outcome) {
	if len(a.Claims) == 0 || o != model.Succeeded {
		a.Release()
	}
	a.Return(l, o)
}

// Admit reserves a unit of Host.forwardedPolls for a poll that claims records.
func (a *groupAttempt) Admit(t route.Target) bool {
	if a.Op != GroupPoll || a.MaxRecords <= 0 || a.forwardPermit != nil {
		return true
	}
	h := a.shard.host
	permit := h.forwardedPolls.NewShare(a.shard.tenant.Memory, nil)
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
				a.Finish(l, t, model.Succeeded)
				return
			}
			a.forwardPermit = permit
			a.Run(l)
		}))
	})
	return false
}

// An inboundGroupRequest is an Inbound for a GroupRequest.
type inboundGroupRequest struct {
	route.Reply
	GroupRequest
	records []GroupRecord // the records of a poll's response
}

func (in *inboundGroupRequest) Bind(s *Shard) error {
	in.shard = s
	return in.validate(s)
}

func (in *inboundGroupRequest) Submit(l *core.Loop) { in.shard.SubmitGroup(l, &in.GroupRequest) }
func (in *inboundGroupRequest) Cancel(l *core.Loop) { in.shard.CancelPoll(l, &in.GroupRequest) }

// OnGroupResponse implements GroupCompleter.
func (in *inboundGroupRequest) OnGroupResponse(l *core.Loop, r *GroupRequest) {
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
	if !in.Defer(l) {
		r.ReturnClaims(l)
		in.respond(l, nil)
		return
	}
	in.shard.host.reads.Spawn(in.readRecordsOffCore)
}

// readRecordsOffCore responds with claimed records that are large or only in the log.
func (in *inboundGroupRequest) readRecordsOffCore() {
	var err error
	in.records, err = in.RecordsOffCore(nil, in.byteLimit(), 0)
	if err != nil {
		in.Outcome = model.StorageFailed
		if !in.shard.ServedLocally() {
			in.Outcome = model.NotLeader
		}
	}
	in.RespondOffCore(in.Outcome)
	in.Release()
}

// respond sends the response, and releases the poll's records.
func (in *inboundGroupRequest) respond(l *core.Loop, records []GroupRecord) {
	in.records = records
	in.Respond(l, in.Outcome)
	in.Release()
}

// payloadBytes returns the total size of the records' payloads.
func payloadBytes(records []GroupRecord) (n int) {
	for i := range records {
		n += len(records[i].Payload)
	}
	return n
}
