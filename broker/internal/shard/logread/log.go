package logread

import (
	"errors"
	"fmt"
	"sort"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txnindex"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A Source is the shard that a Log belongs to. It must be comparable. The methods of fanout.Log run on the
// shard's loop, and any goroutine may call the others.
type Source interface {
	fanout.Log
	// Name returns the shard's name for error messages.
	Name() string
	// WAL returns the lane that stores the shard, or nil for an in-memory shard.
	WAL() *wal.Lane
	// FirstOffset returns the offset at which the shard's records began.
	FirstOffset() record.Offset
	// NextOffset returns the offset of the next record of a log that ends at end. It exceeds end while the shard has
	// yet to write a gap, in which readers may already wait.
	NextOffset(end record.Offset) record.Offset
	// RemovalErr returns fanout.ErrDeleted if the stream was deleted, model.ErrNotLeader if the shard has moved,
	// and otherwise nil. In the first two cases the lane may delete the log at any time, which then looks empty.
	// A read must therefore call this method after it has consulted the lane.
	RemovalErr() error
	// RequestRepair starts the repair of corruption. It returns false if no other replica can have the records.
	RequestRepair() bool
	// Transactions returns the current view of the shard's transactions, or nil if it has never had any.
	Transactions() *txnindex.View
	// ProbeRing calls fanout.Ring.ProbeTimestamps for an in-memory shard. It runs on the shard's loop.
	ProbeRing(*record.TimestampProbe)
}

// A Log reads the local replica of a shard's records or of its changelog. It is an immutable value that any
// goroutine may use. The methods that block must not be called on an event loop.
type Log struct {
	Source
	Scheduler *Scheduler
	Tenant    *quota.Tenant
	ID        uint64 // the log's ID in the lane; see model.StorageID
	// IsChangelog is true if the log holds changes, so that a trim is no remedy for its corruption.
	IsChangelog bool
	History     *HistoryCache // nil for a changelog and for an in-memory shard
}

// Changelog returns the changelog of the shard. A cache is its own changelog. That of a stream has other offsets
// than its Source, so it supports only cursors and ReadRecord.
func (log Log) Changelog() Log {
	if !log.IsChangelog {
		log.ID |= model.ChangelogIDBit
		log.IsChangelog = true
		log.History = nil
	}
	return log
}

// Name returns the log's name for error messages.
func (log Log) Name() string {
	if log.ID&model.ChangelogIDBit != 0 {
		return "groups and keys of " + log.Source.Name()
	}
	return log.Source.Name()
}

// Contents returns the lane's summary of a durable shard, without accessing the disk. A shard that has not been
// written yet is empty at its first offset, which the lane learns only with the first write. End is the high watermark,
// whereas RecordCount counts only the records that native readers can see. Bytes omits the records below RemoteEnd.
func (log Log) Contents() wal.ShardContents {
	c := log.WAL().ContentsOffCore(log.ID)
	if view := log.transactions(); view != nil {
		unreadable := uint64(c.End-c.Start) - view.CountVisible(c.Start, view.StableEnd(c.End))
		c.RecordCount -= min(unreadable, c.RecordCount)
	}
	if log.History != nil && c.Start > 0 {
		log.addHistory(&c)
	}
	first := log.FirstOffset()
	c.Start = max(c.Start, first)
	c.End = max(c.End, first)
	return c
}

// ReadError converts the lane's error for a read into the error for the caller. RemovalErr takes precedence.
// Corruption that another replica or the object store may repair becomes a retryable error. Other corruption is recorded
// and stays a *wal.CorruptionError, which callers treat as permanent loss. Other errors, such as a *wal.TrimmedError, are
// returned unchanged.
func (log Log) ReadError(err error) error {
	if removed := log.RemovalErr(); removed != nil {
		return removed
	}
	found, ok := errors.AsType[*wal.CorruptionError](err)
	if !ok {
		return err
	}
	if found.Reason != lostBeforeUpload && log.RequestRepair() {
		return fmt.Errorf(
			"%s: offsets [%d, %d) are corrupt on this broker and are being repaired from another replica; retry",
			log.Name(), found.From, found.To)
	}
	found.NoTrim = log.IsChangelog
	log.Scheduler.corruptions.add(log.WAL(), found, log.Name())
	if found.Reason != lostBeforeUpload && log.hasUploaded(found.From) {
		return fmt.Errorf("%s: offsets [%d, %d) are corrupt on this broker, and will be read from the object store once "+
			"tiering has dropped their local copy; retry", log.Name(), found.From, found.To)
	}
	return found
}

// trimmedToCursorError converts a *wal.TrimmedError of a read at from into the error that clients get.
func trimmedToCursorError(from record.Offset, err error) error {
	if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
		return &fanout.CursorError{Reason: record.CursorTooOld, Requested: from, Available: trimmed.Start}
	}
	return err
}

