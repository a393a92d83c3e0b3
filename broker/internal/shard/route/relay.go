package route

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/core/pace"
	"felix/wal/record"
)

// This file relays an unordered request whose target is not served where the request was submitted.
//
//	submitting loop             copies the request into an attempt, and repeats it until it has a result
//	loop of the current target  executes the attempt, or forwards it to the leader
//	submitting loop             copies the result into the request and completes it

// MaxRelayPause is the longest pause between two attempts.
const MaxRelayPause = 32 * time.Millisecond

// A Relayed is a request that may be executed more than once and, after a retry, out of order. Its methods
// run on the submitting loop.
type Relayed interface {
	// NewAttempt returns a copy of the request for t.
	NewAttempt(t Target) Unordered
	// MarkResent records that an attempt may have been applied.
	MarkResent()
	// FinishRelay completes the request with o. last holds the response, or is nil if there is none.
	FinishRelay(l *core.Loop, last Unordered, o model.Outcome)
}

// An Unordered is one execution of a Relayed request. It must embed Attempt. The loop of its target owns it
// until Execute or Finish leads to a call of Attempt.Return.
type Unordered interface {
	Request
	// Admit reports whether the attempt may be sent to another node now. After false, the attempt must call
	// Attempt.Run or Attempt.Return later.
	Admit(t Target) bool
	// Cancel ends the wait of an attempt that has not been sent to another node.
	Cancel(l *core.Loop, t Target)
	embedsAttempt
}

type embedsAttempt interface{ attempt() *Attempt }

// A Relay repeats a request until the leader has executed it. It gives up with NoLeader once the attempts
// have failed for LeaderWaitTimeout. The submitting loop owns it.
type Relay struct {
	request  Relayed
	target   Target
	attempt  *Attempt // nil during a pause
	waits    bool     // the request may wait at the leader
	canceled bool

	retryTimer     core.Timer
	pause          time.Duration // 0 until an attempt has failed
	attemptStarted time.Duration // loop time
	firstFailure   time.Duration // loop time; valid if pause is not 0
}

// An Attempt holds the forwarding state of an Unordered.
type Attempt struct {
	request   Unordered // this field and the next three are immutable
	relay     *Relay
	target    Target
	submitter core.ID

	hasReturned bool
	outcome     model.Outcome
	flight      flight
}

func (a *Attempt) attempt() *Attempt { return a }

// StartRelay relays r, which completes in a later task. waits reports that r is a long poll.
func StartRelay(l *core.Loop, t Target, r Relayed, waits bool) *Relay {
	rl := &Relay{request: r, target: t, waits: waits}
	rl.startAttempt(l)
	return rl
}

// startAttempt sends a copy of the request to the loop of the current target.
func (rl *Relay) startAttempt(l *core.Loop) {
	t := current(rl.target)
	request := rl.request.NewAttempt(t)
	rl.attempt = request.attempt()
	*rl.attempt = Attempt{request: request, relay: rl, target: t, submitter: l.ID()}
	rl.attemptStarted = l.Now()
	l.Send(ownerOf(t), rl.attempt)
}

// Run implements core.Task. It executes or forwards the attempt, on the loop of its target.
func (a *Attempt) Run(l *core.Loop) {
	t, k := a.target, a.target.Link()
	switch leader := k.remoteLeader(); {
	case t.ServedLocally() || t.Closed():
		a.request.Execute(l, t)
	case leader == 0 || k.isClosed:
		a.request.Finish(l, t, model.NotLeader)
	case a.request.Admit(t):
		a.flight = flight{to: leader, waiter: a}
		k.startFlight(l, &a.flight)
		f := k.frameFor(l, FrameRequests, leader)
		f.ids = append(f.ids, a.flight.id)
		f.addRequest(a.flight.id, t, 0, a.request)
	}
}

func (a *Attempt) onResponse(l *core.Loop, o model.Outcome, body []byte) {
	if body != nil && !a.request.ParseResponse(body) {
		o = model.LeaderLost
	}
	a.request.Finish(l, a.target, o)
}

// Return passes the completed attempt back to the submitting loop, which repeats the request if o is
// NotLeader or LeaderLost.
func (a *Attempt) Return(l *core.Loop, o model.Outcome) {
	a.hasReturned = true
	a.outcome = o
	l.Send(a.submitter, a.relay)
}

// Run implements core.Task. It handles the result of an attempt, on the submitting loop.
func (rl *Relay) Run(l *core.Loop) {
	a := rl.attempt
	rl.attempt = nil
	if a.outcome != model.NotLeader && a.outcome != model.LeaderLost {
		rl.request.FinishRelay(l, a.request, a.outcome)
		return
	}
	if a.outcome == model.LeaderLost {
		rl.request.MarkResent()
	}
	// An attempt that has waited at its leader until the leader stepped down is not a failure to find a leader.
	waitedAtLeader := rl.waits && a.outcome == model.NotLeader && l.Now()-rl.attemptStarted > LeaderWaitTimeout
	if rl.pause == 0 || waitedAtLeader {
		rl.firstFailure = l.Now()
		rl.pause = 0
	}
	switch {
	case rl.canceled:
		rl.request.FinishRelay(l, nil, model.Succeeded)
	case l.Now()-rl.firstFailure > LeaderWaitTimeout:
		rl.request.FinishRelay(l, nil, model.NoLeader)
	default:
		rl.pause = pace.Backoff{Min: leaderPollInterval, Max: MaxRelayPause}.Next(rl.pause)
		l.Arm(&rl.retryTimer, rl.pause, rl.startAttempt)
	}
}

// Cancel ends the wait of a long poll that has not completed. Other requests are not affected.
func (rl *Relay) Cancel(l *core.Loop) {
	if !rl.waits || rl.canceled {
		return
	}
	rl.canceled = true
	if a := rl.attempt; a != nil {
		l.Send(ownerOf(a.target), core.Func(a.cancel))
		return
	}
	l.Disarm(&rl.retryTimer)
	rl.request.FinishRelay(l, nil, model.Succeeded)
}

// cancel ends the wait of the attempt, on the loop of its target.
func (a *Attempt) cancel(l *core.Loop) {
	switch {
	case a.hasReturned:
	case a.flight.id != 0:
		f := a.target.Link().frameFor(l, FrameRequests, a.flight.to)
		f.entries++
		f.bytes = record.AppendUvarints(f.bytes, a.flight.id, uint64(kindCancel))
	default:
		a.request.Cancel(l, a.target)
	}
}
