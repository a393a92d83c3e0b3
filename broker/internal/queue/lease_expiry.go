package queue

import (
	"time"

	"felix/core"
)

// This file expires the leases of consumer groups. A poll leases each record until a deadline. If the
// consumer neither settles the record nor extends the lease by then, the record is redelivered or,
// after its last attempt, dead-lettered. One timer per shard fires at the earliest deadline.

// expireLeases expires the leases and retry delays that are due, admits the delayed records that are due,
// dead-letters the records that have no attempts left, and gives the other records to waiting polls. It is
// the callback of expiryTimer, and also retries the groups' background work.
func (gs *consumerGroups) expireLeases(l *core.Loop) {
	if !gs.isActive() {
		return
	}
	now, next := gs.nowMicros(l), int64(0)
	isFirstRun := !gs.initialExpiryDone
	gs.initialExpiryDone = true
	if isFirstRun && gs.shard.HistoryEnd() > 0 { // An earlier leader may have compacted the shard.
		gs.shard.ReadAhead().Invalidate()
		gs.startSweep(l)
	}
	for _, g := range gs.Groups() {
		if isFirstRun {
			g.RestartLeases(now)
		}
		if at := g.ExpireLeases(now); at != 0 && (next == 0 || at < next) {
			next = at
		}
		if g.HasWaitingRecords() {
			gs.admitRecords(l, g) // Records that are due count as lag even if no consumer polls.
		}
	}
	gs.skipTrimmed(l)
	gs.deadLetterExhaustedRecords(l)
	clear(gs.offeredRecordCounts) // a consumer that has not claimed its offer by now may have left
	gs.serveAllPolls(l)
	if next != 0 {
		gs.scheduleExpiry(l, max(next, now+leaseCheckInterval.Microseconds()))
	}
}

// scheduleExpiry ensures that expireLeases runs no later than at, a time on the changelog's
// deadlineClock. It does nothing if at is 0.
func (gs *consumerGroups) scheduleExpiry(l *core.Loop, at int64) {
	if at == 0 || gs.expiryTimer.Armed() && gs.timerDueMicros <= at {
		return
	}
	gs.timerDueMicros = at
	l.Arm(&gs.expiryTimer, time.Duration(at-gs.nowMicros(l))*time.Microsecond, gs.onTimer)
}
