package logread

import (
	"errors"
	"math"

	"felix/broker/internal/model"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// fetchStepBytes limits one read of the log for a fetch, so that its buffer is small enough to be pooled.
const fetchStepBytes = 1 << 20

// HasRecords reports whether the last Fetch.CollectOffCore has provided records for ReadOffCore.
func (p *FetchPart) HasRecords() bool { return len(p.frames) > 0 || p.NeedsDiskRead() }

// NeedsDiskRead reports whether the part's records are no longer in memory.
func (p *FetchPart) NeedsDiskRead() bool { return p.logEnd != 0 }

// SizeBound returns limits for the bytes and the number of the records that ReadOffCore can provide. For records
// on disk, the bytes are their approximate stored size, up to MaxBytes.
func (p *FetchPart) SizeBound() (bytes, records int) {
	if p.NeedsDiskRead() {
		return p.logBytes, int(min(p.logEnd-p.From, math.MaxInt32))
	}
	for _, frame := range p.frames {
		bytes += frame.Size()
		records += int(frame.RecordCount)
	}
	return bytes, records
}

// measureLogBytes sets and returns p.logBytes.
func (p *FetchPart) measureLogBytes() int {
	log := p.Source.Log()
	p.logBytes = max(log.WAL().RangeBytesOffCore(log.ID, p.From, p.logEnd, p.MaxBytes), 1)
	return p.logBytes
}

// ReadOffCore passes the part's records to take, in order and without a gap, starting at From. take returns the
// number of records that it has used and whether it wants more, and must not retain the batch. If NeedsDiskRead is
// true, ReadOffCore blocks on the disk and provides about maxBytes, but at least one record. It provides no records
// if retention has deleted them since they were collected. keepCompressed may be nil; see Cursor.KeepCompressed.
//
// The error is fanout.ErrDeleted, model.ErrNotLeader, a *wal.CorruptionError or a read error. take has then not been
// called.
func (p *FetchPart) ReadOffCore(
	maxBytes int, keepCompressed func(body []byte) bool, take func(Batch) (records int, wantsMore bool),
) error {
	if p.NeedsDiskRead() {
		return p.readLog(maxBytes, keepCompressed, take)
	}
	c := OpenFrames(p.frames, p.From, math.MaxUint64)
	p.offer(&c, take)
	return nil
}

// offer passes the cursor's batches to take. It returns the records that take has used, and the bytes that it has seen.
func (p *FetchPart) offer(c *Cursor, take func(Batch) (int, bool)) (records, bytes int, wantsMore bool) {
	for b := range c.Batches {
		var taken int
		taken, wantsMore = take(b)
		records += taken
		bytes += len(b.Records) + len(b.Compressed)
		if !wantsMore {
			break
		}
	}
	p.Source.Fetches().RecordCount.Add(uint64(records))
	return records, bytes, wantsMore
}

// readLog implements ReadOffCore for records on disk. The read ends with a whole batch if it can. The next
// fetch then loads nothing again, however many shards are being read, and no reader has to be kept for it.
func (p *FetchPart) readLog(maxBytes int, keepCompressed func([]byte) bool, take func(Batch) (int, bool)) error {
	log := p.Source.Log()
	release := log.Acquire(ClassFor(uint64(p.logEnd-p.From), Bulk))
	defer release()
	c := log.open(p.From, true)
	defer c.Close()
	c.KeepCompressed = keepCompressed
	limits := wal.ReadLimits{Records: math.MaxInt32, To: p.logEnd, WholeBatches: true}
	next := p.From
	for {
		limits.Bytes = min(max(maxBytes, 1), fetchStepBytes)
		if err := c.Load(limits); err != nil {
			if next == p.From {
				return p.logError(err)
			}
			break // the next fetch reports an error that follows some records
		}
		records, bytes, wantsMore := p.offer(&c, take)
		next += record.Offset(records)
		maxBytes -= bytes
		if !wantsMore || maxBytes < fetchStepBytes || next >= p.logEnd {
			break
		}
	}
	c.Seek(next)
	if c.reader.HasBufferedRecords() {
		c.Suspend()
	}
	return nil
}

// logError returns the result of ReadOffCore for a read of the log that has failed before its first record.
func (p *FetchPart) logError(err error) error {
	if !p.Source.ServedLocally() && !errors.Is(err, fanout.ErrDeleted) {
		return model.ErrNotLeader
	}
	if _, isTrimmed := errors.AsType[*wal.TrimmedError](err); isTrimmed {
		return nil // the next fetch gets a CursorError from a confirmed leader
	}
	return err
}
