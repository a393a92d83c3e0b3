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
	// lapseInterval is the least time between two looks for claims that are over, each of which walks those of a group.
	lapseInterval = 10 * time.Millisecond
	// groupRetry is how long the groups of a shard wait when their log takes nothing.
	groupRetry = 500 * time.Millisecond
	// maxReclaims bounds the members whose newest connection a shard knows; beyond it all are forgotten, and one that
	// asks again gets its own claims once more.
	maxReclaims = 4096
	// groupChangeBytes is the most that a change takes besides the name and what it lists.
	groupChangeBytes = 80
)

// groups is the consumer groups of a shard: what follows from its side log, and what no log has to know. It is owned by
// the shard's loop.
//
//	poll      claims are noted and nobody waits for that; records come from shared frames or are read by whoever asked
//	settle    the change is noted; the answer leaves when it is committed
//	timer     one for the shard: claims that are over are owed again, or become dead letters
//	deliver   whatever makes records available serves the polls that wait, oldest first, one record for each at least
type groups struct {
	*queue.Fold
	shard *Shard

	polls   map[string][]*GroupRequest // that wait, by group, oldest first
	reclaim map[groupMember]uint64     // the connection over which a member has reclaimed last
	comes   map[string]uint32          // the member that finishes what it holds, to get a record that is handed out alone
	told    map[string]int             // records that polls for none were told of, and nobody has claimed yet
	watches groupWatches
	timer   core.Timer
	due     int64 // when it fires, on Host.steadyMicros
	onTimer func(*core.Loop)
	begun   bool          // tick has run
	burying int           // dead letters that the shard is making by itself
	moving  bool          // a dead letter is copied to the end of the side log
	start   record.Offset // what the log has lost below it is settled
	change  []byte        // scratch
	counts  *GroupCounters
}

// GroupCounters are written by one core's loop and may be read from any goroutine.
type GroupCounters struct {
	HandedOut atomic.Uint64 // records, each time
	Again     atomic.Uint64 // of these, not for the first time
	Settled   atomic.Uint64 // by their consumers
	Buried    atomic.Uint64 // dead letters made
	Lost      atomic.Uint64 // records that were gone before they were finished
	Capped    atomic.Uint64 // polls that found records and no room in flight
}

// Metrics calls emit for each counter, with the name that users see.
func (c *GroupCounters) Metrics(emit func(name string, value float64)) {
	emit("felix_group_records_total", float64(c.HandedOut.Load()))
	emit("felix_group_redeliveries_total", float64(c.Again.Load()))
	emit("felix_group_settled_total", float64(c.Settled.Load()))
	emit("felix_group_dead_letters_total", float64(c.Buried.Load()))
	emit("felix_group_lost_total", float64(c.Lost.Load()))
	emit("felix_group_polls_capped_total", float64(c.Capped.Load()))
}

// GroupCounters may be called and read from any goroutine.
func (h *Host) GroupCounters() *GroupCounters { return &h.groups }

type groupMember struct {
	group  string
	member uint32
}

func newGroups(s *Shard) *groups {
	gs := &groups{
		Fold: queue.New(uint16(min(s.GroupLimits().MaxAttempts, math.MaxUint16))), shard: s,
		polls: make(map[string][]*GroupRequest), reclaim: make(map[groupMember]uint64),
		comes: make(map[string]uint32), told: make(map[string]int), counts: &s.host.groups,
	}
	gs.onTimer = gs.tick
	gs.CountIn(&s.host.groupCount)
	return gs
}

// uncountGroups removes the groups of s from the count of its core, before they are discarded.
func (s *Shard) uncountGroups() {
	if s.groups != nil {
		s.groups.CountIn(nil)
	}
}

// full reports whether the shard or its core has no capacity for another group.
func (gs *groups) full() bool {
	limits := gs.shard.GroupLimits()
	return len(gs.Groups()) >= limits.Groups || gs.shard.host.groupCount.Load() >= int64(limits.CoreGroups)
}

