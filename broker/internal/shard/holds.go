package shard

import (
	"slices"

	"felix/broker/internal/base/txn"
	"felix/core"
	"felix/wal/record"
)

// This file measures the disk space that the limits of a shard cannot free for now. Package diskguard limits that
// space.

// A HoldCause is the reason why retention, compaction by key or tiering must keep records. Brokers exchange the values.
type HoldCause string

// The causes of holds.
const (
	HeldByTransaction HoldCause = "transaction" // the records follow the last stable offset
	HeldByMessageIDs  HoldCause = "message_ids" // the message IDs of the deduplication window are restored from them
	HeldByGroups      HoldCause = "unsettled"   // a group has finished the records, but an earlier record is unsettled
	HeldByMove        HoldCause = "move"        // compaction by key waits for a move of the shard
	HeldByCompaction  HoldCause = "compaction"  // see DurableLog.expiresOnlyByAge
)

// A Hold describes records that would leave the disk without its cause. The holds of a shard do not overlap.
type Hold struct {
	Shard *Shard
	Cause HoldCause
	// Bytes is the estimated disk space that the end of the hold would free. QuotaBytes is the part of it that would
	// also stop counting towards the tenant's storage quota.
	Bytes, QuotaBytes int64
	// Transaction is the shard's oldest open transaction, without its Participant. It is set for HeldByTransaction.
	Transaction txn.Open
}

// A SettlementTracker is an Attachment that can have finished records beyond its SettledOffset.
type SettlementTracker interface {
	// FinishedRecordsFrom returns the largest number of records from the given offset on that any of the groups in
	// Retention.SettledGroups has finished. It runs on the shard's loop.
	FinishedRecordsFrom(record.Offset) uint64
}

// An Overrun is a Hold that has exceeded its limit. It is immutable.
type Overrun struct {
	Hold
	// RejectsAppends makes appends fail with model.DiskFull. Markers and repeated batches still succeed.
	RejectsAppends bool
}

// Overrun returns the value of the last SetOverrun, or nil. Any goroutine may call it, and log may be nil.
func (log *DurableLog) Overrun() *Overrun {
	if log == nil {
		return nil
	}
	return log.overrun.Load()
}

// SetOverrun sets the shard's overrun, or ends it if o is nil. Any goroutine may call it.
func (log *DurableLog) SetOverrun(o *Overrun) { log.overrun.Store(o) }

// HoldsOffCore returns the holds of the shards that the host serves. Only that of a transaction can have no bytes. It
// waits for the loop, and the only error is core.ErrClosed.
func (h *Host) HoldsOffCore() (holds []Hold, err error) {
	err = h.RunOffCore(func(l *core.Loop) {
		for _, s := range h.retention.shards {
			if s.log != nil && s.log.mayHaveHolds() {
				holds = s.log.appendHolds(l, holds)
			}
		}
	})
	return holds, err
}

// MayHaveHolds reports whether HoldsOffCore may have a result. It runs on the host's loop.
func (h *Host) MayHaveHolds() bool {
	return slices.ContainsFunc(h.retention.shards, func(s *Shard) bool { return s.log != nil && s.log.mayHaveHolds() })
}

// CheckRetentionOffCore makes the host apply the limits of its shards now instead of within a second. It does not
// block.
func (h *Host) CheckRetentionOffCore() {
	h.EnqueueOffCore(func(l *core.Loop) { l.Arm(&h.retention.timer, 0, h.retention.checkFn) })
}

// mayHaveHolds reports whether any cause of a hold applies to the shard. It does not access the lane's index.
func (log *DurableLog) mayHaveHolds() bool {
	s := log.shard
	if s.UnavailableErr() != nil {
		return false
	}
	if s.IsRetentionPaused() && !s.stream.Tiering().IsEnabled {
		return false // Only uploads continue during the pause, so the end of any other hold would free nothing.
	}
	return s.Transactions().HasOpen() || s.ids.Table != nil || log.expiresOnlyByAge() || s.Move.isRunning() ||
		log.finishedBytes() > 0
}

