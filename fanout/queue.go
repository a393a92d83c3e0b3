package fanout

import (
	"sync/atomic"

	"felix/netio/flow"
)

// initialQueueSlots is the initial size of a queue. A subscriber that keeps up needs only these 128
// bytes.
const initialQueueSlots = 16

// bytesPerQueueSlot covers a slot, and a slot of the slice into which the writer takes frames.
const bytesPerQueueSlot = 16

// A frameQueue passes the frames of one subscription from the loop to the writer. Only the loop pushes.
// The writer pops frames, and so does the loop when it drops the oldest frame or ends the
// subscription.
//
//	          head               tail
//	slots   .  |  f  f  f  f  f  |  .  .     index i is stored in slot i mod len(slots)
//
// Invariants: head <= tail <= head+capacity. The queue owns one reference to each frame in [head,
// tail). A slot is written only while its index is outside that range.
//
// A consumer reads slot h and then advances head from h to h+1 with a compare-and-swap. head never
// decreases, so success proves that no other consumer took index h and that the slot was not
// reused. The consumer must not dereference the frame before the swap succeeds.
type frameQueue struct {
	tail         atomic.Uint64               // next index to fill; written by the loop
	buffer       atomic.Pointer[queueBuffer] // replaced on growth; the old array is not modified
	meter        *flow.Meter                 // is charged for the growth of the array; owned by the loop
	chargedBytes int64                       // owned by the loop
	_            [40]byte
	head         atomic.Uint64 // next index to take
}

// queueBuffer is the circular array of a queue.
type queueBuffer struct {
	mask   uint64 // the number of slots is a power of two
	frames []atomic.Pointer[Frame]
}

func newQueueBuffer(n int) *queueBuffer {
	return &queueBuffer{mask: uint64(n - 1), frames: make([]atomic.Pointer[Frame], n)}
}

func (q *frameQueue) init() { q.buffer.Store(newQueueBuffer(initialQueueSlots)) }

// depth returns the number of queued frames. Off the loop, the result may be slightly stale.
func (q *frameQueue) depth() int {
	head := q.head.Load() // Load head first, so that the difference cannot be negative.
	return int(q.tail.Load() - head)
}

// push appends f and takes over its reference. It runs on the loop, and the caller has checked the
// capacity.
func (q *frameQueue) push(f *Frame) {
	tail, s := q.tail.Load(), q.buffer.Load()
	if head := q.head.Load(); tail-head > s.mask {
		s = q.grow(s, head, tail)
	}
	s.frames[tail&s.mask].Store(f)
	q.tail.Store(tail + 1)
}

// grow doubles the array. A consumer that still uses the old array finds its frame there, because
// it loaded tail before the array was replaced.
func (q *frameQueue) grow(old *queueBuffer, head, tail uint64) *queueBuffer {
	s := newQueueBuffer(2 * len(old.frames))
	for i := head; i != tail; i++ {
		s.frames[i&s.mask].Store(old.frames[i&old.mask].Load())
	}
	q.buffer.Store(s)
	growthBytes := int64(len(old.frames)) * bytesPerQueueSlot
	q.chargedBytes += growthBytes
	q.meter.Add(flow.MemoryConnections, growthBytes)
	return s
}

// pop removes and returns the oldest frame, or nil if the queue is empty. It may be called from any
// goroutine.
func (q *frameQueue) pop() *Frame {
	for {
		head := q.head.Load()
		if head == q.tail.Load() {
			return nil
		}
		// Load the array after tail, so that it contains every index below that tail.
		s := q.buffer.Load()
		f := s.frames[head&s.mask].Load()
		if q.head.CompareAndSwap(head, head+1) {
			return f
		}
	}
}

// appendTo appends the queued frames to dst without removing them. It runs on the loop, while the writer pops nothing.
func (q *frameQueue) appendTo(dst []*Frame) []*Frame {
	s := q.buffer.Load()
	for i := q.head.Load(); i != q.tail.Load(); i++ {
		dst = append(dst, s.frames[i&s.mask].Load())
	}
	return dst
}

// popAll removes all frames in one step and passes them to take, oldest first. It runs on the loop.
func (q *frameQueue) popAll(take func(*Frame)) {
	tail, s := q.tail.Load(), q.buffer.Load()
	for i := q.head.Swap(tail); i != tail; i++ {
		take(s.frames[i&s.mask].Load())
	}
}

// releaseCharge removes the charge for the array. It runs on the loop, after the last push.
func (q *frameQueue) releaseCharge() {
	q.meter.Add(flow.MemoryConnections, -q.chargedBytes)
	q.chargedBytes = 0
}
