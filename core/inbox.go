package core

import (
	"runtime"
	"sync"
	"sync/atomic"
)

// An inbox is a bounded multi-producer, single-consumer queue through which other goroutines send tasks to a loop. It
// follows Dmitry Vyukov's bounded queue: a producer claims a slot with a compare-and-swap, and then publishes its task.
// Neither side takes a lock unless the queue is full.
type inbox struct {
	slots []inboxSlot
	_     cacheLinePad
	// tail holds the number of claimed slots, and the flags inboxClosed and inboxBlocked.
	tail atomic.Uint64
	_    cacheLinePad
	head atomic.Uint64 // the number of tasks that the loop has taken
	_    cacheLinePad

	mu sync.Mutex // guards the list below, and changes to the flags
	// firstBlocked and lastBlocked delimit the list of producers that are blocked on a full inbox, in arrival order.
	firstBlocked, lastBlocked *blockedProducer
	blockedProducerPool       sync.Pool // reusable *blockedProducer values
}

// While one of these flags is set in inbox.tail, a producer cannot claim a slot itself.
const (
	inboxClosed  uint64 = 1 << 63
	inboxBlocked uint64 = 1 << 62 // producers are waiting, and must not be overtaken
	inboxFlags          = inboxClosed | inboxBlocked
)

type inboxSlot struct {
	published atomic.Uint64 // the position of the slot's latest task, plus 1
	task      Task
}

// A blockedProducer is a goroutine that waits for space in an inbox. The loop enqueues the task on
// its behalf, so the goroutine does not need to acquire the mutex again.
type blockedProducer struct {
	task Task
	next *blockedProducer
	done chan error // capacity 1
}

func newInbox(depth int) *inbox {
	b := &inbox{slots: make([]inboxSlot, depth)}
	b.blockedProducerPool.New = func() any { return &blockedProducer{done: make(chan error, 1)} }
	return b
}

func (b *inbox) slot(position uint64) *inboxSlot { return &b.slots[position%uint64(len(b.slots))] }

func (b *inbox) isPublished(position uint64) bool {
	return b.slot(position).published.Load() > position
}

// hasTask reports whether take would return a task.
func (b *inbox) hasTask() bool { return b.isPublished(b.head.Load()) }

// len returns the approximate number of queued tasks.
func (b *inbox) len() int {
	head := b.head.Load()
	return min(int(b.tail.Load()&^inboxFlags-head), len(b.slots))
}

// tryPut appends t, unless the inbox is full or its flags differ from the given flags.
func (b *inbox) tryPut(t Task, flags uint64) bool {
	for {
		tail := b.tail.Load()
		position := tail &^ inboxFlags
		if tail&inboxFlags != flags || position >= b.head.Load()+uint64(len(b.slots)) {
			return false
		}
		if b.tail.CompareAndSwap(tail, tail+1) {
			slot := b.slot(position)
			slot.task = t
			slot.published.Store(position + 1)
			return true
		}
	}
}

func (b *inbox) isClosed() bool { return b.tail.Load()&inboxClosed != 0 }

// put appends t to the inbox, and blocks while that is full. Tasks are enqueued in call order. The only error is
// ErrClosed.
func (b *inbox) put(t Task) error {
	if b.tryPut(t, 0) {
		return nil
	}
	b.mu.Lock()
	if b.isClosed() {
		b.mu.Unlock()
		return ErrClosed
	}
	p := b.blockedProducerPool.Get().(*blockedProducer)
	p.task = t
	if b.firstBlocked == nil {
		b.firstBlocked = p
	} else {
		b.lastBlocked.next = p
	}
	b.lastBlocked = p
	b.tail.Or(inboxBlocked)
	b.admitBlockedLocked() // The loop may have made space before it could see the flag.
	b.mu.Unlock()
	err := <-p.done
	b.blockedProducerPool.Put(p)
	return err
}

// take moves the published tasks to buffer, whose content it discards, and returns them. It then enqueues the tasks of
// as many blocked producers as fit. Only the loop may call it.
func (b *inbox) take(buffer []Task) []Task {
	tasks, head := buffer[:0], b.head.Load()
	for ; b.isPublished(head); head++ {
		slot := b.slot(head)
		tasks = append(tasks, slot.task)
		slot.task = nil
	}
	b.head.Store(head)
	if b.tail.Load()&inboxBlocked != 0 {
		b.mu.Lock()
		b.admitBlockedLocked()
		b.mu.Unlock()
	}
	return tasks
}

func (b *inbox) admitBlockedLocked() {
	for b.firstBlocked != nil && b.tryPut(b.firstBlocked.task, inboxBlocked) {
		b.wakeFirstLocked(nil)
	}
}

// wakeFirstLocked removes the oldest blocked producer, and passes err to it.
func (b *inbox) wakeFirstLocked(err error) {
	p := b.firstBlocked
	b.firstBlocked = p.next
	if b.firstBlocked == nil {
		b.tail.And(^inboxBlocked)
	}
	p.task, p.next = nil, nil
	p.done <- err
}

// close makes blocked and future calls to put fail with ErrClosed. It returns when all accepted tasks are visible to
// the loop.
func (b *inbox) close() {
	b.mu.Lock()
	end := b.tail.Or(inboxClosed) &^ inboxFlags
	for b.firstBlocked != nil {
		b.wakeFirstLocked(ErrClosed)
	}
	b.mu.Unlock()
	for position := b.head.Load(); position < end; position++ {
		for !b.isPublished(position) {
			runtime.Gosched()
		}
	}
}
