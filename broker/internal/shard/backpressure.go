package shard

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
)

// This file enforces the deadlines of blocked appends. An append waits in appender.blocked
// while a slow subscriber or a busy lane applies backpressure.

// trackDeadline arranges for a blocked append to be rejected when its deadline passes.
func (p *appender) trackDeadline(l *core.Loop, a *Append) {
	if a.Deadline == 0 {
		return
	}
	h := p.shard.host
	if !p.hasDeadlines {
		p.hasDeadlines = true
		h.appendersWithDeadlines = append(h.appendersWithDeadlines, p)
	}
	if !h.deadlineTimer.Armed() {
		l.Arm(&h.deadlineTimer, a.Deadline-l.Now(), h.expireBlockedAppendsFn)
	}
}

// deadlineCheckInterval is the minimum time between two deadline checks. Each check visits all blocked
// appends.
const deadlineCheckInterval = 10 * time.Millisecond

// expireBlockedAppends rejects the blocked appends whose deadline has passed, in all shards, and
// rearms the timer.
func (h *Host) expireBlockedAppends(l *core.Loop) {
	appenders := h.appendersWithDeadlines
	h.appendersWithDeadlines = nil
	var next time.Duration
	for _, p := range appenders {
		p.hasDeadlines = false
		earliest := p.blocked.expire(l)
		if earliest == 0 {
			continue
		}
		if next == 0 || earliest < next {
			next = earliest
		}
		if !p.hasDeadlines {
			p.hasDeadlines = true
			h.appendersWithDeadlines = append(h.appendersWithDeadlines, p)
		}
	}
	if next != 0 {
		l.Arm(&h.deadlineTimer, max(next-l.Now(), deadlineCheckInterval), h.expireBlockedAppendsFn)
	}
}

// expire rejects, in order, the blocked appends whose deadline has passed. It returns the earliest
// remaining deadline, or 0 if there is none.
func (h *appendQueue) expire(l *core.Loop) (earliest time.Duration) {
	var expired appendQueue
	held := *h
	*h = appendQueue{}
	for held.length > 0 {
		a := held.pop()
		if a.Deadline != 0 && a.Deadline <= l.Now() {
			expired.push(a)
			continue
		}
		if a.Deadline != 0 && (earliest == 0 || a.Deadline < earliest) {
			earliest = a.Deadline
		}
		h.push(a)
	}
	for expired.length > 0 {
		// the callback may append again, after the blocked appends
		expired.pop().finish(l, model.Overloaded)
	}
	return earliest
}
