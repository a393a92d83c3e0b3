package queue

import (
	"cmp"
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/core/poison"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal/record"
)

// MaxPollRecords is the maximum number of records in a poll's response. The response is also
// limited to logread.MaxPageBytes, unless it consists of a single larger record.
const MaxPollRecords = 1000

// A Poll is a Request that leases records, or waits until records are available. A completed Poll holds its records
// in memory. Its caller must call Release before it drops or overwrites the Poll, and may reuse the array of Claims.
type Poll struct {
	Header
	// MemberID is the consumer's ID, or 0 for an anonymous consumer.
	MemberID uint32
	// MaxRecords limits the records, up to MaxPollRecords. With zero, the Poll claims
	// nothing and only notifies the member, in OfferedRecords, when records are available.
	MaxRecords int
	// MaxBytes is the approximate size limit of the records. logread.MaxPageBytes is the default and
	// the maximum. A single larger record is still delivered.
	MaxBytes int
	// Lease is capped at Limits.MaxVisibility. Zero means the group's or the broker's lease time.
	Lease time.Duration
	// ClaimedOffer passes back the OfferedRecords of an earlier Poll, which ends their reservation.
	ClaimedOffer int
	// Wait makes the Poll wait until it has a result or Cancel is called.
	Wait bool
	// HoldsOtherRecords reports that the member has unsettled records. It then does not
	// receive a record's last attempt, which is delivered alone.
	HoldsOtherRecords bool
	// Prefetch makes the deliveries count as attempts only after StartAttempt. Their retries
	// use the default backoff.
	Prefetch bool
	// ReclaimLeases makes the member's first Poll on ConnectionID receive the records that it leased on
	// earlier connections. It is not forwarded.
	ReclaimLeases bool
	ConnectionID  uint64

	PollResult

	hasInherited bool // the group's settings were looked up in shard 0
}

// A PollResult is the result of a Poll that has succeeded.
type PollResult struct {
	// Claims lists the leased offsets. RecordsInMemory and RecordsOffCore return the records.
	Claims []queuestate.RecordRange
	// DeliveryID is the unique ID by which settlements refer to this delivery.
	DeliveryID uint64
	// DeliverySequence is the changelog offset of the delivery. Comparing it with
	// WatchState.RevokedBelowSequence shows whether a seek has revoked the delivery.
	DeliverySequence uint64
	// FirstNewOffset is the offset from which on the records are delivered for the first time.
	// Records below it may be redeliveries.
	FirstNewOffset record.Offset
	// OfferedRecords is set if MaxRecords is 0. It is the number of records that are set aside for the member.
	OfferedRecords int
	// SoloDeliveryPending tells a member that holds other records that a record is waiting for its
	// last attempt. That attempt is delivered alone, to a member with no other records, because the
	// record may crash the consumer.
	SoloDeliveryPending bool
	// SoloDeliveryReserved asks the member to finish its records and then poll for the record that
	// must be delivered alone. It is also set with the delivery of that record.
	SoloDeliveryReserved bool
	// NeedsDiskRead reports that the records must be fetched with RecordsOffCore, because some are
	// not in memory. MemoryBytes is an upper bound on the size of the records that are in memory.
	NeedsDiskRead bool
	MemoryBytes   int
	// HasRemovedRecords is set by RecordsOffCore if compaction by key has removed claimed records, or if tiered
	// records have left the cache. An empty result then does not mean that the group has no records, so the caller should
	// poll again.
	HasRemovedRecords bool
	// GrantedLease is the duration of the leases. IsOrdered reports that later records wait for the claimed records,
	// because the group is key-ordered or allows one record in flight. Neither field is set for a forwarded poll.
	GrantedLease time.Duration
	IsOrdered    bool

	historyEnd  record.Offset // Shard.HistoryEnd at the time of the claim
	isUncounted bool          // RecordsOffCore must count the deliveries, because the records may have been removed

	// The remaining fields are held until Release.
	frames           []*fanout.Frame // contain the records of Claims
	forwardedRecords []Record        // the records of a forwarded poll, as read by the leader
	forwardPermit    *flow.Share     // one unit of service.forwardedPolls; may be nil
}

