package flx

import (
	"fmt"
	"time"

	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
)

// The lists of an ingress that a run can be in.
const (
	listWaits  = iota // waits: until every publish has its answer
	listQueued        // queued: until no acked publish waits for a slot
)

// A waitList holds what waits at a core's sessions, oldest first: it joins at the end with the present time, so the first
// is the one whose time is over next, and one timer does for all. The core's loop owns it.
type waitList[T any] struct {
	first, last *waitLink[T]
	timer       core.Timer
	onTimer     func(*core.Loop) // made once
}

// A waitLink is the place of its owner in a list.
type waitLink[T any] struct {
	prev, next *waitLink[T]
	owner      T
	since      time.Duration // when it joined
	listed     bool
}

func (w *waitList[T]) push(l *core.Loop, link *waitLink[T], owner T) {
	*link = waitLink[T]{prev: w.last, owner: owner, since: l.Now(), listed: true}
	if w.last == nil {
		w.first = link
	} else {
		w.last.next = link
	}
	w.last = link
}

// remove takes what is in the list out of it.
func (w *waitList[T]) remove(link *waitLink[T]) {
	if !link.listed {
		return
	}
	if link.prev == nil {
		w.first = link.next
	} else {
		link.prev.next = link.next
	}
	if link.next == nil {
		w.last = link.prev
	} else {
		link.next.prev = link.prev
	}
	*link = waitLink[T]{}
}

// overdue returns the first owner when it has been in the list for limit, otherwise the zero value.
func (w *waitList[T]) overdue(l *core.Loop, limit time.Duration) (owner T) {
	if w.first != nil && w.first.since+limit <= l.Now() {
		return w.first.owner
	}
	return owner
}

// arm sets the timer for the moment at which the first owner has been in the list for limit. One that is armed already
// is for one as old or older.
func (w *waitList[T]) arm(l *core.Loop, limit time.Duration) {
	if w.first != nil && !w.timer.Armed() {
		l.Arm(&w.timer, w.first.since+limit-l.Now(), w.onTimer)
	}
}

// await bounds the waits of r: Limits.QueueWait for slots, Limits.AckWait for answers.
func (in *ingress) await(l *core.Loop, r *run) {
	in.waits.push(l, &r.links[listWaits], r)
	in.waits.arm(l, in.server.limits.Load().AckWait)
	if r.waiting > 0 {
		in.queued.push(l, &r.links[listQueued], r)
		in.queued.arm(l, in.server.limits.Load().QueueWait)
	}
}

// giveUp answers publishes whose shard has not answered in time with unacknowledged. They may still be written, so a
// refusal would be a lie; their slots and bytes come back when the shard is done with them.
func (in *ingress) giveUp(l *core.Loop) {
	limit := in.server.limits.Load().AckWait
	for r := in.waits.overdue(l, limit); r != nil; r = in.waits.overdue(l, limit) {
		in.waits.remove(&r.links[listWaits])
		waiting := false
		for i := range r.pubs {
			p := &r.pubs[i]
			switch {
			case !p.acked || p.answered:
			case !p.slot:
				waiting = true // for a slot: nothing was taken
			default:
				p.failed = unacknowledged(p.Shard, limit)
				p.answered, p.late = true, true
				in.count(p)
				in.stale = true
			}
		}
		if waiting {
			in.waits.push(l, &r.links[listWaits], r)
		}
		in.settle(r.stream)
	}
	in.waits.arm(l, limit)
}

// An overdueAsk is a request to a cache or a group whose shard has not answered for Limits.AckWait.
type overdueAsk interface {
	giveUp(l *core.Loop, waited time.Duration)
}

// giveUpAsks answers such requests in the shard's place.
func (in *ingress) giveUpAsks(l *core.Loop) {
	limit := in.server.limits.Load().AckWait
	for a := in.asks.overdue(l, limit); a != nil; a = in.asks.overdue(l, limit) {
		a.giveUp(l, limit)
	}
	in.asks.arm(l, limit)
}

// giveUpAsk answers a request whose shard still has it.
func (st *stream) giveUpAsk(id uint64, hasID bool, s *shard.Shard, reads bool, waited time.Duration) {
	why := unacknowledged(s, waited)
	if reads {
		why.retry = wire.RetryRetry
	}
	e := st.errorFor(why)
	e.RequestID, e.HasRequestID = id, hasID && st.features.Has(wire.FeatureSharedStream)
	st.answers.encoded = wire.AppendMessage(st.answers.encoded, e)
	st.delivered(0)
}

func unacknowledged(s *shard.Shard, waited time.Duration) *refusal {
	return refusef(wire.CodeUnacknowledged, "%s has not answered for %s; what was asked may still be done",
		s.Stream().ShardName(s.Index()), waited)
}

// refuseQueued refuses acked publishes that have waited for a slot for too long.
func (in *ingress) refuseQueued(l *core.Loop) {
	limit := in.server.limits.Load().QueueWait
	for r := in.queued.overdue(l, limit); r != nil; r = in.queued.overdue(l, limit) {
		r.open++ // so that r is not recycled under the loop
		for i := range r.pubs {
			if p := &r.pubs[i]; p.acked && p.Waiter.Queued() {
				in.refuse(l, p, queueFull(limit))
			}
		}
		if r.waiting != 0 || r.links[listQueued].listed {
			panic(fmt.Sprintf("BUG: netio: %d publishes of a run wait that are not in the queue", r.waiting))
		}
		r.finished()
	}
	in.queued.arm(l, limit)
}

func queueFull(waited time.Duration) *refusal {
	return &refusal{
		code: wire.CodeOverloaded,
		message: fmt.Sprintf("publish queue full: no place in the broker's ingress for %s; nothing was kept, try again",
			waited),
		reason: wire.ReasonPublishQueueFull,
	}
}

// refuse ends the wait of p for a slot.
func (in *ingress) refuse(l *core.Loop, p *publish, why *refusal) {
	in.slots.Cancel(&p.Waiter)
	p.waitsNoMore()
	p.failed = why
	p.run.stream.account.counts.queueRefused.Add(1)
	in.finish(l, p)
}
