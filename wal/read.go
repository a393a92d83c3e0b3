package wal

import (
	"errors"
	"fmt"
	"sync/atomic"

	"felix/affinity/platform"
	"felix/wal/record"
)

// ReadLimits limits the result of a call to Reader.Read. A zero field selects its default.
type ReadLimits struct {
	Bytes   int // record bytes, default 1 MiB; a larger record is returned alone
	Records int // default 10,000
	// To is the exclusive upper offset, such as a high watermark. Zero means the shard's visible
	// end.
	To record.Offset
}

// A Reader reads the records of a shard sequentially. It blocks on disk I/O, so it must not be used
// on an event loop. A Reader is not safe for concurrent use, but different Readers may run
// concurrently with each other and with appends.
//
// A Reader prevents its current segment from being recycled, so an idle Reader should be closed.
type Reader struct {
	l          *Lane
	shard      uint64
	nextOffset record.Offset

	seg             *segment // referenced segment; nil if the Reader is not positioned
	sc              scanner
	nextGroupPos    int64         // position of the next group; only a hint between calls
	extentEnd       record.Offset // end offset of the current extent
	truncationCount uint64        // shardIndex.truncationCount at the start of the current Read
	header          groupHeader
	readSizeBytes   int64 // read size in bytes

	prefetchedTo int64       // position up to which read-ahead was requested
	prefetching  atomic.Bool // a read-ahead request is in flight

	buf          []byte
	foundBatches []foundBatch
	batches      []Batch
}

// A foundBatch locates an encoded batch in Reader.buf.
type foundBatch struct {
	bufPos, size         int
	fromOffset, toOffset record.Offset // offset range to return from the batch
}

// readSizeBytes is the size in bytes of a Reader's disk reads. Small segments use a smaller size.
const readSizeBytes = 256 << 10

// shortReadSizeBytes is the size of a Reader's disk reads when at most shortReadMaxRecords records
// are requested, which is typical of queue consumers.
const (
	shortReadSizeBytes  = 32 << 10
	shortReadMaxRecords = 64
)

// readAheadBytes is the number of bytes that a Reader asks the kernel to prefetch. Allocating pages and
// starting their I/O is half the CPU cost of a cold read, so a separate goroutine does it while the
// Reader verifies and copies data. Cold reads reached 0.49-0.53 of the throughput of a plain
// sequential read without prefetching, and 0.84-1.18 with it (1 GiB, 2 vCPUs, 2026-11-30).
const readAheadBytes = 4 << 20

// NewReaderOffCore returns a Reader for the shard that starts at offset from. It does not access
// the disk.
func (l *Lane) NewReaderOffCore(shard uint64, start record.Offset) *Reader {
	return &Reader{l: l, shard: shard, nextOffset: start}
}

// Offset returns the offset at which the next Read starts.
func (r *Reader) Offset() record.Offset { return r.nextOffset }

// Seek makes the next Read start at offset.
func (r *Reader) Seek(offset record.Offset) {
	if offset != r.nextOffset {
		r.nextOffset = offset
		r.releaseSegment()
	}
}

// Close releases the Reader's current segment. The Reader can still be used afterwards.
func (r *Reader) Close() { r.releaseSegment() }

func (r *Reader) releaseSegment() {
	if r.seg != nil {
		r.seg.release()
		r.seg = nil
	}
}

// RangeOffCore returns the shard's readable offsets, [start, visible). ok is false if the shard is
// unknown. Records become visible once they are as durable as their Mode requires and, on a
// replica, committed.
func (l *Lane) RangeOffCore(shard uint64) (start, visible record.Offset, ok bool) {
	start, visible, _, ok = l.rangeAndTruncations(shard)
	return start, visible, ok
}

// ShardContents summarizes the readable records of a shard, whose offsets are [Start, End).
type ShardContents struct {
	Start record.Offset `json:"start"`
	End   record.Offset `json:"end"`
	// RecordCount is the number of records in [Start, End), excluding lost records.
	RecordCount uint64 `json:"records"`
	// Bytes is the approximate encoded size of the records, including batch headers.
	Bytes int64 `json:"bytes"`
	// FirstTimeMicros and LastTimeMicros are the append times of the first and the last record, in
	// Unix microseconds. They are 0 if the shard is empty.
	FirstTimeMicros int64 `json:"first_time_micros"`
	LastTimeMicros  int64 `json:"last_time_micros"`
}

