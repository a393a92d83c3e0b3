package flow

import (
	"context"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
)

const (
	// MinChunkBytes is the size of the smallest chunk. Sizes up to MaxPooledBytes are powers of
	// two.
	MinChunkBytes = 4 << 10
	// MaxReadChunkBytes is the largest chunk that is used for reading several frames. A larger
	// chunk holds a single frame.
	MaxReadChunkBytes = 64 << 10
	// MaxPooledBytes is the size of the largest chunk that is recycled. A larger chunk has exactly
	// the size of its frame.
	MaxPooledBytes = 1 << 20
)

// A Chunk is a reference-counted read buffer. The stream's reader holds one reference, and so does
// each batch of unfinished publishes that points into the buffer. Any goroutine may release a
// reference.
type Chunk struct {
	Buf            []byte
	refs           atomic.Int32
	chargedBudgets Budgets
	pool           *ChunkPool
}

// Budgets lists the budgets that a chunk is charged to. A frame that arrives slowly holds its chunk
// for a long time, so large chunks have separate, lower limits that leave capacity for small
// chunks.
type Budgets struct {
	Conn           *Budget // the connection's budget
	UnpooledChunks *Budget // for chunks above MaxPooledBytes
	LargeChunks    *Budget // for other chunks above MaxReadChunkBytes
	// AllChunks limits all chunks of the process.
	AllChunks *Budget
}

// forSize returns the budgets for a chunk of n bytes, with the most specific budget first. Budgets
// that do not apply are nil.
func (b *Budgets) forSize(n int64) [4]*Budget {
	charged := [4]*Budget{b.Conn, b.UnpooledChunks, b.LargeChunks, b.AllChunks}
	if n <= MaxPooledBytes {
		charged[1] = nil
	}
	if n <= MaxReadChunkBytes || n > MaxPooledBytes {
		charged[2] = nil
	}
	return charged
}

// reserve blocks until it has reserved n bytes in each applicable budget. If it fails, it reserves
// nothing.
func (b *Budgets) reserve(ctx context.Context, n int64) error {
	charged := b.forSize(n)
	for i, budget := range charged {
		if budget == nil {
			continue
		}
		if err := budget.Reserve(ctx, n); err != nil {
			releaseAll(charged[:i], n)
			return err
		}
	}
	return nil
}

// tryReserve reserves n bytes in each applicable budget, or in none of them, without blocking.
func (b *Budgets) tryReserve(n int64) bool {
	charged := b.forSize(n)
	for i, budget := range charged {
		if budget != nil && !budget.TryReserve(n) {
			releaseAll(charged[:i], n)
			return false
		}
	}
	return true
}

// HasWaiters reports whether any goroutine is blocked on a budget that a chunk of n bytes is
// charged to.
func (b *Budgets) HasWaiters(n int64) bool {
	charged := b.forSize(n)
	return slices.ContainsFunc(charged[:], func(budget *Budget) bool { return budget != nil && budget.WaiterCount() > 0 })
}

func (b *Budgets) release(n int64) {
	charged := b.forSize(n)
	releaseAll(charged[:], n)
}

func releaseAll(charged []*Budget, n int64) {
	for _, budget := range charged {
		if budget != nil {
			budget.Release(n)
		}
	}
}

// A ChunkPool recycles chunks by size. The zero value is ready for use.
type ChunkPool struct {
	poolsBySizeClass [bits.UintSize]sync.Pool // indexed by log2 of the size
}

// Borrow returns a chunk of at least size bytes with one reference. It blocks until the chunk fits
// the budgets, and returns ctx.Err() if ctx is done first.
func (p *ChunkPool) Borrow(ctx context.Context, b Budgets, size int) (*Chunk, error) {
	size, class := chunkSize(size)
	if err := b.reserve(ctx, int64(size)); err != nil {
		return nil, err
	}
	return p.get(b, size, class), nil
}

// TryBorrow is like Borrow, but returns nil instead of blocking.
func (p *ChunkPool) TryBorrow(b Budgets, size int) *Chunk {
	size, class := chunkSize(size)
	if !b.tryReserve(int64(size)) {
		return nil
	}
	return p.get(b, size, class)
}

// chunkSize rounds size up to a chunk size and returns that size with its class.
func chunkSize(size int) (rounded, class int) {
	size = max(size, MinChunkBytes)
	class = bits.Len(uint(size - 1))
	if size <= MaxPooledBytes {
		size = 1 << class
	}
	return size, class
}

// get returns a chunk for bytes that the caller has already reserved.
func (p *ChunkPool) get(b Budgets, size, class int) *Chunk {
	var c *Chunk
	if size <= MaxPooledBytes {
		c, _ = p.poolsBySizeClass[class].Get().(*Chunk)
	}
	if c == nil {
		c = &Chunk{Buf: make([]byte, size), pool: p}
	}
	c.chargedBudgets = b
	c.refs.Store(1)
	return c
}

// Retain adds a reference, which needs its own call to Release.
func (c *Chunk) Retain() { c.refs.Add(1) }

// Release releases one reference. Releasing the last reference frees the chunk's budgets and
// recycles its memory.
func (c *Chunk) Release() {
	if c.refs.Add(-1) > 0 {
		return
	}
	size := int64(len(c.Buf))
	charged := c.chargedBudgets
	c.chargedBudgets = Budgets{}
	if size <= MaxPooledBytes {
		c.pool.poolsBySizeClass[bits.Len(uint(size-1))].Put(c)
	}
	charged.release(size)
}

// HasSingleReference reports whether the caller holds the only reference and may therefore
// overwrite the buffer.
func (c *Chunk) HasSingleReference() bool { return c.refs.Load() == 1 }