// byteLimit returns the effective size limit for the records.
func (r *Poll) byteLimit() int {
	return min(cmp.Or(r.MaxBytes, logread.MaxPageBytes), logread.MaxPageBytes)
}

func (r *Poll) spaceNeeded() (int, bool) {
	return r.changeBytes() + groupChangeBytes/2*min(r.MaxRecords, MaxPollRecords), true
}

func (r *Poll) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	gs.shard.OnPull(l, gs.nextOffsetOf(g))
	switch {
	case g == nil && !r.hasInherited && isAddedShard(r.shard):
		r.hasInherited = true
		r.fetchSettings(r.inherit)
	case g == nil && !gs.mayCreate(l, &r.Header):
	case r.MaxRecords == 0 && r.Wait:
		gs.waitOrRespond(l, r)
		gs.servePolls(l, r.Group)
	default:
		g, isDiskFull := gs.admitRecords(l, gs.orNew(g, r.Group))
		switch {
		case gs.tryClaim(l, g, r, MaxPollRecords):
		case isDiskFull:
			r.finish(l, model.DiskFull)
		default:
			gs.waitOrRespond(l, r)
		}
	}
}

// nextOffsetOf returns the offset of the next new record for g, which is nil if the group does not exist yet.
func (gs *consumerGroups) nextOffsetOf(g *queuestate.Group) record.Offset {
	if g == nil {
		return gs.startOffset()
	}
	return g.NextOffset
}

var _ shard.TailReader = (*consumerGroups)(nil) // the shard detects this interface at run time

// OldestWantedOffset implements shard.TailReader. Unsettled records are wanted, because they may be redelivered.
func (gs *consumerGroups) OldestWantedOffset(from record.Offset) record.Offset {
	oldest := fanout.NoReader
	for name := range gs.waitingPolls {
		if next := gs.nextOffsetOf(gs.Group(name)); next >= from {
			oldest = min(oldest, next)
		}
	}
	for name, g := range gs.Groups() {
		isActive := g.InFlight() > 0 || gs.offeredRecordCounts[name] > 0
		if isActive && g.NextOffset >= from {
			oldest = min(oldest, g.Position())
		}
	}
	return oldest
}

func (r *Poll) onFinished(_ *core.Loop, o model.Outcome) {
	if o != model.Succeeded {
		r.Release() // The poll may have claimed records before its commit failed.
	}
}