// ContentsOffCore summarizes the records of a shard that are visible to readers. It uses only the
// index, so FirstTimeMicros is 0 if finding it would require reading the first record.
func (l *Lane) ContentsOffCore(shard uint64) (c ShardContents) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[shard]
	if s == nil {
		return c
	}
	c.Start, c.End = s.start, l.idx.visibleEnd(s)
	if c.Start == c.End {
		return c
	}
	c.LastTimeMicros, c.RecordCount = s.lastAppendMicros, s.recordCount()-uint64(s.end-c.End)
	for i := range s.extents {
		c.Bytes += s.extents[i].liveBytes(s.start)
	}
	if len(s.extents) > 0 && s.extents[0].from == s.start {
		c.FirstTimeMicros = s.extents[0].minTimeMicros
	}
	return c
}

// rangeAndTruncations is like RangeOffCore, but also returns the shard's truncation count.
func (l *Lane) rangeAndTruncations(shard uint64) (start, visible record.Offset, truncations uint64, ok bool) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[shard]
	if s == nil {
		return 0, 0, 0, false
	}
	return s.start, l.idx.visibleEnd(s), s.truncationCount, true
}

// errTruncatedDuringRead ends a Read whose shard was truncated, or reverted to its last sync, after
// the Read started. The missing records are not corruption, and the next Read sees the shard's new
// state.
var errTruncatedDuringRead = errors.New("wal: shard was truncated during the read")

// Read returns the next batches within lim and advances the Reader past them. It returns at least
// one record if any is available. At the visible end it returns no batches and does not wait for
// appends. The batches are valid until the next call. Read blocks on disk I/O.
//
// It returns a *TrimmedError for an offset below the shard's start, ErrUnknownShard, an I/O error,
// or a *CorruptionError. After a CorruptionError, Seek to its To field to continue.
func (r *Reader) Read(lim ReadLimits) ([]Batch, error) {
	if lim.Bytes <= 0 {
		lim.Bytes = 1 << 20
	}
	if lim.Records <= 0 {
		lim.Records = 10000
	}
	r.readSizeBytes = readSizeBytes
	if lim.Records <= shortReadMaxRecords {
		r.readSizeBytes = shortReadSizeBytes
	}
	r.buf, r.foundBatches = r.buf[:0], r.foundBatches[:0]
	start, end, truncations, ok := r.l.rangeAndTruncations(r.shard)
	if truncations != r.truncationCount {
		r.releaseSegment() // the batches after the current position may be truncated
		r.truncationCount = truncations
	}
	switch {
	case !ok:
		r.releaseSegment()
		return nil, fmt.Errorf("%w: %d", ErrUnknownShard, r.shard)
	case r.nextOffset < start:
		r.releaseSegment()
		return nil, &TrimmedError{r.shard, r.nextOffset, start}
	}
	if lim.To > 0 {
		end = min(end, lim.To)
	}
	r.sc.bufLen = 0 // groups may have been written since the window was filled
	from := r.nextOffset
	err := r.collectBatches(end, lim)
	if len(r.foundBatches) == 0 && err != nil {
		r.releaseSegment()
		if err == errTruncatedDuringRead {
			return nil, nil
		}
		if d, ok := err.(*CorruptionError); ok && d.Segment != "" {
			r.l.rememberCorruptRange(MissingRange{Shard: r.shard, From: d.From, To: min(d.To, end)})
		}
		return nil, err
	}
	return r.decodeBatches(from, lim)
}

// collectBatches copies batches to r.buf until it reaches end or lim. If it fails after the first batch,
// Read returns the collected batches and the next Read encounters the error again.
func (r *Reader) collectBatches(end record.Offset, lim ReadLimits) error {
	records, partial, retried := 0, false, false
	for at := r.nextOffset; at < end && len(r.buf) < lim.Bytes && records < lim.Records; {
		if r.seg == nil || at >= r.extentEnd {
			if err := r.seekToGroup(at); err != nil {
				return err
			}
		}
		b, err := r.readGroup(at)
		if err != nil {
			if retried {
				r.seg.corrupt.Store(true)
				r.releaseSegment()
				return err
			}
			r.releaseSegment()
			// Compaction may have moved the records since the position was looked up. Consult the
			// index once more; real corruption fails again.
			retried = true
			continue
		}
		truncated := r.header.truncatesShard(r.shard)
		for i := range r.header.directory {
			e := &r.header.directory[i]
			size := int(e.size)
			if e.shard != r.shard || !e.kind.hasOffsets() || at < e.baseOffset || at >= e.end() {
				b = b[size:]
				continue
			}
			to := e.end()
			if truncated {
				to = r.header.endAfterTruncation(i)
			}
			switch {
			case at >= to:
			case at >= min(end, r.extentEnd):
				partial = true
			default:
				body := b[:size]
				if checksum(body) != e.crc {
					err := &CorruptionError{Shard: r.shard, From: at, To: min(e.end(), r.extentEnd), Segment: r.seg.name,
						Position: r.nextGroupPos, Reason: "batch checksum mismatch"}
					r.seg.corrupt.Store(true)
					r.releaseSegment()
					return err
				}
				hi := min(to, r.extentEnd, end)
				r.foundBatches = append(r.foundBatches, foundBatch{len(r.buf), size, at, hi})
				r.buf = append(r.buf, body...)
				records += int(hi - at)
				at = hi
				partial = hi == end && hi < to
			}
			b = b[size:]
		}
		r.nextGroupPos += r.header.diskLen()
	}
	if partial {
		r.releaseSegment() // r.nextGroupPos is past a group that the next Read needs
	}
	return nil
}

