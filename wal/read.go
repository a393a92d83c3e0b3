package wal

import (
	"errors"
	"fmt"
	"math"
	"sync"

	"felix/core/poison"
	"felix/wal/record"
)

// DefaultReadBytes is the default of ReadLimits.Bytes.
const DefaultReadBytes = 1 << 20

// ReadLimits limits the result of a call to Reader.Read. A zero field selects its default.
type ReadLimits struct {
	Bytes   int // record bytes, default 1 MiB; a larger record or opaque body is returned alone
	Records int // default 10,000
	// To is the exclusive upper offset, such as a high watermark. Zero means the shard's visible
	// end.
	To record.Offset
	// WholeBatches makes Read stop before a batch that would exceed Bytes, without loading that batch. The first
	// batch is still returned in part if it is too large.
	WholeBatches bool
	// WholeOpaque exempts the first batch from Records if it is opaque.
	WholeOpaque bool
	// BeforeLoad, if not nil, is called before each disk read with the size to which that read fills
	// the Reader's buffer. Batches are read whole, so the size can far exceed Bytes. It may block.
	BeforeLoad func(bytes int)
}

// A Reader reads the records of a shard sequentially. It reads only the batches that it returns. It
// blocks on disk I/O, so it must not be used on an event loop. A Reader is not safe for concurrent
// use, but different Readers may run concurrently with each other, with appends and with defragmentation.
//
// Between calls, a Reader holds only memory: about the size of its last result, plus the rest of a
// batch that it has returned in part.
type Reader struct {
	l          *Lane
	shard      uint64
	nextOffset record.Offset

	// isSequential is set if the previous Read ended at nextOffset. Only then does the Reader
	// prefetch the batches of the next Read, so that a single read fetches nothing extra.
	isSequential bool
	prefetchedTo record.Offset

	maxBatches int // limit of readWholeBatches, or 0 during Read

	buf     batchBuffer // verified batches of the last Read
	refs    []batchRef
	batches []Batch
	guard   poison.Guard // see Recycle
}

// NewReaderOffCore returns a Reader for the shard that starts at offset start. It does not access
// the disk.
func (l *Lane) NewReaderOffCore(shard uint64, start record.Offset) *Reader {
	return &Reader{l: l, shard: shard, nextOffset: start}
}

// Offset returns the offset at which the next Read starts.
func (r *Reader) Offset() record.Offset { return r.nextOffset }

// BufferBytes returns the size of the buffer that the Reader keeps until Close.
func (r *Reader) BufferBytes() int64 { return int64(cap(r.buf.data)) }

// Seek makes the next Read start at offset.
func (r *Reader) Seek(offset record.Offset) {
	if offset != r.nextOffset {
		r.nextOffset = offset
		r.isSequential = false
		r.prefetchedTo = 0
	}
}

// Close drops the Reader's buffers. The Reader can still be used afterwards.
func (r *Reader) Close() { *r = Reader{l: r.l, shard: r.shard, nextOffset: r.nextOffset} }

// RangeOffCore returns the shard's readable offsets, [start, visible). ok is false if the shard is
// unknown. Records become visible once they are as durable as their Mode requires and, on a
// replica, committed.
func (l *Lane) RangeOffCore(shard uint64) (start, visible record.Offset, ok bool) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[shard]
	if s == nil {
		return 0, 0, false
	}
	return s.start, l.idx.visibleEnd(s), true
}

// ShardContents summarizes the readable records of a shard, whose offsets are [Start, End).
type ShardContents struct {
	Start record.Offset `json:"start"`
	End   record.Offset `json:"end"`
	// RecordCount is the number of records in [Start, End), excluding lost records. Like a marker, each
	// offset of a gap counts as a record.
	RecordCount uint64 `json:"records"`
	// Bytes is the approximate encoded size of the records, including batch headers.
	Bytes int64 `json:"bytes"`
	// SavedBytes estimates how much larger Bytes would be if the opaque batches were decoded.
	SavedBytes int64 `json:"saved_bytes,omitempty"`
	// FirstTimeMicros and LastTimeMicros are the append times of the first and the last record, in
	// Unix microseconds. They are 0 if the shard is empty.
	FirstTimeMicros int64 `json:"first_time_micros"`
	LastTimeMicros  int64 `json:"last_time_micros"`
}

