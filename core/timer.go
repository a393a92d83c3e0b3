package core

import "time"

// A Timer is a scheduled callback on a loop. Embed it in the struct that uses it, and access it
// only on that struct's loop. The zero value is a timer that is not armed.
type Timer struct {
	at    time.Duration // deadline on the group's clock
	seq   uint64        // arming order; breaks ties between equal deadlines
	place int           // index in the heap plus one; 0 while not armed
	fire  func(l *Loop)
}

// Armed reports whether the timer is waiting for its deadline.
func (t *Timer) Armed() bool { return t.place != 0 }

// A timerHeap is a binary min-heap that is ordered by deadline and then by arming order. It stores
// pointers to embedded timers, so arming does not allocate once the heap has grown.
type timers struct {
	heap []*Timer
	seq  uint64
}

func (h *timers) arm(t *Timer, at time.Duration, f func(l *Loop)) {
	t.fire = f
	h.seq++
	t.at, t.seq = at, h.seq
	if t.place == 0 {
		h.heap = append(h.heap, t)
		t.place = len(h.heap)
	}
	h.fix(t)
}

func (h *timers) disarm(t *Timer) {
	if t.place == 0 {
		return
	}
	i, last := t.place-1, len(h.heap)-1
	moved := h.heap[last]
	h.heap[last] = nil
	h.heap = h.heap[:last]
	t.place, t.fire = 0, nil
	if i < last {
		h.heap[i] = moved
		moved.place = i + 1
		h.fix(moved)
	}
}

// next returns the earliest deadline.
func (h *timers) next() (at time.Duration, ok bool) {
	if len(h.heap) == 0 {
		return 0, false
	}
	return h.heap[0].at, true
}

func (h *timers) before(a, b *Timer) bool {
	if a.at != b.at {
		return a.at < b.at
	}
	return a.seq < b.seq
}

// fix restores the heap order after t's deadline has changed.
func (h *timers) fix(t *Timer) {
	i := t.place - 1
	for i > 0 {
		up := (i - 1) / 2
		if !h.before(t, h.heap[up]) {
			break
		}
		h.put(i, h.heap[up])
		i = up
	}
	for {
		down := 2*i + 1
		if down >= len(h.heap) {
			break
		}
		if right := down + 1; right < len(h.heap) && h.before(h.heap[right], h.heap[down]) {
			down = right
		}
		if h.heap[down] == t || !h.before(h.heap[down], t) {
			break
		}
		h.put(i, h.heap[down])
		i = down
	}
	h.put(i, t)
}

func (h *timers) put(i int, t *Timer) {
	h.heap[i] = t
	t.place = i + 1
}
