package shard

import (
	"cmp"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/core"
	"felix/wal/record"
)

// validateClaim checks whether r may act on the record at offset o, and returns the record's claim.
// The outcome is Pending if r should be applied, Succeeded if r needs no further action, and
// otherwise the reason for its rejection.
func (gs *consumerGroups) validateClaim(
	l *core.Loop, g *queue.Group, r *GroupRequest, o record.Offset,
) (queue.Claim, model.Outcome) {
	s := gs.shard
	c, ok := g.Claim(o)
	named := r.Attempts != 0 || r.Op == GroupExtend // r refers to a specific delivery
	current := uint32(c.Attempts) == r.Attempts &&
		(c.Leased && gs.nowMicros(l) < c.DeadlineMicros || r.Op == GroupAck || r.Op == GroupDeadLetter)
	if r.DeliveryID != 0 {
		named, current = o < g.NextOffset, ok && c.DeliveryID == r.DeliveryID
	}
	_, dead := g.DeadLetter(o)
	switch {
	case o < s.stream.FirstOffset(), r.DeliveryID != 0 && !s.stream.isDeliveryOfIncarnation(r.DeliveryID):
		return c, model.StaleClaim // The record belongs to an earlier incarnation of the stream.
	case o >= s.committed:
		r.OldestOffset, r.Tail = s.log.startOffset, s.committed
		return c, model.OffsetOutOfRange
	case c.IsAdmitted, !ok && g.IsDeferred(o):
		return c, model.StaleClaim // The record has never been delivered, or waits for a retry without a delivery ID.
	case !ok && o < g.NextOffset && (r.DeliveryID == 0 || r.Resent) &&
		(r.Op == GroupAck && !dead || r.Op == GroupDeadLetter && dead):
		return c, model.Succeeded // already done, probably by an attempt whose response was lost
	case named && !current:
		return c, model.StaleClaim
	case !named && r.Op == GroupNack && c.Leased && c.Mode != 0:
		// Only a consumer that sends delivery IDs gets a lease with a mode, so this nack refers to
		// an earlier delivery. It must not end the current delivery or consume its attempt.
		return c, model.Succeeded
	case r.Done == gs && r.Op == GroupDeadLetter && ok && (c.Leased || c.Attempts < g.MaxAttempts()):
		return c, model.Succeeded // extended, released or moved by a seek while the shard was reading the record
	case r.DeliveryID == 0 && c.Leased && c.Mode != 0 && gs.isOrdered(g):
		// The holder of this lease sends delivery IDs, so r refers to an earlier delivery. Applying r would
		// release the next record while the holder is still working.
		return c, model.StaleClaim
	case ok:
		return c, model.Pending
	case o >= g.NextOffset:
		r.Position = g.NextOffset
		return c, model.NotDelivered
	}
	return c, model.Succeeded
}

// settle applies r to the records in [from, to) and skips the records that fail validation. It
// returns the outcome of the first rejected record and stores its offset in r.Offset.
func (gs *consumerGroups) settle(
	l *core.Loop, g *queue.Group, r *GroupRequest, from, to record.Offset,
) (outcome model.Outcome) {
	outcome = model.Succeeded
	var run queue.RecordRange // records with the same claim, which share one change
	var held queue.Claim
	flushRun := func() {
		if run.From != run.To {
			gs.settleRun(l, g, r, run, held)
		}
	}
	for o := from; o < to; o++ {
		c, result := gs.validateClaim(l, g, r, o)
		if result != model.Pending {
			if result != model.Succeeded && outcome == model.Succeeded {
				outcome, r.Offset = result, o
			}
			continue
		}
		if o != run.To || c.ChangelogCopyOffset != 0 || c.Attempts != run.Attempts || c.DeliveryID != run.DeliveryID ||
			r.Op != GroupAck && c != held {
			flushRun()
			run = queue.RecordRange{
				From: o, Attempts: c.Attempts,
				ChangelogCopyOffset: c.ChangelogCopyOffset, DeliveryID: c.DeliveryID,
			}
			held = c
		}
		run.To = o + 1
	}
	flushRun()
	return outcome
}

// settleRun applies the operation of r to consecutive records that all have the claim c.
func (gs *consumerGroups) settleRun(l *core.Loop, g *queue.Group, r *GroupRequest, run queue.RecordRange, c queue.Claim) {
	buf := gs.shard.host.groupChangeBuf[:0]
	r.GrantedDelay = min(r.Delay, gs.shard.GroupLimits().MaxVisibility)
	if r.DeliveryID != 0 {
		c.Mode |= queue.LeaseDefaultBackoff // an expired lease has no mode
	}
	switch r.Op {
	case GroupAck:
		gs.counters.Settled.Add(uint64(run.To - run.From))
		gs.appendChange(l, g, g.AppendSettle(buf, run.From, run.To))
	case GroupNack:
		r.GrantedDelay = gs.failAttempt(l, g, run, cmp.Or(r.GrantedDelay, g.RetryDelay(run.Attempts, c.Mode)))
	case GroupReleasePrefetched:
		gs.releasePrefetched(l, g, run)
	case GroupStartAttempt:
		if c.Mode&queue.LeaseUnstarted != 0 {
			c.Mode &^= queue.LeaseUnstarted
			gs.shard.host.groupChangeBuf = g.AppendLease(buf, []queue.RecordRange{run}, c)
			gs.shard.Changelog().AppendWithoutSync(l, changelog.KindGroup, g.Partition, gs.shard.host.groupChangeBuf)
		}
	case GroupExtend:
		due := gs.nowMicros(l) + r.GrantedDelay.Microseconds()
		if r.DeliveryID != 0 && c.Leased {
			due = max(due, c.DeadlineMicros) // a periodic renewal must not shorten a longer lease
		}
		c.DeadlineMicros = due
		c.LeaseMillis = gs.restartableLeaseMillis(g, time.Duration(due-gs.nowMicros(l))*time.Microsecond)
		c.MemberID = cmp.Or(r.MemberID, c.MemberID)
		gs.scheduleExpiry(l, due)
		gs.appendChange(l, g, g.AppendLease(buf, []queue.RecordRange{run}, c))
	}
}

