package shard

import (
	"math"
	"slices"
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

func (gs *consumerGroups) info(g *queue.Group) GroupInfo {
	all, pending := g.InFlight()
	letters, bytes := g.Dead()
	return GroupInfo{
		Exists: true, Position: g.Position(), Next: g.Next, Tail: gs.shard.committed, InFlight: uint64(all - pending),
		AwaitingRedelivery: uint64(pending), DeadLetters: uint64(letters), DeadLetterBytes: uint64(bytes), Lost: g.Lost, Config: *g.Config,
	}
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