// ContentsOffCore summarizes the records of a shard that are visible to readers. It takes constant
// time and does not access the disk, so FirstTimeMicros is 0 unless that time is in memory.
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
	c.LastTimeMicros = s.lastAppendMicros
	c.RecordCount = uint64(s.storedRecords+s.gapOffsets) - uint64(s.end-c.End)
	c.Bytes = s.storedBytes
	c.SavedBytes = s.savedBytes
	c.FirstTimeMicros, _ = s.firstTimeInMemory()
	return c
}

// Read returns the next batches within lim and advances the Reader past them. It returns at least
// one record if any is available. At the visible end it returns no batches and does not wait for
// appends. The batches are valid until the next call. Read blocks on disk I/O.
//
// It returns a *TrimmedError for an offset below the shard's start, ErrUnknownShard, an I/O error,
// or a *CorruptionError. After a CorruptionError, Seek to its To field to continue.
func (r *Reader) Read(lim ReadLimits) ([]Batch, error) {
	r.maxBatches = 0
	return r.read(lim)
}

// readWholeBatches is like Read, but reads from a single segment and does not cut its last batch short, so
// that no batch has to be read twice. It returns at most maxBatches, and exceeds maxBytes by less than one
// batch.
func (r *Reader) readWholeBatches(maxBytes, maxBatches int, to record.Offset) ([]Batch, error) {
	r.maxBatches = maxBatches
	return r.read(ReadLimits{Bytes: maxBytes, Records: math.MaxInt, To: to})
}

func (r *Reader) read(lim ReadLimits) ([]Batch, error) {
	r.guard.CheckInUse()
	if lim.Bytes <= 0 {
		lim.Bytes = DefaultReadBytes
	}
	if lim.Records <= 0 {
		lim.Records = 10000
	}
	start, end, ok := r.l.RangeOffCore(r.shard)
	switch {
	case !ok:
		return nil, fmt.Errorf("%w: %d", ErrUnknownShard, r.shard)
	case r.nextOffset < start:
		return nil, &TrimmedError{r.shard, r.nextOffset, start}
	case lim.To > 0:
		end = min(end, lim.To)
	}
	if r.nextOffset >= end {
		return nil, nil
	}

	// An error after the first batch is not reported, because the next Read encounters it again.
	err := r.fillBuffer(end, lim)
	if len(r.buf.batches) > 0 {
		return r.decodeBatches(end, lim)
	}
	if corrupt, ok := err.(*CorruptionError); ok && corrupt.Segment != "" {
		r.l.rememberCorruptRange(MissingRange{Shard: r.shard, From: corrupt.From, To: min(corrupt.To, end)})
	}
	return nil, err
}

// fillBuffer replaces the buffer's content with the batches from r.nextOffset on, until it reaches end
// or lim.
func (r *Reader) fillBuffer(end record.Offset, lim ReadLimits) error {
	at := r.nextOffset
	wantBytes, wantRecords := lim.Bytes, lim.Records
	r.keepUnfinishedBatch()
	for counted := 0; ; {
		for ; counted < len(r.buf.batches); counted++ {
			b := &r.buf.batches[counted]
			wantBytes -= b.sizeFrom(at)
			wantRecords -= int(min(b.to()-at, record.Offset(b.count)))
			at = b.to()
		}
		if at >= end || wantBytes <= 0 || wantRecords <= 0 || r.maxBatches > 0 && counted > 0 {
			return nil
		}
		err := r.loadFromExtent(at, end, wantBytes, wantRecords, lim)
		if err != nil || counted == len(r.buf.batches) {
			return err
		}
	}
}

// sizeFrom estimates the bytes of the batch's records at and after the given offset.
func (r *batchRef) sizeFrom(offset record.Offset) int {
	return int(uint64(r.size-min(r.size, batchHeaderSize)) * uint64(r.to()-offset) / uint64(r.to()-r.from))
}

