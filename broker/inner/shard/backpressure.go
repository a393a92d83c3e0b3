package shard

import (
	"time"

	"felix/core"
)

// This file enforces the deadlines of held appends. A shard holds appends in Shard.held while a
// slow subscriber or a busy lane applies backpressure.

// trackDeadline arranges for a, which s holds, to be rejected at its deadline.
func (h *Host) trackDeadline(l *core.Loop, s *Shard, a *Append) {
	if a.Deadline == 0 {
		return
	}
	if !s.hasDeadlines {
		s.hasDeadlines = true
		h.deadlineShards = append(h.deadlineShards, s)
	}
	if !h.deadlineTimer.Armed() {
		l.Arm(&h.deadlineTimer, a.Deadline-l.Now(), h.expireHeldFn)
	}
}

// deadlineCheckInterval is the minimum time between two deadline checks. Each check visits all held
// appends.
const deadlineCheckInterval = 10 * time.Millisecond

// expireHeld rejects the held appends of all shards whose deadline has passed, and rearms the
// timer.
func (h *Host) expireHeld(l *core.Loop) {
	shards := h.deadlineShards
	h.deadlineShards = nil
	var next time.Duration
	for _, s := range shards {
		s.hasDeadlines = false
		earliest := s.expireHeld(l)
		if earliest == 0 {
			continue
		}
		if next == 0 || earliest < next {
			next = earliest
		}
		if !s.hasDeadlines {
			s.hasDeadlines = true
			h.deadlineShards = append(h.deadlineShards, s)
		}
	}
	if next != 0 {
		l.Arm(&h.deadlineTimer, max(next-l.Now(), deadlineCheckInterval), h.expireHeldFn)
	}
}

// expireHeld rejects, in order, the held appends whose deadline has passed. It returns the earliest
// remaining deadline, or 0 if there is none.
func (s *Shard) expireHeld(l *core.Loop) (earliest time.Duration) {
	var expired appendQueue
	held := s.held
	s.held = appendQueue{}
	for held.n > 0 {
		a := held.pop()
		if a.Deadline != 0 && a.Deadline <= l.Now() {
			expired.push(a)
			continue
		}
		if a.Deadline != 0 && (earliest == 0 || a.Deadline < earliest) {
			earliest = a.Deadline
		}
		s.held.push(a)
	}
	for expired.n > 0 {
		// the callback may append again, after the held appends
		expired.pop().finish(l, Overloaded)
	}
	return earliest
}
