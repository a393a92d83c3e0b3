package queue

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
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
	// maxUncommittedDeferrals limits the undo records of a shard. At the limit its scans wait for a commit.
	maxUncommittedDeferrals = 1 << 16
	// clockCheckInterval is the longest sleep before a delivery time. It bounds the time after which a
	// step of the wall clock is noticed.
	clockCheckInterval = time.Second
)

// An admitter decides which of a shard's scanned and deferred records become available to polls.
type admitter struct {
	store     *store
	retention *retention
	scanner   *scanner
	handovers *handoverTable
}

// admitRecords makes the records of g available whose time and turn have come. It returns g, or the group
// that it has created in place of g. If it cannot finish, it ensures that the waiting polls are served later.
// isDiskFull reports that it cannot finish before the disk has more space.
func (ad *admitter) admitRecords(l *core.Loop, g *queuestate.Group) (_ *queuestate.Group, isDiskFull bool) {
	ad.retention.catchUp(l, g) // The lease of a trimmed record may have ended.
	mustScan := ad.store.scansLog(g) && g.NextOffset < ad.store.endOffset()
	if ad.isFullOfRetries(g) {
		ad.deferRetries(l, g)
	}
	if !mustScan && !g.HasWaitingRecords() {
		return g, false
	}
	if ad.store.Group(g.Name) == nil {
		if o := ad.store.reserveForAdmission(l, g, 0); o != model.Pending {
			return g, o == model.DiskFull
		}
		ad.store.appendChange(l, g, g.AppendSeek(nil, g.NextOffset))
		g = ad.store.Group(g.Name)
	}
	capacity := ad.admissionCapacity(l, g)
	if capacity <= 0 {
		return g, false // a later poll or settlement continues
	}
	a := queuestate.Admission{
		NowMicros: ad.store.shard.Host().DeliveryClockMicros(l), RetryOffsetMicros: ad.retryOffsetMicros(l),
		MaxAdmitted: capacity,
	}
	var scan *groupScan
	if mustScan {
		scan = ad.scanner.scanOf(g)
		a.Scanned, a.ScannedTo = scan.next(l, g)
	}
	counts := g.Counts()
	records := len(a.Scanned) + min(capacity, counts.Delayed+counts.KeyBlocked)
	if o := ad.store.reserveForAdmission(l, g, records); o != model.Pending {
		return g, o == model.DiskFull
	}
	if ad.scanner.bypassesAdmission(g) {
		ad.skipToFirstScanned(l, g, &a)
	}
	a.MaxDeferred = ad.deferralCapacity(counts, len(a.Scanned))
	a.MaxKeyBlocked = ad.store.limits().MaxKeyBacklog - counts.KeyBlocked
	handover := ad.handovers.handoverOf(g)
	if handover != nil {
		a.IsHeld = handover.isHeld
		defer ad.handovers.requestReports(l, g.Name, handover)
	}
	isBacklogFull := g.Admit(&ad.store.service.plan, a, ad.store.changeWriter(l))
	ad.store.shard.UpdateUsage()
	ad.scheduleNextDue(l, g)
	if scan != nil {
		scan.onAdmitted(l, g, isBacklogFull)
	}
	return g, false
}

// skipToFirstScanned advances g to the first scanned record, and removes all scanned records from a.
func (ad *admitter) skipToFirstScanned(l *core.Loop, g *queuestate.Group, a *queuestate.Admission) {
	next := a.ScannedTo
	if len(a.Scanned) > 0 {
		next = a.Scanned[0].Offset
	}
	if next > g.NextOffset {
		ad.store.appendChange(l, g, g.AppendSkipRemoved(ad.store.changeBuffer(), next))
	}
	a.Scanned, a.ScannedTo = nil, 0
}

// admissionCapacity returns how many records g should admit now. The tenant's quota of records in flight applies
// later, when they are delivered.
func (ad *admitter) admissionCapacity(l *core.Loop, g *queuestate.Group) int {
	ready := readyCount(g)
	capacity := min(ad.store.maxInFlight(g)-g.InFlight(), admitAheadRecords-ready)
	if ready > admitAheadRecords/2 || capacity <= 0 {
		return 0
	}
	if !ad.store.shard.Tenant().AllowsState(int64(capacity) * queuestate.EntryBytes) {
		ad.store.scheduleExpiryIn(l, quotaRetryInterval)
		deadLetters, _ := g.DeadLetterTotals()
		return min(capacity, guaranteedEntries-deadLetters-g.InFlight())
	}
	return capacity
}

// retryOffsetMicros returns queuestate.Admission.RetryOffsetMicros.
func (ad *admitter) retryOffsetMicros(l *core.Loop) int64 {
	return ad.store.nowMicros(l) - ad.store.shard.Host().DeliveryClockMicros(l)
}

// scheduleNextDue ensures that expireLeases runs when the next deferred record of g is due.
func (ad *admitter) scheduleNextDue(l *core.Loop, g *queuestate.Group) {
	due, ok := g.NextDueMicros(ad.retryOffsetMicros(l))
	// If a record is already due and others are ready, the next poll continues the admission.
	if wait := due - ad.store.shard.Host().DeliveryClockMicros(l); ok && (wait > 0 || readyCount(g) == 0) {
		wait = min(max(wait, leaseCheckInterval.Microseconds()), clockCheckInterval.Microseconds())
		ad.store.scheduleExpiry(l, ad.store.nowMicros(l)+wait)
	}
}

// deferralCapacity returns how many of the wanted records a group with the given counts may still defer.
func (ad *admitter) deferralCapacity(counts queuestate.Counts, wanted int) int {
	n := min(wanted, ad.store.limits().MaxDeferred-counts.Delayed-counts.KeyBlocked)
	if n <= 0 || !ad.store.shard.Tenant().AllowsState(int64(n)*queuestate.DeferredRecordBytes) {
		return 0
	}
	return n
}

// isFullOfRetries reports whether records in a retry delay keep g from delivering other records. A group
// with a limit of 1 is meant to wait for them.
func (ad *admitter) isFullOfRetries(g *queuestate.Group) bool {
	limit := ad.store.maxInFlight(g)
	return g.InFlight() >= limit && limit > 1 && g.Counts().Retrying > 0
}

// deferRetries frees the places in flight of the records that are in a retry delay.
func (ad *admitter) deferRetries(l *core.Loop, g *queuestate.Group) {
	counts := g.Counts()
	n := ad.deferralCapacity(counts, min(counts.Retrying, maxAdmissionRecords))
	if n > 0 && ad.store.reserveForAdmission(l, g, n) == model.Pending {
		g.DeferRetries(&ad.store.service.plan, n, ad.store.changeWriter(l))
	}
}