// ReadRecord returns a copy of the committed record at the given offset of a changelog. The caller must have a
// turn. It blocks on the disk, and its errors are those of ReadError.
func (log Log) ReadRecord(at record.Offset) ([]byte, error) {
	c := Cursor{log: log}
	defer c.ReleaseBudget()
	payload, err := log.WAL().ReadRecordOffCore(log.ID, at, c.reserve)
	if err != nil {
		return nil, log.ReadError(err)
	}
	return payload, nil
}

// OffsetForTime returns the offset of the first committed record appended at or after micros, a Unix time in
// microseconds. ok is false if there is no such record yet. It blocks on a turn and the disk, or on the loop.
// It waits for the object store like Read.
func (log Log) OffsetForTime(micros int64) (offset record.Offset, ok bool, err error) {
	if log.WAL() == nil {
		return log.ringOffsetForTime(micros)
	}
	err = AwaitTier(log.Scheduler.untilClosed, func() error {
		offset, ok, err = log.storedOffsetForTime(micros)
		return err
	})
	return offset, ok, err
}

// storedOffsetForTime makes one attempt of OffsetForTime for a durable shard.
func (log Log) storedOffsetForTime(micros int64) (offset record.Offset, ok bool, err error) {
	release := log.Acquire(Small)
	defer release()
	lane := log.WAL()
	offset, err = lane.OffsetForTimeOffCore(log.ID, micros)
	_, end, _ := lane.RangeOffCore(log.ID)
	if removed := log.RemovalErr(); removed != nil {
		return 0, false, removed
	}
	if errors.Is(err, wal.ErrUnknownShard) {
		return 0, false, nil
	}
	if err != nil {
		return 0, false, err
	}
	// The history is searched afterwards, because records may have moved there meanwhile.
	switch bounds := log.HistoryBounds(); {
	case remoteEnd(bounds) > 0 && offset <= bounds.LiveStart:
		offset, err = log.firstTiered(micros)
		if err != nil {
			return 0, false, err
		}
	case bounds.Exists && !bounds.IsTiered && offset <= bounds.End:
		first, err := log.firstInHistory(micros)
		if err != nil {
			return 0, false, err
		}
		offset = first.Offset
	}
	if log.transactions() != nil {
		offset, ok = log.firstVisible(offset)
		return offset, ok, nil
	}
	return offset, offset < end, nil
}

// ringOffsetForTime implements OffsetForTime for an in-memory shard.
func (log Log) ringOffsetForTime(micros int64) (offset record.Offset, ok bool, err error) {
	err = log.Scheduler.runOnLoop(func() {
		start, end := log.Bounds()
		offset = start + record.Offset(sort.Search(int(end-start), func(i int) bool {
			frames := log.ReadFrames(nil, start+record.Offset(i), 1, 0)
			defer fanout.ReleaseAll(frames)
			return len(frames) > 0 && frames[0].AppendMicros >= micros
		}))
		ok = offset < end
	})
	return offset, ok, err
}