// rejectNew rejects a request that would create a group although gs is full.
func (gs *groups) rejectNew(l *core.Loop, r *GroupRequest) {
	limits := gs.shard.GroupLimits()
	if len(gs.Groups()) < limits.Groups {
		r.CoreLimit = limits.CoreGroups
	}
	r.finish(l, TooManyGroups)
}

// Lose implements fold. A group that has lost changes goes on: hand-outs and settles that nobody knows of are repeated.
func (gs *groups) Lose(int, record.Offset) {}

// GroupLimits returns what bounds the groups of the shard. Any goroutine may ask.
func (s *Shard) GroupLimits() GroupLimits { return s.host.bounds.Load().groups }

// AskGroup serves r. It runs on the loop of the shard, whose stream is durable.
func (s *Shard) AskGroup(l *core.Loop, r *GroupRequest) {
	l.AssertOwner()
	r.shard, r.Outcome = s, Pending
	if s.gone {
		r.finish(l, StreamGone)
		return
	}
	if !s.Here() {
		r.finish(l, NotLeader)
		return
	}
	side := s.ledger()
	if r.Op == GroupBury && r.letter == nil {
		if g := s.groups.Group(r.Group); g != nil {
			if c, o := s.groups.judge(l, g, r, r.Offset); o == Pending {
				s.groups.read(r, c.Copy)
				return
			}
		}
	}
	side.ask(l, (*groupCall)(r))
}

// EndPoll answers a poll that waits without records. One that has its answer leaves what it was told of to others.
func (s *Shard) EndPoll(l *core.Loop, r *GroupRequest) {
	r.Wait = false // it may be on its way to the groups
	if r.endRelay != nil {
		r.endRelay()
	}
	if s.groups == nil {
		return
	}
	if r.Op == GroupWatch {
		s.groups.watches.end(l, r)
		return
	}
	for i, p := range s.groups.polls[r.Group] {
		if p == r {
			s.groups.leave(r.Group, i)
			r.finish(l, Answered)
			return
		}
	}
	s.groups.take(r)
	s.groups.deliver(l, r.Group)
}

// take notes that r has what it was told of, or leaves it to others.
func (gs *groups) take(r *GroupRequest) {
	if r.Share > 0 {
		gs.told[r.Group] = max(gs.told[r.Group]-r.Share, 0)
	}
}

// leave takes a poll out of its queue.
func (gs *groups) leave(name string, i int) {
	queue := gs.polls[name]
	copy(queue[i:], queue[i+1:])
	queue[len(queue)-1] = nil
	if len(queue) == 1 {
		delete(gs.polls, name)
		return
	}
	gs.polls[name] = queue[:len(queue)-1]
}

func (r *GroupRequest) finish(l *core.Loop, o Outcome) {
	r.letter = nil
	if r.Relay && (o == NotLeader || o == LeaderLost) {
		if o == LeaderLost {
			r.markResent()
		}
		r.shard.relay(r)
		return
	}
	r.Outcome = o
	r.Done.OnGroup(l, r)
}

// markResent records that r may already have been applied.
func (r *GroupRequest) markResent() {
	r.Resent = true
	r.Settles = slices.Clone(r.Settles) // an earlier try may still use them
	for i := range r.Settles {
		r.Settles[i].Resent = true
		r.Settles[i].Refused = nil
	}
}

// onlyStarts reports whether r does nothing but start records. Like a delivery, a start does not wait for a commit:
// if a crash loses it, one attempt is not counted.
func (r *GroupRequest) onlyStarts() bool {
	return r.Op == GroupSettle && !slices.ContainsFunc(r.Settles, func(s GroupSettlement) bool { return s.Op != GroupStart })
}

// A groupCall is a GroupRequest as a ledger sees it.
type groupCall GroupRequest

