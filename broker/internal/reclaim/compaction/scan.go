package compaction

import (
	"context"
	"errors"
	"math"

	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/logread"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// readBytes limits one read of the live log, and thereby how long the cleaner computes without a pause.
const readBytes = 256 << 10

// A block is the result of one read: a chunk, or some batches of the live log. It is valid until the next read.
type block struct {
	runs  []history.Run
	codec kafkabatch.Codec // of the last compressed run
	end   record.Offset
	// firstIndex is the index of the first record among all records of the pass.
	firstIndex uint64
	// isLive is set for batches of the live log. Hidden offsets have indexes there, so that the index of a record does
	// not depend on where its block begins.
	isLive      bool
	hiddenBytes int // see logread.Cursor.HiddenBytes
}

func (b *block) bytes() (total int) {
	for i := range b.runs {
		total += len(b.runs[i].Records)
	}
	return total
}

// An entry is one record of a block.
type entry struct {
	run         *history.Run
	offset      record.Offset
	index       uint64
	key         []byte // nil if the record has none
	isTombstone bool
	from, to    int // the record's bytes in run.Records
}

// entries yields the records of the block.
func (b *block) entries(yield func(*entry) bool) {
	e := entry{index: b.firstIndex}
	for i := range b.runs {
		e = entry{run: &b.runs[i], offset: b.runs[i].Base, index: e.index}
		if b.isLive {
			e.index = b.firstIndex + uint64(e.offset-b.runs[0].Base)
		}
		batch := e.run.Batch()
		_, hasAttributes := batch.Extension(wal.ExtAttributes)
		for payload := range record.All(batch.Records) {
			e.from = e.to
			e.to += record.LengthPrefixBytes + len(payload)
			if hasAttributes {
				e.key, _, _ = record.SplitAttributes(payload)
				e.isTombstone = e.key != nil && record.MetaOf(payload).IsNull
			}
			if !yield(&e) {
				return
			}
			e.offset++
			e.index++
		}
	}
}

// errStopScan ends a scan without a failure.
var errStopScan = errors.New("stop the scan")

// scan passes the records in [from, to) to visit, at the cleaner's pace. It reads chunks whole, and skips the
// records that retention deletes from the live log meanwhile. visit runs without a turn, so it may block.
func (p *pass) scan(ctx context.Context, from, to record.Offset, visit func(*block) error) error {
	cursor := p.log.Open(max(from, p.dirtyFrom))
	defer cursor.Close()
	b := block{end: from}
	for b.end < to {
		began := p.cleaner.config.Elapsed()
		if err := p.readNext(&cursor, &b, to); err != nil {
			return err
		}
		p.chargeMemory(&b)
		if err := visit(&b); errors.Is(err, errStopScan) {
			break
		} else if err != nil {
			return err
		}
		p.cleaner.Counters.ReadBytes.Add(uint64(b.bytes() + b.hiddenBytes))
		if err := p.cleaner.pace(ctx, began, b.bytes()+b.hiddenBytes); err != nil {
			return err
		}
	}
	return nil
}

// readNext replaces b with the block that follows it.
func (p *pass) readNext(cursor *logread.Cursor, b *block, to record.Offset) error {
	release := p.log.Acquire(logread.Bulk)
	defer release()
	defer cursor.ReleaseBudget()
	if !p.Shard.ServedLocally() || p.Shard.Stream().Compaction() != p.settings {
		return errOutdated
	}
	from := b.end
	*b = block{runs: b.runs[:0], end: p.dirtyFrom}
	if i := p.directory.Find(from); i < len(p.directory.Chunks) {
		chunk := p.directory.Chunks[i]
		runs, codec, err := cursor.LoadChunk(chunk)
		*b = block{runs: append(b.runs, runs...), codec: codec, end: chunk.To, firstIndex: p.indexOf(chunk.From)}
		return err
	}
	if from < p.dirtyFrom {
		return nil
	}
	b.isLive = true
	err := cursor.Load(wal.ReadLimits{Bytes: readBytes, Records: math.MaxInt32, To: to})
	if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
		cursor.Seek(min(trimmed.Start, to))
		err = nil
	}
	for batch := range cursor.Batches {
		b.runs = append(b.runs, batch.Run())
		if batch.Codec != kafkabatch.CodecNone {
			b.codec = batch.Codec
		}
	}
	if len(b.runs) > 0 {
		b.firstIndex = p.indexOf(b.runs[0].Base)
	}
	b.hiddenBytes = cursor.HiddenBytes()
	b.end = cursor.Offset()
	return err
}

// indexOf returns the entry.index of a dirty record or of the first record of a chunk. Trims do not change it.
func (p *pass) indexOf(offset record.Offset) uint64 {
	inHistory := p.directory.SizeFrom(0).Records - p.directory.SizeFrom(offset).Records
	return uint64(inHistory) + uint64(max(offset, p.dirtyFrom)-p.dirtyFrom)
}
