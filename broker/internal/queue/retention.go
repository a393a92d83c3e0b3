package queue

import (
	"math"
	"strings"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// retention settles the records that a shard has lost to trimming or corruption, and tells the shard which records
// its groups have finished with.
type retention struct {
	store   *store
	watches *groupWatches

	trimmedUpTo record.Offset // all groups have skipped the trimmed records below this offset
}

// skipTrimmed marks the unsettled records that retention has trimmed as lost, in all groups.
func (rt *retention) skipTrimmed(l *core.Loop) {
	start := rt.store.startOffset()
	if start == rt.trimmedUpTo {
		return
	}
	isComplete := true
	for _, g := range rt.store.Groups() {
		if !rt.skipTrimmedOf(l, g) {
			isComplete = false
		}
	}
	if isComplete {
		rt.trimmedUpTo = start
	}
}

// catchUp is like skipTrimmed, but only for g.
func (rt *retention) catchUp(l *core.Loop, g *queuestate.Group) {
	if rt.trimmedUpTo != rt.store.startOffset() {
		rt.skipTrimmedOf(l, g)
	}
}

// reset makes the next call of skipTrimmed check all groups.
func (rt *retention) reset() { rt.trimmedUpTo = 0 }

// skipTrimmedOf marks the trimmed records of g as lost, and reports whether none is left. An ordered group keeps a
// leased record until its lease ends, because its successor would otherwise be delivered while a consumer is still
// processing it.
func (rt *retention) skipTrimmedOf(l *core.Loop, g *queuestate.Group) (isComplete bool) {
	defer rt.watches.notifyLoss(l, g)
	trim := g.PlanTrim(rt.store.startOffset(), rt.store.isOrdered(g))
	if trim.Changes() == 0 {
		return !trim.HasKeptLeases
	}
	bytes := trim.Changes()*(groupChangeBytes+len(g.Name)) + rt.store.dropBytes(g.Name)
	if rt.store.changelog.ReserveForBackgroundWork(l, bytes, true) != model.Pending {
		rt.store.scheduleExpiryIn(l, groupRetryInterval)
		return false
	}
	rt.store.countLost(g, trim.LostRecords)
	g.WriteTrim(trim, rt.store.changeWriter(l))
	rt.store.scheduleExpiryIn(l, 0) // The lost records may have held back others.
	return !trim.HasKeptLeases
}

// skipLost settles the unsettled records of g in [from, to) and counts them as lost. Records that
// have a copy in the changelog are included only if copied is true.
func (rt *retention) skipLost(l *core.Loop, g *queuestate.Group, from, to record.Offset, copied bool) {
	rt.store.countLost(g, g.CountLost(from, to, copied))
	rt.store.appendChange(l, g, g.AppendMarkLost(rt.store.changeBuffer(), from, to, copied))
	g.DropDeferred(from, to, rt.store.changeWriter(l))
	rt.watches.notifyLoss(l, g)
	if rt.store.scansLog(g) {
		rt.store.scheduleExpiryIn(l, 0) // the lost records may have blocked their keys
	}
}

// skipLostClaims settles the records of r.Claims and counts them as lost.
func (rt *retention) skipLostClaims(l *core.Loop, g *queuestate.Group, r *Member) {
	for _, run := range r.Claims {
		if run.ChangelogCopyOffset != 0 && copyWasMoved(g, run.From, run.ChangelogCopyOffset) {
			continue // the record is redelivered when its lease expires
		}
		if rt.store.isOrdered(g) {
			// A corrupt range can include records that other consumers are still processing.
			run.To = g.NextLeaseOfOtherDelivery(run.From, run.To, r.DeliveryID)
		}
		run.To = g.NextPinned(run.From, run.To)
		rt.skipLost(l, g, run.From, run.To, run.ChangelogCopyOffset != 0)
	}
}

// settledOffset returns the offset below which all groups in Retention.SettledGroups have settled every
// record. It is 0 if there are no such groups or any of them does not exist.
func (rt *retention) settledOffset() record.Offset {
	names := rt.store.shard.Stream().Settings().Retention.SettledGroups
	if names == "" || rt.store.changelog.FormatErr() != nil {
		return 0
	}
	least := record.Offset(math.MaxUint64)
	for name := range strings.SplitSeq(names, ",") {
		o, exists := rt.store.CommittedPosition(name)
		if !exists {
			return 0
		}
		least = min(least, rt.store.skipHidden(o))
	}
	return least
}

// finishedRecordsFrom computes shard.SettlementTracker.FinishedRecordsFrom.
func (rt *retention) finishedRecordsFrom(from record.Offset) (most uint64) {
	for name := range strings.SplitSeq(rt.store.shard.Stream().Settings().Retention.SettledGroups, ",") {
		if g := rt.store.Group(name); g != nil {
			counts := g.Counts()
			unsettled := record.Offset(g.InFlight() + counts.Delayed + counts.KeyBlocked)
			most = max(most, uint64(g.NextOffset-min(g.NextOffset, from+unsettled)))
		}
	}
	return most
}
