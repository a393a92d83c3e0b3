package shard

import (
	"cmp"
	"math"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/core"
	"felix/wal/record"
)

// tryClaim leases up to limit records to the poll r and responds to it. If r only asks to be
// notified (MaxRecords is 0), the response tells the member to claim limit records instead. If no
// records are available, tryClaim returns false without responding.
func (gs *consumerGroups) tryClaim(l *core.Loop, g *queue.Group, r *GroupRequest, limit int) bool {
	s, limits := gs.shard, &gs.shard.host.limits.Load().groups
	maxInFlight := gs.admittedInFlight(l, g)
	if r.MaxRecords == 0 && g.AvailableCount(gs.deliverableEnd(g), maxInFlight, r.HoldsOtherRecords) > 0 {
		r.OfferedRecords = limit
		gs.offeredRecordCounts[r.Group] += limit
		r.finish(l, model.Succeeded)
		return true
	}
	gs.releaseOffer(r.Group, r.OfferedRecords)
	r.SoloDeliveryPending = r.HoldsOtherRecords && g.SoloDeliveryCount() > 0
	if r.SoloDeliveryPending && gs.soloDeliveryMembers[r.Group] == 0 {
		r.SoloDeliveryReserved = true
		gs.soloDeliveryMembers[r.Group] = r.MemberID
		return false
	}
	if !r.HoldsOtherRecords && gs.soloDeliveryMembers[r.Group] == r.MemberID {
		delete(gs.soloDeliveryMembers, r.Group)
	}
	if mean := int(s.ring.MeanRecordBytes()); mean > 0 {
		limit = min(limit, r.byteLimit()/mean+1)
	}
	p := queue.Poll{MaxRecords: min(limit, r.MaxRecords, MaxPollRecords), EndOffset: gs.deliverableEnd(g),
		StartOffset: s.log.startOffset, MaxInFlight: maxInFlight, HoldsOtherRecords: r.HoldsOtherRecords}
	if r.ReclaimLeases && r.MemberID != 0 {
		r.ReclaimLeases = false
		m := groupMember{record.KeyHash([]byte(r.Group)), r.MemberID}
		if gs.lastReclaimConnection[m] != r.ConnectionID {
			if gs.tracksTooManyReclaims() {
				clear(gs.lastReclaimConnection)
			}
			gs.lastReclaimConnection[m] = r.ConnectionID
			p.ReclaimMemberID = r.MemberID
		}
	}
	r.Claims = g.SelectRecords(r.Claims[:0], p)
	if len(r.Claims) == 0 {
		if g.NextOffset < s.delivered && p.MaxRecords > 0 && g.Delivered() >= maxInFlight {
			gs.counters.PollsAtInFlightLimit.Add(1)
		}
		return false
	}
	for _, run := range r.Claims {
		gs.retainFrames(r, run)
		gs.counters.Delivered.Add(uint64(run.To - run.From))
		if run.Attempts > 1 {
			gs.counters.Redelivered.Add(uint64(run.To - run.From))
			r.SoloDeliveryReserved = run.Attempts >= g.MaxAttempts()
		}
	}
	leaseTime := min(cmp.Or(r.Delay, g.Config.Lease, limits.Visibility), limits.MaxVisibility)
	due := gs.nowMicros(l) + leaseTime.Microseconds()
	r.DeliveryID = s.stream.deliveryID(s.Changelog().NextOffset(), s.LeaderEpoch(s.log.lane.Term()))
	r.DeliverySequence = uint64(s.Changelog().NextOffset())
	r.FirstNewOffset = g.FirstNewOffset(r.Claims)
	lease := queue.Claim{MemberID: r.MemberID, DeadlineMicros: due, DeliveryID: r.DeliveryID}
	lease.LeaseMillis = gs.restartableLeaseMillis(g, leaseTime)
	if r.Prefetch {
		lease.Mode = queue.LeaseUnstarted | queue.LeaseDefaultBackoff
	}
	gs.shard.host.groupChangeBuf = g.AppendLease(gs.shard.host.groupChangeBuf[:0], r.Claims, lease)
	at := s.Changelog().AppendWithoutSync(l, changelog.KindGroup, g.Partition, gs.shard.host.groupChangeBuf)
	gs.scheduleExpiry(l, due)
	s.UpdateUsage() // the next poll may be for another shard
	if gs.isOrdered(g) {
		// Ordering requires a committed delivery. After a crash, the group could otherwise
		// deliver a record while the consumer is still processing the previous delivery.
		r.Outcome = model.Succeeded
		s.Changelog().WaitForCommit(l, at+1, (*groupCall)(r))
		return true
	}
	r.finish(l, model.Succeeded)
	return true
}

