package shard

import (
	"cmp"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// Log returns the reader of the shard's local replica. Any goroutine may call it.
func (s *Shard) Log() logread.Log {
	log := logread.Log{
		Source: readSource{s}, Scheduler: s.host.reads, Tenant: s.tenant,
		IsChangelog: s.stream.Config.Kind == model.KindCache,
	}
	if s.log != nil {
		log.ID = s.log.id
	}
	if s.log != nil && !log.IsChangelog {
		log.History = &s.log.history
	}
	return log
}

// FetchSource returns the shard as the source of a logread.FetchPart. Any goroutine may call it.
func (s *Shard) FetchSource() logread.FetchSource { return readSource{s} }

// ReadAhead returns the page cache for the shard's consumer groups. Any goroutine may call it.
func (log *DurableLog) ReadAhead() *logread.ReadAhead { return &log.readAhead }

// Reads returns the scheduler of the host's disk reads. Any goroutine may call it.
func (h *Host) Reads() *logread.Scheduler { return h.reads }

// A readSource adapts a Shard to the interfaces through which packages fanout and logread read it.
type readSource struct{ *Shard }

// fanout.Topic detects these interfaces at run time.
var (
	_ fanout.TransactionalArchive = readSource{}
	_ fanout.ShedListener         = readSource{}
)

func (s readSource) Name() string               { return s.stream.ShardName(s.index) }
func (s readSource) FirstOffset() record.Offset { return s.stream.FirstOffset() }
func (s readSource) RequestRepair() bool        { return s.log.lane.RequestRepair() }
func (s readSource) Fetches() *logread.Fetches  { return &s.fetches }

func (s readSource) NextOffset(end record.Offset) record.Offset { return s.stream.nextOffset(end) }

// HighWatermark implements fanout.TransactionalArchive. It includes a gap that the shard has yet to commit.
func (s readSource) HighWatermark() record.Offset { return s.NextOffset(s.committed) }

func (s readSource) WAL() *wal.Lane {
	if s.log == nil {
		return nil
	}
	return s.log.lane.Log()
}

func (s readSource) RemovalErr() error {
	switch {
	case s.stream.Deleted():
		return fanout.ErrDeleted
	case s.Move.successor.Load() != nil:
		return model.ErrNotLeader
	}
	return nil
}

// Bounds takes the start from the log on a follower, whose own value may stem from a trim that it proposed as the
// leader and that was never committed.
func (s readSource) Bounds() (start, end record.Offset) {
	start, end = s.Shard.Bounds()
	if s.log != nil && s.log.hasFollowerReaders {
		start = min(max(s.Log().HistoryBounds().Start, s.FirstOffset()), end)
	}
	return start, end
}

func (s readSource) Watermarks() (stable, committed, appended record.Offset, err error) {
	return s.VisibleEnd(), s.committed, s.NextOffset(s.appended), cmp.Or(s.UnavailableErr(), s.Transactions().Err())
}

// notifyUnstable reports the records from the previous high watermark on to the fetches, if an open transaction
// prevents their delivery.
func (log *DurableLog) notifyUnstable(previous record.Offset) {
	s := log.shard
	if s.fetches.HasWaiters() && max(previous, s.VisibleEnd()) < s.committed {
		s.fetches.NotifyUnstable(s.estimateBytes(previous, s.committed))
	}
}

// ConfirmLeader also asks the quorum for an in-memory shard, unlike Shard.CheckLeadership, because the next leader
// of such a shard has different offsets.
func (s readSource) ConfirmLeader(l *core.Loop) <-chan bool {
	var confirmation lane.LeadershipChan
	if ln := s.Lane(); ln != nil && ln.Role() > lane.Bootstrapping {
		confirmation = make(lane.LeadershipChan, 1)
		ln.CheckLeadership(l, ln.Term(), confirmation)
	}
	return confirmation
}

// RequestRepair triggers the repair of the corruption that a read has found. It returns false if no other replica
// can have the records. Any goroutine may call it.
func (ln *Lane) RequestRepair() bool {
	peers := ln.host.peersOffCore.Load()
	if peers == nil || ln.IsUnrecoverable() {
		return false
	}
	(*peers).NotifyChanged()
	return true
}

// ReadFrames implements fanout.Log. For a durable shard, it returns no frames for records that are
// not in the ring; ReadArchive reads them.
func (s readSource) ReadFrames(dst []*fanout.Frame, from record.Offset, maxFrames, maxBytes int) []*fanout.Frame {
	if s.log != nil {
		s.log.tail.onRead(from)
		return s.ring.ReadFramesTo(dst, from, s.delivered, maxFrames, maxBytes)
	}
	if from >= s.ring.SealedEnd() {
		s.ring.Seal()
	}
	return s.ring.ReadFrames(dst, from, maxFrames, maxBytes)
}

// ReadArchive implements fanout.Archive. It reads committed records that are no longer in the ring
// from the log, off the loop, and passes them to done on the loop.
func (s readSource) ReadArchive(
	l *core.Loop, from record.Offset, format fanout.Format, maxFrames, maxBytes int,
	done func(*core.Loop, []*fanout.Frame, error),
) {
	if s.log == nil {
		panic(fmt.Sprintf("BUG: shard: log read at offset %d of an in-memory shard that starts at %d",
			from, s.ring.Start()))
	}
	if s.log.hasFollowerReaders {
		finish := done
		done = func(l *core.Loop, frames []*fanout.Frame, err error) {
			if err != nil {
				err = model.ErrNotLeader // The leader may still have the records.
			}
			finish(l, frames, err)
		}
	}
	s.log.replays.Read(s.Log(), from, s.delivered, format, maxFrames, maxBytes, done)
}

// Committed implements fanout.Archive.
func (s readSource) Committed() record.Offset { return s.VisibleEnd() }

// CountHidden implements fanout.TransactionalArchive.
func (s readSource) CountHidden(from, to record.Offset) uint64 {
	return s.Transactions().CountHidden(from, to)
}

// SkipHidden implements fanout.TransactionalArchive.
func (s readSource) SkipHidden(from record.Offset) record.Offset {
	return s.Transactions().SkipHidden(from)
}

// OnQueueShed implements fanout.ShedListener. The hit raises a problem that names the tenant.
func (s readSource) OnQueueShed() { s.tenant.RecordHit(quota.Memory) }