// truncatesShard reports whether the group contains a truncation of the shard.
func (h *groupHeader) truncatesShard(shard uint64) bool {
	for i := range h.directory {
		if e := &h.directory[i]; e.kind == kindTruncate && e.shard == shard {
			return true
		}
	}
	return false
}

// endAfterTruncation returns the end offset of batch i, lowered by any later truncation of its
// shard in the same group.
func (h *groupHeader) endAfterTruncation(i int) record.Offset {
	end := h.directory[i].end()
	for k := range h.directory[i+1:] {
		if e := &h.directory[i+1+k]; e.kind == kindTruncate && e.shard == h.directory[i].shard {
			end = min(end, e.baseOffset)
		}
	}
	return end
}

// seekToGroup positions the Reader at the indexed group at or before the given offset, and acquires that
// group's segment.
func (r *Reader) seekToGroup(at record.Offset) error {
	r.releaseSegment()
	x := r.l.idx
	x.mu.RLock()
	s := x.shards[r.shard]
	if s == nil {
		x.mu.RUnlock()
		return fmt.Errorf("%w: %d", ErrUnknownShard, r.shard)
	}
	if at < s.start {
		start := s.start
		x.mu.RUnlock()
		return &TrimmedError{r.shard, at, start}
	}
	if s.truncationCount != r.truncationCount {
		x.mu.RUnlock()
		return errTruncatedDuringRead
	}
	e, ok := s.findExtent(at)
	if !ok {
		from, to := s.holeAt(at)
		x.mu.RUnlock()
		return &CorruptionError{Shard: r.shard, From: max(from, at), To: to,
			Reason: "see the corruption reported at startup"}
	}
	seg, limit := e.seg, e.to
	entry, inMemory := findIndexEntry(e.sparseIndex, at)
	seg.acquire()
	x.mu.RUnlock()
	if !inMemory {
		var err error
		entry, err = r.l.sealedIndexEntry(seg, r.shard, at)
		if err != nil {
			seg.release()
			return err
		}
	}
	r.seg, r.extentEnd = seg, limit
	r.nextGroupPos = int64(entry.groupBlock) * blockSize
	if n := int(min(r.readSizeBytes, alignToBlock(seg.size/8))); len(r.sc.buf) < n {
		r.sc.buf = make([]byte, n)
	}
	// Discard the window, which may predate later writes. All records below limit are written.
	r.sc.bufLen = 0
	r.sc.file, r.sc.header = seg.file, &seg.segmentHeader
	r.sc.endPos = seg.size - blockSize
	r.prefetchedTo = r.nextGroupPos + readAheadBytes // the kernel's own read-ahead suffices for short reads
	r.sc.afterRead = r.prefetch
	return nil
}

// prefetch asks the kernel to read ahead when less than half of the prefetched range remains after
// pos.
func (r *Reader) prefetch(pos int64) {
	if pos+readAheadBytes/2 < r.prefetchedTo || r.prefetchedTo >= r.sc.endPos || r.prefetching.Swap(true) {
		return
	}
	file, from, n := r.seg.file, max(pos, r.prefetchedTo), int64(readAheadBytes)
	r.prefetchedTo = from + n
	go func() {
		defer r.prefetching.Store(false)
		// Errors are ignored, because the read itself fetches any missing pages.
		_ = file.withFile(func(f File) error {
			if fd, ok := f.Fd(); ok {
				return platform.Prefetch(fd, from, n)
			}
			return nil
		})
	}()
}

