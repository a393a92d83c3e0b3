package shard

import (
	"errors"
	"fmt"
	"math"

	"felix/broker/internal/model"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// fetchStepBytes limits one read of the log for a fetch, so that its buffer is small enough to be pooled.
const fetchStepBytes = 1 << 20

// A FetchedBatch is a run of consecutive records that have the same append time.
type FetchedBatch struct {
	Records       []byte // each a 32-bit length and a payload; see record.Next
	HasAttributes bool
	AppendMicros  int64
}

// HasRecords reports whether the last Fetch.CollectOffCore has provided records for ReadOffCore.
func (p *FetchPart) HasRecords() bool { return len(p.frames) > 0 || p.NeedsDiskRead() }

// NeedsDiskRead reports whether the part's records are no longer in memory.
func (p *FetchPart) NeedsDiskRead() bool { return p.logEnd != 0 }

// SizeBound returns limits for the bytes and the number of the records that ReadOffCore can provide. For records
// on disk, the bytes are the approximate size of the whole shard.
func (p *FetchPart) SizeBound() (bytes, records int) {
	if p.NeedsDiskRead() {
		return int(p.Shard.storedContents().Bytes), int(min(p.logEnd-p.From, math.MaxInt32))
	}
	for _, frame := range p.frames {
		bytes += frame.Size()
		records += int(frame.RecordCount)
	}
	return bytes, records
}

// estimateLogBytes estimates the size of the part's records on disk, from the shard's mean record size.
func (p *FetchPart) estimateLogBytes() int {
	stored := p.Shard.storedContents()
	meanBytes := float64(stored.Bytes) / float64(max(stored.RecordCount, 1))
	return max(int(min(meanBytes*float64(p.logEnd-p.From), float64(p.MaxBytes))), 1)
}

// ReadOffCore passes the part's records to take, in order and without a gap, starting at From. take returns the
// number of records that it has used and whether it wants more, and must not retain the batch. If NeedsDiskRead is
// true, ReadOffCore blocks on the disk and provides about maxBytes, but at least one record. It provides no records
// if retention has deleted them since they were collected.
//
// The error is fanout.ErrDeleted, ErrNotLeader, a *wal.CorruptionError or a read error. take has then not been
// called.
func (p *FetchPart) ReadOffCore(maxBytes int, take func(FetchedBatch) (records int, wantsMore bool)) error {
	if p.NeedsDiskRead() {
		return p.readLog(maxBytes, take)
	}
	total := 0
	for _, frame := range p.frames {
		records := frame.Records()
		for o := frame.BaseOffset; o < p.From; o++ {
			_, records = record.Next(records)
		}
		taken, wantsMore := take(FetchedBatch{records, frame.HasAttributes(), frame.AppendMicros})
		total += taken
		if !wantsMore {
			break
		}
	}
	p.Shard.fetchedRecords.Add(uint64(total))
	return nil
}

// readLog implements ReadOffCore for records on disk. The read ends with a whole batch if it can. The next
// fetch then loads nothing again, however many shards are being read, and no reader has to be kept for it.
func (p *FetchPart) readLog(maxBytes int, take func(FetchedBatch) (int, bool)) error {
	s := p.Shard
	release := s.host.readers.acquireOffCore(classFor(uint64(p.logEnd-p.From), bulkRead), s)
	defer release()
	lane := s.log.lane.Log()
	reader := s.host.idleReaders.takeCached(lane, s.log.id, p.From)
	if reader == nil {
		reader = lane.BorrowReaderOffCore(s.log.id, p.From)
	}
	memory := s.newReadReservation()
	defer memory.release()
	limits := wal.ReadLimits{Records: math.MaxInt32, To: p.logEnd, WholeBatches: true, BeforeLoad: memory.reserve}
	next := p.From
	for wantsMore := true; wantsMore; {
		limits.Bytes = min(max(maxBytes, 1), fetchStepBytes)
		batches, err := reader.Read(limits)
		if len(batches) == 0 && next == p.From {
			reader.Recycle()
			return p.logError(err)
		}
		wantsMore = len(batches) > 0 // the next fetch reports an error that follows some records
		for i := 0; i < len(batches) && wantsMore; i++ {
			b := &batches[i]
			_, hasAttributes := b.Extension(wal.ExtAttributes)
			var records int
			records, wantsMore = take(FetchedBatch{b.Records, hasAttributes, b.Time})
			next += record.Offset(records)
			maxBytes -= len(b.Records)
		}
		wantsMore = wantsMore && maxBytes >= fetchStepBytes && next < p.logEnd
	}
	s.fetchedRecords.Add(uint64(next - p.From))
	reader.Seek(next)
	if reader.HasBufferedRecords() {
		s.host.idleReaders.putOffCore(lane, s.log.id, reader)
	} else {
		reader.Recycle()
	}
	return nil
}

// logError returns the result of ReadOffCore for a read of the log that has returned no records. err may be nil.
func (p *FetchPart) logError(err error) error {
	s := p.Shard
	_, isTrimmed := errors.AsType[*wal.TrimmedError](err)
	switch {
	case s.stream.Deleted():
		return fanout.ErrDeleted
	case !s.ServedLocally():
		return model.ErrNotLeader
	case isTrimmed:
		return nil // the next fetch gets a CursorError from a confirmed leader
	case err == nil:
		return fmt.Errorf("read lane %d: %s has no record at offset %d, although its committed end is %d",
			s.log.lane.ID(), s.stream.ShardName(s.index), p.From, p.End)
	}
	return s.readError(p.From, err)
}
