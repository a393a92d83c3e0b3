package queue

import (
	"cmp"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// A settler validates the settlements of consumers, and ends or renews their leases. The leases are in the store.
type settler struct{ store *store }

// validateClaim checks whether r may act on the record at offset o, and returns the record's claim.
// The outcome is Pending if r should be applied, Succeeded if r needs no further action, and
// otherwise the reason for its rejection.
func (se *settler) validateClaim(
	l *core.Loop, g *queuestate.Group, r *Settlement, o record.Offset,
) (queuestate.Claim, model.Outcome) {
	s := se.store.shard
	c, ok := g.Claim(o)
	named := r.attempts != 0 || r.Op == Extend // r refers to a specific delivery
	current := uint32(c.Attempts) == r.attempts &&
		(c.Leased && se.store.nowMicros(l) < c.DeadlineMicros || r.Op == Ack || r.Op == DeadLetter)
	if r.DeliveryID != 0 {
		named, current = o < g.NextOffset, ok && c.DeliveryID == r.DeliveryID
	}
	_, dead := g.DeadLetter(o)
	switch {
	case o < s.Stream().FirstOffset(), r.DeliveryID != 0 && !isDeliveryOfIncarnation(s.Stream(), r.DeliveryID):
		return c, model.StaleClaim // The record belongs to an earlier incarnation of the stream.
	case o >= s.VisibleEnd():
		return c, model.OffsetOutOfRange
	case c.IsAdmitted, !ok && g.IsWaiting(o):
		return c, model.StaleClaim // The record waits for its next delivery, and has no delivery ID.
	case !ok && o < g.NextOffset && (r.DeliveryID == 0 || r.Resent) &&
		(r.Op == Ack && !dead || r.Op == DeadLetter && dead):
		return c, model.Succeeded // already done, probably by an attempt whose response was lost
	case named && !current:
		return c, model.StaleClaim
	case !named && r.Op == Nack && c.Leased && c.Mode != 0:
		// Only a consumer that sends delivery IDs gets a lease with a mode, so this nack refers to
		// an earlier delivery. It must not end the current delivery or consume its attempt.
		return c, model.Succeeded
	case r.isAutomatic && ok && (c.Leased || c.Attempts < g.MaxAttempts() && !r.isExpired):
		return c, model.Succeeded // extended, released or moved by a seek while the shard was reading the record
	case r.DeliveryID == 0 && c.Leased && c.Mode != 0 && se.store.isOrdered(g):
		// The holder of this lease sends delivery IDs, so r refers to an earlier delivery. Applying r would
		// release the next record while the holder is still working.
		return c, model.StaleClaim
	case c.IsPinned && r.Op != Extend && r.Op != StartAttempt:
		return c, model.StaleClaim // Only the marker of its transaction may end the lease.
	case ok:
		return c, model.Pending
	case o >= g.NextOffset:
		return c, model.NotDelivered
	}
	return c, model.Succeeded
}

// statusOf returns the Status of a settlement for which the record at o has the given outcome.
func (se *settler) statusOf(g *queuestate.Group, r *Settlement, o record.Offset, outcome model.Outcome) Status {
	return Status{
		Outcome: outcome, RejectedOffset: o, StaleDelivery: cmp.Or(r.DeliveryID, uint64(r.attempts)),
		NextOffset: g.NextOffset, OldestOffset: se.store.startOffset(), Tail: se.store.shard.VisibleEnd(),
	}
}

// settle applies r to its records and skips the records that fail validation. It sets r.Rejected.
func (se *settler) settle(l *core.Loop, g *queuestate.Group, r *Settlement) {
	r.Rejected = nil
	var run queuestate.RecordRange // records with the same claim, which share one change
	var held queuestate.Claim
	flushRun := func() {
		if run.From != run.To {
			se.settleRun(l, g, r, run, held)
		}
	}
	for o := r.From; o < r.To; o++ {
		c, result := se.validateClaim(l, g, r, o)
		if result != model.Pending {
			if result != model.Succeeded && r.Rejected == nil {
				r.Rejected = new(se.statusOf(g, r, o, result))
			}
			continue
		}
		if o != run.To || c.ChangelogCopyOffset != 0 || c.Attempts != run.Attempts || c.DeliveryID != run.DeliveryID ||
			r.Op != Ack && c != held {
			flushRun()
			run = queuestate.RecordRange{
				From: o, Attempts: c.Attempts,
				ChangelogCopyOffset: c.ChangelogCopyOffset, DeliveryID: c.DeliveryID,
			}
			held = c
		}
		run.To = o + 1
	}
	flushRun()
}

// settleRun applies the operation of r to consecutive records that all have the claim c.
func (se *settler) settleRun(
	l *core.Loop, g *queuestate.Group, r *Settlement, run queuestate.RecordRange, c queuestate.Claim,
) {
	buf := se.store.changeBuffer()
	r.grantedDelay = min(r.Delay, se.store.limits().MaxVisibility)
	if r.DeliveryID != 0 {
		c.Mode |= queuestate.LeaseDefaultBackoff // an expired lease has no mode
	}
	switch r.Op {
	case Ack:
		se.store.countSettled(g, uint64(run.To-run.From))
		se.store.appendChange(l, g, g.AppendSettle(buf, run.From, run.To))
	case Nack:
		r.grantedDelay = se.failAttempt(l, g, run, cmp.Or(r.grantedDelay, g.RetryDelay(run.Attempts, c.Mode)))
	case ReleasePrefetched:
		se.releasePrefetched(l, g, run)
	case StartAttempt:
		if c.Mode&queuestate.LeaseUnstarted != 0 {
			c.Mode &^= queuestate.LeaseUnstarted
			se.store.appendWithoutSync(l, g, g.AppendLease(buf, []queuestate.RecordRange{run}, c))
		}
	case Extend:
		due := se.store.nowMicros(l) + r.grantedDelay.Microseconds()
		if r.DeliveryID != 0 && c.Leased {
			due = max(due, c.DeadlineMicros) // a periodic renewal must not shorten a longer lease
		}
		c.DeadlineMicros = due
		c.LeaseMillis = se.store.restartableLeaseMillis(g, time.Duration(due-se.store.nowMicros(l))*time.Microsecond)
		c.MemberID = cmp.Or(r.MemberID, c.MemberID)
		se.store.scheduleExpiry(l, due)
		se.store.appendChange(l, g, g.AppendLease(buf, []queuestate.RecordRange{run}, c))
	}
}

// failAttempt ends an attempt as failed. The records are redelivered after delay, or dead-lettered
// immediately if it was their last attempt. It returns the delay that applies.
func (se *settler) failAttempt(
	l *core.Loop, g *queuestate.Group, run queuestate.RecordRange, delay time.Duration,
) time.Duration {
	g.Outcomes.Failed += uint64(run.To - run.From)
	due := int64(0)
	switch {
	case run.Attempts >= g.MaxAttempts():
		delay = 0
		se.store.scheduleExpiryIn(l, 0)
	case delay > 0:
		due = se.store.nowMicros(l) + delay.Microseconds()
		se.store.scheduleExpiry(l, due)
	}
	se.store.appendChange(l, g, g.AppendRelease(se.store.changeBuffer(), run, due))
	return delay
}

// releasePrefetched makes prefetched records that the application never received available
// immediately. Their delivery does not count as an attempt.
func (se *settler) releasePrefetched(l *core.Loop, g *queuestate.Group, run queuestate.RecordRange) {
	run.Attempts = max(run.Attempts, 1) - 1
	run.DeliveryID = 0
	se.store.appendChange(l, g, g.AppendRelease(se.store.changeBuffer(), run, 0))
	g.Redeliveries().MarkUnseen(run.From, run.To)
}

// settleAll applies the settlements of r in order. Adjacent acks share one change if none of them is rejected.
func (se *settler) settleAll(l *core.Loop, g *queuestate.Group, r *SettleBatch) {
	for all := r.Settlements; len(all) > 0; {
		n := countAdjacentAcks(all)
		if n > 1 && isCurrentDelivery(g, all[0].DeliveryID, all[0].From, all[n-1].To) {
			merged := all[0]
			merged.To = all[n-1].To
			se.settle(l, g, &merged)
			all = all[n:]
			continue
		}
		for i := range all[:n] {
			se.settle(l, g, &all[i])
		}
		all = all[n:]
	}
}

// isCurrentDelivery reports whether every record in [from, to) is unsettled, is not pinned, and was last
// delivered by the given delivery.
func isCurrentDelivery(g *queuestate.Group, delivery uint64, from, to record.Offset) bool {
	for o := from; o < to; o++ {
		c, ok := g.Claim(o)
		if !ok || c.IsPinned || c.DeliveryID != delivery {
			return false
		}
	}
	return true
}

// countAdjacentAcks returns the number of leading settlements that acknowledge adjacent ranges of
// the same delivery. The result is at least 1.
func countAdjacentAcks(all []Settlement) int {
	n := 1
	for ; n < len(all) && all[0].Op == Ack; n++ {
		if s := &all[n]; s.Op != Ack || s.DeliveryID != all[0].DeliveryID || s.From != all[n-1].To {
			break
		}
	}
	return n
}

// returnClaims releases the records of r.Claims that still have the lease of their delivery.
func (se *settler) returnClaims(l *core.Loop, g *queuestate.Group, r *Member) {
	for _, run := range r.Claims {
		for o := run.From; o < run.To; o++ {
			c, ok := g.Claim(o)
			isSameDelivery := c.Attempts == run.Attempts && (r.DeliveryID == 0 || c.DeliveryID == r.DeliveryID)
			if ok && c.Leased && !c.IsPinned && isSameDelivery {
				se.store.appendChange(l, g, g.AppendReleaseWithoutAttempt(se.store.changeBuffer(), o, 0))
			}
		}
	}
}

// endMemberLeases ends the unstarted leases of r.MemberID, and for Leave also its started
// leases. It handles MaxPollRecords records and submits a follow-up request for the rest.
func (se *settler) endMemberLeases(l *core.Loop, g *queuestate.Group, r *Member) {
	held := g.LeasedBy(nil, r.MemberID, true, MaxPollRecords)
	left := MaxPollRecords
	for _, run := range held {
		se.releasePrefetched(l, g, run)
		left -= int(run.To - run.From)
	}
	if r.Op == Leave {
		held = g.LeasedBy(held[:0], r.MemberID, false, left)
		for _, run := range held {
			se.failAttempt(l, g, run, g.RetryDelay(run.Attempts, queuestate.LeaseDefaultBackoff))
			left -= int(run.To - run.From)
		}
	}
	if left == 0 {
		more := &Member{Header: Header{Group: r.Group}, Op: r.Op, MemberID: r.MemberID}
		l.Send(l.ID(), core.Func(func(l *core.Loop) { Submit(l, se.store.shard, more) }))
	}
}
