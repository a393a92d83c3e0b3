package queue

import (
	"cmp"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/core/poison"
	"felix/wal/record"
)

// A SettleOp ends or changes the lease of a record. The numbers are sent between brokers.
type SettleOp uint8

const (
	Ack    SettleOp = 0 // settles the record
	Nack   SettleOp = 1 // redelivers the record after Delay
	Extend SettleOp = 2 // renews the record's lease for Delay from now
	// StartAttempt reports that the application has received a prefetched record, which counts an attempt.
	StartAttempt SettleOp = 3
	// ReleasePrefetched gives back a prefetched record without counting an attempt.
	ReleasePrefetched SettleOp = 4
	// DeadLetter moves the record to the dead letters. It reads the record, so a SettleBatch cannot contain it.
	DeadLetter SettleOp = 5
)

// A Settle is a Request that applies a SettleOp to one record. It holds no memory after it has completed.
type Settle struct {
	Header
	Op     SettleOp
	Offset record.Offset
	// DeliveryID is the PollResult.DeliveryID of the record. The request succeeds until the record is
	// redelivered, and then fails with StaleClaim. If it is zero, Attempts applies instead.
	DeliveryID uint64
	// Attempts identifies a delivery by its attempt number. The request fails with StaleClaim unless it is the
	// record's latest attempt. Nack and Extend also require an unexpired lease. Zero matches any delivery, except
	// for Extend.
	Attempts uint32
	// Resent marks a retry. A resent Ack or DeadLetter with a DeliveryID succeeds if the record is
	// already settled or dead-lettered, because the first try may have done that. Without Resent it
	// fails with StaleClaim. Another consumer may also have finished the record, so the caller may trust
	// such a success only if it arrives during the lease. A relay never sets Resent. If its own lost attempt
	// may have finished the record, it reports LeaderLost, and the caller repeats the request.
	Resent bool
	// Delay is the lease duration for Extend, and the redelivery delay for Nack. It is capped
	// at Limits.MaxVisibility. For Nack, zero means the group's retry delay.
	Delay time.Duration

	// GrantedDelay is the result of an Extend or Nack: the delay that it actually applied.
	GrantedDelay time.Duration

	// The remaining fields are for DeadLetter.
	isAutomatic     bool                   // the shard has submitted the request, because the record has no attempts left
	isExpired       bool                   // like isAutomatic, which is also set, but for a retry that retention will delete
	isOversized     bool                   // the record's consumer cannot receive it
	deadRecord      *queuestate.DeadRecord // the record, once it has been read
	readErr         error                  // the error of reading deadRecord
	readCopyOffset  record.Offset          // the changelog offset from which deadRecord was read, or 0
	deadLetterBytes int                    // the part of deadLetterQueue.uncommittedBytes that belongs to this request
}

// A SettleBatch is a Request that applies settlements in order. The array of Settlements belongs to the request
// until it has completed. A relay may replace the array, so the caller reads the results through the request.
type SettleBatch struct {
	Header
	Settlements []Settlement
}

// A Settlement applies a SettleOp to the records [From, To) of one delivery. Records for which the operation is
// invalid are skipped. The fields have the same meaning as in Settle.
type Settlement struct {
	Op         SettleOp
	Resent     bool
	MemberID   uint32 // for Extend: the new lease holder, or 0 to keep the current holder
	DeliveryID uint64
	From, To   record.Offset
	Delay      time.Duration

	// Rejected is the result. It describes the first skipped record, or is nil.
	Rejected *Status

	attempts     uint32
	isAutomatic  bool
	isExpired    bool
	grantedDelay time.Duration
}

// settlement returns the equivalent of r.
func (r *Settle) settlement() *Settlement {
	return &Settlement{
		Op: r.Op, Resent: r.Resent, DeliveryID: r.DeliveryID, From: r.Offset, To: r.Offset + 1, Delay: r.Delay,
		attempts: r.Attempts, isAutomatic: r.isAutomatic, isExpired: r.isExpired,
	}
}

// needsResentFlag reports whether a repetition of r fails only because Resent is not set.
func (r *Settlement) needsResentFlag() bool {
	return (r.Op == Ack || r.Op == DeadLetter) && r.DeliveryID != 0 && !r.Resent
}

func (r *Settle) spaceNeeded() (int, bool) {
	if d := r.deadRecord; d != nil {
		return r.changeBytes() + len(d.Payload) + len(d.Key) + len(d.Publisher), false
	}
	return r.changeBytes(), true
}

func (r *Settle) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	g = gs.orNew(g, r.Group)
	if r.Op == DeadLetter {
		gs.serveDeadLetter(l, g, r)
		return
	}
	s := r.settlement()
	gs.settle(l, g, s)
	r.GrantedDelay = s.grantedDelay
	if s.Rejected != nil {
		r.Status = *s.Rejected
	}
	gs.servePolls(l, r.Group)
	gs.finishOnCommit(l, &r.Header, false)
}

func (r *SettleBatch) spaceNeeded() (int, bool) {
	changes := 1
	for _, s := range r.Settlements { // a delivery has at most MaxPollRecords records
		changes += int(min(s.To-s.From, MaxPollRecords))
	}
	return changes * r.changeBytes(), true
}

func (r *SettleBatch) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	gs.settleAll(l, gs.orNew(g, r.Group), r)
	gs.servePolls(l, r.Group)
	if slices.ContainsFunc(r.Settlements, func(s Settlement) bool { return s.Op != StartAttempt }) {
		gs.finishOnCommit(l, &r.Header, false)
		return
	}
	// Starts do not wait for a commit. If a crash loses a start, one attempt goes uncounted.
	r.finish(l, model.Succeeded)
}