// keepUnfinishedBatch empties the buffer, except for the batches from r.nextOffset on. Otherwise a
// batch that is larger than the read limit would be read from the disk once for each piece.
func (r *Reader) keepUnfinishedBatch() {
	buf := &r.buf
	for i, b := range buf.batches {
		if b.from > r.nextOffset || r.nextOffset >= b.to() {
			continue
		}
		buf.batches = append(buf.batches[:0], buf.batches[i:]...)
		if b.dataPos > 0 {
			buf.data = append(buf.data[:0], buf.data[b.dataPos:]...)
			for k := range buf.batches {
				buf.batches[k].dataPos -= b.dataPos
			}
		}
		return
	}
	buf.reset()
}

// acquireExtent returns the extent that contains an offset, with a reference to its segment. The
// extent has no segment if the offset is no longer visible, which happens after a failed sync.
func (x *index) acquireExtent(shard uint64, at record.Offset) (extent, error) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	s := x.shards[shard]
	if s == nil {
		return extent{}, fmt.Errorf("%w: %d", ErrUnknownShard, shard)
	}
	end := x.visibleEnd(s)
	switch {
	case at < s.start:
		return extent{}, &TrimmedError{shard, at, s.start}
	case at >= end:
		return extent{}, nil
	}
	e, ok := s.extentAtOrAfter(at)
	if !ok {
		e.from = s.end
	}
	if e.from > at {
		return extent{}, &CorruptionError{Shard: shard, From: at, To: e.from,
			Reason: "see the corruption reported at startup"}
	}
	e.seg.acquire()
	return e.clip(at, end), nil
}

// loadFromExtent appends verified batches to the buffer, starting with the batch that contains offset
// at. It stops at the end of the extent, at offset end, or after the wanted bytes or records.
func (r *Reader) loadFromExtent(at, end record.Offset, wantBytes, wantRecords int, lim ReadLimits) error {
	e, err := r.l.idx.acquireExtent(r.shard, at)
	if e.seg == nil {
		return err
	}
	defer e.seg.release()

	wanted, err := r.findBatches(e, end, wantBytes, wantRecords, lim.WholeBatches)
	if err != nil || wanted == 0 {
		return err
	}
	if lim.BeforeLoad != nil {
		bytes := len(r.buf.data)
		for _, ref := range r.refs[:wanted] {
			bytes += int(ref.size)
		}
		lim.BeforeLoad(bytes)
	}
	loaded := len(r.buf.batches)
	err = e.seg.file.withFile(func(f File) error {
		prefetchBatches(f, r.refs[searchRefs(r.refs, r.shard, r.prefetchedTo):])
		return r.buf.load(e.seg, f, r.refs[:wanted])
	})
	r.l.scrubber.markIfUnreadable(e.seg, err)
	r.prefetchedTo = r.refs[len(r.refs)-1].to()
	for i := loaded; i < len(r.buf.batches); i++ {
		if b := &r.buf.batches[i]; !r.buf.isIntact(b) {
			e.seg.corrupt.Store(true)
			r.buf.batches = r.buf.batches[:i]
			return b.corruptionError("batch checksum mismatch")
		}
	}
	return err
}

// findBatches sets r.refs to consecutive batches from the start of e. The first wanted of them cover
// the wanted bytes or records, and the others are to be prefetched.
func (r *Reader) findBatches(
	e extent, end record.Offset, wantBytes, wantRecords int, wholeBatches bool,
) (wanted int, err error) {
	r.refs = r.refs[:0]
	next, gapEnd := e.from, e.to()
	bytes, records := 0, 0
	factor := 1
	if r.isSequential {
		factor = 2
	}
	err = r.l.visitRefs(e.seg, r.shard, e.from, e.to(), func(ref batchRef) bool {
		if ref.from != next {
			gapEnd = ref.from
			return false
		}
		isFirst := len(r.refs) == 0 && len(r.buf.batches) == 0
		fits := !wholeBatches || isFirst || bytes+ref.sizeFrom(ref.from) <= wantBytes
		if fits && bytes < wantBytes && records < wantRecords {
			wanted++
		}
		r.refs = append(r.refs, ref)
		next = ref.to()
		bytes += ref.sizeFrom(ref.from)
		records += int(ref.count)
		return next < end && bytes/factor < wantBytes && records/factor < wantRecords && len(r.refs) != r.maxBatches
	})
	if err == nil && len(r.refs) == 0 {
		e.seg.corrupt.Store(true)
		err = &CorruptionError{Shard: r.shard, From: e.from, To: gapEnd, Segment: e.seg.name,
			Reason: "the header of their commit group is unreadable"}
	}
	return wanted, err
}

