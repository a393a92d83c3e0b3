package compaction

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"felix/broker/internal/shard/history"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

const (
	// maxRounds limits how often a pass fills its table, and thereby the reading that an interruption wastes.
	maxRounds = 16

	// A chunk is small, so that writing it hardly delays the lane's publishes. In a large shard, chunks grow
	// so that the directory keeps about targetChunks entries. The sizes are those before compression.
	minChunkBytes, maxChunkBytes = 128 << 10, 2 << 20
	targetChunks                 = 16 << 10

	// A step of the rewrite ends when it has written minStepBytes, or stepBytesPerChunk for each entry of the
	// directory if that is more. An entry has about 40 bytes, so directories add at most 4 % to the writes.
	minStepBytes      = 2 << 20
	stepBytesPerChunk = 1 << 10
	// A step also ends when it has read stepReadFactor times as much, so that it frees space early.
	stepReadFactor = 16
	// Steps are shorter on a full disk, where each must fit into the rest of the lane's active segment.
	fullDiskStepDivisor = 16
)

// errOutdated ends a pass whose shard has got other settings or another leader.
var errOutdated = errors.New("the shard's settings or its leader changed during the compaction; try again")

// A pass compacts one shard once. It belongs to one goroutine.
type pass struct {
	plan
	cleaner *Cleaner

	keys       *keyTable // of the last round; nil for jobCopy
	superseded []uint64  // a bit for each entry.index that an earlier round has superseded

	builder    history.Builder
	codec      kafkabatch.Codec // for the chunk in builder
	compressor kafkabatch.Compressor
	plain      []byte          // reused by writeChunk
	compressed []byte          // likewise
	output     []history.Chunk // the start of the next directory
	expiredEnd record.Offset   // after the last tombstone that this pass has removed as expired

	stepReadBytes, stepWrittenBytes, stepRemovedRecords int

	chargedBytes int // see chargeMemory
}

// run performs a job with about memoryBytes for keys.
func (p *pass) run(ctx context.Context, j job, memoryBytes int64) error {
	defer p.setCharge(0)
	if p.hasUnreleasedData() {
		if err := p.ReleaseOffCore(ctx, p.directory); err != nil {
			return err
		}
	}
	switch j {
	case jobCopy:
		return p.rewrite(ctx, p.dirtyFrom)
	case jobCompact:
		end, err := p.findSuperseded(ctx, memoryBytes)
		if err != nil {
			return err
		}
		return p.rewrite(ctx, end)
	}
	return nil
}

// findSuperseded fills p.keys and p.superseded from the dirty records, and returns the end of those that they cover.
func (p *pass) findSuperseded(ctx context.Context, memoryBytes int64) (end record.Offset, err error) {
	bitmapWords := min(p.indexOf(p.dirtyTo)/64+1, uint64(memoryBytes)/2/8)
	p.keys = newKeyTable(memoryBytes-8*int64(bitmapWords), int64(p.dirtyTo-p.dirtyFrom), p.live.Bytes+p.live.SavedBytes)
	end = p.dirtyFrom
	for round := 1; ; round++ {
		end, err = p.indexKeys(ctx, end)
		if err != nil || end == p.dirtyTo || round == maxRounds || p.indexOf(end) > 64*bitmapWords {
			return end, err
		}
		if p.superseded == nil {
			p.superseded = make([]uint64, bitmapWords)
		}
		if err := p.scan(ctx, p.Start, end, p.markSuperseded); err != nil {
			return end, err
		}
		p.keys.clear()
	}
}

// indexKeys adds dirty records to p.keys until it is full, and returns the offset of the first record left.
func (p *pass) indexKeys(ctx context.Context, from record.Offset) (record.Offset, error) {
	end := p.dirtyTo
	err := p.scan(ctx, from, end, func(b *block) error {
		for e := range b.entries {
			if e.key != nil && !p.keys.put(e.key, e.offset) {
				end = e.offset
				return errStopScan
			}
		}
		return nil
	})
	return end, err
}

func (p *pass) markSuperseded(b *block) error {
	for e := range b.entries {
		if e.index/64 < uint64(len(p.superseded)) && p.keys.supersedes(e.key, e.offset) {
			p.superseded[e.index/64] |= 1 << (e.index % 64)
		}
	}
	return nil
}

func (p *pass) isRemovable(e *entry) bool {
	return p.isObsolete(e) || e.isTombstone && p.isExpired(e.run.KeptMicros) && !p.isLastOfTopic(e)
}

// isObsolete reports whether e has been superseded or trimmed.
func (p *pass) isObsolete(e *entry) bool {
	isMarked := e.index/64 < uint64(len(p.superseded)) && p.superseded[e.index/64]&(1<<(e.index%64)) != 0
	return isMarked || e.offset < p.Start || p.keys.supersedes(e.key, e.offset)
}

