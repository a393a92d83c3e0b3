package core

import "time"

// A Timer is a scheduled callback on a loop. Embed it in the struct that uses it, and access it
// only on that struct's loop. The zero value is a timer that is not armed.
type Timer struct {
	deadline     time.Duration // deadline on the group's clock
	armSequence  uint64        // arming order; breaks ties between equal deadlines
	heapPosition int           // index in the heap plus one; 0 while not armed
	callback     func(l *Loop)
}

// Armed reports whether the timer is waiting for its deadline.
func (t *Timer) Armed() bool { return t.heapPosition != 0 }

// A timerHeap is a binary min-heap that is ordered by deadline and then by arming order. It stores
// pointers to embedded timers, so arming does not allocate once the heap has grown.
type timerHeap struct {
	heap            []*Timer
	lastArmSequence uint64
}

func (h *timerHeap) arm(t *Timer, deadline time.Duration, f func(l *Loop)) {
	t.callback = f
	h.lastArmSequence++
	t.deadline, t.armSequence = deadline, h.lastArmSequence
	if t.heapPosition == 0 {
		h.heap = append(h.heap, t)
		t.heapPosition = len(h.heap)
	}
	h.fix(t)
}

func (h *timerHeap) disarm(t *Timer) {
	if t.heapPosition == 0 {
		return
	}
	i, last := t.heapPosition-1, len(h.heap)-1
	moved := h.heap[last]
	h.heap[last] = nil
	h.heap = h.heap[:last]
	t.heapPosition, t.callback = 0, nil
	if i < last {
		h.heap[i] = moved
		moved.heapPosition = i + 1
		h.fix(moved)
	}
}

// nextDeadline returns the earliest deadline.
func (h *timerHeap) nextDeadline() (deadline time.Duration, ok bool) {
	if len(h.heap) == 0 {
		return 0, false
	}
	return h.heap[0].deadline, true
}

func (h *timerHeap) firesBefore(a, b *Timer) bool {
	if a.deadline != b.deadline {
		return a.deadline < b.deadline
	}
	return a.armSequence < b.armSequence
}

// fix restores the heap order after t's deadline has changed.
func (h *timerHeap) fix(t *Timer) {
	i := t.heapPosition - 1
	for i > 0 {
		parent := (i - 1) / 2
		if !h.firesBefore(t, h.heap[parent]) {
			break
		}
		h.setAt(i, h.heap[parent])
		i = parent
	}
	for {
		child := 2*i + 1
		if child >= len(h.heap) {
			break
		}
		if right := child + 1; right < len(h.heap) && h.firesBefore(h.heap[right], h.heap[child]) {
			child = right
		}
		if h.heap[child] == t || !h.firesBefore(h.heap[child], t) {
			break
		}
		h.setAt(i, h.heap[child])
		i = child
	}
	h.setAt(i, t)
}

func (h *timerHeap) setAt(i int, t *Timer) {
	h.heap[i] = t
	t.heapPosition = i + 1
}
