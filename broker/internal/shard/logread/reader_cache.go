package logread

import (
	"slices"
	"sync"
	"time"

	"felix/core"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

const (
	// maxIdleReaders limits the log readers that a core keeps between the steps of scans. At the
	// limit, the oldest is closed, and its scan reads the batch at its offset again.
	maxIdleReaders = 64
	// smallReaderBytes covers the buffer of a reader whose batches are smaller than a step.
	smallReaderBytes = 1 << 20
	// readerIdleTimeout is the interval at which unused readers are closed.
	readerIdleTimeout = time.Second
)

// A readerCache keeps log readers between the steps of scans. A reader holds the rest of a batch
// that it has returned in part, so a batch that is larger than one step is read only once. The
// cache is safe for concurrent use.
//
// The buffers of idle readers count as deliveries of the process. Readers are not kept at the expense
// of the last half of the memory budget, except that a small reader or a core's only reader may use
// all but the last quarter.
type readerCache struct {
	loop   *core.Loop
	timer  core.Timer  // owned by the loop
	memory *flow.Meter // is charged for the buffers of the idle readers
	limit  *flow.MemoryLimit

	mu       sync.Mutex
	idle     []idleReader // oldest first; at most maxIdleReaders
	sweeping bool         // a call of sweep is scheduled
}

// An idleReader is a cached log reader.
type idleReader struct {
	lane   *wal.Lane
	shard  uint64
	reader *wal.Reader
	swept  bool // the next sweep closes the reader
}

// take removes and returns a reader of the shard that is positioned at from, or nil if there is none.
func (c *readerCache) take(lane *wal.Lane, shard uint64, from record.Offset) *wal.Reader {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, have := range c.idle {
		if have.lane == lane && have.shard == shard && have.reader.Offset() == from {
			return c.remove(i)
		}
	}
	return nil
}

// putOffCore caches reader for a later read at its current offset.
func (c *readerCache) putOffCore(lane *wal.Lane, shard uint64, reader *wal.Reader) {
	if c.add(lane, shard, reader) {
		_ = c.loop.PostOffCore(core.Func(c.scheduleSweep)) // fails only if the loop has stopped
	}
}

// add caches reader and reports whether the caller must schedule a sweep.
func (c *readerCache) add(lane *wal.Lane, shard uint64, reader *wal.Reader) (needsSweep bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	bytes, budget := reader.BufferBytes(), c.limit.BudgetBytes()
	isLarge := bytes > smallReaderBytes
	for len(c.idle) == maxIdleReaders || len(c.idle) > 0 && isLarge && c.limit.FreeBytes()-bytes < budget/2 {
		c.remove(0).Close()
	}
	if c.limit.FreeBytes()-bytes < budget/4 {
		reader.Close()
		return false
	}
	c.memory.Add(flow.MemoryDeliveries, bytes)
	c.idle = append(c.idle, idleReader{lane: lane, shard: shard, reader: reader})
	needsSweep = !c.sweeping
	c.sweeping = true
	return needsSweep
}

// remove removes the reader at index i and returns it. The caller holds mu.
func (c *readerCache) remove(i int) *wal.Reader {
	reader := c.idle[i].reader
	c.idle = slices.Delete(c.idle, i, i+1)
	c.memory.Add(flow.MemoryDeliveries, -reader.BufferBytes())
	return reader
}

func (c *readerCache) scheduleSweep(l *core.Loop) { l.Arm(&c.timer, readerIdleTimeout, c.sweep) }

// sweep closes the readers that have been unused since its previous call.
func (c *readerCache) sweep(l *core.Loop) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.idle) > 0 && c.idle[0].swept {
		c.remove(0).Close()
	}
	for i := range c.idle {
		c.idle[i].swept = true
	}
	c.sweeping = len(c.idle) > 0
	if c.sweeping {
		c.scheduleSweep(l)
	}
}