// tryClaim leases up to limit records to the poll r and responds to it. If r only asks to be
// notified (MaxRecords is 0), the response tells the member to claim limit records instead. If no
// records are available, tryClaim returns false without responding.
func (gs *consumerGroups) tryClaim(l *core.Loop, g *queuestate.Group, r *Poll, limit int) bool {
	s, limits := gs.shard, gs.service.limits.Load()
	maxInFlight := gs.admittedInFlight(l, g)
	p := queuestate.Poll{
		StartOffset: gs.startOffset(), EndOffset: gs.deliverableEnd(g),
		MaxInFlight: maxInFlight, HoldsOtherRecords: r.HoldsOtherRecords,
	}
	if r.MaxRecords == 0 && gs.mayOffer(l, g, p) {
		r.OfferedRecords = limit
		gs.offeredRecordCounts[r.Group] += limit
		r.finish(l, model.Succeeded)
		return true
	}
	if _, awaitsTier := gs.tierWaits[r.Group]; awaitsTier && r.MaxRecords == 0 {
		return false
	}
	gs.releaseOffer(r.Group, r.ClaimedOffer)
	r.SoloDeliveryPending = r.HoldsOtherRecords && g.SoloDeliveryCount() > 0
	if r.SoloDeliveryPending && gs.soloDeliveryMembers[r.Group] == 0 {
		r.SoloDeliveryReserved = true
		gs.soloDeliveryMembers[r.Group] = r.MemberID
		return false
	}
	if !r.HoldsOtherRecords && gs.soloDeliveryMembers[r.Group] == r.MemberID {
		delete(gs.soloDeliveryMembers, r.Group)
	}
	if mean := int(s.MeanRecordBytes()); mean > 0 {
		limit = min(limit, r.byteLimit()/mean+1)
	}
	p.MaxRecords = min(limit, r.MaxRecords, MaxPollRecords)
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
	r.Claims = gs.selectReadable(l, g, r.Claims[:0], p)
	if len(r.Claims) == 0 {
		if g.NextOffset < gs.endOffset() && p.MaxRecords > 0 && g.Delivered() >= maxInFlight {
			gs.service.counters.PollsAtInFlightLimit.Add(1)
		}
		return false
	}
	r.historyEnd = s.HistoryEnd()
	for _, run := range r.Claims {
		gs.retainFrames(r, run)
		if run.Attempts > 1 {
			r.SoloDeliveryReserved = run.Attempts >= g.MaxAttempts()
		}
	}
	r.isUncounted = r.NeedsDiskRead && (r.historyEnd > 0 || s.Stream().Compaction().IsEnabled())
	if !r.isUncounted {
		gs.service.countDeliveries(s, r.Claims)
	}
	leaseTime := min(cmp.Or(r.Lease, g.Config.Lease, limits.Visibility), limits.MaxVisibility)
	due := gs.nowMicros(l) + leaseTime.Microseconds()
	r.DeliveryID = deliveryID(s.Stream(), gs.changelog.NextOffset(), s.LeaderEpoch(s.Term()))
	r.DeliverySequence = uint64(gs.changelog.NextOffset())
	r.FirstNewOffset = g.FirstNewOffset(r.Claims)
	r.GrantedLease = leaseTime
	r.IsOrdered = gs.isOrdered(g)
	lease := queuestate.Claim{MemberID: r.MemberID, DeadlineMicros: due, DeliveryID: r.DeliveryID}
	lease.LeaseMillis = gs.restartableLeaseMillis(g, leaseTime)
	if r.Prefetch {
		lease.Mode = queuestate.LeaseUnstarted | queuestate.LeaseDefaultBackoff
	}
	gs.service.changeBuf = g.AppendLease(gs.service.changeBuf[:0], r.Claims, lease)
	at := gs.changelog.AppendWithoutSync(l, changelog.KindGroup, g.Partition, gs.service.changeBuf)
	poison.Fill(gs.service.changeBuf)
	gs.scheduleExpiry(l, due)
	s.UpdateUsage() // the next poll may be for another shard
	if r.IsOrdered {
		// Ordering requires a committed delivery. After a crash, the group could otherwise
		// deliver a record while the consumer is still processing the previous delivery.
		r.Outcome = model.Succeeded
		gs.changelog.WaitForCommit(l, at+1, (*call)(&r.Header))
		return true
	}
	r.finish(l, model.Succeeded)
	return true
}

// countDeliveries adds claims in s to the metrics. Any goroutine may call it.
func (sv *service) countDeliveries(s *shard.Shard, claims []queuestate.RecordRange) {
	for _, run := range claims {
		s.CountDeliveriesOffCore(uint64(run.To - run.From))
		sv.counters.Delivered.Add(uint64(run.To - run.From))
		if run.Attempts > 1 {
			sv.counters.Redelivered.Add(uint64(run.To - run.From))
		}
	}
}

// restartableLeaseMillis returns queuestate.Claim.LeaseMillis for a lease of g with the given duration.
func (gs *consumerGroups) restartableLeaseMillis(g *queuestate.Group, d time.Duration) uint32 {
	if !gs.isOrdered(g) {
		return 0
	}
	return uint32(min(d.Milliseconds()+1, math.MaxUint32))
}

