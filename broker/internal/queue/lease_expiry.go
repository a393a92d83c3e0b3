package queue

import "felix/core"

// This file expires the leases of consumer groups. A poll leases each record until a deadline. If the
// consumer neither settles the record nor extends the lease by then, the record is redelivered or,
// after its last attempt, dead-lettered. One timer per shard fires at the earliest deadline.

// expireLeases expires the leases and retry delays that are due, admits the delayed records that are due,
// dead-letters the records that have no attempts left, and gives the other records to waiting polls. It is
// the callback of store.expiryTimer, and also retries the groups' background work.
func (gs *consumerGroups) expireLeases(l *core.Loop) {
	if !gs.store.isActive() {
		return
	}
	now, next := gs.store.nowMicros(l), int64(0)
	isFirstRun := !gs.initialExpiryDone
	gs.initialExpiryDone = true
	if isFirstRun && gs.store.shard.HistoryEnd() > 0 { // An earlier leader may have compacted the shard.
		gs.store.shard.Durable().ReadAhead().Invalidate()
		gs.sweeper.start(l)
	}
	for _, g := range gs.store.Groups() {
		if isFirstRun {
			g.RestartLeases(now)
		}
		if at := g.ExpireLeases(now); at != 0 && (next == 0 || at < next) {
			next = at
		}
		if g.HasWaitingRecords() {
			gs.admitter.admitRecords(l, g) // Records that are due count as lag even if no consumer polls.
		}
	}
	gs.retention.skipTrimmed(l)
	gs.deadLetters.startRound(l)
	gs.dispatcher.expireOffers() // a consumer that has not claimed its offer by now may have left
	gs.dispatcher.serveAllPolls(l)
	if next != 0 {
		gs.store.scheduleExpiry(l, max(next, now+leaseCheckInterval.Microseconds()))
	}
}
