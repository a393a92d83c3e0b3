package shard

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/inner/queue"
	"felix/core"
	"felix/wal/record"
)

const (
	// leaseCheckInterval is the least time between two looks for claims that are over, each of which walks those of a group.
	leaseCheckInterval = 10 * time.Millisecond
	// groupRetryInterval is how long the groups of a shard wait when their log takes nothing.
	groupRetryInterval = 500 * time.Millisecond
	// maxTrackedReclaims bounds the members whose newest connection a shard knows; beyond it all are forgotten, and one that
	// asks again gets its own claims once more.
	maxTrackedReclaims = 4096
	// groupChangeBytes is the most that a change takes besides the name and what it lists.
	groupChangeBytes = 80
)

// consumerGroups is the consumer groups of a shard: what follows from its side log, and what no log has to know. It is owned by
// the shard's loop.
//
//	poll      claims are noted and nobody waits for that; records come from shared frames or are read by whoever asked
//	settle    the change is noted; the answer leaves when it is committed
//	timer     one for the shard: claims that are over are owed again, or become dead letters
//	deliver   whatever makes records available serves the polls that wait, oldest first, one record for each at least
type consumerGroups struct {
	*queue.Fold
	shard *Shard

	waitingPolls          map[string][]*GroupRequest // that wait, by group, oldest first
	reclaimedOn           map[groupMember]uint64     // the connection over which a member has reclaimed last
	soloReservations      map[string]uint32          // the member that finishes what it holds, to get a record that is handed out alone
	offered               map[string]int             // records that polls for none were told of, and nobody has claimed yet
	watches               groupWatches
	expiryTimer           core.Timer
	timerDueMicros        int64 // when it fires, on Host.steadyMicros
	onTimer               func(*core.Loop)
	started               bool          // tick has run
	deadLettersInProgress int           // dead letters that the shard is making by itself
	compacting            bool          // a dead letter is copied to the end of the side log
	trimmedUpTo           record.Offset // what the log has lost below it is settled
	changeBuf             []byte        // scratch
	counters              *GroupCounters
}

// GroupCounters are written by one core's loop and may be read from any goroutine.
type GroupCounters struct {
	Delivered    atomic.Uint64 // records, each time
	Redelivered  atomic.Uint64 // of these, not for the first time
	Settled      atomic.Uint64 // by their consumers
	DeadLettered atomic.Uint64 // dead letters made
	Lost         atomic.Uint64 // records that were gone before they were finished
	PollsCapped  atomic.Uint64 // polls that found records and no room in flight
}

// Metrics calls emit for each counter, with the name that users see.
func (c *GroupCounters) Metrics(emit func(name string, value float64)) {
	emit("felix_group_records_total", float64(c.Delivered.Load()))
	emit("felix_group_redeliveries_total", float64(c.Redelivered.Load()))
	emit("felix_group_settled_total", float64(c.Settled.Load()))
	emit("felix_group_dead_letters_total", float64(c.DeadLettered.Load()))
	emit("felix_group_lost_total", float64(c.Lost.Load()))
	emit("felix_group_polls_capped_total", float64(c.PollsCapped.Load()))
}

// GroupCounters may be called and read from any goroutine.
func (h *Host) GroupCounters() *GroupCounters { return &h.groupCounters }

type groupMember struct {
	group  string
	member uint32
}

func newConsumerGroups(s *Shard) *consumerGroups {
	gs := &consumerGroups{
		Fold: queue.New(uint16(min(s.GroupLimits().MaxAttempts, math.MaxUint16))), shard: s,
		waitingPolls: make(map[string][]*GroupRequest), reclaimedOn: make(map[groupMember]uint64),
		soloReservations: make(map[string]uint32), offered: make(map[string]int), counters: &s.host.groupCounters,
	}
	gs.onTimer = gs.expireLeases
	gs.CountIn(&s.host.groupCount)
	return gs
}

// releaseGroupCount removes the groups of s from the count of its core, before they are discarded.
func (s *Shard) releaseGroupCount() {
	if s.groups != nil {
		s.groups.CountIn(nil)
	}
}

// atGroupLimit reports whether the shard or its core has no capacity for another group.
func (gs *consumerGroups) atGroupLimit() bool {
	limits := gs.shard.GroupLimits()
	return len(gs.Groups()) >= limits.MaxPerShard || gs.shard.host.groupCount.Load() >= int64(limits.MaxPerCore)
}