// isOrdered reports whether g delivers the records of each key, or of the whole shard, one at a time.
func (gs *consumerGroups) isOrdered(g *queuestate.Group) bool {
	return g.Config.Ordering == queuestate.OrderingKey || gs.maxInFlight(g) == 1
}

// maxInFlight returns the in-flight limit of g: the lower of the group's and the broker's limit.
func (gs *consumerGroups) maxInFlight(g *queuestate.Group) int {
	limit := gs.service.limits.Load().MaxInFlight
	if own := int(g.Config.MaxInFlight); own > 0 {
		limit = min(limit, own)
	}
	return limit
}

// retainFrames adds the ring's frames for run to r.frames. It sets r.NeedsDiskRead if any record of the
// run is not in the ring.
func (gs *consumerGroups) retainFrames(r *Poll, run queuestate.RecordRange) {
	ring, to := gs.shard.Ring(), gs.endOffset()
	if run.ChangelogCopyOffset != 0 || run.From < r.historyEnd { // The ring may still have removed records.
		r.NeedsDiskRead = true
		return
	}
	for at := run.From; at < run.To; {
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
func (gs *consumerGroups) waitOrRespond(l *core.Loop, r *Poll) {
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
			if o := gs.admitGroup(&r.Header); o != model.Pending { // A limit was reached while the poll waited.
				gs.removePoll(name, 0)
				r.finish(l, o)
				continue
			}
			g = gs.NewGroup(name, gs.startOffset())
		}
		g, isDiskFull := gs.admitRecords(l, g)
		available := g.AvailableCount(gs.deliverableEnd(g), gs.admittedInFlight(l, g), r.HoldsOtherRecords)
		if available == 0 {
			if isDiskFull {
				gs.failWaitingPolls(l, name, model.DiskFull)
			}
			return
		}
		left := available - gs.offeredRecordCounts[name]
		if left <= 0 {
			gs.scheduleExpiry(l, gs.nowMicros(l)+leaseCheckInterval.Microseconds())
			return
		}
		bytes, mayUseReserve := r.spaceNeeded()
		if o := gs.changelog.ReserveForBackgroundWork(l, bytes, mayUseReserve); o == model.DiskFull {
			gs.failWaitingPolls(l, name, o)
			return
		} else if o != model.Pending {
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

// failWaitingPolls finishes all waiting polls of a group with the outcome o.
func (gs *consumerGroups) failWaitingPolls(l *core.Loop, name string, o model.Outcome) {
	polls := gs.waitingPolls[name]
	delete(gs.waitingPolls, name)
	for _, r := range polls {
		r.finish(l, o)
	}
}

// serveAllPolls calls servePolls for every group that has waiting polls.
func (gs *consumerGroups) serveAllPolls(l *core.Loop) {
	for name := range gs.waitingPolls {
		gs.servePolls(l, name)
	}
}

// DeclineOffer makes the OfferedRecords of a completed poll available to other polls. It runs on any
// event loop, and the caller may reuse r as soon as it returns.
func (r *Poll) DeclineOffer(l *core.Loop) {
	if r.OfferedRecords > 0 {
		l.Send(r.shard.Owner(), &declinedOffer{r.shard, r.Group, r.OfferedRecords})
	}
}

// A declinedOffer is a number of records that a member was offered and will not claim.
type declinedOffer struct {
	shard   *shard.Shard
	group   string
	records int
}

// Run implements core.Task. It ends the offer, on the loop of its shard.
func (o *declinedOffer) Run(l *core.Loop) {
	switch gs := groupsOf(o.shard); {
	case !o.shard.ServedLocally():
		header := Header{Group: o.group, ForwardToLeader: true}
		Submit(l, o.shard, &Member{Header: header, Op: declineOffer, offeredRecords: o.records})
	case gs != nil:
		gs.releaseOffer(o.group, o.records)
		gs.servePolls(l, o.group)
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
