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
	standalone   role = iota // the broker is in no cluster
	adopting                 // it serves, and its log is becoming the first copy
	leading                  // it serves
	steppingDown             // it has led, and waits to see what becomes of its last entries
	following                // it folds what is committed, if there is a copy here
)

// stepDownTimeout is how long the last entries of a leader may stay undecided. Then their outcome is unknown.
const stepDownTimeout = 2 * time.Second

// MemoryEpochOffsets is the offset range that an in-memory shard gets for each term. Offsets wrap
// after MemoryEpochs terms, which keeps them below wire.LiveOffsetUnreached.
const MemoryEpochOffsets, MemoryEpochs = 1 << 40, 1<<12 - 1

// A clusterState is what a Lane has in a cluster.
type clusterState struct {
	role               role
	replica            *replicate.Replica // nil when there is none here
	adoptedReplicaID   uint64             // id of the copy that the log becomes
	shards             map[uint64]*Shard
	route              atomic.Pointer[Route]
	endedTerm          wal.Term      // the newest term whose leader is known to serve no more
	steppedDownAt      time.Duration // when
	uncommittedOutcome Outcome       // of what was not committed when it last ceased to lead

	unloaded      []*Shard // durable ones whose state is still to be read
	loadWarnings  []string // what the previous load could not restore; already logged
	loading       bool
	inSync        bool              // the copy has every committed record, or all that any other has
	unrecoverable atomic.Bool       // the latter
	generation    uint64            // counts the times that nothing known of the log held any more
	mustNotServe  bool              // see Order
	lastReported  replicate.Summary // when the node was last told of a change

	outbound      []outboundRequest // see forward.go
	dispatched    int               // of these, the first so many were forwarded
	sentTo        Route
	needsResend   bool // one of those has come back, and is to be sent again
	lastRequestID uint64
	pendingReads  []pendingRead
	electionTimer core.Timer
}

// agree drives raft and the lane's role for one pass of the loop.
func (ln *Lane) stepRaft(l *core.Loop) (progress int) {
	if ln.role == adopting && ln.replica == nil && ln.Log().TakeStoredCount() > 0 {
		first, err := replicate.New(ln.Log(), &wal.Recovered{ReplicaID: ln.adoptedReplicaID, Term: ln.term}, (*raftMachine)(ln))
		if ln.replica = first; err != nil {
			panic(fmt.Sprintf("BUG: replicate: the members that were just written to lane %d: %v", ln.id, err))
		}
	}
	if ln.replica == nil {
		return 0
	}
	progress = ln.replica.Work()
	ln.processCompletions(l)
	term, ended := ln.replica.LeaderTerm(), ln.replica.Err() != nil
	switch {
	case ln.role == adopting && term != 0:
		ln.becomeLeader(l, term)
	case ln.role == leading && term != ln.term, ln.role == adopting && ended:
		ln.stepDown(l)
	}
	if ln.role == steppingDown && (ended || l.Now()-ln.steppedDownAt > stepDownTimeout) {
		ln.becomeFollower(l, LeaderLost)
	}
	ln.loadShards()
	if ln.role == following && term > ln.endedTerm && ln.inSync && !ln.mustNotServe && len(ln.unloaded) == 0 && ln.replica.Settled() {
		ln.Log().BecomeLeader()
		ln.becomeLeader(l, term)
		progress++
	}
	if now := ln.replica.Summary(); now != ln.lastReported {
		ln.lastReported = now
		ln.host.peers.NotifyChanged()
	}
	return progress + ln.processPendingReads(l)
}

// sortedShards returns the lane's shards by id, so that what they write does not depend on chance.
func (ln *Lane) sortedShards() []*Shard {
	return slices.SortedFunc(maps.Values(ln.shards), func(a, b *Shard) int { return cmp.Compare(a.ID(), b.ID()) })
}

