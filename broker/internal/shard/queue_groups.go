package shard

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/core"
	"felix/wal/record"
)

const (
	// leaseCheckInterval is the minimum time between two checks for expired leases. A check visits
	// all records that a group has in flight.
	leaseCheckInterval = 10 * time.Millisecond
	// groupRetryInterval is the delay before the shard retries background work, such as
	// dead-lettering, that the changelog rejected.
	groupRetryInterval = 500 * time.Millisecond
	// maxTrackedReclaims limits the entries in consumerGroups.lastReclaimConnection. At the limit
	// the map is cleared. A member that then asks to reclaim its leases may receive its records a
	// second time.
	maxTrackedReclaims = 4096
	// minTrackedReclaims replaces maxTrackedReclaims while the tenant may add no state.
	minTrackedReclaims = 64
	// groupChangeBytes is the maximum size of a group change, excluding the group name and any
	// lists.
	groupChangeBytes = 80
)

// consumerGroups serves the consumer groups of a shard. It combines the changelog's group state
// machine with state that is not persisted, such as waiting polls. It is owned by the shard's loop.
//
//	queue_poll.go          polls lease records, or wait until records become available
//	queue_admission.go     key order and delays decide which records polls may receive
//	queue_handover.go      keys that have moved to this shard wait for their former shards
//	queue_settle.go        acks, nacks and extensions end or renew leases
//	queue_lease_expiry.go  one timer per shard expires leases
//	queue_dead_letters.go  records that have used all attempts become dead letters
type consumerGroups struct {
	*queue.State
	shard     *Shard
	changelog *changelog.Log

	waitingPolls          map[string][]*GroupRequest // by group, oldest first
	lastReclaimConnection map[groupMember]uint64     // the connection on which each member last reclaimed its leases
	// soloDeliveryMembers maps a group to the member that will receive the next record that must be
	// delivered alone, once that member has finished its current records. See
	// GroupRequest.SoloDeliveryPending.
	soloDeliveryMembers map[string]uint32
	// offeredRecordCounts counts, per group, the records that members were told to claim and have
	// not claimed yet. See GroupRequest.OfferedRecords.
	offeredRecordCounts map[string]int
	watches             groupWatches
	scans               map[string]*groupScan // by group
	handovers           map[string]*handover  // by group
	handoverBytes       int64                 // the sum of handover.bytes
	scannedBytes        int64                 // the memory of the records of scans

	expiryTimer    core.Timer
	timerDueMicros int64            // when expiryTimer fires, on the changelog's deadlineClock
	onTimer        func(*core.Loop) // expireLeases, stored to avoid an allocation

	initialExpiryDone     bool          // expireLeases has run since this broker began serving the shard
	deadLettersInProgress int           // unfinished requests of deadLetterExhaustedRecords
	trimmedUpTo           record.Offset // all groups have skipped the trimmed records below this offset
	peakMapEntries        int           // the largest result of mapEntries since the maps were allocated
	counters              *GroupCounters

	deadLetterRoundFailed bool            // a request of the current round of dead-lettering has failed
	deadLetterWaiters     []*GroupRequest // requests that wait for the end of that round
}

// GroupCounters holds the consumer group metrics of one core. Only that core's loop writes them,
// and any goroutine may read them.
type GroupCounters struct {
	Delivered            atomic.Uint64 // record deliveries, including redeliveries
	Redelivered          atomic.Uint64 // deliveries after the first attempt
	Settled              atomic.Uint64 // records acknowledged by consumers
	DeadLettered         atomic.Uint64 // records that became dead letters
	Lost                 atomic.Uint64 // unsettled records lost to retention or corruption
	PollsAtInFlightLimit atomic.Uint64 // polls that got no records because of the in-flight limit
	ScanRetries          atomic.Uint64 // reads of keys and delivery times that failed and are retried
}

// EmitMetrics calls emit with the metric name and current value of each counter.
func (c *GroupCounters) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_group_records_total", float64(c.Delivered.Load()))
	emit("felix_group_redeliveries_total", float64(c.Redelivered.Load()))
	emit("felix_group_settled_total", float64(c.Settled.Load()))
	emit("felix_group_dead_letters_total", float64(c.DeadLettered.Load()))
	emit("felix_group_lost_total", float64(c.Lost.Load()))
	emit("felix_group_polls_capped_total", float64(c.PollsAtInFlightLimit.Load()))
	emit("felix_group_scan_retries_total", float64(c.ScanRetries.Load()))
}

