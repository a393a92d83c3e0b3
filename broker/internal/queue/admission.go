package queue

import (
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal/record"
)

// This file runs the admission of package queuestate for key-ordered groups, delayed records, long retries and
// gaps in the offsets. scan.go supplies the offsets, keys and delivery times. Other groups deliver
// straight from the log.

const (
	// admitAheadRecords is the number of ready records up to which a group admits. It starts when half of
	// them are gone, so that one change admits many records.
	admitAheadRecords = 2 * MaxPollRecords
	// maxAdmissionRecords limits the records that one admission examines, and thereby its duration.
	maxAdmissionRecords = 4096
	// admissionRecordBytes is the maximum size that one record adds to the changes of an admission.
	admissionRecordBytes = 48
	// maxUncommittedDeferrals limits the undo records of a shard. At the limit its scans wait for a commit.
	maxUncommittedDeferrals = 1 << 16
	// clockCheckInterval is the longest sleep before a delivery time. It bounds the time after which a
	// step of the wall clock is noticed.
	clockCheckInterval = time.Second
)

// scansLog reports whether g must examine each record before it may deliver it.
func (gs *consumerGroups) scansLog(g *queuestate.Group) bool {
	return gs.needsAttributes(g) || g.NextOffset < gapsEnd(gs.shard)
}

// gapsEnd returns an offset from which on every offset of s has a record that groups may receive. Below it, compaction
// by key may have removed records, and transactions may have left hidden offsets.
func gapsEnd(s *shard.Shard) record.Offset {
	return max(s.HistoryEnd(), min(s.Transactions().HiddenEnd(), s.VisibleEnd()))
}

// skipHidden returns the end of the stable offsets at from that are known to be hidden, or from if there are none.
func (gs *consumerGroups) skipHidden(from record.Offset) record.Offset {
	return max(from, min(gs.shard.SkipHidden(from), gs.endOffset()))
}

// needsAttributes reports whether the keys or the delivery times of records matter to g.
func (gs *consumerGroups) needsAttributes(g *queuestate.Group) bool {
	return g.Config.Ordering == queuestate.OrderingKey || gs.shard.HasDelays()
}

// bypassesAdmission reports whether g must deliver its next scanned record straight from the log, because only such
// a delivery reports the preceding loss.
func (gs *consumerGroups) bypassesAdmission(g *queuestate.Group) bool {
	return g.LostBeforeNext > 0 && !gs.needsAttributes(g)
}

// deliverableEnd returns the offset up to which polls may take new records of g straight from the log.
func (gs *consumerGroups) deliverableEnd(g *queuestate.Group) record.Offset {
	switch {
	case !gs.scansLog(g):
		return gs.endOffset()
	case gs.bypassesAdmission(g) && gs.scans[g.Name].startsWith(g.NextOffset):
		return g.NextOffset + 1
	}
	return g.NextOffset
}

// admitRecords makes the records of g available whose time and turn have come. It returns g, or the group
// that it has created in place of g. If it cannot finish, it ensures that the waiting polls are served later.
// isDiskFull reports that it cannot finish before the disk has more space.
func (gs *consumerGroups) admitRecords(l *core.Loop, g *queuestate.Group) (_ *queuestate.Group, isDiskFull bool) {
	if gs.trimmedUpTo != gs.startOffset() {
		gs.skipTrimmedOf(l, g) // The lease of a trimmed record may have ended.
	}
	mustScan := gs.scansLog(g) && g.NextOffset < gs.endOffset()
	if gs.isFullOfRetries(g) {
		gs.deferRetries(l, g)
	}
	if !mustScan && !g.HasWaitingRecords() {
		return g, false
	}
	if gs.Group(g.Name) == nil {
		if o := gs.reserveForAdmission(l, g, 0); o != model.Pending {
			return g, o == model.DiskFull
		}
		gs.appendChange(l, g, g.AppendSeek(nil, g.NextOffset))
		g = gs.Group(g.Name)
	}
	capacity := gs.admissionCapacity(l, g)
	if capacity <= 0 {
		return g, false // a later poll or settlement continues
	}
	a := queuestate.Admission{
		NowMicros: gs.shard.Host().DeliveryClockMicros(l), RetryOffsetMicros: gs.retryOffsetMicros(l),
		MaxAdmitted: capacity,
	}
	var scan *groupScan
	if mustScan {
		scan = gs.scanOf(g)
		a.Scanned, a.ScannedTo = scan.next(l, g)
	}
	counts := g.Counts()
	records := len(a.Scanned) + min(capacity, counts.Delayed+counts.KeyBlocked)
	if o := gs.reserveForAdmission(l, g, records); o != model.Pending {
		return g, o == model.DiskFull
	}
	if gs.bypassesAdmission(g) {
		gs.skipToFirstScanned(l, g, &a)
	}
	a.MaxDeferred = gs.deferralCapacity(counts, len(a.Scanned))
	a.MaxKeyBlocked = gs.service.limits.Load().MaxKeyBacklog - counts.KeyBlocked
	handover := gs.handoverOf(g)
	if handover != nil {
		a.IsHeld = handover.isHeld
		defer gs.requestReports(l, g.Name, handover)
	}
	isBacklogFull := g.Admit(&gs.service.plan, a, gs.changeWriter(l))
	gs.shard.UpdateUsage()
	gs.scheduleNextDue(l, g)
	if scan != nil {
		scan.onAdmitted(l, g, isBacklogFull)
	}
	return g, false
}