// decodeBatches parses the buffered batches, shortens them to fit end and lim, and advances the Reader
// past them.
func (r *Reader) decodeBatches(end record.Offset, lim ReadLimits) ([]Batch, error) {
	r.batches = r.batches[:0]
	for _, at := range r.buf.batches {
		if r.nextOffset >= end {
			break
		}
		at.batchRef = at.clip(r.nextOffset, end)
		var b Batch
		shortened := false
		err := r.buf.decode(&at, &b)
		if lim.WholeOpaque && b.IsOpaque && len(r.batches) == 0 {
			lim.Records = max(lim.Records, int(b.Count))
		}
		if err == nil && r.maxBatches == 0 {
			shortened, err = b.limitTo(lim.Bytes, lim.Records, len(r.batches) == 0)
		}
		if err != nil && len(r.batches) == 0 {
			if errors.Is(err, record.ErrUnknownFormat) {
				return nil, fmt.Errorf("wal: read shard %d at offset %d: %w", at.shard, at.from, err)
			}
			return nil, at.corruptionError("malformed batch")
		}
		if err != nil || b.Count == 0 {
			break // the next Read reports the error
		}
		b.backfilled = false // repairs are not visible to callers
		r.batches = append(r.batches, b)
		lim.Bytes -= len(b.Records)
		lim.Records -= int(b.Count)
		r.nextOffset = b.End()
		if shortened {
			break
		}
	}
	r.isSequential = true
	return r.batches, nil
}

// limitTo shortens b to at most the given numbers of bytes and records, and reports whether it
// exceeded them. If keepOne is true, the first record or an opaque body is kept even if it is too large.
func (b *Batch) limitTo(bytes, records int, keepOne bool) (shortened bool, err error) {
	if len(b.Records) <= bytes && int(b.Count) <= records {
		return false, nil
	}
	if b.IsOpaque {
		if len(b.Records) > bytes && !keepOne {
			records = 0
		}
		b.Count = uint32(min(int(b.Count), records))
		return true, nil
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

// maxPooledBufferBytes is the size of the largest buffer that Reader.Recycle keeps for reuse.
const maxPooledBufferBytes = 2 << 20

var pooledReaders = sync.Pool{New: func() any { return new(Reader) }}

// ReadRecordOffCore returns a copy of the payload of the record at the given offset. It reads only
// the record's batch and at most three pages of the index. It blocks on disk I/O. beforeLoad may be
// nil; see ReadLimits.BeforeLoad.
//
// It returns a *TrimmedError for an offset below the shard's start, a *CorruptionError,
// ErrUnknownShard, or an I/O error. It also fails for a record of an opaque batch.
func (l *Lane) ReadRecordOffCore(shard uint64, at record.Offset, beforeLoad func(bytes int)) ([]byte, error) {
	r := l.BorrowReaderOffCore(shard, at)
	defer r.Recycle()
	r.isSequential = false
	batches, err := r.Read(ReadLimits{Records: 1, To: at + 1, BeforeLoad: beforeLoad})
	if err != nil {
		return nil, err
	}
	if len(batches) == 0 {
		return nil, fmt.Errorf("wal: shard %d has no record at offset %d yet", shard, at)
	}
	if batches[0].IsOpaque {
		return nil, fmt.Errorf("wal: offset %d of shard %d is in an opaque batch; use a Reader", at, shard)
	}
	payload, _ := record.Next(batches[0].Records)
	return append([]byte{}, payload...), nil
}