// GroupCounters returns the host's consumer group metrics. Any goroutine may call it and read the
// result.
func (h *Host) GroupCounters() *GroupCounters { return &h.groupCounters }

// A groupMember identifies one member of a consumer group.
type groupMember struct {
	groupHash uint64 // record.KeyHash of the name, which may be 255 bytes long
	member    uint32
}

func newConsumerGroups(s *Shard) *consumerGroups {
	gs := &consumerGroups{
		State: queue.New(uint16(min(s.GroupLimits().MaxAttempts, math.MaxUint16))), shard: s,
		changelog:             s.changelog,
		waitingPolls:          make(map[string][]*GroupRequest),
		lastReclaimConnection: make(map[groupMember]uint64),
		soloDeliveryMembers:   make(map[string]uint32),
		offeredRecordCounts:   make(map[string]int),
		counters:              &s.host.groupCounters,
	}
	gs.onTimer = gs.expireLeases
	gs.OnGroupCountChanged = s.countGroup
	return gs
}

// attachGroups implements Service.Attach.
func attachGroups(s *Shard) Attachment {
	if s.checkHasGroups() != nil {
		return nil
	}
	s.groups = newConsumerGroups(s)
	s.changelog.Attach(changelog.KindGroup, s.groups)
	return s.groups
}

// OnShardEvent implements shard.Attachment.
func (gs *consumerGroups) OnShardEvent(l *core.Loop, e Event) {
	switch e {
	case RecordsDelivered:
		gs.serveAllPolls(l)
	case StartAdvanced:
		gs.skipTrimmed(l)
	case ServingEnded:
		gs.close(l)
	case Unloaded:
		gs.shard.releaseGroupCount()
	}
}

// Usage implements shard.Attachment.
func (gs *consumerGroups) Usage() Usage {
	return Usage{
		GroupBytes: gs.measureBytes(), UndoBytes: gs.UndoBytes(),
		RecordsInFlight: gs.RecordsInFlight(), DeadLetterBytes: gs.DeadLetterBytes(),
	}
}

// MarkPartitionStale implements changelog.StateMachine. It does nothing, because the only effect of lost deliveries and
// acks is that records are delivered again.
func (gs *consumerGroups) MarkPartitionStale(int, record.Offset) {}

// GroupLimits returns the current limits for the shard's consumer groups. Any goroutine may call
// it.
func (s *Shard) GroupLimits() GroupLimits { return s.host.limits.Load().groups }

// SubmitGroup executes r and reports the result to r.Done. It runs on the shard's loop and does not
// block. The shard must belong to a durable stream.
func (s *Shard) SubmitGroup(l *core.Loop, r *GroupRequest) {
	l.AssertOwner()
	r.shard, r.Outcome = s, model.Pending
	if s.deleted {
		r.finish(l, model.StreamDeleted)
		return
	}
	if !s.ServedLocally() {
		r.finish(l, model.NotLeader)
		return
	}
	side := s.Changelog()
	if r.Op == GroupDeadLetter && r.deadRecord == nil {
		if g := s.groups.Group(r.Group); g != nil {
			if c, o := s.groups.validateClaim(l, g, r, r.Offset); o == model.Pending {
				s.groups.readForDeadLetter(r, c.ChangelogCopyOffset)
				return
			}
		}
	}
	side.Submit(l, (*groupCall)(r))
}

// finish completes r with o. If this node is not the leader and r.ForwardToLeader is set, it
// relays r to the leader instead.
func (r *GroupRequest) finish(l *core.Loop, o model.Outcome) {
	r.deadRecord = nil
	r.releaseDeadLetterBytes()
	if o != model.Succeeded {
		r.Release() // a poll may have claimed records before its commit failed
	}
	if r.ForwardToLeader && (o == model.NotLeader || o == model.LeaderLost) {
		if o == model.LeaderLost {
			r.markResent()
		}
		r.startRelay(l)
		return
	}
	r.Outcome = o
	r.Done.OnGroupResponse(l, r)
}

// markResent records that r may already have been applied.
func (r *GroupRequest) markResent() {
	r.Resent = true
	// an earlier attempt may still be using the slice
	r.Settlements = slices.Clone(r.Settlements)
	for i := range r.Settlements {
		r.Settlements[i].Resent = true
		r.Settlements[i].Rejected = nil
	}
}

