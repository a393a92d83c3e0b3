package wal

import "felix/wal/record"

// An openGroup is the buffer in which a commit group is assembled. The owner fills it and sends it
// to the writer goroutine, which sets err and returns it on Lane.done. Only one of the two
// goroutines accesses it at a time.
type openGroup struct {
	body        []byte
	dir         []dirEntry
	tokens      []uint64 // parallel to dir
	endOffsets  []record.Offset
	needsSync   bool   // holds an OnCommit batch
	hasPeriodic bool   // holds a Periodic batch
	cost        int64  // disk space reserved for the group, in bytes
	err         error  // result of the write, set by the writer goroutine
	write       *Write // argument of Store, whose Entry.Data is in body; nil for appends
}

func (g *openGroup) reset(maxBody int) {
	if cap(g.body) > 2*maxBody {
		g.body = nil // do not keep the memory of an oversized batch
	}
	g.body, g.dir, g.tokens, g.endOffsets = g.body[:0], g.dir[:0], g.tokens[:0], g.endOffsets[:0]
	g.needsSync, g.hasPeriodic = false, false
	g.cost = 0
	g.err = nil
}

// add copies b into the group. Its checksum is computed later, when the group is written or sealed.
func (g *openGroup) add(b *Batch, mode Mode, token uint64) {
	from, upTo := len(g.body), b.Base
	if b.Kind.hasOffsets() {
		upTo = b.End()
	}
	g.body = appendBatch(g.body, b)
	g.dir = append(g.dir, dirEntry{shard: b.Shard, base: b.Base, count: b.Count, size: uint32(len(g.body) - from),
		kind: b.Kind, flags: b.diskFlags()})
	g.tokens = append(g.tokens, token)
	g.endOffsets = append(g.endOffsets, upTo)
	switch mode {
	case OnCommit:
		g.needsSync = true
	case Periodic:
		g.hasPeriodic = true
	}
}

// Worst-case overheads in a segment, in bytes. A batch needs a directory entry, an element of
// prevEnds, and a run and an index entry in the footer. A group needs a header and padding.
const (
	batchOverhead = dirEntrySize + prevEndSize + runSize + indexEntrySize
	groupOverhead = groupHeaderSize + blockSize

	// BatchCost is the maximum number of segment bytes that a batch needs in addition to its
	// records and extensions.
	BatchCost = batchHeaderSize + producerSize + batchOverhead + groupOverhead
)