// rejectNewGroup rejects a request that would create a group although gs is full.
func (gs *consumerGroups) rejectNewGroup(l *core.Loop, r *GroupRequest) {
	limits := gs.shard.GroupLimits()
	if len(gs.Groups()) < limits.MaxPerShard {
		r.CoreLimit = limits.MaxPerCore
	}
	r.finish(l, TooManyGroups)
}

// Lose implements fold. A group that has lost changes goes on: hand-outs and settles that nobody knows of are repeated.
func (gs *consumerGroups) Lose(int, record.Offset) {}

// GroupLimits returns what bounds the groups of the shard. Any goroutine may ask.
func (s *Shard) GroupLimits() GroupLimits { return s.host.limits.Load().groups }

// SubmitGroup serves r. It runs on the loop of the shard, whose stream is durable.
func (s *Shard) SubmitGroup(l *core.Loop, r *GroupRequest) {
	l.AssertOwner()
	r.shard, r.Outcome = s, Pending
	if s.deleted {
		r.finish(l, StreamDeleted)
		return
	}
	if !s.ServedLocally() {
		r.finish(l, NotLeader)
		return
	}
	side := s.ensureChangelog()
	if r.Op == GroupDeadLetter && r.deadRecord == nil {
		if g := s.groups.Group(r.Group); g != nil {
			if c, o := s.groups.validateClaim(l, g, r, r.Offset); o == Pending {
				s.groups.readForDeadLetter(r, c.Copy)
				return
			}
		}
	}
	side.submit(l, (*groupCall)(r))
}

// CancelPoll answers a poll that waits without records. One that has its answer leaves what it was told of to others.
func (s *Shard) CancelPoll(l *core.Loop, r *GroupRequest) {
	r.Wait = false // it may be on its way to the groups
	if r.cancelRelay != nil {
		r.cancelRelay()
	}
	if s.groups == nil {
		return
	}
	if r.Op == GroupWatch {
		s.groups.watches.cancel(l, r)
		return
	}
	for i, p := range s.groups.waitingPolls[r.Group] {
		if p == r {
			s.groups.removePoll(r.Group, i)
			r.finish(l, Succeeded)
			return
		}
	}
	s.groups.releaseOffer(r)
	s.groups.servePolls(l, r.Group)
}

// releaseOffer notes that r has what it was told of, or leaves it to others.
func (gs *consumerGroups) releaseOffer(r *GroupRequest) {
	if r.Offered > 0 {
		gs.offered[r.Group] = max(gs.offered[r.Group]-r.Offered, 0)
	}
}

// removePoll takes a poll out of its queue.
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

func (r *GroupRequest) finish(l *core.Loop, o Outcome) {
	r.deadRecord = nil
	if r.Relay && (o == NotLeader || o == LeaderLost) {
		if o == LeaderLost {
			r.markResent()
		}
		r.shard.relay(r)
		return
	}
	r.Outcome = o
	r.Done.OnGroupResponse(l, r)
}

// markResent records that r may already have been applied.
func (r *GroupRequest) markResent() {
	r.Resent = true
	r.Settlements = slices.Clone(r.Settlements) // an earlier try may still use them
	for i := range r.Settlements {
		r.Settlements[i].Resent = true
		r.Settlements[i].Rejected = nil
	}
}

// onlyStarts reports whether r does nothing but start records. Like a delivery, a start does not wait for a commit:
// if a crash loses it, one attempt is not counted.
func (r *GroupRequest) onlyStarts() bool {
	return r.Op == GroupSettle && !slices.ContainsFunc(r.Settlements, func(s GroupSettlement) bool { return s.Op != GroupStart })
}

// A groupCall is a GroupRequest as a ledger sees it.
type groupCall GroupRequest

