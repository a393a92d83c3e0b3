package shard

import (
	"errors"
	"sync/atomic"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// walShardID returns the number under which a lane keeps a shard: stream ids are never used again, and a stream has at
// most MaxShards.
func walShardID(stream uint64, index uint32) uint64 { return stream*MaxShards + uint64(index) }

// A shardLog is the log of a durable shard. It is owned by the shard's loop; lane and id never change.
type shardLog struct {
	lane *Lane
	id   uint64 // of the shard in the lane

	start   record.Offset // oldest offset kept
	durable record.Offset // what the lane has completed
	pending appendQueue   // in the lane and not completed, in the order of their answers

	archiveReads []*archiveRead // on their way; at most one per subscription

	failed         bool // a completion had an error: what is not durable never will be in this life
	blocked        bool // in lane.blocked
	hasCompletions bool // in lane.completed
	hasSlot        bool // has a place in lane.slots
	slot           uint32

	producers snapshotter

	readAhead    readAhead
	oldestRecord atomic.Pointer[Record] // offset and time of the oldest record, for logContents
}

// markBlocked notes that the lane refused an append of s as busy.
func (log *shardLog) markBlocked(l *core.Loop, s *Shard) {
	log.blocked = true
	log.lane.blocked = append(log.lane.blocked, s)
	s.host.scheduleRetry(l)
}

// appendDurable appends a to the lane and to the ring. It returns false, with nothing changed, when the lane is busy.
func (s *Shard) appendDurable(l *core.Loop, a *Append) (done bool) {
	log := s.log
	ln := log.lane
	a.deferredOutcome = Appended
	if err := s.startLog(); err != nil {
		return s.rejectAppend(l, a, err)
	}
	records, attributed := s.host.storedRecords(a)
	fromProducer := a.Idempotent && a.Commit == nil // other numbers are in the ledger
	if a.Idempotent && !fromProducer {
		if next, done := s.checkIdempotentCommit(l, a); !next {
			return done
		}
	}
	if fromProducer {
		o := s.producers.checkSequence(a, records)
		if o == Duplicate && a.endOffset() > s.committed {
			if log.failed {
				a.finish(l, OutcomeUnknown)
				return true
			}
			a.deferredOutcome = Duplicate
			log.pending.push(a)
			return true
		}
		if o != Appended {
			s.finishWithoutAppend(l, a, o)
			return true
		}
		if err := log.producers.writeReplayMark(); err != nil {
			return s.rejectAppend(l, a, err)
		}
	}
	if a.Commit.offsetMismatch(s.appended) {
		a.Base, a.deferredOutcome = s.appended, OffsetMismatch
		switch {
		case s.appended <= s.committed:
			s.finishWithoutAppend(l, a, OffsetMismatch)
		case log.failed:
			a.finish(l, StorageFailed)
		default:
			log.pending.push(a)
		}
		return true
	}
	if a.Count == 0 {
		if log.failed {
			a.finish(l, StorageFailed)
			return true
		}
		a.Base = s.appended
		if fromProducer {
			s.producers.rememberAppend(a, records)
		}
		if log.pending.n > 0 {
			log.pending.push(a) // in its turn
			return true
		}
		a.finish(l, Appended)
		return true
	}
	if s.ring.NeedsSlab(records, a.Count, a.Publisher, attributed) {
		s.flush(l)
	}
	b := &ln.batch
	*b = wal.Batch{Kind: wal.KindRecords, Shard: log.id, Base: s.appended, Count: a.Count, Time: s.host.appendMicros(l),
		Records: records}
	if fromProducer {
		b.Producer, b.Sequence = a.ProducerID, a.Sequence
	}
	b.Extensions = ln.encodeExtensions(a, attributed)
	var err error
	if a.Commit != nil && (a.Commit.Changes != nil || a.Idempotent) {
		err = s.appendCommit(l, a, b)
	} else {
		_, err = ln.Log().Append(b, s.stream.settings.Load().FsyncMode, ln.token(s, tokenAppend))
	}
	b.Records = nil
	if err != nil {
		return s.rejectAppend(l, a, err)
	}
	a.Base = s.ring.Append(records, a.Count, b.Time, a.Publisher, attributed)
	s.appended = s.ring.Tail()
	ln.appendedBytes += uint64(len(records)+len(b.Extensions)) + batchOverheadBytes
	s.markDirty(l)
	if fromProducer {
		s.producers.rememberAppend(a, records)
		log.producers.saveIfDue()
	}
	log.pending.push(a)
	return true
}

// finishWithoutAppend answers an append that changes nothing. A refusal holds only if no later leader knows more.
func (s *Shard) finishWithoutAppend(l *core.Loop, a *Append, o Outcome) {
	if o == Duplicate {
		a.finish(l, o)
		return
	}
	a.heldBy, a.deferredOutcome = s, o
	s.checkLeadership(l, s.term(), a)
}

// OnLeadershipChecked implements confirmer.
func (a *Append) OnLeadershipChecked(l *core.Loop, ok bool) {
	if ok {
		a.finish(l, a.deferredOutcome)
	} else {
		a.heldBy.log.lane.queueOutbound(l, outboundRequest{shard: a.heldBy, append: a})
	}
}

// extensions encodes what the log keeps with a's records. It is valid until the next call.
func (ln *Lane) encodeExtensions(a *Append, attributed bool) []byte {
	ln.extensionsBuf = ln.extensionsBuf[:0]
	if a.Key != nil {
		ln.extensionsBuf = wal.AppendExtension(ln.extensionsBuf, wal.ExtKey, a.Key)
	}
	if a.Publisher != "" {
		ln.extensionsBuf = wal.AppendExtension(ln.extensionsBuf, wal.ExtPublisher, a.Publisher)
	}
	if attributed {
		ln.extensionsBuf = wal.AppendExtension(ln.extensionsBuf, wal.ExtAttributes, "")
	}
	return ln.extensionsBuf
}

// batchOverheadBytes is about what a batch takes in a lane besides its records.
const batchOverheadBytes = 80

// rejectAppend answers an append that the lane rejected. It returns false when the append is to be retried.
func (s *Shard) rejectAppend(l *core.Loop, a *Append, err error) (done bool) {
	if errors.Is(err, wal.ErrBusy) {
		return false
	}
	a.finish(l, outcomeOfLogError(err))
	return true
}

// outcomeOfLogError returns what a lane's refusal means.
func outcomeOfLogError(err error) Outcome {
	switch {
	case errors.Is(err, wal.ErrBusy):
		return Overloaded
	case errors.Is(err, wal.ErrDiskFull):
		return DiskFull
	case errors.Is(err, wal.ErrTooLarge):
		return TooLarge
	case errors.Is(err, errKeyMemoryFull):
		return KeyMemoryFull
	}
	return StorageFailed
}

// processCompletions answers appends that the lane has completed. Their records are delivered at the end of the pass.
func (s *Shard) processCompletions(l *core.Loop) {
	log := s.log
	s.committed = max(s.committed, s.commitOffset())
	if s.deleted {
		return
	}
	s.markDirty(l)
	for a := log.pending.first; a != nil && (s.mayAck(a.endOffset()) || log.failed); a = log.pending.first {
		log.pending.pop()
		switch {
		case !s.mayAck(a.endOffset()):
			a.finish(l, OutcomeUnknown)
		default:
			a.finish(l, a.deferredOutcome)
		}
	}
}

// close ends the log of a deleted stream. Appends that wait for the disk end with StreamDeleted.
func (log *shardLog) close(l *core.Loop, s *Shard) {
	for log.pending.n > 0 {
		log.pending.pop().finish(l, StreamDeleted)
	}
	log.producers.markCurrent()
	if log.lane.role > leading {
		return // the leader deletes it
	}
	log.lane.deletes = append(log.lane.deletes, s)
	log.lane.deleteShards(l)
	s.host.scheduleCommit(l)
}

// scheduleCommit makes a pass in which Work commits what was appended outside of a shard's own work.
func (h *Host) scheduleCommit(l *core.Loop) { l.WakeOffCore() }

// setStart moves the oldest offset kept up to start, as far as records have been delivered. With an error, such as
// wal.ErrBusy, nothing has changed.
func (s *Shard) setStart(l *core.Loop, start record.Offset, mode wal.Mode) error {
	log := s.log
	start = min(start, s.delivered)
	if s.deleted || start <= log.start {
		return nil
	}
	if !s.ServedLocally() {
		return ErrNotLeader
	}
	if !log.producers.saveBeforeTrim(start) {
		return wal.ErrBusy
	}
	if err := log.lane.Log().SetStart(log.id, start, mode, log.lane.token(s, tokenOther)); err != nil {
		return err
	}
	log.start = start
	if s.groups != nil {
		s.groups.skipTrimmed(l)
	}
	s.host.scheduleCommit(l)
	return nil
}
