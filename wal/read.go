package wal

import (
	"errors"
	"fmt"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"felix/wal/record"
)

// ReadLimits bound one Read. Zero fields mean the defaults.
type ReadLimits struct {
	Bytes   int // record bytes, default 1 MiB; one larger record comes alone
	Records int // default 10,000
	// To is the first offset that may not be given, such as a high watermark. Zero means the shard's visible end.
	To record.Offset
}

// A Reader reads one shard forward. It belongs to one goroutine, any but a core's loop, since it waits for the disk.
// Several may read beside each other and beside the lane. While it stands in a segment that segment is not recycled,
// so an idle Reader should be closed.
type Reader struct {
	l     *Lane
	shard uint64
	next  record.Offset

	seg         *segment // held, nil when not standing anywhere
	sc          scanner
	pos         int64         // group to look at next; a hint when it is left from an earlier call
	extentEnd   record.Offset // end of the extent
	truncations uint64        // shardIndex.truncations when the present Read began
	header      groupHeader
	window      int64 // how much to read at once

	prefetchedTo int64       // the system was asked to read the segment up to here
	prefetching  atomic.Bool // one request at a time

	buf     []byte
	found   []foundBatch
	batches []Batch
}

// foundBatch is a batch in Reader.buf.
type foundBatch struct {
	from, size int
	lo, hi     record.Offset // the part of it that is given
}

// readWindow is how much a Reader reads at once, less in segments that are smaller.
const readWindow = 256 << 10

// shortWindow is that for reads of at most shortReadRecords records, as workers of a queue ask for them.
const (
	shortWindow      = 32 << 10
	shortReadRecords = 64
)

// readAhead is how far beyond its window a Reader has the system read. Finding pages and starting their reads is half
// of what a cold read costs the processor; a goroutine does that, one at a time, while the reader checks and copies.
// From the disk a reader got 0.49-0.53 of a plain sequential read without it, 0.84-1.18 with it (1 GiB, 2 vCPUs,
// 2026-11-30).
const readAhead = 4 << 20

// NewReaderOffCore returns a Reader of the shard that starts at offset from. It reads nothing yet.
func (l *Lane) NewReaderOffCore(shard uint64, from record.Offset) *Reader {
	return &Reader{l: l, shard: shard, next: from}
}

// Offset is where the next Read starts.
func (r *Reader) Offset() record.Offset { return r.next }

// Seek makes the next Read start at offset.
func (r *Reader) Seek(offset record.Offset) {
	if offset != r.next {
		r.next = offset
		r.releaseSegment()
	}
}

// Close lets go of the segment. The Reader may be used again.
func (r *Reader) Close() { r.releaseSegment() }

func (r *Reader) releaseSegment() {
	if r.seg != nil {
		r.seg.release()
		r.seg = nil
	}
}

// RangeOffCore returns the offsets of a shard that can be read now: [start, visible). ok is false when the lane does
// not know the shard. Records appear here once their group has reached what its mode promises.
func (l *Lane) RangeOffCore(shard uint64) (start, visible record.Offset, ok bool) {
	start, visible, _, ok = l.rangeAndTruncations(shard)
	return start, visible, ok
}

// Contents is what a shard holds: the records [Start, End) without those that are lost.
type Contents struct {
	Start record.Offset `json:"start"`
	End   record.Offset `json:"end"`
	// Records is the number of records in [Start, End), excluding lost records.
	Records uint64 `json:"records"`
	// Bytes is the approximate encoded size of the records, including batch headers.
	Bytes int64 `json:"bytes"`
	// FirstTimeMicros and Last are the append times of the first and the last record, in
	// Unix microseconds. They are 0 if the shard is empty.
	FirstTimeMicros int64 `json:"first_time_micros"`
	LastTimeMicros  int64 `json:"last_time_micros"`
}

// ContentsOffCore returns what readers can see of a shard. It goes by the index: First is 0 where only the record tells.
func (l *Lane) ContentsOffCore(shard uint64) (c Contents) {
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
	c.LastTimeMicros, c.Records = s.lastTime, s.recordCount()-uint64(s.end-c.End)
	for i := range s.extents {
		c.Bytes += s.extents[i].liveBytes(s.start)
	}
	if len(s.extents) > 0 && s.extents[0].from == s.start {
		c.FirstTimeMicros = s.extents[0].minTime
	}
	return c
}

// rangeAndTruncations is RangeOffCore with how often the end went back so far.
func (l *Lane) rangeAndTruncations(shard uint64) (start, visible record.Offset, truncations uint64, ok bool) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[shard]
	if s == nil {
		return 0, 0, 0, false
	}
	return s.start, l.idx.visibleEnd(s), s.truncations, true
}

// errTruncatedDuringRead ends a Read whose shard was truncated, or fell back to the last sync, since it began. What it was about
// to read is no damage; the next Read sees the shard as it is then.
var errTruncatedDuringRead = errors.New("wal: the shard's end went back")

