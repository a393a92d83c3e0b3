package shard

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file handles a lane's transitions between leader and follower.

// A role is what a lane is to its shards.
//
//	alone -> adopting -> leading -> resigning -> following -> leading
type role uint8

const (
	alone     role = iota // the broker is in no cluster
	adopting              // it serves, and its log is becoming the first copy
	leading               // it serves
	resigning             // it has led, and waits to see what becomes of its last entries
	following             // it folds what is committed, if there is a copy here
)

// resignWait is how long the last entries of a leader may stay undecided. Then their outcome is unknown.
const resignWait = 2 * time.Second

// MemoryEpochOffsets is the offset range that an in-memory shard gets for each term. Offsets wrap
// after MemoryEpochs terms, which keeps them below wire.LiveOffsetUnreached.
const MemoryEpochOffsets, MemoryEpochs = 1 << 40, 1<<12 - 1

// A membership is what a Lane has in a cluster.
type membership struct {
	role     role
	copy     *replicate.Replica // nil when there is none here
	adopted  uint64             // id of the copy that the log becomes
	shards   map[uint64]*Shard
	route    atomic.Pointer[Route]
	over     wal.Term      // the newest term whose leader is known to serve no more
	resigned time.Duration // when
	undone   Outcome       // of what was not committed when it last ceased to lead

	unloaded []*Shard // durable ones whose state is still to be read
	notices  []string // what the previous load could not restore; already logged
	loading  bool
	whole    bool              // the copy has every committed record, or all that any other has
	hopeless atomic.Bool       // the latter
	life     uint64            // counts the times that nothing known of the log held any more
	unfit    bool              // see Order
	told     replicate.Summary // when the node was last told of a change

	detours  []detour // see forward.go
	sent     int      // of these, the first so many were forwarded
	sentTo   Route
	refused  bool // one of those has come back, and is to be sent again
	lastSent uint64
	reads    []confirmation
	election core.Timer
}

// agree drives raft and the lane's role for one pass of the loop.
func (hl *Lane) agree(l *core.Loop) (did int) {
	if hl.role == adopting && hl.copy == nil && hl.Log().TakeStoredCount() > 0 {
		first, err := replicate.New(hl.Log(), &wal.Recovered{ReplicaID: hl.adopted, Term: hl.term}, (*machine)(hl))
		if hl.copy = first; err != nil {
			panic(fmt.Sprintf("BUG: replicate: the members that were just written to lane %d: %v", hl.id, err))
		}
	}
	if hl.copy == nil {
		return 0
	}
	did = hl.copy.Work()
	hl.answer(l)
	term, ended := hl.copy.LeaderTerm(), hl.copy.Err() != nil
	switch {
	case hl.role == adopting && term != 0:
		hl.lead(l, term)
	case hl.role == leading && term != hl.term, hl.role == adopting && ended:
		hl.resign(l)
	}
	if hl.role == resigning && (ended || l.Now()-hl.resigned > resignWait) {
		hl.follow(l, LeaderLost)
	}
	hl.load()
	if hl.role == following && term > hl.over && hl.whole && !hl.unfit && len(hl.unloaded) == 0 && hl.copy.Settled() {
		hl.Log().BecomeLeader()
		hl.lead(l, term)
		did++
	}
	if now := hl.copy.Summary(); now != hl.told {
		hl.told = now
		hl.host.peers.Changed()
	}
	return did + hl.confirmReads(l)
}

// inOrder returns the lane's shards by id, so that what they write does not depend on chance.
func (hl *Lane) inOrder() []*Shard {
	return slices.SortedFunc(maps.Values(hl.shards), func(a, b *Shard) int { return cmp.Compare(a.ID(), b.ID()) })
}

// lead begins to serve. Everything of earlier terms is committed and folded.
func (hl *Lane) lead(l *core.Loop, term wal.Term) {
	hl.role, hl.term = leading, term
	hl.route.Store(&Route{Node: hl.host.peers.Self(), Core: l.ID(), Term: term})
	for _, s := range hl.inOrder() {
		s.serve(l)
	}
	for _, t := range hl.Log().SnapshotOffCore().Shards { // their leader may have gone before it heard of it
		id := t.ID &^ SideLog
		if gone := hl.host.peers.Deleted(id / MaxShards); gone != nil {
			hl.deletes = append(hl.deletes, &Shard{stream: gone, host: hl.host, gone: true, log: &shardLog{lane: hl, id: id}})
		}
	}
	hl.host.peers.Changed()
}

// serve opens the shard to requests if its lane leads and its state is loaded.
func (s *Shard) serve(l *core.Loop) {
	hl := s.home.Load()
	if s.Here() || !s.loaded || hl.role != leading {
		return
	}
	s.away.Store(false)
	s.versionBase = s.stream.versionBase()
	if s.log == nil {
		epoch := record.Offset((hl.term - min(s.born, hl.term)) % MemoryEpochs)
		first := (s.stream.FirstOffset() + epoch*MemoryEpochOffsets) % (MemoryEpochs * MemoryEpochOffsets)
		s.stages = stages{first, first, first}
		s.ring.Init(s.host.local, &s.topic, first)
	} else {
		if t, _ := hl.Log().ShardOffCore(s.log.id); s.stream.Config.Kind != KindCache {
			s.resumeAt(t.Start, t.End)
			s.ring.Init(s.host.local, nil, s.appended)
		}
		s.log.producers.catchUp()
		s.log.producers.owed = s.producers.list.n > 0
	}
	if s.book != nil {
		s.book.takeOver(l)
	}
	s.retain(l, s.stream.settings.Load().Retention)
}