// rewrite replaces the records below end with their survivors.
func (p *pass) rewrite(ctx context.Context, end record.Offset) error {
	if err := p.RefreshOffCore(ctx); err != nil {
		return err
	}
	d, from := p.directory, p.Start
	if first := d.Find(from); first < d.FirstWritten {
		p.output = slices.Clone(d.Chunks[first:d.FirstWritten])
		from = d.Chunks[d.FirstWritten].From
	}
	var uncommittedEnd record.Offset // of the step's blocks, or 0 if the step cannot be committed
	err := p.scan(ctx, from, end, func(b *block) error {
		uncommittedEnd = 0
		if err := p.copySurvivors(ctx, b); err != nil {
			return err
		}
		p.stepReadBytes += b.bytes() + b.hiddenBytes
		stepBytes := max(p.cleaner.config.StepBytes, stepBytesPerChunk*max(len(p.output), len(d.Chunks)))
		if p.log.WAL().DiskFullOffCore() {
			stepBytes /= fullDiskStepDivisor
		}
		if b.end < end && (p.stepWrittenBytes >= stepBytes || p.stepReadBytes >= stepReadFactor*stepBytes) {
			return p.commit(ctx, b.end, d.PassMicros)
		}
		uncommittedEnd = b.end
		return nil
	})
	if err != nil && uncommittedEnd > 0 && ctx.Err() == nil && !errors.Is(err, errOutdated) {
		// Otherwise every retry would write the chunks before an unreadable chunk again, and never free them.
		_ = p.commit(ctx, uncommittedEnd, d.PassMicros) // err is the cause to report
	}
	if err == nil {
		err = p.commit(ctx, end, p.NowMicros)
	}
	if err == nil {
		p.cleaner.Counters.Passes.Add(1)
		err = p.EndPassOffCore()
	}
	return err
}

// copySurvivors adds the surviving records of b to the output, and writes the chunks that become full.
func (p *pass) copySurvivors(ctx context.Context, b *block) error {
	chunkBytes := int(min(max(p.decodedBytes()/targetChunks, int64(p.cleaner.config.ChunkBytes)), maxChunkBytes))
	var run history.Run // consecutive survivors that have not been added yet
	addRun := func() {
		if run.Count > 0 {
			p.builder.Add(run)
			p.codec = max(p.codec, b.codec)
		}
		run = history.Run{}
	}
	for e := range b.entries {
		if e.from == 0 || p.isLastOfTopic(e) {
			addRun()
		}
		if p.isRemovable(e) {
			addRun()
			p.stepRemovedRecords++
			if e.isTombstone && !p.isObsolete(e) {
				p.expiredEnd = e.offset + 1
			}
			continue
		}
		if p.builder.Len()+len(run.Records)+e.to-e.from > chunkBytes {
			addRun()
			if err := p.writeChunk(ctx); err != nil {
				return err
			}
		}
		p.extendRun(&run, e)
	}
	addRun()
	return nil
}

// extendRun adds e to a run that is empty or that ends directly before e.
func (p *pass) extendRun(run *history.Run, e *entry) {
	if run.Count == 0 {
		*run = history.Run{Base: e.offset, AppendMicros: e.run.AppendMicros, Extensions: e.run.Extensions}
	}
	run.Count++
	run.Records = e.run.Records[e.from-len(run.Records) : e.to]
	if !e.isTombstone || p.isLastOfTopic(e) { // The retention of such a tombstone starts in a later pass.
		return
	}
	run.KeptMicros = cmp.Or(e.run.KeptMicros, max(p.NowMicros, run.AppendMicros, 1))
}

// writeChunk appends the chunk in p.builder to the cleaned log, unless it is empty.
func (p *pass) writeChunk(ctx context.Context) (err error) {
	if p.builder.Len() == 0 {
		return nil
	}
	began := p.cleaner.config.Elapsed()
	data, chunk := p.builder.Finish()
	p.plain = record.Append(p.plain[:0], data)
	batch := wal.Batch{Kind: wal.KindRecords, Count: 1, Records: p.plain}
	if body, isSmaller := p.compressor.Compress(p.compressed[:0], p.codec, p.plain, false); isSmaller {
		p.compressed = body
		batch.SetOpaqueBody(body, wal.EncodingKafkaBatch, uint8(p.codec))
	}
	p.codec = kafkabatch.CodecNone
	chunk.StoredBytes = int64(len(batch.Records))
	chunk.Position, err = awaitSpace(ctx, func() (record.Offset, error) { return p.AppendOffCore(ctx, batch) })
	if err != nil {
		return err
	}
	p.output = append(p.output, chunk)
	p.stepWrittenBytes += len(batch.Records)
	p.cleaner.Counters.WrittenBytes.Add(uint64(len(batch.Records)))
	return p.cleaner.pace(ctx, began, len(batch.Records))
}

// commit ends a step: it replaces the records below end, which must not lie inside an old chunk, with the output.
func (p *pass) commit(ctx context.Context, end record.Offset, passMicros int64) error {
	if err := p.writeChunk(ctx); err != nil {
		return err
	}
	old := p.directory
	next := history.NewDirectory(slices.Concat(p.output, old.Chunks[old.Find(end):]), max(end, old.End), passMicros)
	next.ExpiredEnd = max(old.ExpiredEnd, p.expiredEnd)
	bytes, err := awaitSpace(ctx, func() (int, error) { return p.CommitOffCore(ctx, next) })
	if err != nil {
		return err
	}
	p.cleaner.Counters.WrittenBytes.Add(uint64(bytes))
	p.cleaner.Counters.RemovedRecords.Add(uint64(p.stepRemovedRecords))
	p.stepReadBytes, p.stepWrittenBytes, p.stepRemovedRecords = 0, 0, 0
	if _, _, err := p.log.Directory(); err != nil { // updates the statistics
		return err
	}
	return p.RefreshOffCore(ctx)
}
