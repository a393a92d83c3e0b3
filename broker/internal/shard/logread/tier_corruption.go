package logread

import (
	"felix/wal"
	"felix/wal/record"
)

// This file directs readers to the object store if the local copy of an uploaded record is corrupt. Tiering usually
// drops such a copy soon, but not if it is disabled or the cluster does not own the bucket.

// An offsetRange is the range [from, to).
type offsetRange struct{ from, to record.Offset }

func (r offsetRange) contains(offset record.Offset) bool { return r.from <= offset && offset < r.to }

// corruptCopies returns the smallest range with all uploaded records that reads have found corrupt in the live log.
func (log Log) corruptCopies() offsetRange {
	if log.History != nil {
		if r := log.History.corruptCopies.Load(); r != nil {
			return *r
		}
	}
	return offsetRange{}
}

// CorruptCopiesEnd returns the offset from which on no record of the live log is read from the object store. It is
// usually 0. It does not block.
func (log Log) CorruptCopiesEnd() record.Offset { return log.corruptCopies().to }

// replaceCorruptCopy reports whether the object store, and no other replica, has the first corrupt record of a read at
// from. It then records the corruption, and extends corruptCopies.
func (log Log) replaceCorruptCopy(found *wal.CorruptionError, from record.Offset) bool {
	from = max(from, found.From)
	if !log.hasUploaded(from) || log.RequestRepair() {
		return false
	}
	log.Scheduler.corruptions.add(log.WAL(), found, log.Name())
	r := offsetRange{from, max(from+1, min(found.To, log.HistoryBounds().End))}
	for {
		known := log.History.corruptCopies.Load()
		if known != nil && known.to > log.HistoryBounds().LiveStart {
			r = offsetRange{min(r.from, known.from), max(r.to, known.to)}
		}
		if log.History.corruptCopies.CompareAndSwap(known, &r) {
			return true
		}
	}
}
