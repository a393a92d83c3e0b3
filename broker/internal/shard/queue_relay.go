package shard

import (
	"time"

	"felix/broker/internal/model"
	"felix/core"
)

// This file relays a group request whose shard is not served where the request was submitted.
//
//	submitting loop          copies the request into a groupAttempt, and repeats it until it has a result
//	loop of Shard.Current    executes the attempt, or forwards it to the leader (queue_forward.go)
//	submitting loop          copies the result into the request and completes it
//
// Relayed requests may be executed more than once and, after a retry, out of order.

// The pause between two attempts doubles from routePollInterval up to maxRelayPause.
const maxRelayPause = 32 * time.Millisecond

// A groupRelay repeats a request until the shard's leader has executed it. It gives up with
// NoLeader once the attempts have failed for leaderWaitTimeout. The submitting loop owns it.
type groupRelay struct {
	request  *GroupRequest
	attempt  *groupAttempt // nil during a pause
	canceled bool          // CancelPoll has ended the request's wait

	retryTimer     core.Timer
	pause          time.Duration // 0 until an attempt has failed
	attemptStarted time.Duration // loop time
	firstFailure   time.Duration // loop time; valid if pause is not 0
}

// A groupAttempt is one execution of a relayed request. The loop of target owns it until it has
// completed. The submitting loop then owns the GroupRequest.
type groupAttempt struct {
	GroupRequest
	relay     *groupRelay // this field and the next two are immutable
	target    *Shard
	submitter core.ID

	completed bool
	id        uint64 // request ID while the attempt is in flight to another node, otherwise 0
	leader    NodeID // the node to which the attempt was sent
	timeout   core.Timer
}

// startRelay relays r, which its shard could not execute. It runs on the loop of r.shard.
func (r *GroupRequest) startRelay(l *core.Loop) {
	r.Release()
	r.relay = &groupRelay{request: r}
	r.relay.startAttempt(l)
}

// startAttempt sends a copy of the request to the loop of the current shard.
func (rl *groupRelay) startAttempt(l *core.Loop) {
	r := rl.request
	a := &groupAttempt{GroupRequest: *r, relay: rl, target: r.shard.Current(), submitter: l.ID()}
	a.Done = a
	a.ForwardToLeader = false
	a.GroupRequest.relay = nil
	if a.Op == GroupPoll { // Discard the delivery of a leader that could not commit it.
		a.Claims = nil
		a.NeedsDiskRead = false
		a.MemoryBytes = 0
	}
	rl.attempt = a
	rl.attemptStarted = l.Now()
	l.Send(a.target.Owner(), a)
}

// Run implements core.Task. It executes or forwards the attempt, on the loop of its target.
func (a *groupAttempt) Run(l *core.Loop) {
	s := a.target
	if ln := s.raftLane.Load(); ln != nil && !s.ServedLocally() && !s.deleted {
		a.shard = s
		ln.forwardGroupAttempt(l, a)
		return
	}
	s.SubmitGroup(l, &a.GroupRequest)
}

// OnGroupResponse implements GroupCompleter. It passes the attempt back to the submitting loop.
func (a *groupAttempt) OnGroupResponse(l *core.Loop, _ *GroupRequest) {
	a.completed = true
	if len(a.Claims) == 0 || a.Outcome != model.Succeeded {
		a.Release()
	}
	l.Send(a.submitter, a.relay)
}

// fail completes the attempt with o.
func (a *groupAttempt) fail(l *core.Loop, o model.Outcome) {
	a.Outcome = o
	a.OnGroupResponse(l, nil)
}

// Run implements core.Task. It handles the result of an attempt, on the submitting loop.
func (rl *groupRelay) Run(l *core.Loop) {
	r, a := rl.request, rl.attempt
	rl.attempt = nil
	if a.Outcome != model.NotLeader && a.Outcome != model.LeaderLost {
		done := r.Done
		*r = a.GroupRequest
		r.Done = done
		r.ForwardToLeader = true
		rl.finish(l, a.Outcome)
		return
	}
	if a.Outcome == model.LeaderLost {
		r.markResent()
	}
	// An attempt that has waited for records before its leader stepped down is not a failure to
	// find a leader.
	waitedAtLeader := r.Wait && a.Outcome == model.NotLeader && l.Now()-rl.attemptStarted > leaderWaitTimeout
	if rl.pause == 0 || waitedAtLeader {
		rl.firstFailure = l.Now()
		rl.pause = 0
	}
	switch {
	case rl.canceled:
		rl.finish(l, model.Succeeded)
	case l.Now()-rl.firstFailure > leaderWaitTimeout:
		rl.finish(l, model.NoLeader)
	default:
		rl.pause = min(max(2*rl.pause, routePollInterval), maxRelayPause)
		l.Arm(&rl.retryTimer, rl.pause, rl.startAttempt)
	}
}

// finish completes the request with o.
func (rl *groupRelay) finish(l *core.Loop, o model.Outcome) {
	r := rl.request
	r.relay = nil
	r.Outcome = o
	r.Done.OnGroupResponse(l, r)
}

// cancel ends the wait of a poll or watch. Other requests are not affected.
func (rl *groupRelay) cancel(l *core.Loop) {
	if !rl.request.Wait {
		return
	}
	rl.request.Wait = false
	rl.canceled = true
	if a := rl.attempt; a != nil {
		l.Send(a.target.Owner(), core.Func(a.cancel))
		return
	}
	l.Disarm(&rl.retryTimer)
	rl.finish(l, model.Succeeded)
}

// cancel ends the wait of the attempt, on the loop of its target.
func (a *groupAttempt) cancel(l *core.Loop) {
	switch {
	case a.completed:
	case a.id != 0:
		a.target.raftLane.Load().forwardCancel(l, a)
	default:
		a.target.CancelPoll(l, &a.GroupRequest)
	}
}