// Needs implements asker.
func (c *groupCall) Needs() (bytes int, frees bool) {
	bytes = groupChangeBytes + len(c.Group)
	switch c.Op {
	case GroupDescribe, GroupDeadLetters, GroupDisconnect, GroupWatch:
		return 0, false
	case GroupPoll:
		return bytes + groupChangeBytes/2*min(c.MaxRecords, MaxPollRecords), true
	case GroupSettle:
		for _, s := range c.Settles { // no delivery has more records than a poll
			bytes += int(min(s.To-s.From, MaxPollRecords)) * (groupChangeBytes + len(c.Group))
		}
	case GroupLeave, GroupReturnUnstarted:
		bytes *= MaxPollRecords
	case GroupReturn, groupLose:
		for _, run := range c.Claims {
			if c.Op == groupLose {
				run.To = run.From + 1
			}
			bytes += int(run.To-run.From) * (groupChangeBytes + len(c.Group))
		}
	case GroupBury, groupMove:
		if d := c.letter; d != nil {
			return bytes + len(d.Payload) + len(d.Key) + len(d.Publisher), c.Op == groupMove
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
	case c.shard.gone:
		o = StreamGone
	case !ok:
		o = c.shard.lost()
	case c.Applied && c.shard.groups != nil && c.shard.groups.serves():
		c.shard.groups.watches.committed(l, (*GroupRequest)(c))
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
	if !gs.begun {
		gs.begun = true
		gs.tick(l) // claims of an earlier life may be over
	}
	g := gs.Group(r.Group)
	if g == nil && r.Existing {
		r.Outcome = GroupGone
		r.shard.ledger().wait(l, r.shard.ledger().next(), c) // the deletion may not be committed yet
		return
	}
	if r.Op == GroupWatch {
		gs.watches.add(l, r)
		return
	}
	if g == nil {
		g = gs.Blank(r.Group, r.shard.log.start)
		if gs.full() && (r.Op == GroupPoll || r.Op == GroupSeek || r.Op == GroupConfigure) {
			gs.rejectNew(l, r)
			return
		}
	}
	if r.Op == GroupPoll {
		if r.MaxRecords == 0 && r.Wait {
			gs.await(l, r)
			gs.deliver(l, r.Group)
		} else if !gs.claim(l, g, r, MaxPollRecords) {
			gs.await(l, r)
		}
		return
	}
	change := gs.serve(l, g, r)
	r.letter = nil // the change has a copy, and r may wait long for its commit
	side := r.shard.ledger()
	if r.Outcome == Pending {
		r.Outcome = Answered
	}
	if r.onlyStarts() || r.Op == GroupDisconnect {
		c.OnCommitted(l, true)
		return
	}
	upTo := side.next()
	if change != nil {
		upTo = gs.note(l, g, change) + 1
	}
	side.wait(l, upTo, c)
	if change != nil {
		gs.deliver(l, r.Group)
	}
}

// serves says whether the groups may change by themselves.
func (gs *groups) serves() bool { return gs.shard.absence() == nil && gs.shard.groups == gs }

func (gs *groups) now(l *core.Loop) int64 { return gs.shard.host.steadyMicros(l) }

func (gs *groups) note(l *core.Loop, g *queue.Group, change []byte) record.Offset {
	gs.change = nil
	if cap(change) <= maxKeptSnapshot {
		gs.change = change
	}
	return gs.shard.ledger().note(l, changeGroup, g.Part, change)
}

// judge looks up the claim on o that r is about. The outcome is Pending when r can be served, and Answered when the
// record is finished already.
func (gs *groups) judge(l *core.Loop, g *queue.Group, r *GroupRequest, o record.Offset) (queue.Claim, Outcome) {
	s := gs.shard
	c, ok := g.Claim(o)
	named := r.Attempts != 0 || r.Op == GroupExtend
	stands := uint32(c.Attempts) == r.Attempts && (c.Held && gs.now(l) < c.Due || r.Op == GroupAck || r.Op == GroupBury)
	if r.Delivery != 0 {
		named, stands = o < g.Next, ok && c.Delivery == r.Delivery
	}
	_, dead := g.Letter(o)
	switch {
	case o < s.stream.FirstOffset(), r.Delivery != 0 && !s.stream.ownsDelivery(r.Delivery):
		return c, StaleClaim // The record belongs to an earlier incarnation of the stream.
	case o >= s.committed:
		r.Oldest, r.Tail = s.log.start, s.committed
		return c, OffsetOutside
	case !ok && o < g.Next && (r.Delivery == 0 || r.Resent) && (r.Op == GroupAck && !dead || r.Op == GroupBury && dead):
		return c, Answered // as when it is sent again after a lost answer
	case named && !stands:
		return c, StaleClaim
	case !named && r.Op == GroupNack && c.Held && c.Mode != 0:
		// Only a consumer that names its deliveries gets a lease with a mode, so this nack is about
		// an earlier delivery. It must not end the current one or use its attempt.
		return c, Answered
	case r.Done == gs && r.Op == GroupBury && ok && (c.Held || c.Attempts < gs.MaxAttempts):
		return c, Answered // extended, released or moved by a seek while the shard was reading the record
	case ok:
		return c, Pending
	case o >= g.Next:
		r.At = g.Next
		return c, NotHandedOut
	}
	return c, Answered
}

// settle does with the records [from, to) what r says, as far as it may. The outcome is that of the first one that is
// passed over, which r names then.
func (gs *groups) settle(l *core.Loop, g *queue.Group, r *GroupRequest, from, to record.Offset) (outcome Outcome) {
	outcome = Answered
	var run queue.Run // records with the same claim, which share one change
	var held queue.Claim
	note := func() {
		if run.From != run.To {
			gs.settleRun(l, g, r, run, held)
		}
	}
	for o := from; o < to; o++ {
		c, said := gs.judge(l, g, r, o)
		if said != Pending {
			if said != Answered && outcome == Answered {
				outcome, r.Offset = said, o
			}
			continue
		}
		if o != run.To || c.Copy != 0 || c.Attempts != run.Attempts || c.Delivery != run.Delivery ||
			r.Op != GroupAck && c != held {
			note()
			run = queue.Run{From: o, Attempts: c.Attempts, Copy: c.Copy, Delivery: c.Delivery}
			held = c
		}
		run.To = o + 1
	}
	note()
	return outcome
}

// settleRun applies r to a run of records whose claim is c.
func (gs *groups) settleRun(l *core.Loop, g *queue.Group, r *GroupRequest, run queue.Run, c queue.Claim) {
	into := gs.change[:0]
	r.Granted = min(r.Delay, gs.shard.GroupLimits().MaxVisibility)
	if r.Delivery != 0 {
		c.Mode |= queue.Backoff // an expired lease has no mode
	}
	switch r.Op {
	case GroupAck:
		gs.counts.Settled.Add(uint64(run.To - run.From))
		gs.note(l, g, g.AppendSettle(into, run.From, run.To))
	case GroupNack:
		r.Granted = gs.retry(l, g, run, cmp.Or(r.Granted, g.RetryDelay(run.Attempts, c.Mode)))
	case GroupRelease:
		gs.release(l, g, run)
	case GroupStart:
		if c.Mode&queue.Unstarted != 0 {
			c.Mode &^= queue.Unstarted
			gs.change = g.AppendLease(into, []queue.Run{run}, c)
			gs.shard.ledger().noteLazily(l, changeGroup, g.Part, gs.change)
		}
	case GroupExtend:
		due := gs.now(l) + r.Granted.Microseconds()
		if r.Delivery != 0 && c.Held {
			due = max(due, c.Due) // a periodic renewal must not shorten a longer lease
		}
		c.Due = due
		c.Member = cmp.Or(r.Member, c.Member)
		gs.arm(l, due)
		gs.note(l, g, g.AppendLease(into, []queue.Run{run}, c))
	}
}

// retry ends a failed attempt. The records are delivered again after the delay, or become dead letters at once if the
// attempt was the last. It returns the delay that applies.
func (gs *groups) retry(l *core.Loop, g *queue.Group, run queue.Run, delay time.Duration) time.Duration {
	due := int64(0)
	switch {
	case run.Attempts >= gs.MaxAttempts:
		delay = 0
		gs.arm(l, gs.now(l))
	case delay > 0:
		due = gs.now(l) + delay.Microseconds()
		gs.arm(l, due)
	}
	gs.note(l, g, g.AppendRelease(gs.change[:0], run, due))
	return delay
}

// release makes records that no program has received available at once, without counting their delivery.
func (gs *groups) release(l *core.Loop, g *queue.Group, run queue.Run) {
	run.Attempts = max(run.Attempts, 1) - 1
	run.Delivery = 0
	gs.note(l, g, g.AppendRelease(gs.change[:0], run, 0))
}

// settleAll applies the settlements of r in order. Adjacent acks share one change if none of them is rejected.
func (gs *groups) settleAll(l *core.Loop, g *queue.Group, r *GroupRequest) {
	for all := r.Settles; len(all) > 0; {
		n := joined(all)
		if n > 1 && holdsAll(g, all[0].Delivery, all[0].From, all[n-1].To) {
			gs.settle(l, g, all[0].request(r.Group), all[0].From, all[n-1].To)
			all = all[n:]
			continue
		}
		for i := range all[:n] {
			s := &all[i]
			one := s.request(r.Group)
			one.Outcome = gs.settle(l, g, one, s.From, s.To)
			if one.Outcome != Answered {
				rejected := *one // only a rejection allocates
				s.Refused = &rejected
			}
		}
		all = all[n:]
	}
}

// holdsAll reports whether delivery is the latest delivery of every record in [from, to), and none is finished.
func holdsAll(g *queue.Group, delivery uint64, from, to record.Offset) bool {
	for o := from; o < to; o++ {
		c, ok := g.Claim(o)
		if !ok || c.Delivery != delivery {
			return false
		}
	}
	return true
}

// serve fills in the answer to what is no poll, and returns the change that it makes, nil for none.
func (gs *groups) serve(l *core.Loop, g *queue.Group, r *GroupRequest) []byte {
	s, into := gs.shard, gs.change[:0]
	known := gs.Group(r.Group) != nil
	switch r.Op {
	case GroupAck, GroupNack, GroupExtend:
		r.Outcome = gs.settle(l, g, r, r.Offset, r.Offset+1)
		gs.deliver(l, r.Group)
	case GroupBury:
		c, o := gs.judge(l, g, r, r.Offset)
		if r.Outcome = o; o == Pending {
			return gs.bury(l, g, r, c.Attempts)
		}
	case GroupSettle:
		gs.settleAll(l, g, r)
		gs.deliver(l, r.Group)
	case GroupLeave, GroupReturnUnstarted:
		gs.leaves(l, g, r)
	case GroupDisconnect:
		gs.disconnect(r)
	case GroupReturn:
		for _, run := range r.Claims {
			for o := run.From; o < run.To; o++ {
				c, ok := g.Claim(o)
				if ok && c.Held && c.Attempts == run.Attempts && (r.Delivery == 0 || c.Delivery == r.Delivery) {
					gs.note(l, g, g.AppendReturn(gs.change[:0], o, 0))
				}
			}
		}
		gs.deliver(l, r.Group)
	case groupLose:
		if !known {
			return nil // a change would recreate the deleted group
		}
		for _, run := range r.Claims {
			gs.lose(l, g, run.From, run.To, run.Copy != 0)
		}
	case GroupDeadLetters:
		r.Letters = g.Letters()
	case GroupDiscard, GroupRedrive:
		_, ok := g.Letter(r.Offset)
		r.Applied = ok || r.Resent
		switch {
		case ok && r.Op == GroupDiscard:
			return g.AppendDiscard(into, r.Offset)
		case ok:
			return g.AppendRedrive(into, r.Offset)
		case r.Op == GroupRedrive:
			r.Outcome = NoDeadLetter
		}
	case GroupSeek:
		r.At = g.Position()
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
			r.Oldest, r.Tail, r.Outcome = s.log.start, s.committed, OffsetOutside
			return nil
		}
		r.At, r.Applied = to, true
		r.RevokedBelow = uint64(s.ledger().next())
		return g.AppendSeek(into, to)
	case GroupDescribe:
		r.Info = gs.info(g)
		r.Info.Exists = known
	case groupMove:
		letter, _ := g.Letter(r.Offset)
		if c, _ := g.Claim(r.Offset); letter.Copy == r.At || c.Copy == r.At {
			return g.AppendMove(into, r.letter)
		}
	case GroupConfigure:
		return g.AppendConfig(into, &r.Config)
	case GroupDelete:
		if r.Applied = known; known {
			return g.AppendDelete(into)
		}
	}
	return nil
}

func (s *GroupSettlement) request(name string) *GroupRequest {
	return &GroupRequest{Op: s.Op, Group: name, Member: s.Member, Delivery: s.Delivery, Delay: s.Delay, Resent: s.Resent}
}

// joined returns how many of the first settlements finish records side by side.
func joined(all []GroupSettlement) int {
	n := 1
	for ; n < len(all) && all[0].Op == GroupAck; n++ {
		if s := &all[n]; s.Op != GroupAck || s.Delivery != all[0].Delivery || s.From != all[n-1].To {
			break
		}
	}
	return n
}

// leaves ends the leases of a member: the unstarted ones, and for GroupLeave also the started ones. It handles
// MaxPollRecords records at a time.
func (gs *groups) leaves(l *core.Loop, g *queue.Group, r *GroupRequest) {
	held := g.Held(nil, r.Member, true, MaxPollRecords)
	left := MaxPollRecords
	for _, run := range held {
		gs.release(l, g, run)
		left -= int(run.To - run.From)
	}
	if r.Op == GroupLeave {
		held = g.Held(held[:0], r.Member, false, left)
		for _, run := range held {
			gs.retry(l, g, run, g.RetryDelay(run.Attempts, queue.Backoff))
			left -= int(run.To - run.From)
		}
	}
	gs.disconnect(r)
	if left == 0 {
		more := &GroupRequest{Op: r.Op, Group: r.Group, Member: r.Member, Done: nobody{}}
		l.Send(l.ID(), core.Func(func(l *core.Loop) { gs.shard.AskGroup(l, more) }))
	}
	gs.deliver(l, r.Group)
}

// disconnect cancels the reservation of a last attempt (see comes) if the member of r has it, so that
// another member can make the reservation.
func (gs *groups) disconnect(r *GroupRequest) {
	if gs.comes[r.Group] == r.Member {
		delete(gs.comes, r.Group)
	}
}

func (gs *groups) info(g *queue.Group) GroupInfo {
	all, owing := g.InFlight()
	letters, bytes := g.Dead()
	return GroupInfo{
		Exists: true, Position: g.Position(), Next: g.Next, Tail: gs.shard.committed, InFlight: uint64(all - owing),
		Owed: uint64(owing), DeadLetters: uint64(letters), DeadBytes: uint64(bytes), Lost: g.Lost, Config: *g.Config,
	}
}

// inFlight returns how many records of a group may be in flight.
func (gs *groups) inFlight(g *queue.Group) int {
	most := gs.shard.host.bounds.Load().groups.MaxInFlight
	if own := int(g.Config.MaxInFlight); own > 0 {
		most = min(most, own)
	}
	return most
}

// claim gives up to most records to a poll and answers it. It returns false when there are none.
func (gs *groups) claim(l *core.Loop, g *queue.Group, r *GroupRequest, most int) bool {
	s, limits := gs.shard, &gs.shard.host.bounds.Load().groups
	if r.MaxRecords == 0 && g.Available(s.delivered, gs.inFlight(g), r.Busy) > 0 {
		r.Share = most
		gs.told[r.Group] += most
		r.finish(l, Answered)
		return true
	}
	gs.take(r)
	if r.Alone = r.Busy && g.Alone() > 0; r.Alone && gs.comes[r.Group] == 0 {
		r.Come = true
		gs.comes[r.Group] = r.Member
		return false
	}
	if !r.Busy && gs.comes[r.Group] == r.Member {
		delete(gs.comes, r.Group)
	}
	if mean := int(s.ring.MeanRecordBytes()); mean > 0 {
		most = min(most, r.byteLimit()/mean+1)
	}
	p := queue.Poll{Max: min(most, r.MaxRecords, MaxPollRecords), End: s.delivered, InFlight: gs.inFlight(g), Busy: r.Busy}
	if r.Reclaim && r.Member != 0 {
		r.Reclaim = false
		m := groupMember{r.Group, r.Member}
		if gs.reclaim[m] != r.Connection {
			if len(gs.reclaim) >= maxReclaims {
				clear(gs.reclaim)
			}
			gs.reclaim[m] = r.Connection
			p.Reclaim = r.Member
		}
	}
	r.Claims = g.Plan(r.Claims[:0], p)
	if len(r.Claims) == 0 {
		if g.Next < s.delivered && p.Max > 0 {
			gs.counts.Capped.Add(1)
		}
		return false
	}
	for _, run := range r.Claims {
		gs.hold(r, run)
		gs.counts.HandedOut.Add(uint64(run.To - run.From))
		if run.Attempts > 1 {
			gs.counts.Again.Add(uint64(run.To - run.From))
		}
	}
	due := gs.now(l) + min(cmp.Or(r.Delay, limits.Visibility), limits.MaxVisibility).Microseconds()
	r.Delivery = s.stream.deliveryID(s.ledger().next(), s.log.lane.term)
	r.Sequence = uint64(s.ledger().next())
	r.FirstNew = g.Next
	lease := queue.Claim{Member: r.Member, Due: due, Delivery: r.Delivery}
	if r.Prefetch {
		lease.Mode = queue.Unstarted | queue.Backoff
	}
	gs.change = g.AppendLease(gs.change[:0], r.Claims, lease)
	at := s.ledger().noteLazily(l, changeGroup, g.Part, gs.change)
	gs.arm(l, due)
	if p.InFlight == 1 {
		// Otherwise a crash could hand out the record behind this one while its consumer still works.
		r.Outcome = Answered
		s.ledger().wait(l, at+1, (*groupCall)(r))
		return true
	}
	r.finish(l, Answered)
	return true
}

// hold keeps the frames that the ring has of a run.
func (gs *groups) hold(r *GroupRequest, run queue.Run) {
	ring, to := &gs.shard.ring, gs.shard.delivered
	r.Cold = r.Cold || run.Copy != 0
	for at := run.From; at < run.To && run.Copy == 0; {
		if n := len(r.frames); n > 0 && r.frames[n-1].Base <= at && at < r.frames[n-1].End() {
			at = r.frames[n-1].End()
			continue
		}
		n := len(r.frames)
		r.frames = ring.ReadFramesTo(r.frames, at, to, 8, math.MaxInt)
		if len(r.frames) == n {
			r.Cold = true
			return
		}
		last := len(r.frames) - 1
		for ; r.frames[last].Base >= run.To; last-- {
			r.frames[last].Release()
			r.frames[last] = nil
		}
		r.frames = r.frames[:last+1]
		for _, f := range r.frames[n:] {
			r.Bytes += f.Size()
		}
		at = r.frames[last].End()
	}
}

// await queues a poll that found nothing, or answers it.
func (gs *groups) await(l *core.Loop, r *GroupRequest) {
	if !r.Wait {
		r.finish(l, Answered)
		return
	}
	gs.polls[r.Group] = append(gs.polls[r.Group], r)
}

// deliver serves the polls that wait for a group, oldest first. They share what there is. Those for no records are told
// that there are some, and what their part is; the next ones hear of it later, if somebody leaves them.
func (gs *groups) deliver(l *core.Loop, name string) {
	for len(gs.polls[name]) > 0 && gs.serves() {
		g := gs.Group(name)
		if g == nil && gs.full() { // The limit was reached while the poll waited.
			r := gs.polls[name][0]
			gs.leave(name, 0)
			gs.rejectNew(l, r)
			continue
		}
		if g == nil {
			g = gs.Blank(name, gs.shard.log.start)
		}
		queue := gs.polls[name]
		r, there := queue[0], g.Available(gs.shard.delivered, gs.inFlight(g), queue[0].Busy)
		if there == 0 {
			return
		}
		left := there - gs.told[name]
		if left <= 0 {
			gs.arm(l, gs.now(l)+lapseInterval.Microseconds())
			return
		}
		if bytes, frees := (*groupCall)(r).Needs(); gs.shard.ledger().admit(l, bytes, frees) != Pending {
			gs.arm(l, gs.now(l)+lapseInterval.Microseconds())
			return
		}
		gs.leave(name, 0)
		if !gs.claim(l, g, r, (left+len(queue)-1)/len(queue)) {
			gs.await(l, r)
			return
		}
	}
}

// deliverAll serves the polls of all groups, when the shard has new records.
func (gs *groups) deliverAll(l *core.Loop) {
	for name := range gs.polls {
		gs.deliver(l, name)
	}
}

// arm has the timer fire at a time of steadyMicros, or earlier; 0 is never.
func (gs *groups) arm(l *core.Loop, at int64) {
	if at == 0 || gs.timer.Armed() && gs.due <= at {
		return
	}
	gs.due = at
	l.Arm(&gs.timer, time.Duration(at-gs.now(l))*time.Microsecond, gs.onTimer)
}

// tick takes up the time: claims that are over are owed, or become dead letters.
func (gs *groups) tick(l *core.Loop) {
	if !gs.serves() {
		return
	}
	gs.trimmed(l)
	now, next := gs.now(l), int64(0)
	for _, g := range gs.Groups() {
		if at := g.Lapse(now); at != 0 && (next == 0 || at < next) {
			next = at
		}
	}
	gs.buryAll(l)
	gs.compact(l)
	clear(gs.told) // whoever has not taken it by now may be gone
	gs.deliverAll(l)
	if next != 0 {
		gs.arm(l, max(next, now+lapseInterval.Microseconds()))
	}
}

// trimmed settles what groups had not finished when the log let go of it.
func (gs *groups) trimmed(l *core.Loop) {
	start := gs.shard.log.start
	if start == gs.start {
		return
	}
	for _, g := range gs.Groups() {
		if g.Next >= start && g.Loses(0, start, false) == 0 {
			continue
		}
		if gs.shard.ledger().admit(l, groupChangeBytes+len(g.Name), true) != Pending {
			gs.arm(l, gs.now(l)+groupRetry.Microseconds())
			return
		}
		gs.lose(l, g, 0, start, false)
	}
	gs.start = start
}

// settled returns how far all groups have finished that the stream's retention names; 0 while one of them is not there.
func (s *Shard) settled() record.Offset {
	names := s.settledGroups()
	if names == "" || s.groups == nil || s.ledger().unreadable != nil {
		return 0
	}
	least := record.Offset(math.MaxUint64)
	for name := range strings.SplitSeq(names, ",") {
		o, _ := s.groups.Finished(name)
		least = min(least, o)
	}
	return least
}

// lose settles what a group had not finished of [from, to), whose records are gone.
func (gs *groups) lose(l *core.Loop, g *queue.Group, from, to record.Offset, copied bool) {
	gs.counts.Lost.Add(g.Loses(from, to, copied))
	gs.note(l, g, g.AppendLose(gs.change[:0], from, to, copied))
}

// close ends the polls that wait, when the stream is deleted or another node serves it.
func (gs *groups) close(l *core.Loop) {
	why := StreamGone
	if !gs.shard.gone {
		why = NotLeader
	}
	gs.begun, gs.start = false, 0
	clear(gs.comes)
	gs.watches.close(l, why)
	l.Disarm(&gs.timer)
	for name := range gs.polls {
		for len(gs.polls[name]) > 0 {
			r := gs.polls[name][0]
			gs.leave(name, 0)
			r.finish(l, why)
		}
	}
}
