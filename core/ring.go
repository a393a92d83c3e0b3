package core

import (
	"fmt"
	"math/bits"
	"sync/atomic"
)

// cacheLinePad separates fields that different cores write, to prevent false sharing. A cache line
// has 64 bytes on amd64 and most arm64 CPUs. Some CPUs also prefetch the adjacent line, but that
// does not justify twice the padding.
type cacheLinePad [64]byte

// A Ring is a bounded, lock-free, single-producer, single-consumer (SPSC) queue.
//
// Only the producer may call Push, and only the consumer may call Drain. Either role may move to
// another goroutine if the move is synchronized, as it is when a loop changes its owner.
//
// Invariant: head <= tail <= head+len(slots).
type Ring[T any] struct {
	slots []T // length is a power of two; written by the producer, cleared by the consumer
	mask  uint64
	_     cacheLinePad

	tail       atomic.Uint64 // next slot to fill; written by the producer
	cachedHead uint64        // the producer's cached head; avoids a cache miss per Push
	_          cacheLinePad

	head       atomic.Uint64 // next slot to drain; written by the consumer
	cachedTail uint64        // the consumer's cached tail
	_          cacheLinePad
}

// NewRing returns a ring whose capacity is depth, rounded up to a power of two. It panics unless
// depth is between 1 and 2^30.
func NewRing[T any](depth int) *Ring[T] {
	if depth < 1 || depth > 1<<30 {
		panic(fmt.Sprintf("BUG: core: invalid ring depth %d", depth))
	}
	n := uint64(1) << bits.Len64(uint64(depth-1))
	return &Ring[T]{slots: make([]T, n), mask: n - 1}
}

// Push appends the longest prefix of items that fits and returns its length. It never blocks. The
// consumer sees all pushed items at once.
func (r *Ring[T]) Push(items []T) int {
	tail := r.tail.Load()
	free := uint64(len(r.slots)) - (tail - r.cachedHead)
	if free < uint64(len(items)) {
		r.cachedHead = r.head.Load()
		free = uint64(len(r.slots)) - (tail - r.cachedHead)
	}
	n := min(free, uint64(len(items)))
	if n == 0 {
		return 0
	}
	index := tail & r.mask
	if n == 1 { // for one item, copy costs more than the rest of Push
		r.slots[index] = items[0]
	} else {
		k := copy(r.slots[index:], items[:n])
		copy(r.slots, items[k:n])
	}
	r.tail.Store(tail + n)
	return int(n)
}

// Drain moves up to len(dst) items into dst, in order, and returns their number. It never blocks.
// It clears the vacated slots so that the garbage collector can free the items.
func (r *Ring[T]) Drain(dst []T) int {
	head := r.head.Load()
	if r.cachedTail-head < uint64(len(dst)) {
		r.cachedTail = r.tail.Load()
	}
	n := min(r.cachedTail-head, uint64(len(dst)))
	if n == 0 {
		return 0
	}
	index := head & r.mask
	if n == 1 {
		var zero T
		dst[0], r.slots[index] = r.slots[index], zero
	} else {
		first := r.slots[index:min(index+n, uint64(len(r.slots)))]
		k := copy(dst, first)
		clear(first)
		second := r.slots[:n-uint64(k)]
		copy(dst[k:], second)
		clear(second)
	}
	r.head.Store(head + n)
	return int(n)
}

// Len returns the number of items in the ring. With concurrent use the result is an estimate
// between 0 and Cap.
func (r *Ring[T]) Len() int {
	// Load head first. tail only grows, so the difference cannot be negative.
	head := r.head.Load()
	return int(min(r.tail.Load()-head, uint64(len(r.slots))))
}

// Cap returns the capacity of the ring.
func (r *Ring[T]) Cap() int { return len(r.slots) }