// restartableLeaseMillis returns queue.Claim.LeaseMillis for a lease of g with the given duration.
func (gs *consumerGroups) restartableLeaseMillis(g *queue.Group, d time.Duration) uint32 {
	if !gs.isOrdered(g) {
		return 0
	}
	return uint32(min(d.Milliseconds()+1, math.MaxUint32))
}

// isOrdered reports whether g delivers the records of each key, or of the whole shard, one at a time.
func (gs *consumerGroups) isOrdered(g *queue.Group) bool {
	return g.Config.Ordering == queue.OrderingKey || gs.maxInFlight(g) == 1
}

// maxInFlight returns the in-flight limit of g: the lower of the group's and the broker's limit.
func (gs *consumerGroups) maxInFlight(g *queue.Group) int {
	limit := gs.shard.host.limits.Load().groups.MaxInFlight
	if own := int(g.Config.MaxInFlight); own > 0 {
		limit = min(limit, own)
	}
	return limit
}

// retainFrames adds the ring's frames for run to r.frames. It sets r.NeedsDiskRead if any record of the
// run is not in the ring.
func (gs *consumerGroups) retainFrames(r *GroupRequest, run queue.RecordRange) {
	ring, to := &gs.shard.ring, gs.shard.delivered
	r.NeedsDiskRead = r.NeedsDiskRead || run.ChangelogCopyOffset != 0
	for at := run.From; at < run.To && run.ChangelogCopyOffset == 0; {
		if n := len(r.frames); n > 0 && r.frames[n-1].BaseOffset <= at && at < r.frames[n-1].End() {
			at = r.frames[n-1].End()
			continue
		}
		n := len(r.frames)
		r.frames = ring.ReadFramesTo(r.frames, at, to, 8, math.MaxInt)
		if len(r.frames) == n {
			r.NeedsDiskRead = true
			return
		}
		last := len(r.frames) - 1
		for ; r.frames[last].BaseOffset >= run.To; last-- {
			r.frames[last].Release()
			r.frames[last] = nil
		}
		r.frames = r.frames[:last+1]
		for _, f := range r.frames[n:] {
			r.MemoryBytes += f.Size()
		}
		at = r.frames[last].End()
	}
}

// waitOrRespond queues a poll that found no records, or responds immediately if the poll does not
// wait. Such a poll still waits for the group's scan, so that it is not told that a backlog is empty. A claim
// with Prefetch need not, because its consumer waits with another poll.
func (gs *consumerGroups) waitOrRespond(l *core.Loop, r *GroupRequest) {
	if !r.Wait && (r.Prefetch || !gs.isScanning(r.Group)) {
		r.finish(l, model.Succeeded)
		return
	}
	gs.waitingPolls[r.Group] = append(gs.waitingPolls[r.Group], r)
}