// SpaceNeeded implements asker.
func (c *groupCall) SpaceNeeded() (bytes int, mayUseReserve bool) {
	bytes = groupChangeBytes + len(c.Group)
	switch c.Op {
	case GroupDescribe, GroupListDeadLetters, GroupDisconnect, GroupWatch:
		return 0, false
	case GroupPoll:
		return bytes + groupChangeBytes/2*min(c.MaxRecords, MaxPollRecords), true
	case GroupSettle:
		for _, s := range c.Settlements { // no delivery has more records than a poll
			bytes += int(min(s.To-s.From, MaxPollRecords)) * (groupChangeBytes + len(c.Group))
		}
	case GroupLeave, GroupReturnUnstarted:
		bytes *= MaxPollRecords
	case GroupReturn, groupSkipLost:
		for _, run := range c.Claims {
			if c.Op == groupSkipLost {
				run.To = run.From + 1
			}
			bytes += int(run.To-run.From) * (groupChangeBytes + len(c.Group))
		}
	case GroupDeadLetter, groupMoveDeadLetter:
		if d := c.deadRecord; d != nil {
			return bytes + len(d.Payload) + len(d.Key) + len(d.Publisher), c.Op == groupMoveDeadLetter
		}
	case GroupConfigure:
		bytes += 10 * MaxRetryDelays
	}
	return bytes, true
}

// OnCommitted implements committer.
func (c *groupCall) OnCommitted(l *core.Loop, ok bool) {
	o := c.Outcome
	switch {
	case c.shard.deleted:
		o = StreamDeleted
	case !ok:
		o = c.shard.abandonedOutcome()
	case c.Applied && c.shard.groups != nil && c.shard.groups.active():
		c.shard.groups.watches.onCommitted(l, (*GroupRequest)(c))
	}
	(*GroupRequest)(c).finish(l, o)
}

// Serve implements asker.
func (c *groupCall) Serve(l *core.Loop, o Outcome) {
	r := (*GroupRequest)(c)
	if o != Pending {
		r.finish(l, o)
		return
	}
	gs := r.shard.groups
	if !gs.started {
		gs.started = true
		gs.expireLeases(l) // claims of an earlier life may be over
	}
	g := gs.Group(r.Group)
	if g == nil && r.MustExist {
		r.Outcome = GroupNotFound
		r.shard.ensureChangelog().waitForCommit(l, r.shard.ensureChangelog().nextOffset(), c) // the deletion may not be committed yet
		return
	}
	if r.Op == GroupWatch {
		gs.watches.add(l, r)
		return
	}
	if g == nil {
		g = gs.Blank(r.Group, r.shard.log.start)
		if gs.atGroupLimit() && (r.Op == GroupPoll || r.Op == GroupSeek || r.Op == GroupConfigure) {
			gs.rejectNewGroup(l, r)
			return
		}
	}
	if r.Op == GroupPoll {
		if r.MaxRecords == 0 && r.Wait {
			gs.waitOrRespond(l, r)
			gs.servePolls(l, r.Group)
		} else if !gs.tryClaim(l, g, r, MaxPollRecords) {
			gs.waitOrRespond(l, r)
		}
		return
	}
	change := gs.execute(l, g, r)
	r.deadRecord = nil // the change has a copy, and r may wait long for its commit
	side := r.shard.ensureChangelog()
	if r.Outcome == Pending {
		r.Outcome = Succeeded
	}
	if r.onlyStarts() || r.Op == GroupDisconnect {
		c.OnCommitted(l, true)
		return
	}
	upTo := side.nextOffset()
	if change != nil {
		upTo = gs.appendChange(l, g, change) + 1
	}
	side.waitForCommit(l, upTo, c)
	if change != nil {
		gs.servePolls(l, r.Group)
	}
}

// active says whether the groups may change by themselves.
func (gs *consumerGroups) active() bool {
	return gs.shard.unavailableErr() == nil && gs.shard.groups == gs
}

func (gs *consumerGroups) nowMicros(l *core.Loop) int64 { return gs.shard.host.steadyMicros(l) }

func (gs *consumerGroups) appendChange(l *core.Loop, g *queue.Group, change []byte) record.Offset {
	gs.changeBuf = nil
	if cap(change) <= maxScratchBytes {
		gs.changeBuf = change
	}
	return gs.shard.ensureChangelog().append(l, changeGroup, g.Part, change)
}