// skipToFirstScanned advances g to the first scanned record, and removes all scanned records from a.
func (gs *consumerGroups) skipToFirstScanned(l *core.Loop, g *queuestate.Group, a *queuestate.Admission) {
	next := a.ScannedTo
	if len(a.Scanned) > 0 {
		next = a.Scanned[0].Offset
	}
	if next > g.NextOffset {
		gs.appendChange(l, g, g.AppendSkipRemoved(gs.service.changeBuf[:0], next))
	}
	a.Scanned, a.ScannedTo = nil, 0
}

// admissionCapacity returns how many records g should admit now. The tenant's quota of records in flight applies
// later, when they are delivered.
func (gs *consumerGroups) admissionCapacity(l *core.Loop, g *queuestate.Group) int {
	ready := gs.readyCount(g)
	capacity := min(gs.maxInFlight(g)-g.InFlight(), admitAheadRecords-ready)
	if ready > admitAheadRecords/2 || capacity <= 0 {
		return 0
	}
	if !gs.shard.Tenant().AllowsState(int64(capacity) * queuestate.EntryBytes) {
		gs.scheduleExpiry(l, gs.nowMicros(l)+quotaRetryInterval.Microseconds())
		deadLetters, _ := g.DeadLetterTotals()
		return min(capacity, guaranteedEntries-deadLetters-g.InFlight())
	}
	return capacity
}

// readyCount returns the number of records in flight that a poll could receive.
func (gs *consumerGroups) readyCount(g *queuestate.Group) int {
	return g.AvailableCount(g.NextOffset, math.MaxInt, true)
}

// retryOffsetMicros returns queuestate.Admission.RetryOffsetMicros.
func (gs *consumerGroups) retryOffsetMicros(l *core.Loop) int64 {
	return gs.nowMicros(l) - gs.shard.Host().DeliveryClockMicros(l)
}

// scheduleNextDue ensures that expireLeases runs when the next deferred record of g is due.
func (gs *consumerGroups) scheduleNextDue(l *core.Loop, g *queuestate.Group) {
	due, ok := g.NextDueMicros(gs.retryOffsetMicros(l))
	// If a record is already due and others are ready, the next poll continues the admission.
	if wait := due - gs.shard.Host().DeliveryClockMicros(l); ok && (wait > 0 || gs.readyCount(g) == 0) {
		wait = min(max(wait, leaseCheckInterval.Microseconds()), clockCheckInterval.Microseconds())
		gs.scheduleExpiry(l, gs.nowMicros(l)+wait)
	}
}

// deferralCapacity returns how many of the wanted records a group with the given counts may still defer.
func (gs *consumerGroups) deferralCapacity(counts queuestate.Counts, wanted int) int {
	n := min(wanted, gs.service.limits.Load().MaxDeferred-counts.Delayed-counts.KeyBlocked)
	if n <= 0 || !gs.shard.Tenant().AllowsState(int64(n)*queuestate.DeferredRecordBytes) {
		return 0
	}
	return n
}

// isFullOfRetries reports whether records in a retry delay keep g from delivering other records. A group
// with a limit of 1 is meant to wait for them.
func (gs *consumerGroups) isFullOfRetries(g *queuestate.Group) bool {
	limit := gs.maxInFlight(g)
	return g.InFlight() >= limit && limit > 1 && g.Counts().Retrying > 0
}

// deferRetries frees the places in flight of the records that are in a retry delay.
func (gs *consumerGroups) deferRetries(l *core.Loop, g *queuestate.Group) {
	counts := g.Counts()
	n := gs.deferralCapacity(counts, min(counts.Retrying, maxAdmissionRecords))
	if n > 0 && gs.reserveForAdmission(l, g, n) == model.Pending {
		g.DeferRetries(&gs.service.plan, n, gs.changeWriter(l))
	}
}

// reserveForAdmission reserves log space for changes that affect the given number of records. It returns Pending on
// success. Otherwise it schedules another attempt.
func (gs *consumerGroups) reserveForAdmission(l *core.Loop, g *queuestate.Group, records int) model.Outcome {
	// In the worst case every record needs a change of its own.
	bytes := groupChangeBytes + len(g.Name) + records*(admissionRecordBytes+len(g.Name))
	o := gs.changelog.ReserveForBackgroundWork(l, bytes, true)
	if o != model.Pending {
		gs.scheduleExpiry(l, gs.nowMicros(l)+leaseCheckInterval.Microseconds())
	}
	return o
}

// changeWriter returns a function that appends changes of groups. The changes reach the lane in one batch, because
// the changelog is flushed only when space is reserved and at the end of a loop pass.
func (gs *consumerGroups) changeWriter(l *core.Loop) queuestate.WriteFunc {
	return func(partition int, change []byte) {
		gs.changelog.Append(l, changelog.KindGroup, partition, change)
	}
}

// dropAllDeferred deletes all deferred records of g, ahead of a seek or of the group's deletion.
func (gs *consumerGroups) dropAllDeferred(l *core.Loop, g *queuestate.Group) {
	g.DropDeferred(0, math.MaxUint64, gs.changeWriter(l))
}

// dropBytes returns the maximum size of the changes that delete deferred records of the named group.
func (gs *consumerGroups) dropBytes(name string) int {
	if gs == nil {
		return 0
	}
	if g := gs.Group(name); g == nil || !g.HasWaitingRecords() {
		return 0
	}
	return queuestate.Partitions * (groupChangeBytes + len(name))
}
