package shard

import (
	"time"

	"felix/core"
)

// trackDeadline has a, which s holds, refused at its deadline.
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

// deadlineCheckInterval is the least time between two checks of held appends, each of which walks all of them.
const deadlineCheckInterval = 10 * time.Millisecond

// expireHeld refuses held appends whose deadline is over.
func (h *Host) expireHeld(l *core.Loop) {
	timed, next := h.deadlineShards, time.Duration(0)
	h.deadlineShards = nil
	for _, s := range timed {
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

// expireHeld refuses what s has held for too long, in order, and returns the earliest deadline that is left; 0 when
// there is none.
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
		expired.pop().finish(l, Overloaded) // may append again: behind what is held
	}
	return earliest
}