// hasOnlyStartSettlements reports whether r consists only of GroupStartAttempt settlements. Such a
// request does not wait for a commit. If a crash loses it, one attempt goes uncounted.
func (r *GroupRequest) hasOnlyStartSettlements() bool {
	isOther := func(s GroupSettlement) bool { return s.Op != GroupStartAttempt }
	return r.Op == GroupSettle && !slices.ContainsFunc(r.Settlements, isOther)
}

// A groupCall is a GroupRequest in progress. The separate type keeps the callback methods out of
// the exported API.
type groupCall GroupRequest

// SpaceNeeded implements changelog.Request.
func (c *groupCall) SpaceNeeded() (bytes int, mayUseReserve bool) {
	bytes = groupChangeBytes + len(c.Group)
	if record.IsSubscription(c.Group) {
		return 2 * bytes, true // the position and the subscriber
	}
	switch c.Op {
	case GroupDescribe, GroupListDeadLetters, GroupDisconnect, GroupWatch, groupDeclineOffer:
		return 0, false
	case GroupPoll:
		return bytes + groupChangeBytes/2*min(c.MaxRecords, MaxPollRecords), true
	case GroupSettle:
		for _, s := range c.Settlements { // a delivery has at most MaxPollRecords records
			bytes += int(min(s.To-s.From, MaxPollRecords)) * (groupChangeBytes + len(c.Group))
		}
	case GroupLeave, GroupReleaseAllPrefetched:
		bytes *= MaxPollRecords
	case GroupReturnClaims, groupSkipLost:
		for _, run := range c.Claims {
			if c.Op == groupSkipLost {
				run.To = run.From + 1
			}
			bytes += int(run.To-run.From) * (groupChangeBytes + len(c.Group))
		}
		if c.Op == groupSkipLost {
			bytes += c.shard.groups.dropBytes(c.Group)
		}
	case GroupSeek, GroupDelete:
		bytes += c.shard.groups.dropBytes(c.Group)
	case GroupDeadLetter:
		if d := c.deadRecord; d != nil {
			return bytes + len(d.Payload) + len(d.Key) + len(d.Publisher), false
		}
	case GroupConfigure:
		bytes = 2*bytes + 10*MaxRetryDelays
	}
	return bytes, true
}

// OnCommitted implements changelog.CommitWaiter.
func (c *groupCall) OnCommitted(l *core.Loop, ok bool) {
	o := c.Outcome
	switch {
	case c.shard.deleted:
		o = model.StreamDeleted
	case !ok:
		o = c.shard.AbandonedOutcome()
	case c.Applied && c.shard.groups != nil && c.shard.groups.isActive():
		c.shard.groups.watches.onCommitted(l, (*GroupRequest)(c))
	}
	(*GroupRequest)(c).finish(l, o)
}

// Serve implements changelog.Request.
func (c *groupCall) Serve(l *core.Loop, o model.Outcome) {
	r := (*GroupRequest)(c)
	if o != model.Pending {
		r.finish(l, o)
		return
	}
	gs := r.shard.groups
	if !gs.initialExpiryDone {
		gs.expireLeases(l) // leases may have expired during a restart or leader change
	}
	if record.IsSubscription(r.Group) {
		gs.serveSubscription(l, r)
		return
	}
	g := gs.Group(r.Group)
	if g == nil && r.MustExist {
		r.Outcome = model.GroupNotFound
		// The group's deletion may not be committed yet.
		side := r.shard.Changelog()
		side.WaitForCommit(l, side.NextOffset(), c)
		return
	}
	if r.Op == GroupWatch {
		gs.watch(l, g, r)
		return
	}
	if g != nil && gs.awaitDeadLetters(l, g, r) {
		return
	}
	if g == nil && r.Op == GroupPoll && !r.hasInherited && r.shard.index >= r.shard.stream.InitialShardCount() {
		r.shard.inheritSettings(r)
		return
	}
	if g == nil {
		g = gs.NewGroup(r.Group, r.shard.log.startOffset)
		if r.Op == GroupPoll || r.Op == GroupSeek || r.Op == GroupConfigure {
			if o := gs.admitGroup(r); o != model.Pending {
				r.finish(l, o)
				return
			}
		}
	}
	if r.Op == GroupPoll {
		if r.MaxRecords == 0 && r.Wait {
			gs.waitOrRespond(l, r)
			gs.servePolls(l, r.Group)
		} else if !gs.tryClaim(l, gs.admitRecords(l, g), r, MaxPollRecords) {
			gs.waitOrRespond(l, r)
		}
		return
	}
	change := gs.execute(l, g, r)
	r.deadRecord = nil // release the record early; the change has its own copy
	side := r.shard.Changelog()
	if r.Outcome == model.Pending {
		r.Outcome = model.Succeeded
	}
	if r.hasOnlyStartSettlements() || r.Op == GroupDisconnect || r.Op == groupDeclineOffer {
		c.OnCommitted(l, true)
		return
	}
	upTo := side.NextOffset()
	if change != nil {
		upTo = gs.appendChange(l, g, change) + 1
	}
	if r.Op == GroupDeadLetter {
		gs.notifyLoss(l, g) // The record may have been unreadable.
	}
	group := r.Group // r may complete during the next call
	side.WaitForCommit(l, upTo, c)
	if change != nil {
		gs.servePolls(l, group)
	}
}