// validateClaim looks up the claim on o that r is about. The outcome is Pending when r can be served, and Answered when the
// record is finished already.
func (gs *consumerGroups) validateClaim(l *core.Loop, g *queue.Group, r *GroupRequest, o record.Offset) (queue.Claim, Outcome) {
	s := gs.shard
	c, ok := g.Claim(o)
	named := r.Attempts != 0 || r.Op == GroupExtend
	current := uint32(c.Attempts) == r.Attempts && (c.Held && gs.nowMicros(l) < c.Due || r.Op == GroupAck || r.Op == GroupDeadLetter)
	if r.Delivery != 0 {
		named, current = o < g.Next, ok && c.Delivery == r.Delivery
	}
	_, dead := g.Letter(o)
	switch {
	case o < s.stream.FirstOffset(), r.Delivery != 0 && !s.stream.ownsDelivery(r.Delivery):
		return c, StaleClaim // The record belongs to an earlier incarnation of the stream.
	case o >= s.committed:
		r.Oldest, r.Tail = s.log.start, s.committed
		return c, OffsetOutOfRange
	case !ok && o < g.Next && (r.Delivery == 0 || r.Resent) && (r.Op == GroupAck && !dead || r.Op == GroupDeadLetter && dead):
		return c, Succeeded // as when it is sent again after a lost answer
	case named && !current:
		return c, StaleClaim
	case !named && r.Op == GroupNack && c.Held && c.Mode != 0:
		// Only a consumer that names its deliveries gets a lease with a mode, so this nack is about
		// an earlier delivery. It must not end the current one or use its attempt.
		return c, Succeeded
	case r.Done == gs && r.Op == GroupDeadLetter && ok && (c.Held || c.Attempts < gs.MaxAttempts):
		return c, Succeeded // extended, released or moved by a seek while the shard was reading the record
	case ok:
		return c, Pending
	case o >= g.Next:
		r.Position = g.Next
		return c, NotDelivered
	}
	return c, Succeeded
}

// settle does with the records [replayFrom, to) what r says, as far as it may. The outcome is that of the first one that is
// passed over, which r names then.
func (gs *consumerGroups) settle(l *core.Loop, g *queue.Group, r *GroupRequest, from, to record.Offset) (outcome Outcome) {
	outcome = Succeeded
	var run queue.Run // records with the same claim, which share one change
	var held queue.Claim
	flushRun := func() {
		if run.From != run.To {
			gs.settleRun(l, g, r, run, held)
		}
	}
	for o := from; o < to; o++ {
		c, result := gs.validateClaim(l, g, r, o)
		if result != Pending {
			if result != Succeeded && outcome == Succeeded {
				outcome, r.Offset = result, o
			}
			continue
		}
		if o != run.To || c.Copy != 0 || c.Attempts != run.Attempts || c.Delivery != run.Delivery ||
			r.Op != GroupAck && c != held {
			flushRun()
			run = queue.Run{From: o, Attempts: c.Attempts, Copy: c.Copy, Delivery: c.Delivery}
			held = c
		}
		run.To = o + 1
	}
	flushRun()
	return outcome
}

// settleRun applies r to a run of records whose claim is c.
func (gs *consumerGroups) settleRun(l *core.Loop, g *queue.Group, r *GroupRequest, run queue.Run, c queue.Claim) {
	buf := gs.changeBuf[:0]
	r.GrantedDelay = min(r.Delay, gs.shard.GroupLimits().MaxVisibility)
	if r.Delivery != 0 {
		c.Mode |= queue.Backoff // an expired lease has no mode
	}
	switch r.Op {
	case GroupAck:
		gs.counters.Settled.Add(uint64(run.To - run.From))
		gs.appendChange(l, g, g.AppendSettle(buf, run.From, run.To))
	case GroupNack:
		r.GrantedDelay = gs.failAttempt(l, g, run, cmp.Or(r.GrantedDelay, g.RetryDelay(run.Attempts, c.Mode)))
	case GroupRelease:
		gs.releaseUnstarted(l, g, run)
	case GroupStart:
		if c.Mode&queue.Unstarted != 0 {
			c.Mode &^= queue.Unstarted
			gs.changeBuf = g.AppendLease(buf, []queue.Run{run}, c)
			gs.shard.ensureChangelog().appendLazy(l, changeGroup, g.Part, gs.changeBuf)
		}
	case GroupExtend:
		due := gs.nowMicros(l) + r.GrantedDelay.Microseconds()
		if r.Delivery != 0 && c.Held {
			due = max(due, c.Due) // a periodic renewal must not shorten a longer lease
		}
		c.Due = due
		c.Member = cmp.Or(r.Member, c.Member)
		gs.scheduleExpiry(l, due)
		gs.appendChange(l, g, g.AppendLease(buf, []queue.Run{run}, c))
	}
}