// takeOver has a ledger go on with the checkpoint that the lane has.
func (g *ledger) takeOver(l *core.Loop) {
	t, _ := g.lane.Log().ShardOffCore(g.id)
	var saved [256]record.Offset
	for _, r := range t.Slots {
		saved[r.Slot] = r.Offset
	}
	c := &g.checkpoint
	c.saved, c.next, g.start = saved[slotLedger], 0, t.Start
	for i := range c.parts {
		c.parts[i].saved = max(c.saved, saved[slotParts+i])
	}
	g.resume(l)
}

// resign takes no more requests. Those that are under way keep waiting: the next leader commits most of them.
func (hl *Lane) resign(l *core.Loop) {
	hl.role, hl.resigned, hl.over = resigning, l.Now(), hl.term
	hl.route.Store(&Route{Term: hl.term})
	for _, s := range hl.shards {
		s.away.Store(true)
	}
	hl.host.peers.Changed()
}

// follow steps down and rolls back to the committed state. undone is the outcome of uncommitted requests: NotLeader if
// they are known not to have been written, in which case they go to the next leader in order.
func (hl *Lane) follow(l *core.Loop, undone Outcome) {
	if hl.role == following {
		return
	}
	hl.answer(l)
	if hl.role != resigning {
		hl.resign(l)
	}
	hl.role, hl.undone = following, undone
	hl.Log().DiscardUncommitted()
	later := slices.Clone(hl.detours[hl.sent:])
	hl.detours = hl.detours[:hl.sent]
	for _, s := range hl.inOrder() {
		s.letGo(l, undone)
	}
	hl.detours = append(hl.detours, later...)
	hl.slots, hl.free, hl.blocked, hl.deletes, hl.describes = nil, nil, nil, nil, nil
	hl.confirmReads(l)
}

// letGo ends what a shard does for clients, and forgets what was not committed.
func (s *Shard) letGo(l *core.Loop, undone Outcome) {
	hl := s.home.Load()
	if g := s.book; g != nil && g.lane != nil {
		g.goBack(l)
	}
	s.flush(l)
	s.dismiss(l, fanout.Moved)
	s.ring.Free()
	if log := s.log; log == nil {
		s.unload(l)
		s.loaded = true // there is nothing to read
	} else {
		for log.pending.n > 0 {
			a := log.pending.pop()
			if a.then == Appended && a.Idempotent && a.Commit == nil {
				s.producers.takeBack(a)
			}
			hl.detour(l, detour{shard: s, append: a, unsure: undone != NotLeader})
		}
		log.blocked, log.placed = false, false
		s.reach(s.committed)
		s.ring.Init(s.host.local, nil, s.committed)
	}
	for s.held.n > 0 {
		hl.detour(l, detour{shard: s, append: s.held.pop()})
	}
}

// reach says that the records of a durable shard end at an offset, and are committed.
func (s *Shard) reach(end record.Offset) { s.stages, s.log.durable = stages{end, end, end}, end }

// goBack undoes the changes that are not committed.
func (g *ledger) goBack(l *core.Loop) {
	if g.completed > g.committed { // lazy ones
		g.commit(l, g.completed)
	}
	g.lane.Log().Unreserve(g.reserved)
	g.undo()
	g.durable, g.inFlight, g.urgent = g.committed, 0, false
	g.drop(l, NotLeader)
}

// takeBack forgets a batch that was remembered, and those of its producer behind it.
func (ps *producers) takeBack(a *Append) {
	p := ps.byID[a.ProducerID]
	switch {
	case p == nil || a.Sequence >= p.expected:
	case a.Sequence == 0:
		p.forget()
	default:
		p.first, p.expected = min(p.oldestSequence(), a.Sequence-1), a.Sequence
		if len(p.batches) < rememberedBatches {
			p.batches = p.batches[:a.Sequence]
		}
	}
}

// lost returns the outcome of a change that the shard abandoned before it was committed.
func (s *Shard) lost() Outcome {
	if s.Here() {
		return OutcomeUnknown
	}
	return cmp.Or(s.home.Load().undone, LeaderLost)
}

// A confirmation holds an answer back until a majority has said that its lane still leads.
type confirmation struct {
	term   wal.Term // in which the answer was made
	number uint64   // of the question; 0 before it is asked
	then   confirmer
}

type confirmer interface {
	// OnConfirmed runs once, on the loop. If ok is false, leadership was lost and the answer may be stale.
	OnConfirmed(l *core.Loop, ok bool)
}

// confirm checks by ReadIndex that the shard's lane still leads in term, and tells c the result.
func (s *Shard) confirm(l *core.Loop, term wal.Term, c confirmer) {
	if s.log == nil || s.log.lane.role <= adopting {
		c.OnConfirmed(l, true)
		return
	}
	s.log.lane.reads = append(s.log.lane.reads, confirmation{term: term, then: c})
	s.host.again(l)
}

// term returns the term in which a durable shard is served, or 0 for a shard in memory.
func (s *Shard) term() wal.Term {
	if s.log == nil {
		return 0
	}
	return s.log.lane.term
}

// confirmReads completes the confirmed reads, and batches the new ones into one ReadIndex request.
func (hl *Lane) confirmReads(l *core.Loop) (n int) {
	for ; n < len(hl.reads); n++ {
		ok := hl.role == leading && hl.reads[n].term == hl.term
		if ok && hl.reads[n].number == 0 {
			number := hl.copy.StartReadIndex()
			for i := range hl.reads[n:] {
				hl.reads[n+i].number = number
			}
		}
		if ok && hl.reads[n].number > hl.copy.ConfirmedReadIndex() {
			break
		}
		hl.reads[n].then.OnConfirmed(l, ok)
	}
	hl.reads = slices.Delete(hl.reads, 0, n)
	return n
}

// ErrAway says that a shard is not served here: another node leads its lane, or none does.
var ErrAway = errors.New("the shard is not served by this broker now")
