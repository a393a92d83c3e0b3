package wal

import (
	"felix/core/poison"
	"felix/wal/record"
)

// A groupBuffer is the buffer in which a commit group is assembled. The lane's event loop fills it
// and sends it to the writer goroutine, which writes it, sets err and sends it back. Only one of
// the two goroutines accesses it at a time. It is reused once its completions have been delivered.
type groupBuffer struct {
	body             []byte
	entryHead        []byte // the space that precedes body in an entryArena, or nil
	directory        []dirEntry
	completionTokens []uint64 // parallel to directory
	endOffsets       []record.Offset
	needsSync        bool       // holds an OnCommit batch
	hasPeriodicBatch bool       // holds a Periodic batch
	reservedBytes    int64      // disk space reserved for the group, in bytes
	err              error      // result of the write, set by the writer goroutine
	raftWrite        *RaftWrite // argument of Store, whose batches are in body; nil for appends
	ownerHasRing     bool       // the owner has passed raftWrite on because it could not use its ring
}

func (g *groupBuffer) reset(maxBody int) {
	if g.entryHead != nil {
		g.entryHead, g.body = nil, nil // the memory now belongs to a Raft entry
	}
	poison.Fill(g.body)
	if cap(g.body) > 2*maxBody {
		g.body = nil // do not keep the memory of an oversized batch
	}
	g.body, g.directory, g.completionTokens, g.endOffsets =
		g.body[:0], g.directory[:0], g.completionTokens[:0], g.endOffsets[:0]
	g.needsSync, g.hasPeriodicBatch = false, false
	g.reservedBytes = 0
	g.err = nil
}

// add copies b into the group. Its checksum is computed later, when the group is written or
// proposed to Raft.
func (g *groupBuffer) add(b *Batch, mode Mode, token uint64) {
	from, upTo := len(g.body), b.Base
	if b.Kind.hasOffsets() {
		upTo = b.End()
	}
	g.body = appendBatch(g.body, b)
	g.directory = append(g.directory, dirEntry{shard: b.Shard, baseOffset: b.Base, recordCount: b.Count,
		gap: b.Gap, size: uint32(len(g.body) - from),
		kind: b.Kind, flags: b.diskFlags()})
	g.completionTokens = append(g.completionTokens, token)
	g.endOffsets = append(g.endOffsets, upTo)
	switch mode {
	case OnCommit:
		g.needsSync = true
	case Periodic:
		g.hasPeriodicBatch = true
	}
}

// Worst-case overheads in a segment, in bytes. A batch needs a directory entry, a shardEnd in the
// next group's header, and an offset run in the footer. A group needs a header
// and padding.
const (
	batchOverhead = dirEntrySize + shardEndSize + offsetRunSize
	groupOverhead = groupHeaderSize + blockSize

	// MaxBatchOverheadBytes is the maximum number of segment bytes that a batch needs in addition to its
	// records and extensions.
	MaxBatchOverheadBytes = batchHeaderSize + producerFieldsSize + batchOverhead + groupOverhead
)