// lead begins to serve. Everything of earlier terms is committed and folded.
func (ln *Lane) becomeLeader(l *core.Loop, term wal.Term) {
	ln.role, ln.term = leading, term
	ln.route.Store(&Route{Node: ln.host.peers.Self(), Core: l.ID(), Term: term})
	for _, s := range ln.sortedShards() {
		s.startServing(l)
	}
	for _, t := range ln.Log().SnapshotOffCore().Shards { // their leader may have gone before it heard of it
		id := t.ID &^ SideLog
		if gone := ln.host.peers.DeletedStream(id / MaxShards); gone != nil {
			ln.deletes = append(ln.deletes, &Shard{stream: gone, host: ln.host, deleted: true, log: &shardLog{lane: ln, id: id}})
		}
	}
	ln.host.peers.NotifyChanged()
}

// startServing opens the shard to requests if its lane leads and its state is loaded.
func (s *Shard) startServing(l *core.Loop) {
	ln := s.raftLane.Load()
	if s.ServedLocally() || !s.loaded || ln.role != leading {
		return
	}
	s.notServing.Store(false)
	s.versionBase = s.stream.versionBase()
	if s.log == nil {
		epoch := record.Offset((ln.term - min(s.creationTerm, ln.term)) % MemoryEpochs)
		first := (s.stream.FirstOffset() + epoch*MemoryEpochOffsets) % (MemoryEpochs * MemoryEpochOffsets)
		s.watermarks = watermarks{first, first, first}
		s.ring.Init(s.host.local, &s.topic, first)
	} else {
		if t, _ := ln.Log().ShardOffCore(s.log.id); s.stream.Config.Kind != KindCache {
			s.setBounds(t.Start, t.End)
			s.ring.Init(s.host.local, nil, s.appended)
		}
		s.log.producers.markCurrent()
		s.log.producers.inherited = s.producers.list.n > 0
	}
	if s.changelog != nil {
		s.changelog.resumeAsLeader(l)
	}
	s.applyRetention(l, s.stream.settings.Load().Retention)
}

// resumeAsLeader has a ledger go on with the checkpoint that the lane has.
func (cl *changelog) resumeAsLeader(l *core.Loop) {
	t, _ := cl.lane.Log().ShardOffCore(cl.id)
	var saved [256]record.Offset
	for _, r := range t.Slots {
		saved[r.Slot] = r.Offset
	}
	c := &cl.checkpoint
	c.completeUpTo, c.nextPart, cl.start = saved[slotCheckpoint], 0, t.Start
	for i := range c.parts {
		c.parts[i].savedUpTo = max(c.completeUpTo, saved[slotFirstPart+i])
	}
	cl.resume(l)
}

// resign takes no more requests. Those that are under way keep waiting: the next leader commits most of them.
func (ln *Lane) stepDown(l *core.Loop) {
	ln.role, ln.steppedDownAt, ln.endedTerm = steppingDown, l.Now(), ln.term
	ln.route.Store(&Route{Term: ln.term})
	for _, s := range ln.shards {
		s.notServing.Store(true)
	}
	ln.host.peers.NotifyChanged()
}

// follow steps down and rolls back to the committed state. undone is the outcome of uncommitted requests: NotLeader if
// they are known not to have been written, in which case they go to the next leader in order.
func (ln *Lane) becomeFollower(l *core.Loop, outcome Outcome) {
	if ln.role == following {
		return
	}
	ln.processCompletions(l)
	if ln.role != steppingDown {
		ln.stepDown(l)
	}
	ln.role, ln.uncommittedOutcome = following, outcome
	ln.Log().DiscardUncommitted()
	later := slices.Clone(ln.outbound[ln.dispatched:])
	ln.outbound = ln.outbound[:ln.dispatched]
	for _, s := range ln.sortedShards() {
		s.stopServing(l, outcome)
	}
	ln.outbound = append(ln.outbound, later...)
	ln.shardsBySlot, ln.freeSlots, ln.blocked, ln.deletes, ln.descriptions = nil, nil, nil, nil, nil
	ln.processPendingReads(l)
}

