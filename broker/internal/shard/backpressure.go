package shard

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
)

// This file enforces the deadlines of blocked appends. An append waits in Shard.blockedAppends
// while a slow subscriber or a busy lane applies backpressure.

// trackDeadline arranges for a blocked append of s to be rejected when its deadline passes.
func (h *Host) trackDeadline(l *core.Loop, s *Shard, a *Append) {
	if a.Deadline == 0 {
		return
	}
	if !s.hasDeadlines {
		s.hasDeadlines = true
		h.shardsWithDeadlines = append(h.shardsWithDeadlines, s)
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
	shards := h.shardsWithDeadlines
	h.shardsWithDeadlines = nil
	var next time.Duration
	for _, s := range shards {
		s.hasDeadlines = false
		earliest := s.blockedAppends.expire(l)
		if earliest == 0 {
			continue
		}
		if next == 0 || earliest < next {
			next = earliest
		}
		if !s.hasDeadlines {
			s.hasDeadlines = true
			h.shardsWithDeadlines = append(h.shardsWithDeadlines, s)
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