// failAttempt ends an attempt as failed. The records are redelivered after delay, or dead-lettered
// immediately if it was their last attempt. It returns the delay that applies.
func (gs *consumerGroups) failAttempt(l *core.Loop, g *queue.Group, run queue.RecordRange, delay time.Duration) time.Duration {
	due := int64(0)
	switch {
	case run.Attempts >= g.MaxAttempts():
		delay = 0
		gs.scheduleExpiry(l, gs.nowMicros(l))
	case delay > 0:
		due = gs.nowMicros(l) + delay.Microseconds()
		gs.scheduleExpiry(l, due)
	}
	gs.appendChange(l, g, g.AppendRelease(gs.shard.host.groupChangeBuf[:0], run, due))
	return delay
}

// releasePrefetched makes prefetched records that the application never received available
// immediately. Their delivery does not count as an attempt.
func (gs *consumerGroups) releasePrefetched(l *core.Loop, g *queue.Group, run queue.RecordRange) {
	run.Attempts = max(run.Attempts, 1) - 1
	run.DeliveryID = 0
	gs.appendChange(l, g, g.AppendRelease(gs.shard.host.groupChangeBuf[:0], run, 0))
}

// settleAll applies the settlements of r in order. Adjacent acks share one change if none of them is rejected.
func (gs *consumerGroups) settleAll(l *core.Loop, g *queue.Group, r *GroupRequest) {
	for all := r.Settlements; len(all) > 0; {
		n := countAdjacentAcks(all)
		if n > 1 && isCurrentDelivery(g, all[0].DeliveryID, all[0].From, all[n-1].To) {
			gs.settle(l, g, all[0].request(r.Group), all[0].From, all[n-1].To)
			all = all[n:]
			continue
		}
		for i := range all[:n] {
			s := &all[i]
			request := s.request(r.Group)
			request.Outcome = gs.settle(l, g, request, s.From, s.To)
			if request.Outcome != model.Succeeded {
				rejected := *request // only a rejection allocates
				s.Rejected = &rejected
			}
		}
		all = all[n:]
	}
}

// isCurrentDelivery reports whether every record in [from, to) is unsettled and was last delivered
// by the given delivery.
func isCurrentDelivery(g *queue.Group, delivery uint64, from, to record.Offset) bool {
	for o := from; o < to; o++ {
		c, ok := g.Claim(o)
		if !ok || c.DeliveryID != delivery {
			return false
		}
	}
	return true
}

// request returns the equivalent GroupRequest for the named group, without the offsets.
func (s *GroupSettlement) request(name string) *GroupRequest {
	return &GroupRequest{Op: s.Op, Group: name, MemberID: s.MemberID, DeliveryID: s.DeliveryID, Delay: s.Delay, Resent: s.Resent}
}

// countAdjacentAcks returns the number of leading settlements that acknowledge adjacent ranges of
// the same delivery. The result is at least 1.
func countAdjacentAcks(all []GroupSettlement) int {
	n := 1
	for ; n < len(all) && all[0].Op == GroupAck; n++ {
		if s := &all[n]; s.Op != GroupAck || s.DeliveryID != all[0].DeliveryID || s.From != all[n-1].To {
			break
		}
	}
	return n
}

// endMemberLeases ends the unstarted leases of r.MemberID, and for GroupLeave also its started
// leases. It handles MaxPollRecords records and submits a follow-up request for the rest.
func (gs *consumerGroups) endMemberLeases(l *core.Loop, g *queue.Group, r *GroupRequest) {
	held := g.LeasedBy(nil, r.MemberID, true, MaxPollRecords)
	left := MaxPollRecords
	for _, run := range held {
		gs.releasePrefetched(l, g, run)
		left -= int(run.To - run.From)
	}
	if r.Op == GroupLeave {
		held = g.LeasedBy(held[:0], r.MemberID, false, left)
		for _, run := range held {
			gs.failAttempt(l, g, run, g.RetryDelay(run.Attempts, queue.LeaseDefaultBackoff))
			left -= int(run.To - run.From)
		}
	}
	gs.cancelSoloReservation(r)
	if left == 0 {
		more := &GroupRequest{Op: r.Op, Group: r.Group, MemberID: r.MemberID, Done: discardResponse{}}
		l.Send(l.ID(), core.Func(func(l *core.Loop) { gs.shard.SubmitGroup(l, more) }))
	}
	gs.servePolls(l, r.Group)
}

// cancelSoloReservation applies if the member of r was chosen to receive a record that must be
// delivered alone. It cancels that choice, so that another member can receive the record.
func (gs *consumerGroups) cancelSoloReservation(r *GroupRequest) {
	if gs.soloDeliveryMembers[r.Group] == r.MemberID {
		delete(gs.soloDeliveryMembers, r.Group)
	}
}