// isActive reports whether this broker serves the shard and gs is still its current state. Only then
// may timers and waiting polls change the groups.
func (gs *consumerGroups) isActive() bool {
	return gs.shard.unavailableErr() == nil && gs.shard.groups == gs
}

// nowMicros returns the current time on the clock of lease deadlines.
func (gs *consumerGroups) nowMicros(l *core.Loop) int64 { return gs.changelog.NowMicros(l) }

// appendChange appends a change of g to the changelog, applies it, and returns its offset. It keeps
// the memory of change for reuse.
func (gs *consumerGroups) appendChange(l *core.Loop, g *queue.Group, change []byte) record.Offset {
	gs.shard.host.groupChangeBuf = nil
	if cap(change) <= model.MaxScratchBytes {
		gs.shard.host.groupChangeBuf = change
	}
	groups := len(gs.Groups())
	at := gs.shard.Changelog().Append(l, changelog.KindGroup, g.Partition, change)
	if len(gs.Groups()) != groups {
		gs.shard.UpdateUsage() // the next new group may be on another shard
	}
	return at
}

// execute performs an operation other than a poll or watch, and sets the response fields of r. It
// returns a change that the caller must append, or nil if there is none left to append.
func (gs *consumerGroups) execute(l *core.Loop, g *queue.Group, r *GroupRequest) []byte {
	s, buf := gs.shard, gs.shard.host.groupChangeBuf[:0]
	known := gs.Group(r.Group) != nil
	switch r.Op {
	case GroupAck, GroupNack, GroupExtend:
		r.Outcome = gs.settle(l, g, r, r.Offset, r.Offset+1)
		gs.servePolls(l, r.Group)
	case GroupDeadLetter:
		c, o := gs.validateClaim(l, g, r, r.Offset)
		r.Outcome = o
		if o == model.Pending {
			return gs.deadLetterChange(l, g, r, c.Attempts)
		}
	case GroupSettle:
		gs.settleAll(l, g, r)
		gs.servePolls(l, r.Group)
	case GroupLeave, GroupReleaseAllPrefetched:
		gs.endMemberLeases(l, g, r)
	case GroupDisconnect:
		gs.cancelSoloReservation(r)
	case groupDeclineOffer:
		gs.releaseOffer(r.Group, r.OfferedRecords)
		gs.servePolls(l, r.Group)
	case GroupReturnClaims:
		for _, run := range r.Claims {
			for o := run.From; o < run.To; o++ {
				c, ok := g.Claim(o)
				if ok && c.Leased && c.Attempts == run.Attempts && (r.DeliveryID == 0 || c.DeliveryID == r.DeliveryID) {
					gs.appendChange(l, g, g.AppendReleaseWithoutAttempt(gs.shard.host.groupChangeBuf[:0], o, 0))
				}
			}
		}
		gs.servePolls(l, r.Group)
	case groupSkipLost:
		if !known {
			return nil // a change would recreate the deleted group
		}
		for _, run := range r.Claims {
			if run.ChangelogCopyOffset != 0 && copyWasMoved(g, run.From, run.ChangelogCopyOffset) {
				continue // the record is redelivered when its lease expires
			}
			if gs.isOrdered(g) {
				// A corrupt range can include records that other consumers are still processing.
				run.To = g.NextLeaseOfOtherDelivery(run.From, run.To, r.DeliveryID)
			}
			gs.skipLost(l, g, run.From, run.To, run.ChangelogCopyOffset != 0)
		}
		gs.servePolls(l, r.Group)
	case GroupListDeadLetters:
		r.DeadLetters = g.DeadLetters()
	case GroupDiscardDeadLetter, GroupRedrive:
		_, ok := g.DeadLetter(r.Offset)
		r.Applied = ok || r.Resent
		switch {
		case ok && r.Op == GroupDiscardDeadLetter:
			return g.AppendDiscardDeadLetter(buf, r.Offset)
		case ok:
			return g.AppendRedrive(buf, r.Offset)
		case r.Op == GroupRedrive:
			r.Outcome = model.DeadLetterNotFound
		}
	case GroupSeek:
		r.Position = g.Position()
		if r.OnlyIfNewGroup && known {
			return nil
		}
		to := r.Start.Offset
		switch r.Start.Kind {
		case record.StartEarliest:
			to = s.log.startOffset
		case record.StartLatest:
			to = s.committed
		}
		if to < s.log.startOffset || to > s.committed {
			r.OldestOffset, r.Tail = s.log.startOffset, s.committed
			r.Outcome = model.OffsetOutOfRange
			return nil
		}
		r.Position, r.Applied = to, true
		gs.restartHandover(l, g)
		gs.dropAllDeferred(l, g)
		r.RevokedBelowSequence = uint64(s.Changelog().NextOffset())
		return g.AppendSeek(buf, to)
	case GroupDescribe:
		r.Info = gs.info(g)
		r.Info.Exists = known
		if r.inspect != nil {
			r.inspect(gs, g)
		}
	case GroupConfigure:
		return gs.configChange(l, g, r)
	case GroupDelete:
		r.Applied = known
		gs.dropHandover(g.Name)
		if known {
			gs.dropAllDeferred(l, g)
			return g.AppendDelete(buf)
		}
	}
	return nil
}