// validateClaim checks whether r may act on the record at offset o, and returns the record's claim.
// The outcome is Pending if r should be applied, Succeeded if r needs no further action, and
// otherwise the reason for its rejection.
func (gs *consumerGroups) validateClaim(
	l *core.Loop, g *queuestate.Group, r *Settlement, o record.Offset,
) (queuestate.Claim, model.Outcome) {
	s := gs.shard
	c, ok := g.Claim(o)
	named := r.attempts != 0 || r.Op == Extend // r refers to a specific delivery
	current := uint32(c.Attempts) == r.attempts &&
		(c.Leased && gs.nowMicros(l) < c.DeadlineMicros || r.Op == Ack || r.Op == DeadLetter)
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
	case r.DeliveryID == 0 && c.Leased && c.Mode != 0 && gs.isOrdered(g):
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
func (gs *consumerGroups) statusOf(g *queuestate.Group, r *Settlement, o record.Offset, outcome model.Outcome) Status {
	return Status{
		Outcome: outcome, RejectedOffset: o, StaleDelivery: cmp.Or(r.DeliveryID, uint64(r.attempts)),
		NextOffset: g.NextOffset, OldestOffset: gs.startOffset(), Tail: gs.shard.VisibleEnd(),
	}
}

// settle applies r to its records and skips the records that fail validation. It sets r.Rejected.
func (gs *consumerGroups) settle(l *core.Loop, g *queuestate.Group, r *Settlement) {
	r.Rejected = nil
	var run queuestate.RecordRange // records with the same claim, which share one change
	var held queuestate.Claim
	flushRun := func() {
		if run.From != run.To {
			gs.settleRun(l, g, r, run, held)
		}
	}
	for o := r.From; o < r.To; o++ {
		c, result := gs.validateClaim(l, g, r, o)
		if result != model.Pending {
			if result != model.Succeeded && r.Rejected == nil {
				r.Rejected = new(gs.statusOf(g, r, o, result))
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
func (gs *consumerGroups) settleRun(l *core.Loop, g *queuestate.Group, r *Settlement, run queuestate.RecordRange, c queuestate.Claim) {
	buf := gs.service.changeBuf[:0]
	r.grantedDelay = min(r.Delay, gs.service.limits.Load().MaxVisibility)
	if r.DeliveryID != 0 {
		c.Mode |= queuestate.LeaseDefaultBackoff // an expired lease has no mode
	}
	switch r.Op {
	case Ack:
		gs.service.counters.Settled.Add(uint64(run.To - run.From))
		gs.appendChange(l, g, g.AppendSettle(buf, run.From, run.To))
	case Nack:
		r.grantedDelay = gs.failAttempt(l, g, run, cmp.Or(r.grantedDelay, g.RetryDelay(run.Attempts, c.Mode)))
	case ReleasePrefetched:
		gs.releasePrefetched(l, g, run)
	case StartAttempt:
		if c.Mode&queuestate.LeaseUnstarted != 0 {
			c.Mode &^= queuestate.LeaseUnstarted
			gs.service.changeBuf = g.AppendLease(buf, []queuestate.RecordRange{run}, c)
			gs.changelog.AppendWithoutSync(l, changelog.KindGroup, g.Partition, gs.service.changeBuf)
			poison.Fill(gs.service.changeBuf)
		}
	case Extend:
		due := gs.nowMicros(l) + r.grantedDelay.Microseconds()
		if r.DeliveryID != 0 && c.Leased {
			due = max(due, c.DeadlineMicros) // a periodic renewal must not shorten a longer lease
		}
		c.DeadlineMicros = due
		c.LeaseMillis = gs.restartableLeaseMillis(g, time.Duration(due-gs.nowMicros(l))*time.Microsecond)
		c.MemberID = cmp.Or(r.MemberID, c.MemberID)
		gs.scheduleExpiry(l, due)
		gs.appendChange(l, g, g.AppendLease(buf, []queuestate.RecordRange{run}, c))
	}
}

// failAttempt ends an attempt as failed. The records are redelivered after delay, or dead-lettered
// immediately if it was their last attempt. It returns the delay that applies.
func (gs *consumerGroups) failAttempt(
	l *core.Loop, g *queuestate.Group, run queuestate.RecordRange, delay time.Duration,
) time.Duration {
	due := int64(0)
	switch {
	case run.Attempts >= g.MaxAttempts():
		delay = 0
		gs.scheduleExpiry(l, gs.nowMicros(l))
	case delay > 0:
		due = gs.nowMicros(l) + delay.Microseconds()
		gs.scheduleExpiry(l, due)
	}
	gs.appendChange(l, g, g.AppendRelease(gs.service.changeBuf[:0], run, due))
	return delay
}

// releasePrefetched makes prefetched records that the application never received available
// immediately. Their delivery does not count as an attempt.
func (gs *consumerGroups) releasePrefetched(l *core.Loop, g *queuestate.Group, run queuestate.RecordRange) {
	run.Attempts = max(run.Attempts, 1) - 1
	run.DeliveryID = 0
	gs.appendChange(l, g, g.AppendRelease(gs.service.changeBuf[:0], run, 0))
}

// settleAll applies the settlements of r in order. Adjacent acks share one change if none of them is rejected.
func (gs *consumerGroups) settleAll(l *core.Loop, g *queuestate.Group, r *SettleBatch) {
	for all := r.Settlements; len(all) > 0; {
		n := countAdjacentAcks(all)
		if n > 1 && isCurrentDelivery(g, all[0].DeliveryID, all[0].From, all[n-1].To) {
			merged := all[0]
			merged.To = all[n-1].To
			gs.settle(l, g, &merged)
			all = all[n:]
			continue
		}
		for i := range all[:n] {
			gs.settle(l, g, &all[i])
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
