package queue

import (
	"math"
	"strings"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/wal/record"
)

// skipTrimmed marks the unsettled records that retention has trimmed as lost, in all groups.
func (gs *consumerGroups) skipTrimmed(l *core.Loop) {
	start := gs.startOffset()
	if start == gs.trimmedUpTo {
		return
	}
	isComplete := true
	for _, g := range gs.Groups() {
		if !gs.skipTrimmedOf(l, g) {
			isComplete = false
		}
	}
	if isComplete {
		gs.trimmedUpTo = start
	}
}

// skipTrimmedOf marks the trimmed records of g as lost, and reports whether none is left. An ordered group keeps a
// leased record until its lease ends, because its successor would otherwise be delivered while a consumer is still
// processing it.
func (gs *consumerGroups) skipTrimmedOf(l *core.Loop, g *queuestate.Group) (isComplete bool) {
	defer gs.notifyLoss(l, g)
	trim := g.PlanTrim(gs.startOffset(), gs.isOrdered(g))
	if trim.Changes() == 0 {
		return !trim.HasKeptLeases
	}
	bytes := trim.Changes()*(groupChangeBytes+len(g.Name)) + gs.dropBytes(g.Name)
	if gs.changelog.ReserveForBackgroundWork(l, bytes, true) != model.Pending {
		gs.scheduleExpiry(l, gs.nowMicros(l)+groupRetryInterval.Microseconds())
		return false
	}
	gs.service.counters.Lost.Add(trim.LostRecords)
	g.WriteTrim(trim, gs.changeWriter(l))
	gs.scheduleExpiry(l, gs.nowMicros(l)) // The lost records may have held back others.
	return !trim.HasKeptLeases
}

// skipLost settles the unsettled records of g in [from, to) and counts them as lost. Records that
// have a copy in the changelog are included only if copied is true.
func (gs *consumerGroups) skipLost(l *core.Loop, g *queuestate.Group, from, to record.Offset, copied bool) {
	gs.service.counters.Lost.Add(g.CountLost(from, to, copied))
	gs.appendChange(l, g, g.AppendMarkLost(gs.service.changeBuf[:0], from, to, copied))
	g.DropDeferred(from, to, gs.changeWriter(l))
	gs.notifyLoss(l, g)
	if gs.scansLog(g) {
		gs.scheduleExpiry(l, gs.nowMicros(l)) // the lost records may have blocked their keys
	}
}

// SettledOffset implements shard.Attachment. All groups in Retention.SettledGroups have settled every record
// below the result. It is 0 if there are no such groups or any of them does not exist.
func (gs *consumerGroups) SettledOffset() record.Offset {
	names := gs.shard.Stream().Settings().Retention.SettledGroups
	if names == "" || gs.changelog.FormatErr() != nil {
		return 0
	}
	least := record.Offset(math.MaxUint64)
	for name := range strings.SplitSeq(names, ",") {
		o, exists := gs.CommittedPosition(name)
		if !exists {
			return 0
		}
		least = min(least, gs.skipHidden(o))
	}
	return least
}

var _ shard.SettlementTracker = (*consumerGroups)(nil) // the shard detects this interface at run time

// FinishedRecordsFrom implements shard.SettlementTracker.
func (gs *consumerGroups) FinishedRecordsFrom(from record.Offset) (most uint64) {
	for name := range strings.SplitSeq(gs.shard.Stream().Settings().Retention.SettledGroups, ",") {
		if g := gs.Group(name); g != nil {
			counts := g.Counts()
			unsettled := record.Offset(g.InFlight() + counts.Delayed + counts.KeyBlocked)
			most = max(most, uint64(g.NextOffset-min(g.NextOffset, from+unsettled)))
		}
	}
	return most
}

// maxAdmittedRetries limits the expired retries that one check of the retention moves into a group's records in flight.
// It is about the number of dead letters that a shard creates between two checks.
const maxAdmittedRetries = 1024

var _ shard.RetrySaver = (*consumerGroups)(nil) // the shard detects this interface at run time

// SaveRetries implements shard.RetrySaver. It turns the retries into dead letters, except while they are leased.
func (gs *consumerGroups) SaveRetries(l *core.Loop, from, to record.Offset) record.Offset {
	if !gs.isActive() || gs.changelog.FormatErr() != nil {
		return to
	}
	first := to
	for _, g := range gs.Groups() {
		retry := g.FirstRetry(from, to)
		if retry == to {
			continue
		}
		first = min(first, retry)
		n := maxAdmittedRetries - len(g.AppendIdleRetries(nil, from, to, maxAdmittedRetries))
		if n = min(n, g.Counts().Delayed); n > 0 && gs.reserveForAdmission(l, g, n) == model.Pending {
			g.AdmitRetries(&gs.service.plan, retry, to, n, gs.changeWriter(l))
			gs.shard.UpdateUsage()
		}
	}
	if first < to {
		gs.expiredFrom, gs.expiredTo = first, to
		gs.scheduleExpiry(l, gs.nowMicros(l))
	}
	if gs.deadLettersInProgress > 0 { // Their copies may be uncommitted.
		first = min(first, max(from, gs.firstDeadLetterInProgress))
	}
	return first
}