// Read returns batches from the reader's offset on, as many as fit lim and at least one record when there is one, and
// moves the offset past them. At the visible end it returns none and does not wait. The batches live until the next
// call. It blocks for the disk.
//
// Errors: *TrimmedError below the start, *CorruptionError for records that do not read back (Seek to its To to go on),
// ErrUnknownShard, or the failed read.
func (r *Reader) Read(lim ReadLimits) ([]Batch, error) {
	if lim.Bytes <= 0 {
		lim.Bytes = 1 << 20
	}
	if lim.Records <= 0 {
		lim.Records = 10000
	}
	r.window = readWindow
	if lim.Records <= shortReadRecords {
		r.window = shortWindow
	}
	r.buf, r.found = r.buf[:0], r.found[:0]
	start, end, truncations, ok := r.l.rangeAndTruncations(r.shard)
	if truncations != r.truncations {
		r.releaseSegment() // the batches ahead may have been taken back
		r.truncations = truncations
	}
	switch {
	case !ok:
		r.releaseSegment()
		return nil, fmt.Errorf("%w: %d", ErrUnknownShard, r.shard)
	case r.next < start:
		r.releaseSegment()
		return nil, &TrimmedError{r.shard, r.next, start}
	}
	if lim.To > 0 {
		end = min(end, lim.To)
	}
	r.sc.windowLen = 0 // groups may have been written since the window was read
	from := r.next
	err := r.collect(end, lim)
	if len(r.found) == 0 && err != nil {
		r.releaseSegment()
		if err == errTruncatedDuringRead {
			return nil, nil
		}
		if d, ok := err.(*CorruptionError); ok && d.Segment != "" {
			r.l.recordCorruptRange(MissingRange{Shard: r.shard, From: d.From, To: min(d.To, end)})
		}
		return nil, err
	}
	return r.decodeBatches(from, lim)
}

// collect copies batches to r.out until the limits are reached. An error after the first batch is met again by the
// next call.
func (r *Reader) collect(end record.Offset, lim ReadLimits) error {
	records, partial, retried := 0, false, false
	for at := r.next; at < end && len(r.buf) < lim.Bytes && records < lim.Records; {
		if r.seg == nil || at >= r.extentEnd {
			if err := r.locate(at); err != nil {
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
			// Retention may have changed where things stand since the position was taken. The index has the last word,
			// once: damage is met again.
			retried = true
			continue
		}
		truncated := r.header.truncatesShard(r.shard)
		for i := range r.header.dir {
			e := &r.header.dir[i]
			size := int(e.size)
			if e.shard != r.shard || !e.kind.hasOffsets() || at < e.base || at >= e.end() {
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
						Position: r.pos, Reason: "checksum of a batch does not match"}
					r.seg.corrupt.Store(true)
					r.releaseSegment()
					return err
				}
				hi := min(to, r.extentEnd, end)
				r.found = append(r.found, foundBatch{len(r.buf), size, at, hi})
				r.buf = append(r.buf, body...)
				records += int(hi - at)
				at = hi
				partial = hi == end && hi < to
			}
			b = b[size:]
		}
		r.pos += r.header.diskLen()
	}
	if partial {
		r.releaseSegment() // the rest of the last group is asked for later, and the group is behind
	}
	return nil
}

// truncatesShard says whether the group holds a truncation of the shard.
func (h *groupHeader) truncatesShard(shard uint64) bool {
	for i := range h.dir {
		if e := &h.dir[i]; e.kind == kindTruncate && e.shard == shard {
			return true
		}
	}
	return false
}

// endAfterTruncation is the end of directory entry i as far as no truncation behind it in the same group takes it back.
func (h *groupHeader) endAfterTruncation(i int) record.Offset {
	end := h.dir[i].end()
	for k := range h.dir[i+1:] {
		if e := &h.dir[i+1+k]; e.kind == kindTruncate && e.shard == h.dir[i].shard {
			end = min(end, e.base)
		}
	}
	return end
}

// locate finds where at stands and holds the segment.
func (r *Reader) locate(at record.Offset) error {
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
	if s.truncations != r.truncations {
		x.mu.RUnlock()
		return errTruncatedDuringRead
	}
	e, ok := s.findExtent(at)
	if !ok {
		from, to := s.holeAt(at)
		x.mu.RUnlock()
		return &CorruptionError{Shard: r.shard, From: max(from, at), To: to, Reason: "see the damage reported at start"}
	}
	seg, limit := e.seg, e.to
	entry, inMemory := findIndexEntry(e.entries, at)
	seg.acquire()
	x.mu.RUnlock()
	if !inMemory {
		var err error
		if entry, err = r.l.sealedIndexEntry(seg, r.shard, at); err != nil {
			seg.release()
			return err
		}
	}
	r.seg, r.extentEnd, r.pos = seg, limit, int64(entry.block)*blockSize
	if n := int(min(r.window, alignUp(seg.size/8))); len(r.sc.window) < n {
		r.sc.window = make([]byte, n)
	}
	// What the window holds from before may have been written since. Up to limit everything is there now.
	r.sc.f, r.sc.header, r.sc.windowLen, r.sc.end = seg.file, &seg.segmentHeader, 0, seg.size-blockSize
	r.prefetchedTo = r.pos + readAhead // a short read needs no more than what the system reads by itself
	r.sc.afterRead = r.prefetch
	return nil
}

