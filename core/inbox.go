package core

import (
	"sync"
	"sync/atomic"
)

// An inbox is a bounded multi-producer, single-consumer queue through which other goroutines send
// tasks to a loop. Producers append to a slice under a mutex. The loop swaps that slice for an
// empty slice, so it takes the mutex only once per batch.
type inbox struct {
	// length mirrors len(pending) so that the loop can read it without the mutex. It is written
	// under mu.
	length atomic.Int64
	_      cacheLinePad

	mu       sync.Mutex
	pending  []Task // Invariant: len(pending) <= capacity
	capacity int
	// firstBlocked and lastBlocked delimit the list of producers that are blocked on a full inbox,
	// in arrival order. Invariant: if the list is not empty, len(pending) == capacity.
	firstBlocked, lastBlocked *blockedProducer
	closed                    bool
	blockedProducerPool       sync.Pool // reusable *blockedProducer values
}

// A blockedProducer is a goroutine that waits for space in an inbox. The loop enqueues the task on
// its behalf, so the goroutine does not need to acquire the mutex again.
type blockedProducer struct {
	task Task
	next *blockedProducer
	done chan error // capacity 1
}

func newInbox(depth int) *inbox {
	b := &inbox{capacity: depth, pending: make([]Task, 0, depth)}
	b.blockedProducerPool.New = func() any { return &blockedProducer{done: make(chan error, 1)} }
	return b
}

// put appends t to the inbox. When the inbox is full, put waits for space if block is true, and
// otherwise returns false. Tasks are enqueued in call order, including calls that block.
func (b *inbox) put(t Task, block bool) (ok bool, err error) {
	b.mu.Lock()
	if b.closed {
		b.mu.Unlock()
		return false, ErrClosed
	}
	if len(b.pending) < b.capacity {
		b.pending = append(b.pending, t)
		b.length.Store(int64(len(b.pending)))
		b.mu.Unlock()
		return true, nil
	}
	if !block {
		b.mu.Unlock()
		return false, nil
	}
	p := b.blockedProducerPool.Get().(*blockedProducer)
	p.task = t
	if b.lastBlocked == nil {
		b.firstBlocked = p
	} else {
		b.lastBlocked.next = p
	}
	b.lastBlocked = p
	b.mu.Unlock()
	err = <-p.done
	b.blockedProducerPool.Put(p)
	return err == nil, err
}

// swapPending returns all pending tasks and takes the given empty slice as the buffer for new
// tasks. It then enqueues the tasks of as many blocked producers as fit, and wakes these producers.
func (b *inbox) swapPending(empty []Task) []Task {
	b.mu.Lock()
	full := b.pending
	b.pending = empty[:0]
	woken := b.firstBlocked
	for b.firstBlocked != nil && len(b.pending) < b.capacity {
		b.pending = append(b.pending, b.firstBlocked.task)
		b.firstBlocked = b.firstBlocked.next
	}
	stillBlocked := b.firstBlocked
	if stillBlocked == nil {
		b.lastBlocked = nil
	}
	b.length.Store(int64(len(b.pending)))
	b.mu.Unlock()
	wakeProducers(woken, stillBlocked, nil)
	return full
}

// close makes blocked and future calls to put fail with ErrClosed. Accepted tasks remain queued.
func (b *inbox) close() {
	b.mu.Lock()
	b.closed = true
	woken := b.firstBlocked
	b.firstBlocked, b.lastBlocked = nil, nil
	b.mu.Unlock()
	wakeProducers(woken, nil, ErrClosed)
}

// wakeProducers unblocks the producers in the linked list [first, end) and passes err to each of
// them. The caller must have removed them from the inbox's list.
func wakeProducers(first, end *blockedProducer, err error) {
	for p := first; p != end; {
		next := p.next
		p.task, p.next = nil, nil
		p.done <- err
		p = next
	}
}
