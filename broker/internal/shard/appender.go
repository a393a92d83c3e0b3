package shard

import (
	"fmt"

	"felix/broker/internal/base/model"
	"felix/core"
)

// An appender runs the appends that this broker executes for a shard, and holds them in order while a subscriber, a
// busy lane or a lookup of message IDs blocks them. It is owned by the shard's loop.
type appender struct {
	shard             *Shard
	blocked           appendQueue
	backpressureEnded bool // subscriber backpressure has ended, so blocked appends can proceed
	hasDeadlines      bool // listed in Host.appendersWithDeadlines
}

// appendLocal appends a on this broker, or holds it while there is backpressure.
func (p *appender) appendLocal(l *core.Loop, a *Append) {
	s := p.shard
	if a.FromKafka {
		a.StartOffset, _ = s.Bounds()
	}
	switch {
	case s.deleted:
		a.finish(l, model.StreamDeleted)
	case p.blocked.length == 0 && !s.topic.BlocksAppends():
		p.tryAppend(l, a)
	case p.blocked.length < s.host.cfg.MaxBlockedRequests:
		p.blocked.push(a)
		p.trackDeadline(l, a)
	default:
		a.finish(l, model.Overloaded)
	}
}

// tryAppend appends a, or puts it at the head of the queue of blocked appends if the log is busy or a
// needs message IDs of other shards. If it calls Done, that is its last action, because the callback may
// append again.
func (p *appender) tryAppend(l *core.Loop, a *Append) {
	s := p.shard
	if a.HasIDs && !s.ids.resolveRemote(l, a) {
		return
	}
	if s.log == nil {
		p.appendInMemory(l, a)
	} else if !s.log.appendDurable(l, a) {
		p.holdFirst(l, a)
		s.log.markBlocked(l)
	}
}

// appendInMemory appends a to an in-memory shard and completes it immediately.
func (p *appender) appendInMemory(l *core.Loop, a *Append) {
	s := p.shard
	if a.isTransactional() {
		a.finish(l, model.NotInTransaction)
		return
	}
	var plan appendPlan
	if a.isPlain() {
		plan.records, plan.count, plan.attributed = a.Records, a.RecordCount, a.HasAttributes
	} else if o, err := p.decide(l, a, &plan); err != nil {
		a.finish(l, model.OutcomeOfLogError(err))
		return
	} else if o != model.Appended {
		a.finish(l, o)
		return
	}
	a.BaseOffset = s.appended
	if plan.count > 0 {
		timestamps := p.prepareTimestamps(a, plan.records)
		if s.ring.NeedsNewSlab(plan.records, plan.count, a.Publisher, plan.attributed) {
			// Deliver first, so that the ring can release its oldest slab.
			s.flush(l)
		}
		micros := s.host.AppendMicros(l)
		s.ring.Append(plan.records, plan.count, micros, a.Publisher, plan.attributed)
		s.ring.IndexTimestamp(a.BaseOffset, timestamps.MaxMillis(micros))
		a.reportAppendTime(timestamps, micros)
		s.appended = s.ring.Tail()
		s.markDirty(l)
	}
	p.remember(a, &plan)
	s.committed = s.commitOffset()
	if !s.mayAck(s.appended) {
		panic(fmt.Sprintf("BUG: shard: in-memory shard ends at %d but is committed at %d", s.appended, s.committed))
	}
	a.finish(l, model.Appended)
}

// holdFirst puts a, which tryAppend could not append yet, at the head of the blocked appends.
func (p *appender) holdFirst(l *core.Loop, a *Append) {
	p.blocked.pushFront(a)
	p.trackDeadline(l, a)
}

// OnBackpressureEnded implements fanout.BackpressureListener. It resumes the blocked appends when subscriber
// backpressure ends.
func (p *appender) OnBackpressureEnded(l *core.Loop) {
	p.backpressureEnded = true
	p.shard.markDirty(l)
}

// retryBlocked retries the blocked appends in order until backpressure applies again.
func (p *appender) retryBlocked(l *core.Loop) {
	s := p.shard
	for p.blocked.length > 0 && s.ServedLocally() && !s.topic.BlocksAppends() &&
		(s.log == nil || !s.log.blockedByBusyLane) && !s.ids.Remote.InFlight() {
		p.tryAppend(l, p.blocked.pop())
	}
	if p.blocked.length == 0 {
		s.ids.Remote.DropResults()
	}
}

// forwardBlocked queues the blocked appends for the shard's next leader.
func (p *appender) forwardBlocked(l *core.Loop) {
	for p.blocked.length > 0 {
		p.blocked.pop().enqueue(l, p.shard, false)
	}
}