// failAttempt ends a failed attempt. The records are delivered again after the delay, or become dead letters at once if the
// attempt was the last. It returns the delay that applies.
func (gs *consumerGroups) failAttempt(l *core.Loop, g *queue.Group, run queue.Run, delay time.Duration) time.Duration {
	due := int64(0)
	switch {
	case run.Attempts >= gs.MaxAttempts:
		delay = 0
		gs.scheduleExpiry(l, gs.nowMicros(l))
	case delay > 0:
		due = gs.nowMicros(l) + delay.Microseconds()
		gs.scheduleExpiry(l, due)
	}
	gs.appendChange(l, g, g.AppendRelease(gs.changeBuf[:0], run, due))
	return delay
}

// releaseUnstarted makes records that no program has received available at once, without counting their delivery.
func (gs *consumerGroups) releaseUnstarted(l *core.Loop, g *queue.Group, run queue.Run) {
	run.Attempts = max(run.Attempts, 1) - 1
	run.Delivery = 0
	gs.appendChange(l, g, g.AppendRelease(gs.changeBuf[:0], run, 0))
}

// settleAll applies the settlements of r in order. Adjacent acks share one change if none of them is rejected.
func (gs *consumerGroups) settleAll(l *core.Loop, g *queue.Group, r *GroupRequest) {
	for all := r.Settlements; len(all) > 0; {
		n := countAdjacentAcks(all)
		if n > 1 && isCurrentDelivery(g, all[0].Delivery, all[0].From, all[n-1].To) {
			gs.settle(l, g, all[0].request(r.Group), all[0].From, all[n-1].To)
			all = all[n:]
			continue
		}
		for i := range all[:n] {
			s := &all[i]
			request := s.request(r.Group)
			request.Outcome = gs.settle(l, g, request, s.From, s.To)
			if request.Outcome != Succeeded {
				rejected := *request // only a rejection allocates
				s.Rejected = &rejected
			}
		}
		all = all[n:]
	}
}

// isCurrentDelivery reports whether delivery is the latest delivery of every record in [replayFrom, to), and none is finished.
func isCurrentDelivery(g *queue.Group, delivery uint64, from, to record.Offset) bool {
	for o := from; o < to; o++ {
		c, ok := g.Claim(o)
		if !ok || c.Delivery != delivery {
			return false
		}
	}
	return true
}

// execute fills in the answer to what is no poll, and returns the change that it makes, nil for none.
func (gs *consumerGroups) execute(l *core.Loop, g *queue.Group, r *GroupRequest) []byte {
	s, buf := gs.shard, gs.changeBuf[:0]
	known := gs.Group(r.Group) != nil
	switch r.Op {
	case GroupAck, GroupNack, GroupExtend:
		r.Outcome = gs.settle(l, g, r, r.Offset, r.Offset+1)
		gs.servePolls(l, r.Group)
	case GroupDeadLetter:
		c, o := gs.validateClaim(l, g, r, r.Offset)
		if r.Outcome = o; o == Pending {
			return gs.deadLetterChange(l, g, r, c.Attempts)
		}
	case GroupSettle:
		gs.settleAll(l, g, r)
		gs.servePolls(l, r.Group)
	case GroupLeave, GroupReturnUnstarted:
		gs.endMemberLeases(l, g, r)
	case GroupDisconnect:
		gs.disconnect(r)
	case GroupReturn:
		for _, run := range r.Claims {
			for o := run.From; o < run.To; o++ {
				c, ok := g.Claim(o)
				if ok && c.Held && c.Attempts == run.Attempts && (r.Delivery == 0 || c.Delivery == r.Delivery) {
					gs.appendChange(l, g, g.AppendReturn(gs.changeBuf[:0], o, 0))
				}
			}
		}
		gs.servePolls(l, r.Group)
	case groupSkipLost:
		if !known {
			return nil // a change would recreate the deleted group
		}
		for _, run := range r.Claims {
			gs.skipLost(l, g, run.From, run.To, run.Copy != 0)
		}
	case GroupListDeadLetters:
		r.DeadLetters = g.Letters()
	case GroupDiscard, GroupRedrive:
		_, ok := g.Letter(r.Offset)
		r.Applied = ok || r.Resent
		switch {
		case ok && r.Op == GroupDiscard:
			return g.AppendDiscard(buf, r.Offset)
		case ok:
			return g.AppendRedrive(buf, r.Offset)
		case r.Op == GroupRedrive:
			r.Outcome = DeadLetterNotFound
		}
	case GroupSeek:
		r.Position = g.Position()
		if r.IfNew && known {
			return nil
		}
		to := r.Start.Offset
		switch r.Start.Kind {
		case record.StartEarliest:
			to = s.log.start
		case record.StartLatest:
			to = s.committed
		}
		if to < s.log.start || to > s.committed {
			r.Oldest, r.Tail, r.Outcome = s.log.start, s.committed, OffsetOutOfRange
			return nil
		}
		r.Position, r.Applied = to, true
		r.RevokedBelow = uint64(s.ensureChangelog().nextOffset())
		return g.AppendSeek(buf, to)
	case GroupDescribe:
		r.Info = gs.info(g)
		r.Info.Exists = known
	case groupMoveDeadLetter:
		letter, _ := g.Letter(r.Offset)
		if c, _ := g.Claim(r.Offset); letter.Copy == r.Position || c.Copy == r.Position {
			return g.AppendMove(buf, r.deadRecord)
		}
	case GroupConfigure:
		return g.AppendConfig(buf, &r.Config)
	case GroupDelete:
		if r.Applied = known; known {
			return g.AppendDelete(buf)
		}
	}
	return nil
}

