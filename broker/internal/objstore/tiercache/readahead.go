package tiercache

import (
	"path"

	"felix/broker/internal/objstore/tier"
	"felix/wal/record"
)

const (
	// maxReadAheadBytes limits the read-ahead of one run. It sustains 100 MB/s at a latency of up to 160 ms.
	maxReadAheadBytes = 16 << 20
	// maxReadAheadNodes limits the read-ahead among small objects.
	maxReadAheadNodes = 32
	// spareRequests is the part of a tenant's share of requests that read-ahead leaves to waiting readers.
	spareRequests = 8
)

// A runEnd identifies a run by the offset at which it would continue.
type runEnd struct {
	shardPrefix string // of the keys
	offset      record.Offset
}

// A run is a sequence of consecutive blocks that lookups have returned.
type run struct {
	last           tier.Ref
	passedBytes    int64 // of the blocks before the last; it decays by a third per tick
	usedAt         ticks
	isReadAheadDue bool // no lookup of the last block has allowed read-ahead yet
}

// continueRun records that a block has been returned. If the block extends a run, it returns the run's passed bytes to the
// first lookup that allows read-ahead. A reader often waits for a block with another lookup before it reads the block.
func (c *Cache) continueRun(n *node, allowsReadAhead bool) (passedBytes int64) {
	block := &n.entry
	prefix, _ := path.Split(block.Key())
	from, to := runEnd{prefix, block.From}, runEnd{prefix, block.To}
	if previous, ok := c.runs[from]; ok {
		delete(c.runs, from)
		passedBytes = previous.passedBytes + previous.last.Length
		if last := c.nodes[previous.last]; last != nil && last.block != nil && last.state != unread {
			c.setState(last, finished)
		}
	}
	if known := c.runs[to]; known.isReadAheadDue {
		passedBytes = max(passedBytes, known.passedBytes)
	}
	c.runs[to] = run{
		last: block.Ref, passedBytes: max(passedBytes, c.runs[to].passedBytes), usedAt: c.tick,
		isReadAheadDue: passedBytes > 0 && !allowsReadAhead,
	}
	if c.runs[to].passedBytes > 0 && n.state != unread {
		c.setState(n, inRun)
	}
	return passedBytes
}

// ageRuns lets the runs decay, so that a steady reader's window covers at most 1.5 s of its reading.
func (c *Cache) ageRuns() {
	for end, r := range c.runs {
		if c.tick-r.usedAt >= idleTicks {
			delete(c.runs, end)
			continue
		}
		r.passedBytes -= r.passedBytes / 3
		c.runs[end] = r
	}
}

// A window is the remaining allowance of one call of readAhead.
type window struct {
	tenant   *tenant
	from, to record.Offset
	bytes    int64
	nodes    int
	// skippedBytes is the size of the earlier blocks that could not be requested yet. A later block must leave memory
	// for them, because the reader needs them first.
	skippedBytes int64
}

// readAhead requests the absent nodes of a window below the given entries. It reports whether the window extends further.
// It continues behind a block that does not fit, so that the next list has arrived when the reader needs its blocks.
func (c *Cache) readAhead(w *window, entries []tier.Entry) bool {
	for _, e := range tier.EntriesFrom(entries, w.from) {
		if e.From >= w.to || e.Length > w.bytes || w.nodes == 0 {
			return false
		}
		n := c.requestAhead(w, e)
		if n != nil && n.state == failed {
			return false
		}
		if n != nil && n.entries != nil {
			if !c.readAhead(w, n.entries) {
				return false
			}
			continue
		}
		// A list that has not arrived counts with all of its blocks, so small objects are read in parallel.
		w.bytes -= e.StoredBytes
		w.nodes--
		if n == nil || e.Level != tier.LevelBlock {
			w.skippedBytes += e.StoredBytes
		}
	}
	return true
}

// requestAhead returns the node of e, and requests it if it is absent. It returns nil if there is no room for the request.
func (c *Cache) requestAhead(w *window, e tier.Entry) *node {
	if n := c.nodes[e.Ref]; n != nil {
		if n.state != failed {
			n.usedAt = c.tick
		}
		return n
	}
	bytes := c.charge(e)
	if e.Level == tier.LevelBlock {
		bytes += w.skippedBytes
	}
	if !c.mayReadAhead(w.tenant, bytes) {
		return nil
	}
	n := c.add(w.tenant, e)
	n.isSpeculative = true
	c.start(n)
	return n
}

// mayReadAhead reports whether a tenant can request a node and leave room for another, without delaying a reader.
func (c *Cache) mayReadAhead(t *tenant, bytes int64) bool {
	if next := c.nextTenant(); t.queue.Len() > 0 || next != nil && next.heldBytes <= t.heldBytes {
		return false
	}
	// Beyond this size, read-ahead would evict blocks that the tenant's readers have not finished.
	if t.heldBytes+t.runBytes+bytes > c.status.LimitBytes*3/4/int64(len(c.tenants)) {
		return false
	}
	return c.hasRequests(t, 1+spareRequests) && c.hasMemory(t, 2*bytes)
}