// readGroup parses the header of the commit group at r.nextGroupPos into r.header and returns the
// group's body without verifying it. The offset argument is used only in errors.
func (r *Reader) readGroup(at record.Offset) ([]byte, error) {
	corruption := func(reason string) error {
		return &CorruptionError{Shard: r.shard, From: at, To: r.offsetAfterCorruption(at), Segment: r.seg.name,
			Position: r.nextGroupPos, Reason: reason}
	}
	b, err := r.sc.readBytes(r.nextGroupPos, blockSize)
	if err != nil {
		return nil, fmt.Errorf("wal: read %s at byte %d: %w", r.seg.name, r.nextGroupPos, err)
	}
	headLen, bodyLen, perr := peekGroupHeader(b)
	if perr != nil {
		return nil, corruption("missing commit group header")
	}
	total := headLen + int(bodyLen)
	b, err = r.sc.readBytes(r.nextGroupPos, total)
	if err != nil {
		return nil, fmt.Errorf("wal: read %s at byte %d: %w", r.seg.name, r.nextGroupPos, err)
	}
	if len(b) < total || parseGroupHeader(b, &r.header) != nil ||
		r.header.segmentEpoch != r.seg.epoch || r.header.salt != r.seg.salt {
		return nil, corruption("commit group header checksum mismatch")
	}
	return b[headLen:], nil
}

// offsetAfterCorruption returns the offset at which reading can resume if the commit group at
// r.nextGroupPos is corrupt. That is the next offset in the sparse index, or the end of the extent.
func (r *Reader) offsetAfterCorruption(at record.Offset) record.Offset {
	to := r.extentEnd
	consider := func(entries []indexEntry) {
		for _, e := range entries {
			if e.offset > at && int64(e.groupBlock)*blockSize > r.nextGroupPos {
				to = min(to, e.offset)
				return
			}
		}
	}
	x := r.l.idx
	x.mu.RLock()
	if s := x.shards[r.shard]; s != nil {
		if e, ok := s.findExtent(at); ok {
			consider(e.sparseIndex)
		}
	}
	x.mu.RUnlock()
	if ix := r.seg.cachedIndex.Load(); ix != nil {
		for _, run := range ix.runs[r.shard] {
			if run.from <= at && at < run.to {
				consider(run.sparseIndex)
			}
		}
	}
	return max(to, at+1)
}

// decodeBatches parses the batches that collectBatches has copied to r.buf, shortens them to fit
// lim, and advances the Reader past them.
func (r *Reader) decodeBatches(at record.Offset, lim ReadLimits) ([]Batch, error) {
	r.batches = r.batches[:0]
	bytes, records := 0, 0
	for _, f := range r.foundBatches {
		var b Batch
		err := parseBatch(r.buf[f.bufPos:f.bufPos+f.size], &b)
		if err == nil {
			err = b.clipToOffsets(f.fromOffset, f.toOffset)
		}
		full := false
		if err == nil {
			full, err = b.limitTo(lim.Bytes-bytes, lim.Records-records, len(r.batches) == 0)
		}
		if err != nil {
			if len(r.batches) > 0 {
				r.releaseSegment() // the next Read reports the error
				break
			}
			d := &CorruptionError{Shard: r.shard, From: f.fromOffset, To: f.toOffset,
				Position: r.nextGroupPos, Reason: "malformed batch"}
			if r.seg != nil {
				d.Segment = r.seg.name
			}
			r.releaseSegment()
			return nil, d
		}
		b.relocated = false // compaction is not visible to callers
		if b.Count == 0 {
			r.nextOffset = at
			r.releaseSegment()
			break
		}
		r.batches = append(r.batches, b)
		bytes += len(b.Records)
		records += int(b.Count)
		at = b.End()
		r.nextOffset = at
		if full {
			r.releaseSegment() // the position may be past the rest of this batch
			break
		}
	}
	return r.batches, nil
}

// limitTo shortens b to at most the given numbers of bytes and records, and reports whether it
// removed any record. If keepOne is true, the first record is kept even if it exceeds the limits.
func (b *Batch) limitTo(bytes, records int, keepOne bool) (shortened bool, err error) {
	if len(b.Records) <= bytes && int(b.Count) <= records {
		return false, nil
	}
	used, n := 0, 0
	for n < int(b.Count) {
		size, err := recordSize(b.Records[used:])
		if err != nil {
			return false, err
		}
		if (used+size > bytes || n+1 > records) && !(keepOne && n == 0) {
			break
		}
		used += size
		n++
	}
	shortened = n < int(b.Count)
	b.Records, b.Count = b.Records[:used], uint32(n)
	return shortened, nil
}