func (s *GroupSettlement) request(name string) *GroupRequest {
	return &GroupRequest{Op: s.Op, Group: name, Member: s.Member, Delivery: s.Delivery, Delay: s.Delay, Resent: s.Resent}
}

// countAdjacentAcks returns how many of the first settlements finish records side by side.
func countAdjacentAcks(all []GroupSettlement) int {
	n := 1
	for ; n < len(all) && all[0].Op == GroupAck; n++ {
		if s := &all[n]; s.Op != GroupAck || s.Delivery != all[0].Delivery || s.From != all[n-1].To {
			break
		}
	}
	return n
}

// endMemberLeases ends the leases of a member: the unstarted ones, and for GroupLeave also the started ones. It handles
// MaxPollRecords records at a time.
func (gs *consumerGroups) endMemberLeases(l *core.Loop, g *queue.Group, r *GroupRequest) {
	held := g.Held(nil, r.Member, true, MaxPollRecords)
	left := MaxPollRecords
	for _, run := range held {
		gs.releaseUnstarted(l, g, run)
		left -= int(run.To - run.From)
	}
	if r.Op == GroupLeave {
		held = g.Held(held[:0], r.Member, false, left)
		for _, run := range held {
			gs.failAttempt(l, g, run, g.RetryDelay(run.Attempts, queue.Backoff))
			left -= int(run.To - run.From)
		}
	}
	gs.disconnect(r)
	if left == 0 {
		more := &GroupRequest{Op: r.Op, Group: r.Group, Member: r.Member, Done: discardResponse{}}
		l.Send(l.ID(), core.Func(func(l *core.Loop) { gs.shard.SubmitGroup(l, more) }))
	}
	gs.servePolls(l, r.Group)
}

// disconnect cancels the reservation of a last attempt (see comes) if the member of r has it, so that
// another member can make the reservation.
func (gs *consumerGroups) disconnect(r *GroupRequest) {
	if gs.soloReservations[r.Group] == r.Member {
		delete(gs.soloReservations, r.Group)
	}
}

func (gs *consumerGroups) info(g *queue.Group) GroupInfo {
	all, pending := g.InFlight()
	letters, bytes := g.Dead()
	return GroupInfo{
		Exists: true, Position: g.Position(), Next: g.Next, Tail: gs.shard.committed, InFlight: uint64(all - pending),
		AwaitingRedelivery: uint64(pending), DeadLetters: uint64(letters), DeadLetterBytes: uint64(bytes), Lost: g.Lost, Config: *g.Config,
	}
}

// maxInFlight returns how many records of a group may be in flight.
func (gs *consumerGroups) maxInFlight(g *queue.Group) int {
	limit := gs.shard.host.limits.Load().groups.MaxInFlight
	if own := int(g.Config.MaxInFlight); own > 0 {
		limit = min(limit, own)
	}
	return limit
}

