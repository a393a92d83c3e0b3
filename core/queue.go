package core

// queue is a first-in first-out list that reuses its memory. It has no limit of its own: a task
// is an object that its sender already holds, so the limits on requests also limit the queue. A loop
// with a long queue takes no new requests (see drainInbox).
type queue struct {
	items []Task
	head  int // items before it are gone
}

func (q *queue) len() int { return len(q.items) - q.head }

func (q *queue) push(t Task) {
	if q.head > 0 && len(q.items) == cap(q.items) {
		// Move down instead of growing when at least half is gone, so that a move costs O(1) per task.
		if q.head >= len(q.items)/2 {
			n := copy(q.items, q.items[q.head:])
			clear(q.items[n:])
			q.items, q.head = q.items[:n], 0
		}
	}
	q.items = append(q.items, t)
}

// drop forgets the first n items.
func (q *queue) drop(n int) {
	clear(q.items[q.head : q.head+n])
	q.head += n
	if q.head == len(q.items) {
		q.items, q.head = q.items[:0], 0
		if cap(q.items) > maxBacklog {
			q.items = nil // return the memory of a burst
		}
	}
}