// finishedBytes estimates the size of the finished records that the retention by settled groups cannot delete.
func (log *DurableLog) finishedBytes() int64 {
	s := log.shard
	tracker, ok := s.Attachments[GroupService].(SettlementTracker)
	if !ok || s.stream.settings.Load().Retention.SettledGroups == "" {
		return 0
	}
	from := max(settledOffset(s), log.startOffset)
	return log.bytesBetween(from, from+record.Offset(tracker.FinishedRecordsFrom(from)))
}

// appendHolds appends the holds of the shard to holds.
func (log *DurableLog) appendHolds(l *core.Loop, holds []Hold) []Hold {
	s := log.shard
	stable := s.VisibleEnd()
	add := func(cause HoldCause, bytes, quotaBytes int64) {
		if bytes > 0 || cause == HeldByTransaction {
			holds = append(holds, Hold{Shard: s, Cause: cause, Bytes: bytes, QuotaBytes: quotaBytes})
		}
	}
	isCompacted, isTiered := s.stream.Compaction().IsEnabled(), s.stream.Tiering().IsEnabled
	deletesSettled := s.stream.settings.Load().Retention.SettledGroups != ""

	var expiredUnstableBytes int64
	if s.Transactions().HasOpen() {
		expiredUnstableBytes = log.expiredBytes(stable)
		freed := expiredUnstableBytes
		if isCompacted || deletesSettled {
			freed = max(freed, log.bytesBetween(stable, s.appended)/uncertainGainDivisor)
		}
		if isTiered {
			add(HeldByTransaction, log.bytesBetween(stable, s.appended), freed)
		} else {
			add(HeldByTransaction, freed, freed)
		}
		holds[len(holds)-1].Transaction = s.transactions.Index().ListOpen(l.Now(), 1)[0]
	}

	if finished := log.finishedBytes(); !isTiered && !isCompacted {
		add(HeldByGroups, finished, finished)
	}

	floor, maxAge := min(s.ids.Table.Floor(), stable), s.Retention().MaxAge
	switch {
	case floor == stable:
	case isTiered:
		add(HeldByMessageIDs, log.bytesBetween(floor, log.historyEnd), 0)
	case isCompacted, 0 < maxAge && maxAge < s.ids.Lifetime():
		freed := log.bytesBetween(floor, stable) / uncertainGainDivisor
		add(HeldByMessageIDs, freed, freed)
	case deletesSettled:
		freed := log.bytesBetween(floor, settledOffset(s))
		add(HeldByMessageIDs, freed, freed)
	}

	switch {
	case log.expiresOnlyByAge():
		freed := max(log.expiredBytes(log.startOffset)-expiredUnstableBytes, 0)
		add(HeldByCompaction, freed, freed)
	case isCompacted && s.Move.isRunning():
		freed := log.bytesBetween(log.historyEnd, floor) / uncertainGainDivisor
		add(HeldByMove, freed, freed)
	}
	return holds
}

// uncertainGainDivisor gives the part of the held records that is assumed to be freed, if the true part depends
// on their keys, their consumers or their age.
const uncertainGainDivisor = 2

// bytesBetween estimates the size of the offsets [from, to) in the live log.
func (log *DurableLog) bytesBetween(from, to record.Offset) int64 {
	return log.lane.Log().EstimateBytesOffCore(log.id, from, to)
}

// expiredBytes estimates the size of the records from the given offset on that exceed the retention's age or size. The
// size is compared again, because a fast publisher can add much within one retentionInterval.
func (log *DurableLog) expiredBytes(from record.Offset) int64 {
	if log.shard.IsRetentionPaused() {
		return 0
	}
	bytes := log.bytesBetween(from, log.expiredEnd)
	if limit := log.shard.Retention().MaxBytes; limit > 0 {
		bytes = max(bytes, log.bytesBetween(from, log.shard.appended)-limit)
	}
	return bytes
}