// configChange returns the change that gives g the configuration of r. If that is not possible, it sets
// r.Outcome and returns nil.
func (gs *consumerGroups) configChange(l *core.Loop, g *queue.Group, r *GroupRequest) []byte {
	startsOrdering := r.Config.Ordering == queue.OrderingKey && g.Config.Ordering != queue.OrderingKey
	if startsOrdering && g.Position() < g.NextOffset {
		r.Outcome = model.GroupBusy // the keys of the unsettled records are unknown
		return nil
	}
	if gs.Group(r.Group) == nil && g.NextOffset > 0 {
		gs.appendChange(l, g, g.AppendSeek(nil, g.NextOffset))
	}
	gs.scheduleExpiry(l, gs.nowMicros(l)) // a lower limit of attempts may have exhausted records
	return g.AppendConfig(gs.shard.host.groupChangeBuf[:0], &r.Config)
}

// info returns the current state of g.
func (gs *consumerGroups) info(g *queue.Group) GroupInfo {
	counts, scan := g.Counts(), gs.scans[g.Name]
	deadLetters, bytes := g.DeadLetterTotals()
	return GroupInfo{
		Exists: true, Position: g.Position(), NextOffset: g.NextOffset, Tail: gs.shard.committed,
		InFlight:           uint64(counts.Leased),
		AwaitingRedelivery: uint64(counts.AwaitingRedelivery),
		Delayed:            uint64(counts.Retrying + counts.Delayed),
		KeyBlocked:         uint64(counts.KeyBlocked),
		Admitted:           uint64(counts.Admitted),
		BacklogFull:        scan != nil && scan.isBacklogFull && scan.from == g.NextOffset,
		DeadLetters:        uint64(deadLetters), DeadLetterBytes: uint64(bytes), LostRecords: g.LostRecords, Config: *g.Config,
	}
}

// close fails the waiting polls and watches and stops the timer. It is called when the stream is
// deleted or this broker stops serving the shard.
func (gs *consumerGroups) close(l *core.Loop) {
	outcome := model.StreamDeleted
	if !gs.shard.deleted {
		outcome = model.NotLeader
	}
	gs.initialExpiryDone, gs.trimmedUpTo = false, 0
	clear(gs.soloDeliveryMembers)
	gs.handovers, gs.handoverBytes = nil, 0
	gs.scans, gs.scannedBytes = nil, 0
	gs.watches.close(l, outcome)
	l.Disarm(&gs.expiryTimer)
	for name := range gs.waitingPolls {
		for len(gs.waitingPolls[name]) > 0 {
			r := gs.waitingPolls[name][0]
			gs.removePoll(name, 0)
			r.finish(l, outcome)
		}
	}
}