// stopServing ends what a shard does for clients, and forgets what was not committed.
func (s *Shard) stopServing(l *core.Loop, outcome Outcome) {
	ln := s.raftLane.Load()
	if cl := s.changelog; cl != nil && cl.lane != nil {
		cl.discardUncommitted(l)
	}
	s.flush(l)
	s.disconnectClients(l, fanout.Moved)
	s.ring.Free()
	if log := s.log; log == nil {
		s.unload(l)
		s.loaded = true // there is nothing to read
	} else {
		for log.pending.n > 0 {
			a := log.pending.pop()
			if a.deferredOutcome == Appended && a.Idempotent && a.Commit == nil {
				s.producers.rollbackBatch(a)
			}
			ln.queueOutbound(l, outboundRequest{shard: s, append: a, maybeApplied: outcome != NotLeader})
		}
		log.blocked, log.hasSlot = false, false
		s.resetEnd(s.committed)
		s.ring.Init(s.host.local, nil, s.committed)
	}
	for s.held.n > 0 {
		ln.queueOutbound(l, outboundRequest{shard: s, append: s.held.pop()})
	}
}

// resetEnd says that the records of a durable shard end at an offset, and are committed.
func (s *Shard) resetEnd(end record.Offset) {
	s.watermarks, s.log.durable = watermarks{end, end, end}, end
}

// discardUncommitted undoes the changes that are not committed.
func (cl *changelog) discardUncommitted(l *core.Loop) {
	if cl.completed > cl.committed { // lazy ones
		cl.commit(l, cl.completed)
	}
	cl.lane.Log().Unreserve(cl.reservedBytes)
	cl.rollback()
	cl.durable, cl.batchesInFlight, cl.needsSync = cl.committed, 0, false
	cl.abortPending(l, NotLeader)
}

// rollbackBatch forgets a batch that was remembered, and those of its producer behind it.
func (ps *producerTable) rollbackBatch(a *Append) {
	p := ps.byID[a.ProducerID]
	switch {
	case p == nil || a.Sequence >= p.nextSequence:
	case a.Sequence == 0:
		p.remove()
	default:
		p.firstSequence, p.nextSequence = min(p.oldestSequence(), a.Sequence-1), a.Sequence
		if len(p.batches) < rememberedBatches {
			p.batches = p.batches[:a.Sequence]
		}
	}
}

// abandonedOutcome returns the outcome of a change that the shard abandoned before it was committed.
func (s *Shard) abandonedOutcome() Outcome {
	if s.ServedLocally() {
		return OutcomeUnknown
	}
	return cmp.Or(s.raftLane.Load().uncommittedOutcome, LeaderLost)
}

// A pendingRead holds an answer back until a majority has said that its lane still leads.
type pendingRead struct {
	term        wal.Term // in which the answer was made
	readIndexID uint64   // of the question; 0 before it is asked
	waiter      leadershipWaiter
}

type leadershipWaiter interface {
	// OnLeadershipChecked runs once, on the loop. If ok is false, leadership was lost and the answer may be stale.
	OnLeadershipChecked(l *core.Loop, ok bool)
}

// checkLeadership checks by ReadIndex that the shard's lane still leads in term, and tells c the result.
func (s *Shard) checkLeadership(l *core.Loop, term wal.Term, c leadershipWaiter) {
	if s.log == nil || s.log.lane.role <= adopting {
		c.OnLeadershipChecked(l, true)
		return
	}
	s.log.lane.pendingReads = append(s.log.lane.pendingReads, pendingRead{term: term, waiter: c})
	s.host.requestPass(l)
}

// term returns the term in which a durable shard is served, or 0 for a shard in memory.
func (s *Shard) term() wal.Term {
	if s.log == nil {
		return 0
	}
	return s.log.lane.term
}

// processPendingReads completes the confirmed reads, and batches the new ones into one ReadIndex request.
func (ln *Lane) processPendingReads(l *core.Loop) (n int) {
	for ; n < len(ln.pendingReads); n++ {
		ok := ln.role == leading && ln.pendingReads[n].term == ln.term
		if ok && ln.pendingReads[n].readIndexID == 0 {
			number := ln.replica.StartReadIndex()
			for i := range ln.pendingReads[n:] {
				ln.pendingReads[n+i].readIndexID = number
			}
		}
		if ok && ln.pendingReads[n].readIndexID > ln.replica.ConfirmedReadIndex() {
			break
		}
		ln.pendingReads[n].waiter.OnLeadershipChecked(l, ok)
	}
	ln.pendingReads = slices.Delete(ln.pendingReads, 0, n)
	return n
}

// ErrNotLeader says that a shard is not served here: another node leads its lane, or none does.
var ErrNotLeader = errors.New("the shard is not served by this broker now")
