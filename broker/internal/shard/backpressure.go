package shard

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/silence"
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

// blockedSilenceLimit is how long the progress of a slow link keeps a blocked append waiting beyond its deadline.
const blockedSilenceLimit = 2 * time.Second

// expireBlockedAppends rejects the blocked appends whose deadline has passed, in all shards, and
// rearms the timer.
func (h *Host) expireBlockedAppends(l *core.Loop) {
	appenders := h.appendersWithDeadlines
	h.appendersWithDeadlines = nil
	var next time.Duration
	for _, p := range appenders {
		p.hasDeadlines = false
		var source silence.Source
		if log := p.shard.log; log != nil && log.blockedByBusyLane {
			source = log.lane.SilenceOffCore
		}
		earliest := p.blocked.expire(l, source)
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
// remaining deadline, or 0 if there is none. The deadlines do not apply while source reports progress, because a retry
// would send the batch over a slow link again.
func (h *appendQueue) expire(l *core.Loop, source silence.Source) (earliest time.Duration) {
	var expired appendQueue
	held := *h
	*h = appendQueue{}
	for held.length > 0 {
		a := held.pop()
		due := a.Deadline
		if due != 0 && due <= l.Now() {
			if silence.HasExpired(blockedSilenceLimit, blockedSilenceLimit+l.Now()-due, source) {
				expired.push(a)
				continue
			}
			due = l.Now() + lane.RetryInterval
		}
		if due != 0 && (earliest == 0 || due < earliest) {
			earliest = due
		}
		h.push(a)
	}
	for expired.length > 0 {
		// the callback may append again, after the blocked appends
		expired.pop().finish(l, model.Overloaded)
	}
	return earliest
}