// prefetch has the system read on when less than half of what it was asked for is left.
func (r *Reader) prefetch(pos int64) {
	if pos+readAhead/2 < r.prefetchedTo || r.prefetchedTo >= r.sc.end || r.prefetching.Swap(true) {
		return
	}
	file, from, n := r.seg.file, max(pos, r.prefetchedTo), int64(readAhead)
	r.prefetchedTo = from + n
	go func() {
		defer r.prefetching.Store(false)
		// It is advice: what it cannot do, the read does.
		_ = file.withFile(func(f File) error {
			if fd, ok := f.Fd(); ok {
				return unix.Fadvise(fd, from, n, unix.FADV_WILLNEED)
			}
			return nil
		})
	}()
}

// readGroup parses the group at r.pos and returns its body, unchecked. The offset at is what is looked for.
func (r *Reader) readGroup(at record.Offset) ([]byte, error) {
	corruption := func(reason string) error {
		return &CorruptionError{Shard: r.shard, From: at, To: r.offsetAfterCorruption(at), Segment: r.seg.name, Position: r.pos, Reason: reason}
	}
	b, err := r.sc.readBytes(r.pos, blockSize)
	if err != nil {
		return nil, fmt.Errorf("wal: read %s at byte %d: %w", r.seg.name, r.pos, err)
	}
	headLen, bodyLen, perr := peekGroupHeader(b)
	if perr != nil {
		return nil, corruption("no group header")
	}
	total := headLen + int(bodyLen)
	if b, err = r.sc.readBytes(r.pos, total); err != nil {
		return nil, fmt.Errorf("wal: read %s at byte %d: %w", r.seg.name, r.pos, err)
	}
	if len(b) < total || parseGroupHeader(b, &r.header) != nil || r.header.epoch != r.seg.epoch || r.header.salt != r.seg.salt {
		return nil, corruption("checksum of a group header does not match")
	}
	return b[headLen:], nil
}

// offsetAfterCorruption returns the first offset after at that a sparse index entry leads to, past the damage at r.pos.
func (r *Reader) offsetAfterCorruption(at record.Offset) record.Offset {
	to := r.extentEnd
	consider := func(entries []indexEntry) {
		for _, e := range entries {
			if e.offset > at && int64(e.block)*blockSize > r.pos {
				to = min(to, e.offset)
				return
			}
		}
	}
	x := r.l.idx
	x.mu.RLock()
	if s := x.shards[r.shard]; s != nil {
		if e, ok := s.findExtent(at); ok {
			consider(e.entries)
		}
	}
	x.mu.RUnlock()
	if ix := r.seg.cachedIndex.Load(); ix != nil {
		for _, run := range ix.runs[r.shard] {
			if run.from <= at && at < run.to {
				consider(run.index)
			}
		}
	}
	return max(to, at+1)
}

// decodeBatches parses what was found and clips it to the limits.
func (r *Reader) decodeBatches(at record.Offset, lim ReadLimits) ([]Batch, error) {
	r.batches = r.batches[:0]
	bytes, records := 0, 0
	for _, f := range r.found {
		var b Batch
		err := parseBatch(r.buf[f.from:f.from+f.size], &b)
		if err == nil {
			err = b.clip(f.lo, f.hi)
		}
		full := false
		if err == nil {
			full, err = b.limitTo(lim.Bytes-bytes, lim.Records-records, len(r.batches) == 0)
		}
		if err != nil {
			if len(r.batches) > 0 {
				r.releaseSegment() // the next call meets it first
				break
			}
			d := &CorruptionError{Shard: r.shard, From: f.lo, To: f.hi, Position: r.pos, Reason: "the batch does not parse"}
			if r.seg != nil {
				d.Segment = r.seg.name
			}
			r.releaseSegment()
			return nil, d
		}
		b.moved = false // where it stands is the lane's affair
		if b.Count == 0 {
			r.next = at
			r.releaseSegment()
			break
		}
		r.batches = append(r.batches, b)
		bytes += len(b.Records)
		records += int(b.Count)
		at = b.End()
		r.next = at
		if full {
			r.releaseSegment() // the position may be past the rest of this batch
			break
		}
	}
	return r.batches, nil
}

// limitTo cuts b to at most the given bytes and records; with first, at least one record stays. full says that something
// was cut off.
func (b *Batch) limitTo(bytes, records int, first bool) (full bool, err error) {
	if len(b.Records) <= bytes && int(b.Count) <= records {
		return false, nil
	}
	used, n := 0, 0
	for n < int(b.Count) {
		size, err := recordSize(b.Records[used:])
		if err != nil {
			return false, err
		}
		if (used+size > bytes || n+1 > records) && !(first && n == 0) {
			break
		}
		used += size
		n++
	}
	full = n < int(b.Count)
	b.Records, b.Count = b.Records[:used], uint32(n)
	return full, nil
}
