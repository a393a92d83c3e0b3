package core

// A taskQueue is a FIFO queue that reuses its memory. It has no limit of its own: each task is an
// object that the sender already holds, so the limits on requests also limit the queue. A loop with
// a long queue accepts no new requests (see drainInbox).
type taskQueue struct {
	items []Task
	head  int // index of the first queued item
}

func (q *taskQueue) len() int { return len(q.items) - q.head }

func (q *taskQueue) push(t Task) {
	if q.head > 0 && len(q.items) == cap(q.items) {
		// Move the entries to the front instead of growing if at least half of the slice is unused. This keeps the
		// amortized cost per task constant.
		if q.head >= len(q.items)/2 {
			n := copy(q.items, q.items[q.head:])
			clear(q.items[n:])
			q.items, q.head = q.items[:n], 0
		}
	}
	q.items = append(q.items, t)
}

// removeFront removes the first n items.
func (q *taskQueue) removeFront(n int) {
	clear(q.items[q.head : q.head+n])
	q.head += n
	if q.head == len(q.items) {
		q.items, q.head = q.items[:0], 0
		if cap(q.items) > maxSelfSentTasks {
			q.items = nil // release the memory after a burst
		}
	}
}
