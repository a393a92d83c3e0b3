package route

import (
	"slices"
	"time"

	"felix/broker/internal/shard/lane"
	"felix/core"
)

const (
	// movedPause is how long a broker keeps the requests of a target after the leader has responded with
	// Moved, unless the catalog reports the end of the move earlier.
	movedPause = 20 * time.Millisecond
	// parkedRetryInterval is how often a link reconsiders its parked requests. Each time, its other
	// requests wait until the requests in flight have completed.
	parkedRetryInterval = 25 * time.Millisecond
)

// An Order is the state of a target that keeps its requests in order across moves. The target's loop owns it.
type Order struct {
	pausedUntil time.Duration // see movedPause
	// AnnouncedMove is the latest move whose outcome forwarded requests claim to know. It may change only
	// within SettleMove, so the leader cannot accept a request after it has rejected an earlier one.
	AnnouncedMove uint32
	// FenceGeneration identifies the latest move that has fenced the target in this lane.
	FenceGeneration uint32

	IsRetired         bool // the loop has learned of the successor
	HasHandedOver     bool // HandOver has been called
	AwaitsPredecessor bool // requests wait until the predecessor has handed over
	isParked          bool // listed in Link.parked
}

// rejects reports whether a request must be rejected with Moved, because its sender did not know
// the outcome of the latest move that has fenced the target. All later requests with the same knowledge are
// then rejected too.
func (o *Order) rejects(senderLastMove uint32) bool {
	return o.IsRetired || senderLastMove < o.FenceGeneration
}

// SettleMove reports that a move of t has ended. The link calls settle as soon as none of its ordered requests
// is in flight, and again later until it returns true.
func SettleMove(l *core.Loop, t Target, settle func(*core.Loop) bool) {
	k := t.Link()
	k.settling = append(k.settling, func(l *core.Loop) bool {
		t.Order().pausedUntil = 0
		isSettled := settle(l)
		if !isSettled {
			k.scheduleStartOver(l)
		}
		return isSettled
	})
	k.needsResend = true
	k.lane.Core().RequestPoll(l)
}

// HandOver sends the waiting requests of local clients to the successor of t, which puts them before its own.
// It may be called only within SettleMove. onArrival runs first on the successor's loop.
func HandOver(l *core.Loop, t Target, onArrival func()) {
	k, next := t.Link(), t.Successor()
	var entries []entry
	for i := range k.queue {
		if e := &k.queue[i]; e.target == t && e.request.forwardState().leaderTerm == 0 {
			e.target = next
			entries = append(entries, e.take())
		}
	}
	t.Order().HasHandedOver = true
	l.Send(ownerOf(next), core.Func(func(l *core.Loop) {
		onArrival()
		next.Link().takeOver(l, next.Order(), entries)
	}))
}

// takeOver puts the requests of a target's predecessor before the requests that have been waiting here.
func (k *Link) takeOver(l *core.Loop, o *Order, entries []entry) {
	o.AwaitsPredecessor = false
	k.queue = slices.Insert(k.queue, 0, entries...)
	k.dispatchedCount += len(entries)
	k.park(l, o)
	k.needsResend = true
	k.lane.Core().RequestPoll(l)
}

// passToSuccessor passes on a request that has reached its target after the handover.
func passToSuccessor(l *core.Loop, e entry) {
	next := e.target.Successor()
	l.Send(ownerOf(next), core.Func(func(l *core.Loop) { Enqueue(l, next, e.request, e.maybeApplied) }))
}

// mustPark reports whether the requests of t, whose Order is o, must wait while other requests proceed.
func (k *Link) mustPark(l *core.Loop, t Target, o *Order) bool {
	isClosedHere := k.lane.Role() <= lane.Leading && !t.ServedLocally()
	return o.isParked || o.IsRetired || o.AwaitsPredecessor || isClosedHere || l.Now() < o.pausedUntil
}

// park makes Dispatch skip all requests of a target until it starts over, which keeps them in order.
func (k *Link) park(l *core.Loop, o *Order) {
	if !o.isParked {
		o.isParked = true
		k.parked = append(k.parked, o)
	}
	k.scheduleStartOver(l)
}

func (k *Link) scheduleStartOver(l *core.Loop) {
	if !k.startOverTimer.Armed() {
		l.Arm(&k.startOverTimer, parkedRetryInterval, func(*core.Loop) { k.needsResend = true })
	}
}

// unparkAll lets Dispatch reconsider the parked requests, and removes the completed requests
// behind them. No request may count as dispatched.
func (k *Link) unparkAll() {
	if len(k.parked) == 0 {
		return
	}
	for _, o := range k.parked {
		o.isParked = false
	}
	k.parked = slices.Delete(k.parked, 0, len(k.parked))
	k.queue = slices.DeleteFunc(k.queue, func(e entry) bool { return e.target == nil })
}
