package shard

import (
	"time"

	"felix/core"
)

// watchDeadline has a, which s holds, refused at its deadline.
func (h *Host) watchDeadline(l *core.Loop, s *Shard, a *Append) {
	if a.Deadline == 0 {
		return
	}
	if !s.timed {
		s.timed = true
		h.timed = append(h.timed, s)
	}
	if !h.deadline.Armed() {
		l.Arm(&h.deadline, a.Deadline-l.Now(), h.expireHeldFn)
	}
}

// expiryInterval is the least time between two checks of held appends, each of which walks all of them.
const expiryInterval = 10 * time.Millisecond

// expireHeld refuses held appends whose deadline is over.
func (h *Host) expireHeld(l *core.Loop) {
	timed, next := h.timed, time.Duration(0)
	h.timed = nil
	for _, s := range timed {
		s.timed = false
		earliest := s.expireHeld(l)
		if earliest == 0 {
			continue
		}
		if next == 0 || earliest < next {
			next = earliest
		}
		if !s.timed {
			s.timed = true
			h.timed = append(h.timed, s)
		}
	}
	if next != 0 {
		l.Arm(&h.deadline, max(next-l.Now(), expiryInterval), h.expireHeldFn)
	}
}

// expireHeld refuses what s has held for too long, in order, and returns the earliest deadline that is left; 0 when
// there is none.
func (s *Shard) expireHeld(l *core.Loop) (earliest time.Duration) {
	var over appendQueue
	held := s.held
	s.held = appendQueue{}
	for held.n > 0 {
		a := held.pop()
		if a.Deadline != 0 && a.Deadline <= l.Now() {
			over.push(a)
			continue
		}
		if a.Deadline != 0 && (earliest == 0 || a.Deadline < earliest) {
			earliest = a.Deadline
		}
		s.held.push(a)
	}
	for over.n > 0 {
		over.pop().finish(l, Overloaded) // may append again: behind what is held
	}
	return earliest
}