// tryClaim gives up to most records to a poll and answers it. It returns false when there are none.
func (gs *consumerGroups) tryClaim(l *core.Loop, g *queue.Group, r *GroupRequest, limit int) bool {
	s, limits := gs.shard, &gs.shard.host.limits.Load().groups
	if r.MaxRecords == 0 && g.Available(s.delivered, gs.maxInFlight(g), r.Busy) > 0 {
		r.Offered = limit
		gs.offered[r.Group] += limit
		r.finish(l, Succeeded)
		return true
	}
	gs.releaseOffer(r)
	if r.SoloPending = r.Busy && g.Alone() > 0; r.SoloPending && gs.soloReservations[r.Group] == 0 {
		r.SoloReserved = true
		gs.soloReservations[r.Group] = r.Member
		return false
	}
	if !r.Busy && gs.soloReservations[r.Group] == r.Member {
		delete(gs.soloReservations, r.Group)
	}
	if mean := int(s.ring.MeanRecordBytes()); mean > 0 {
		limit = min(limit, r.byteLimit()/mean+1)
	}
	p := queue.Poll{Max: min(limit, r.MaxRecords, MaxPollRecords), End: s.delivered, InFlight: gs.maxInFlight(g), Busy: r.Busy}
	if r.Reclaim && r.Member != 0 {
		r.Reclaim = false
		m := groupMember{r.Group, r.Member}
		if gs.reclaimedOn[m] != r.Connection {
			if len(gs.reclaimedOn) >= maxTrackedReclaims {
				clear(gs.reclaimedOn)
			}
			gs.reclaimedOn[m] = r.Connection
			p.Reclaim = r.Member
		}
	}
	r.Claims = g.Plan(r.Claims[:0], p)
	if len(r.Claims) == 0 {
		if g.Next < s.delivered && p.Max > 0 {
			gs.counters.PollsCapped.Add(1)
		}
		return false
	}
	for _, run := range r.Claims {
		gs.retainFrames(r, run)
		gs.counters.Delivered.Add(uint64(run.To - run.From))
		if run.Attempts > 1 {
			gs.counters.Redelivered.Add(uint64(run.To - run.From))
		}
	}
	due := gs.nowMicros(l) + min(cmp.Or(r.Delay, limits.Visibility), limits.MaxVisibility).Microseconds()
	r.Delivery = s.stream.deliveryID(s.ensureChangelog().nextOffset(), s.log.lane.term)
	r.Sequence = uint64(s.ensureChangelog().nextOffset())
	r.FirstNew = g.Next
	lease := queue.Claim{Member: r.Member, Due: due, Delivery: r.Delivery}
	if r.Prefetch {
		lease.Mode = queue.Unstarted | queue.Backoff
	}
	gs.changeBuf = g.AppendLease(gs.changeBuf[:0], r.Claims, lease)
	at := s.ensureChangelog().appendLazy(l, changeGroup, g.Part, gs.changeBuf)
	gs.scheduleExpiry(l, due)
	if p.InFlight == 1 {
		// Otherwise a crash could hand out the record behind this one while its consumer still works.
		r.Outcome = Succeeded
		s.ensureChangelog().waitForCommit(l, at+1, (*groupCall)(r))
		return true
	}
	r.finish(l, Succeeded)
	return true
}

