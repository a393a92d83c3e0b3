package logread

import (
	"errors"
	"math"
	"slices"

	"felix/broker/internal/base/model"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// fetchStepBytes limits one read of the log for a fetch, so that its buffer is small enough to be pooled.
const fetchStepBytes = 1 << 20

// HasRecords reports whether the last Fetch.CollectOffCore has provided records or removed offsets for ReadOffCore.
func (p *FetchPart) HasRecords() bool { return len(p.frames) > 0 || p.NeedsDiskRead() }

// NeedsDiskRead reports whether the part's records are no longer in memory.
func (p *FetchPart) NeedsDiskRead() bool { return p.logEnd != 0 }

// SizeBound returns limits for the bytes and the number of the records that ReadOffCore can provide. For records
// on disk, the bytes are their approximate stored size, up to MaxBytes. The history counts with its decoded size.
func (p *FetchPart) SizeBound() (bytes, records int) {
	if p.NeedsDiskRead() {
		return p.logBytes, p.logRecords
	}
	for _, frame := range p.frames {
		bytes += frame.Size()
		records += int(frame.RecordCount)
	}
	return bytes, records
}

// ExceedsSizeBound reports whether the last ReadOffCore has decompressed a batch, which SizeBound does not foresee,
// and has left records unread.
func (p *FetchPart) ExceedsSizeBound() bool { return p.exceedsSizeBound }

// measureLogBytes sets p.logBytes and p.logRecords without accessing the disk, and returns p.logBytes. The result is 0
// only if compaction by key has removed all the records.
func (p *FetchPart) measureLogBytes() int {
	log := p.Source.Log()
	bytes := int64(max(log.WAL().RangeBytesOffCore(log.ID, p.From, p.logEnd, p.MaxBytes), 1))
	records := int64(p.logEnd - p.From)
	maxBytes := int64(max(p.MaxBytes, 1))
	// The start is read afterwards, because the lane omits the records that have just moved into the history.
	liveStart, _, _ := log.WAL().RangeOffCore(log.ID)
	switch d := log.peekDirectory(); {
	case p.From >= liveStart:
	case d == nil || d.End < liveStart:
		bytes = maxBytes // the size is unknown until the read has loaded the directory
	default:
		records = int64(max(p.logEnd, liveStart) - liveStart)
		if i := d.Find(p.From); i < len(d.Chunks) {
			size := d.SizeFrom(d.Chunks[i].From)
			bytes += size.DecodedBytes
			records += size.Records
		}
	}
	if records == 0 {
		bytes = 0
	}
	p.logBytes = int(min(bytes, maxBytes))
	p.logRecords = int(min(records, math.MaxInt32))
	return p.logBytes
}

// ReadOffCore passes the part's records to take, in order, starting at From. take returns the
// number of records that it has used and whether it wants more, and must not retain the batch. If NeedsDiskRead is
// true, ReadOffCore blocks on the disk and provides about maxBytes, but at least one record. It provides no records
// if retention has deleted them since they were collected. keepCompressed may be nil; see Cursor.KeepCompressed.
//
// It omits only the offsets that compaction by key has removed. If no record follows such offsets, the last batch has a
// Count of 0, and its Base is the offset after them. Batch.Codec is set only for records of the history.
// Markers and aborted records are included, and no offset is omitted after a transactional batch.
//
// The error is fanout.ErrDeleted, model.ErrNotLeader, a *wal.CorruptionError or a read error. take has then not been
// called.
func (p *FetchPart) ReadOffCore(
	maxBytes int, keepCompressed func(body []byte) bool, take func(Batch) (records int, wantsMore bool),
) error {
	p.exceedsSizeBound = false
	p.readRecords = 0
	if p.NeedsDiskRead() {
		return p.readLog(maxBytes, keepCompressed, take)
	}
	c := OpenFrames(p.frames, p.From, math.MaxUint64)
	p.offer(&c, take)
	return nil
}

// CountDelivery adds the records of the last ReadOffCore to the shard's traffic. It is a separate step because a caller
// may discard a response and read the records again. Any goroutine may call it.
func (p *FetchPart) CountDelivery() { p.Source.Fetches().RecordCount.Add(uint64(p.readRecords)) }

// offer passes the cursor's batches to take. It returns the offset of the first record that take has not used, and the
// bytes that take has seen.
func (p *FetchPart) offer(c *Cursor, take func(Batch) (int, bool)) (next record.Offset, bytes int, wantsMore bool) {
	records := 0
	for b := range c.Batches {
		var taken int
		b.Codec = c.chunkCodec
		taken, wantsMore = take(b)
		records += taken
		next = b.Base + record.Offset(taken)
		bytes += len(b.Records) + len(b.Compressed)
		if !wantsMore {
			break
		}
	}
	p.readRecords += records
	return next, bytes, wantsMore
}

// readLog implements ReadOffCore for records on disk. The read ends with a whole batch if it can. The next
// fetch then loads nothing again, however many shards are being read, and no reader has to be kept for it. In the
// history, each step loads one chunk, and the read continues until it has maxBytes.
func (p *FetchPart) readLog(maxBytes int, keepCompressed func([]byte) bool, take func(Batch) (int, bool)) error {
	log := p.Source.Log()
	release := log.Acquire(ClassFor(uint64(p.logRecords), Bulk))
	defer release()
	c := log.open(p.From, true)
	defer c.Close()
	c.KeepCompressed = keepCompressed
	c.showsTransactions = true
	c.skipsReadAhead = p.skipsReadAhead
	limits := wal.ReadLimits{Records: math.MaxInt32, To: p.logEnd, WholeBatches: true}
	next := p.From
	var isInHistory, hasExpanded, hasTransactions bool
	for {
		limits.Bytes = min(max(maxBytes, 1), fetchStepBytes)
		if err := c.Load(limits); err != nil {
			if next == p.From {
				return p.logError(err)
			}
			break // the next fetch reports an error that follows some records
		}
		if hasTransactions && c.hasReadHistory {
			// Compaction has overtaken the read. A client that missed an abort marker would discard the producer's
			// later transactions in the same response.
			break
		}
		if c.view != nil && !hasTransactions {
			hasTransactions = slices.ContainsFunc(c.loaded, func(b wal.Batch) bool { return b.IsTransactional })
		}
		if len(c.loaded) == 0 {
			take(Batch{Base: c.Offset()})
			return nil
		}
		unused, bytes, wantsMore := p.offer(&c, take)
		next = unused
		hasExpanded = hasExpanded || c.decodedBytes > 0 && c.chunks == nil
		maxBytes -= bytes
		isInHistory = c.chunks != nil && c.loaded[0].Base < log.HistoryBounds().LiveStart
		endsBlock := c.block != nil && next == c.block.To
		hasSpace := maxBytes >= fetchStepBytes || (isInHistory || endsBlock) && maxBytes > 0
		if !wantsMore || !hasSpace || next >= p.logEnd {
			break
		}
	}
	p.exceedsSizeBound = hasExpanded && next < p.logEnd
	c.Seek(next)
	if isInHistory && next < p.logEnd || c.reader.HasBufferedRecords() {
		c.Suspend()
	}
	return nil
}

// logError returns the result of ReadOffCore for a read of the log that has failed before its first record.
func (p *FetchPart) logError(err error) error {
	if errors.Is(err, model.ErrTierUnavailable) {
		return nil // the next fetch waits for the records
	}
	if !p.Source.ServedLocally() && !errors.Is(err, fanout.ErrDeleted) {
		return model.ErrNotLeader
	}
	if _, isTrimmed := errors.AsType[*wal.TrimmedError](err); isTrimmed {
		return nil // the next fetch gets a CursorError from a confirmed leader
	}
	return err
}
