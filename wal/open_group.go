package wal

import "felix/wal/record"

// openGroup collects appends. The owner's loop fills it, hands it to the lane's goroutine, and gets it back through
// done with err set; nobody else touches it in between, and exactly one side has it at a time.
type openGroup struct {
	body        []byte
	dir         []dirEntry
	tokens      []uint64 // parallel to dir
	endOffsets  []record.Offset
	needsSync   bool   // holds an OnCommit batch
	hasPeriodic bool   // holds a Periodic batch
	cost        int64  // room promised to it
	err         error  // set by the lane's goroutine
	write       *Write // what Store was given, with its batches packed in body; nil for appends
}

func (g *openGroup) reset(maxBody int) {
	if cap(g.body) > 2*maxBody {
		g.body = nil // one large batch must not keep its buffer for ever
	}
	g.body, g.dir, g.tokens, g.endOffsets = g.body[:0], g.dir[:0], g.tokens[:0], g.endOffsets[:0]
	g.needsSync, g.hasPeriodic, g.cost, g.err = false, false, 0, nil
}

// add copies b in. The checksum is left to the lane's goroutine.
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

// What a batch and a group take in a segment at most, besides the encoded batch: directory entry, echo, a run and an
// index entry in the footer; header and padding.
const (
	batchOverhead = dirEntrySize + prevEndSize + runSize + indexEntrySize
	groupOverhead = groupHeaderSize + blockSize

	// BatchCost is the most that a batch takes in a segment besides its records and extensions.
	BatchCost = batchHeaderSize + producerSize + batchOverhead + groupOverhead
)