// servePolls divides the available records of a group evenly among its waiting polls, oldest first,
// with at least one record per poll. When a poll is only notified of its share, that share is
// withheld from later polls until the member claims it or the offer expires.
func (gs *consumerGroups) servePolls(l *core.Loop, name string) {
	for len(gs.waitingPolls[name]) > 0 && gs.isActive() {
		g := gs.Group(name)
		polls := gs.waitingPolls[name]
		r := polls[0]
		if g == nil {
			if o := gs.admitGroup(r); o != model.Pending { // A limit was reached while the poll waited.
				gs.removePoll(name, 0)
				r.finish(l, o)
				continue
			}
			g = gs.NewGroup(name, gs.shard.log.startOffset)
		}
		g = gs.admitRecords(l, g)
		available := g.AvailableCount(gs.deliverableEnd(g), gs.admittedInFlight(l, g), r.HoldsOtherRecords)
		if available == 0 {
			return
		}
		left := available - gs.offeredRecordCounts[name]
		if left <= 0 {
			gs.scheduleExpiry(l, gs.nowMicros(l)+leaseCheckInterval.Microseconds())
			return
		}
		bytes, mayUseReserve := (*groupCall)(r).SpaceNeeded()
		if gs.shard.Changelog().ReserveForBackgroundWork(l, bytes, mayUseReserve) != model.Pending {
			gs.scheduleExpiry(l, gs.nowMicros(l)+leaseCheckInterval.Microseconds())
			return
		}
		gs.removePoll(name, 0)
		if !gs.tryClaim(l, g, r, (left+len(polls)-1)/len(polls)) {
			gs.waitOrRespond(l, r)
			return
		}
	}
}

// serveAllPolls calls servePolls for every group that has waiting polls.
func (gs *consumerGroups) serveAllPolls(l *core.Loop) {
	for name := range gs.waitingPolls {
		gs.servePolls(l, name)
	}
}

// CancelPoll completes a waiting poll or watch immediately, without records. It runs on the shard's
// loop. It does not complete r a second time, but it accesses r in any case, so the caller must not
// use a completed request while a call may be pending.
func (s *Shard) CancelPoll(l *core.Loop, r *GroupRequest) {
	if r.relay != nil {
		r.Wait = false
		r.relay.Cancel(l)
		return
	}
	r.Wait = false // r may still be held by the changelog, and must not wait afterwards
	if s.groups == nil {
		return
	}
	s.changelog.ScheduleShrink(l)
	if r.Op == GroupWatch {
		s.groups.watches.cancel(l, r)
		return
	}
	for i, p := range s.groups.waitingPolls[r.Group] {
		if p == r {
			s.groups.removePoll(r.Group, i)
			r.finish(l, model.Succeeded)
			return
		}
	}
}

// DeclineOffer makes the OfferedRecords of a completed poll available to other polls. It runs on any
// event loop, and the caller may reuse r as soon as it returns.
func (r *GroupRequest) DeclineOffer(l *core.Loop) {
	if r.OfferedRecords > 0 {
		l.Send(r.shard.Owner(), &declinedOffer{r.shard, r.Group, r.OfferedRecords})
	}
}

// A declinedOffer is a number of records that a member was offered and will not claim.
type declinedOffer struct {
	shard   *Shard
	group   string
	records int
}

// Run implements core.Task. It ends the offer, on the loop of its shard.
func (o *declinedOffer) Run(l *core.Loop) {
	s := o.shard
	switch {
	case !s.ServedLocally():
		s.SubmitGroup(l, &GroupRequest{
			Op: groupDeclineOffer, Group: o.group, OfferedRecords: o.records,
			ForwardToLeader: true, Done: discardResponse{},
		})
	case s.groups != nil:
		s.groups.releaseOffer(o.group, o.records)
		s.groups.servePolls(l, o.group)
	}
}

// releaseOffer stops withholding a number of offered records of the named group.
func (gs *consumerGroups) releaseOffer(group string, records int) {
	if records > 0 {
		gs.offeredRecordCounts[group] = max(gs.offeredRecordCounts[group]-records, 0)
	}
}

// removePoll removes the waiting poll at index i of the named group.
func (gs *consumerGroups) removePoll(name string, i int) {
	polls := gs.waitingPolls[name]
	copy(polls[i:], polls[i+1:])
	polls[len(polls)-1] = nil
	if len(polls) == 1 {
		delete(gs.waitingPolls, name)
		return
	}
	gs.waitingPolls[name] = polls[:len(polls)-1]
}
