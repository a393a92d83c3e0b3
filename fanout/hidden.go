package fanout

import "felix/wal/record"

// A TransactionalArchive is an Archive that may have hidden offsets, which are the markers and the aborted records of
// transactions. Its frames report them as removed offsets. Bounds and Committed end before the first open transaction.
type TransactionalArchive interface {
	Archive
	// HighWatermark returns the highest valid start offset. It exceeds Committed while a transaction is open.
	HighWatermark() record.Offset
	// CountHidden returns an upper bound of the number of hidden offsets in [from, to), even if they were trimmed.
	CountHidden(from, to record.Offset) uint64
	// SkipHidden returns the first offset at or after from that is not known to be hidden. ReadArchive accepts from
	// if that offset is retained.
	SkipHidden(from record.Offset) record.Offset
}

// hasLostRecords reports whether a reader at from has missed records of a log that begins at start.
func (t *Topic) hasLostRecords(from, start record.Offset) bool {
	if from >= start {
		return false
	}
	archive, ok := t.log.(TransactionalArchive)
	return !ok || archive.SkipHidden(from) < start
}

// isInFuture reports whether from is beyond all acknowledged records. tail is the end of the readable records.
func (t *Topic) isInFuture(from, tail record.Offset) bool {
	if archive, ok := t.log.(TransactionalArchive); ok {
		tail = archive.HighWatermark()
	}
	return from > tail
}

func (t *Topic) countHidden(from, to record.Offset) uint64 {
	if archive, ok := t.log.(TransactionalArchive); ok {
		return archive.CountHidden(from, to)
	}
	return 0
}

// dropUpTo advances s to the given offset, and counts the offsets that are not hidden as dropped records.
func (t *Topic) dropUpTo(s *Subscription, to record.Offset) {
	hidden := t.countHidden(s.loadNextOffset(), to)
	s.removedOffsets += hidden
	s.nextOffset.Add(hidden)
	t.coreState.Counters.EventsDropped.Add(s.skipTo(to))
}