// retainFrames keeps the frames that the ring has of a run.
func (gs *consumerGroups) retainFrames(r *GroupRequest, run queue.Run) {
	ring, to := &gs.shard.ring, gs.shard.delivered
	r.NeedsRead = r.NeedsRead || run.Copy != 0
	for at := run.From; at < run.To && run.Copy == 0; {
		if n := len(r.frames); n > 0 && r.frames[n-1].Base <= at && at < r.frames[n-1].End() {
			at = r.frames[n-1].End()
			continue
		}
		n := len(r.frames)
		r.frames = ring.ReadFramesTo(r.frames, at, to, 8, math.MaxInt)
		if len(r.frames) == n {
			r.NeedsRead = true
			return
		}
		last := len(r.frames) - 1
		for ; r.frames[last].Base >= run.To; last-- {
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

// waitOrRespond queues a poll that found nothing, or answers it.
func (gs *consumerGroups) waitOrRespond(l *core.Loop, r *GroupRequest) {
	if !r.Wait {
		r.finish(l, Succeeded)
		return
	}
	gs.waitingPolls[r.Group] = append(gs.waitingPolls[r.Group], r)
}

// servePolls serves the polls that wait for a group, oldest first. They share what there is. Those for no records are told
// that there are some, and what their part is; the next ones hear of it later, if somebody leaves them.
func (gs *consumerGroups) servePolls(l *core.Loop, name string) {
	for len(gs.waitingPolls[name]) > 0 && gs.active() {
		g := gs.Group(name)
		if g == nil && gs.atGroupLimit() { // The limit was reached while the poll waited.
			r := gs.waitingPolls[name][0]
			gs.removePoll(name, 0)
			gs.rejectNewGroup(l, r)
			continue
		}
		if g == nil {
			g = gs.Blank(name, gs.shard.log.start)
		}
		polls := gs.waitingPolls[name]
		r, available := polls[0], g.Available(gs.shard.delivered, gs.maxInFlight(g), polls[0].Busy)
		if available == 0 {
			return
		}
		left := available - gs.offered[name]
		if left <= 0 {
			gs.scheduleExpiry(l, gs.nowMicros(l)+leaseCheckInterval.Microseconds())
			return
		}
		if bytes, mayUseReserve := (*groupCall)(r).SpaceNeeded(); gs.shard.ensureChangelog().reserveInternal(l, bytes, mayUseReserve) != Pending {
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

// serveAllPolls serves the polls of all groups, when the shard has new records.
func (gs *consumerGroups) serveAllPolls(l *core.Loop) {
	for name := range gs.waitingPolls {
		gs.servePolls(l, name)
	}
}

// scheduleExpiry has the timer fire at a time of steadyMicros, or earlier; 0 is never.
func (gs *consumerGroups) scheduleExpiry(l *core.Loop, at int64) {
	if at == 0 || gs.expiryTimer.Armed() && gs.timerDueMicros <= at {
		return
	}
	gs.timerDueMicros = at
	l.Arm(&gs.expiryTimer, time.Duration(at-gs.nowMicros(l))*time.Microsecond, gs.onTimer)
}

// expireLeases takes up the time: claims that are over are owed, or become dead letters.
func (gs *consumerGroups) expireLeases(l *core.Loop) {
	if !gs.active() {
		return
	}
	gs.skipTrimmed(l)
	now, next := gs.nowMicros(l), int64(0)
	for _, g := range gs.Groups() {
		if at := g.Lapse(now); at != 0 && (next == 0 || at < next) {
			next = at
		}
	}
	gs.deadLetterExhausted(l)
	gs.compactDeadLetters(l)
	clear(gs.offered) // whoever has not taken it by now may be gone
	gs.serveAllPolls(l)
	if next != 0 {
		gs.scheduleExpiry(l, max(next, now+leaseCheckInterval.Microseconds()))
	}
}

// skipTrimmed settles what groups had not finished when the log let go of it.
func (gs *consumerGroups) skipTrimmed(l *core.Loop) {
	start := gs.shard.log.start
	if start == gs.trimmedUpTo {
		return
	}
	for _, g := range gs.Groups() {
		if g.Next >= start && g.Loses(0, start, false) == 0 {
			continue
		}
		if gs.shard.ensureChangelog().reserveInternal(l, groupChangeBytes+len(g.Name), true) != Pending {
			gs.scheduleExpiry(l, gs.nowMicros(l)+groupRetryInterval.Microseconds())
			return
		}
		gs.skipLost(l, g, 0, start, false)
	}
	gs.trimmedUpTo = start
}

// settledOffset returns how far all groups have finished that the stream's retention names; 0 while one of them is not there.
func (s *Shard) settledOffset() record.Offset {
	names := s.settledGroups()
	if names == "" || s.groups == nil || s.ensureChangelog().formatErr != nil {
		return 0
	}
	least := record.Offset(math.MaxUint64)
	for name := range strings.SplitSeq(names, ",") {
		o, _ := s.groups.Finished(name)
		least = min(least, o)
	}
	return least
}

// skipLost settles what a group had not finished of [replayFrom, to), whose records are gone.
func (gs *consumerGroups) skipLost(l *core.Loop, g *queue.Group, from, to record.Offset, copied bool) {
	gs.counters.Lost.Add(g.Loses(from, to, copied))
	gs.appendChange(l, g, g.AppendLose(gs.changeBuf[:0], from, to, copied))
}

// close ends the polls that wait, when the stream is deleted or another node serves it.
func (gs *consumerGroups) close(l *core.Loop) {
	outcome := StreamDeleted
	if !gs.shard.deleted {
		outcome = NotLeader
	}
	gs.started, gs.trimmedUpTo = false, 0
	clear(gs.soloReservations)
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
