package shard

import (
	"errors"
	"sync/atomic"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// walShard returns the number under which a lane keeps a shard: stream ids are never used again, and a stream has at
// most MaxShards.
func walShard(stream uint64, index uint32) uint64 { return stream*MaxShards + uint64(index) }

// A shardLog is the log of a durable shard. It is owned by the shard's loop; lane and id never change.
type shardLog struct {
	lane *Lane
	id   uint64 // of the shard in the lane

	start   record.Offset // oldest offset kept
	durable record.Offset // what the lane has completed
	pending appendQueue   // in the lane and not completed, in the order of their answers

	reads []*archiveRead // on their way; at most one per subscription

	failed    bool // a completion had an error: what is not durable never will be in this life
	blocked   bool // in lane.blocked
	completed bool // in lane.completed
	placed    bool // has a place in lane.slots
	place     uint32

	producers keptFold

	ahead readAhead
	first atomic.Pointer[Record] // offset and time of the oldest record, for logContents
}

// block notes that the lane refused an append of s as busy.
func (log *shardLog) block(l *core.Loop, s *Shard) {
	log.blocked = true
	log.lane.blocked = append(log.lane.blocked, s)
	s.host.retryLater(l)
}

// applyDurable appends a to the lane and to the ring. It returns false, with nothing changed, when the lane is busy.
func (s *Shard) applyDurable(l *core.Loop, a *Append) (done bool) {
	log := s.log
	hl := log.lane
	a.then = Appended
	if err := s.startLog(); err != nil {
		return s.refuse(l, a, err)
	}
	records, attributed := s.host.storedRecords(a)
	numbered := a.Idempotent && a.Commit == nil // other numbers are in the ledger
	if a.Idempotent && !numbered {
		if next, done := s.answerCommit(l, a); !next {
			return done
		}
	}
	if numbered {
		o := s.producers.judge(a, records)
		if o == Duplicate && a.end() > s.committed {
			if log.failed {
				a.finish(l, OutcomeUnknown)
				return true
			}
			a.then = Duplicate
			log.pending.push(a)
			return true
		}
		if o != Appended {
			s.tell(l, a, o)
			return true
		}
		if err := log.producers.mark(); err != nil {
			return s.refuse(l, a, err)
		}
	}
	if a.Commit.mismatch(s.appended) {
		a.Base, a.then = s.appended, OffsetMismatch
		switch {
		case s.appended <= s.committed:
			s.tell(l, a, OffsetMismatch)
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
		if numbered {
			s.producers.remember(a, records)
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
	b := &hl.batch
	*b = wal.Batch{Kind: wal.KindRecords, Shard: log.id, Base: s.appended, Count: a.Count, Time: s.host.micros(l),
		Records: records}
	if numbered {
		b.Producer, b.Sequence = a.ProducerID, a.Sequence
	}
	b.Extensions = hl.extensions(a, attributed)
	var err error
	if a.Commit != nil && (a.Commit.Changes != nil || a.Idempotent) {
		err = s.appendCommit(l, a, b)
	} else {
		_, err = hl.Log().Append(b, s.stream.settings.Load().FsyncMode, hl.token(s, tokenAppend))
	}
	b.Records = nil
	if err != nil {
		return s.refuse(l, a, err)
	}
	a.Base = s.ring.Append(records, a.Count, b.Time, a.Publisher, attributed)
	s.appended = s.ring.Tail()
	hl.bytes += uint64(len(records)+len(b.Extensions)) + batchOverhead
	s.markDirty(l)
	if numbered {
		s.producers.remember(a, records)
		log.producers.changed()
	}
	log.pending.push(a)
	return true
}

// tell answers an append that changes nothing. A refusal holds only if no later leader knows more.
func (s *Shard) tell(l *core.Loop, a *Append, o Outcome) {
	if o == Duplicate {
		a.finish(l, o)
		return
	}
	a.at, a.then = s, o
	s.confirm(l, s.term(), a)
}

// OnConfirmed implements confirmer.
func (a *Append) OnConfirmed(l *core.Loop, ok bool) {
	if ok {
		a.finish(l, a.then)
	} else {
		a.at.log.lane.detour(l, detour{shard: a.at, append: a})
	}
}

// extensions encodes what the log keeps with a's records. It is valid until the next call.
func (hl *Lane) extensions(a *Append, attributed bool) []byte {
	hl.encoded = hl.encoded[:0]
	if a.Key != nil {
		hl.encoded = wal.AppendExtension(hl.encoded, wal.ExtKey, a.Key)
	}
	if a.Publisher != "" {
		hl.encoded = wal.AppendExtension(hl.encoded, wal.ExtPublisher, a.Publisher)
	}
	if attributed {
		hl.encoded = wal.AppendExtension(hl.encoded, wal.ExtAttributes, "")
	}
	return hl.encoded
}

// batchOverhead is about what a batch takes in a lane besides its records.
const batchOverhead = 80

// refuse answers an append that the lane rejected. It returns false when the append is to be retried.
func (s *Shard) refuse(l *core.Loop, a *Append, err error) (done bool) {
	if errors.Is(err, wal.ErrBusy) {
		return false
	}
	a.finish(l, refusalOf(err))
	return true
}

// refusalOf returns what a lane's refusal means.
func refusalOf(err error) Outcome {
	switch {
	case errors.Is(err, wal.ErrBusy):
		return Overloaded
	case errors.Is(err, wal.ErrDiskFull):
		return DiskFull
	case errors.Is(err, wal.ErrTooLarge):
		return TooLarge
	case errors.Is(err, errKeysFull):
		return KeysFull
	}
	return StorageFailed
}

// complete answers appends that the lane has completed. Their records are delivered at the end of the pass.
func (s *Shard) complete(l *core.Loop) {
	log := s.log
	s.committed = max(s.committed, s.commitMark())
	if s.gone {
		return
	}
	s.markDirty(l)
	for a := log.pending.first; a != nil && (s.mayAck(a.end()) || log.failed); a = log.pending.first {
		log.pending.pop()
		switch {
		case !s.mayAck(a.end()):
			a.finish(l, OutcomeUnknown)
		default:
			a.finish(l, a.then)
		}
	}
}

// close ends the log of a deleted stream. Appends that wait for the disk end with StreamGone.
func (log *shardLog) close(l *core.Loop, s *Shard) {
	for log.pending.n > 0 {
		log.pending.pop().finish(l, StreamGone)
	}
	log.producers.catchUp()
	if log.lane.role > leading {
		return // the leader deletes it
	}
	log.lane.deletes = append(log.lane.deletes, s)
	log.lane.delete(l)
	s.host.commitLater(l)
}

// commitLater makes a pass in which Work commits what was appended outside of a shard's own work.
func (h *Host) commitLater(l *core.Loop) { l.WakeOffCore() }

// setStart moves the oldest offset kept up to start, as far as records have been delivered. With an error, such as
// wal.ErrBusy, nothing has changed.
func (s *Shard) setStart(l *core.Loop, start record.Offset, mode wal.Mode) error {
	log := s.log
	start = min(start, s.delivered)
	if s.gone || start <= log.start {
		return nil
	}
	if !s.Here() {
		return ErrAway
	}
	if !log.producers.keep(start) {
		return wal.ErrBusy
	}
	if err := log.lane.Log().SetStart(log.id, start, mode, log.lane.token(s, tokenOther)); err != nil {
		return err
	}
	log.start = start
	if s.groups != nil {
		s.groups.trimmed(l)
	}
	s.host.commitLater(l)
	return nil
}
