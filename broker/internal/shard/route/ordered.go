package route

import (
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/silence"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// An Ordered is a request that executes after the earlier ordered requests of its target on the same broker.
// It must embed ForwardState.
type Ordered interface {
	Request
	// Traits returns the rules for forwarding and repeating the request.
	Traits(t Target) Traits
	forwardState() *ForwardState
}

// Traits describes how an ordered request may be forwarded and repeated.
type Traits struct {
	IsRead       bool // it changes nothing
	IsIdempotent bool // it is safe to repeat even if it has already been applied
	IsLocalOnly  bool // a follower fails it with NotLeader instead of forwarding it
	// DelaysRedirect suspends IsLocalOnly for RedirectDelay after this node has stepped down, and briefly while the
	// lane has no leader. It is for clients that cannot look up the new leader at once.
	DelaysRedirect bool
}

// ForwardState holds the forwarding state of an ordered request.
type ForwardState struct {
	// CallerIdentity is the result of Request.Caller.
	CallerIdentity []byte
	// Forwarded is set in the response if another node served the request.
	Forwarded bool

	maybeApplied   bool   // an earlier attempt may have been applied
	senderLastMove uint32 // for a request from another node: its Order.AnnouncedMove
	// leaderTerm is set for a request from another node. It is the term of the leader to which that
	// node sent the request.
	leaderTerm wal.Term
}

func (p *ForwardState) forwardState() *ForwardState { return p }

// Caller implements Request.
func (p *ForwardState) Caller() []byte { return p.CallerIdentity }

// FinalOutcome returns the outcome to report for o. It replaces a rejection with LeaderLost if an
// earlier attempt may have been applied, because a rejection would claim that nothing changed.
func (p *ForwardState) FinalOutcome(o model.Outcome) model.Outcome {
	maybeApplied := p.maybeApplied
	p.maybeApplied = false
	if maybeApplied && o != model.Appended && o != model.Duplicate && o != model.Succeeded && o != model.CounterOverflow {
		return model.LeaderLost
	}
	return o
}

// orderedState holds the fields of a Link that concern ordered requests.
type orderedState struct {
	queue           []entry
	dispatchedCount int    // number of leading entries that have been dispatched
	dispatchedTo    Leader // the leader to which they were sent
	needsResend     bool   // a dispatched request was rejected or abandoned and must be sent again

	parked         []*Order                // the targets that Dispatch has skipped since it last started over
	settling       []func(*core.Loop) bool // see SettleMove
	startOverTimer core.Timer
}

// An entry is an ordered request that waits for a leader or has been forwarded to it.
type entry struct {
	target       Target // nil once the request has completed
	request      Ordered
	queuedAt     time.Duration // loop time
	id           uint64        // request ID while the request is in flight, otherwise 0
	maybeApplied bool          // a leader may have applied the request without responding
}

// take clears e and returns its former value.
func (e *entry) take() entry {
	taken := *e
	*e = entry{}
	return taken
}

// finish clears e and completes its request with o.
func (e *entry) finish(l *core.Loop, o model.Outcome) {
	taken := e.take()
	taken.request.Finish(l, taken.target, o)
}

// Enqueue adds r to the requests that Link.Dispatch handles at the end of the loop pass. It runs on the loop
// of t. maybeApplied reports that this broker has tried r as the leader, with an unknown result.
func Enqueue(l *core.Loop, t Target, r Ordered, maybeApplied bool) {
	k := t.Link()
	k.queue = append(k.queue, entry{target: t, request: r, queuedAt: l.Now(), maybeApplied: maybeApplied})
	k.lane.Core().RequestPoll(l)
}

// HasQueued reports whether ordered requests are waiting or in flight.
func (k *Link) HasQueued() bool { return len(k.queue) > 0 }

// GiveBack calls enqueue, which queues requests that targets had already accepted. They are
// older than the requests that are waiting in the queue, and are therefore put before them.
func (k *Link) GiveBack(enqueue func()) {
	for k.dispatchedCount > 0 && k.queue[k.dispatchedCount-1].id == 0 {
		k.dispatchedCount--
	}
	later := slices.Clone(k.queue[k.dispatchedCount:])
	k.queue = k.queue[:k.dispatchedCount]
	enqueue()
	k.queue = append(k.queue, later...)
}

// abandonOrdered stops waiting for responses to the forwarded requests, and marks them as possibly applied.
func (k *Link) abandonOrdered() {
	for i := range k.queue[:k.dispatchedCount] {
		if e := &k.queue[i]; e.id != 0 {
			e.id = 0
			e.maybeApplied = true
			k.needsResend = true
		}
	}
}

// Dispatch forwards, serves or rejects the ordered requests, oldest first. It must be called at the end of
// each loop pass, and returns the number of requests that it served or rejected.
func (k *Link) Dispatch(l *core.Loop) (progress int) {
	if len(k.queue) == 0 && len(k.settling) == 0 {
		return 0
	}
	inFlight := slices.IndexFunc(k.queue[:k.dispatchedCount], func(e entry) bool { return e.id != 0 })
	var source silence.Source // The progress of a former leader does not help its requests.
	if k.dispatchedTo == k.Leader() {
		source = k.SilenceOffCore
	}
	if inFlight >= 0 && silence.HasExpired(forwardTimeout, l.Now()-k.queue[inFlight].queuedAt, source) {
		k.abandonOrdered()
		inFlight = -1
	}
	if inFlight < 0 {
		// With nothing in flight, it is safe to start over with the current leader.
		k.dispatchedCount = 0
		k.needsResend = false
		k.dispatchedTo = k.Leader()
		k.unparkAll()
		k.settling = slices.DeleteFunc(k.settling, func(settle func(*core.Loop) bool) bool { return settle(l) })
	}
	canSend := !k.needsResend && k.dispatchedTo == k.Leader() && k.lane.Role() != lane.SteppingDown
	var f orderedFrame
	for ; k.dispatchedCount < len(k.queue); k.dispatchedCount++ {
		e := &k.queue[k.dispatchedCount]
		if e.target == nil {
			continue
		}
		order := e.target.Order()
		if o := k.check(l, e); o != model.Pending {
			e.finish(l, o)
			progress++
		} else if order.HasHandedOver {
			passToSuccessor(l, e.take())
		} else if k.mustPark(l, e.target, order) {
			k.park(l, order)
		} else if canSend && e.target.ServedLocally() {
			taken := e.take()
			taken.request.Execute(l, taken.target)
			progress++
		} else if !canSend || k.lane.Role() != lane.Following || k.dispatchedTo.Node == 0 || !f.add(k, e) {
			break
		}
	}
	f.send(k)

	done := 0
	for done < k.dispatchedCount && k.queue[done].target == nil {
		done++
	}
	k.queue = slices.Delete(k.queue, 0, done)
	k.dispatchedCount -= done
	return progress
}

// check returns the outcome with which e must fail, or Pending if it can proceed.
func (k *Link) check(l *core.Loop, e *entry) model.Outcome {
	p, traits := e.request.forwardState(), e.request.Traits(e.target)
	p.maybeApplied = p.maybeApplied || e.maybeApplied && !traits.IsRead
	switch {
	case e.target.Closed():
		return model.StreamDeleted
	case p.maybeApplied && !traits.IsIdempotent && !traits.IsRead:
		return model.LeaderLost
	case p.leaderTerm != 0 && !k.leadsIn(p.leaderTerm):
		return model.NotLeader
	case p.leaderTerm != 0 && e.target.Order().rejects(p.senderLastMove):
		return model.Moved
	case traits.IsLocalOnly && k.lane.Role() == lane.Following && !(traits.DelaysRedirect && k.delaysRedirect(l, e)):
		return model.NotLeader
	case silence.HasExpired(LeaderWaitTimeout, l.Now()-e.queuedAt, k.SilenceOffCore):
		return model.NoLeader
	}
	return model.Pending
}

// delaysRedirect reports whether it is too early to send the client of e to another node.
func (k *Link) delaysRedirect(l *core.Loop, e *entry) bool {
	if k.remoteLeader() == 0 {
		return l.Now()-e.queuedAt < redirectLeaderWait
	}
	return l.Now() < k.redirectsFrom
}

func (k *Link) leadsIn(term wal.Term) bool {
	return k.lane.Role() == lane.Leading && k.lane.Term() == term
}

// An orderedFrame collects the requests that one call of Dispatch forwards. It borrows Router.headBuf.
type orderedFrame struct {
	frame
	firstIndex int // index of the frame's first request in the queue
}

// add encodes e, the link's next entry, and first sends the frame if it is full. It returns false if the
// leader is unreachable.
func (f *orderedFrame) add(k *Link, e *entry) bool {
	if f.isFull() && !f.send(k) {
		return false
	}
	if f.bytes == nil {
		f.bytes = record.AppendUvarints(k.router.headBuf[:0], FrameRequests, k.lane.ID(), uint64(k.dispatchedTo.Term))
		f.firstIndex = k.dispatchedCount
	}
	e.id = k.nextID()
	f.addRequest(e.id, e.target, e.target.Order().AnnouncedMove, e.request)
	return true
}

// send transmits and resets the frame. If the leader is unreachable, it requeues the frame's
// requests and returns false.
func (f *orderedFrame) send(k *Link) bool {
	sent := f.bytes == nil || k.router.send(k.dispatchedTo.Node, replicate.ChannelForward, f.bytes)
	for ; !sent && k.dispatchedCount > f.firstIndex; k.dispatchedCount-- {
		k.queue[k.dispatchedCount-1].id = 0
	}
	if f.bytes != nil && cap(f.bytes) <= model.MaxScratchBytes {
		k.router.headBuf = f.bytes
	}
	*f = orderedFrame{}
	return sent
}

// onOrderedResponse completes e, or keeps it for another attempt.
func (k *Link) onOrderedResponse(l *core.Loop, e *entry, o model.Outcome, body []byte) {
	switch {
	case o == model.Moved:
		e.id = 0
		order := e.target.Order()
		order.pausedUntil = l.Now() + movedPause
		k.park(l, order)
	case o == model.NotLeader || o == model.LeaderLost:
		e.id = 0
		e.maybeApplied = e.maybeApplied || o == model.LeaderLost
		k.needsResend = true
		k.lastEndedTerm = max(k.lastEndedTerm, k.dispatchedTo.Term)
		if k.Leader() == k.dispatchedTo {
			k.leader.Store(&Leader{Term: k.lastEndedTerm})
		}
	case e.request.ParseResponse(body):
		e.request.forwardState().Forwarded = true
		e.finish(l, o)
	}
}
