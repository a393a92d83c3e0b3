package shard

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file handles a lane's transitions between leader and follower.

// A role is a lane's place in its Raft group, which determines whether its shards serve requests.
// The code relies on the order of the constants.
//
//	standalone -> bootstrapping -> leading -> steppingDown -> following -> leading
type role uint8

const (
	standalone    role = iota // serving; the broker is not in a cluster
	bootstrapping             // serving while the log becomes the first replica
	leading                   // serving as the Raft leader
	steppingDown              // no longer leader; waiting to learn whether its last entries commit
	following                 // applying committed entries, if there is a local replica
)

// stepDownTimeout is how long a former leader waits to learn whether its last entries commit. Their
// requests then fail with LeaderLost or are retried.
const stepDownTimeout = 2 * time.Second

// InMemoryOffsetsPerTerm is the number of offsets that an in-memory shard can use in one Raft term;
// each new leader starts at the next multiple. Offsets wrap after InMemoryTermsBeforeWrap terms,
// which keeps them below the values that FLX1 reserves.
const InMemoryOffsetsPerTerm, InMemoryTermsBeforeWrap = 1 << 40, 1<<12 - 1

// clusterState holds the fields of a Lane that are used only in a cluster.
type clusterState struct {
	role               role
	replica            *replicate.Replica // nil if this node has no replica
	bootstrapReplicaID uint64             // the replica ID that BootstrapRaftOffCore assigned
	shards             map[uint64]*Shard
	route              atomic.Pointer[Route]
	lastEndedTerm      wal.Term      // the newest term whose leader is known to have stopped serving
	steppedDownAt      time.Duration // loop time of the last stepDown
	// uncommittedOutcome is the outcome for requests that were uncommitted at the last step-down.
	uncommittedOutcome model.Outcome

	unloadedShards     []*Shard // durable shards whose state has yet to be loaded from the log
	loadWarnings       []string // sorted warnings of the previous load, which are already logged
	loadingShards      bool
	loadIsStale        bool                   // the lane has stopped leading during the load, so the load may miss entries
	inSync             bool                   // the replica has every committed record that any replica still has
	unrecoverable      atomic.Bool            // no other replica has the records that this replica is missing
	loadGeneration     uint64                 // incremented whenever the state derived from the log is discarded
	mustNotServe       bool                   // see LaneDirective.MustNotServe
	lastReportedStatus replicate.StatusDigest // the replica's state at the last Peers.NotifyChanged

	outboundRequests []outboundRequest // requests queued for the leader; see forward.go
	dispatchedCount  int               // number of leading outboundRequests that have been dispatched
	forwardTarget    Route             // the leader to which the dispatched requests were sent
	needsResend      bool              // a dispatched request was rejected or abandoned and must be sent again
	lastRequestID    uint64
	pendingReads     []pendingRead
	electionTimer    core.Timer
}

// stepRaft drives the Raft replica for one loop pass and performs the resulting role changes.
func (ln *Lane) stepRaft(l *core.Loop) (progress int) {
	if ln.role == bootstrapping && ln.replica == nil && ln.Log().TakeStoredWriteCount() > 0 {
		recovered := &wal.Recovered{ReplicaID: ln.bootstrapReplicaID, Term: ln.term}
		first, err := replicate.New(ln.Log(), recovered, (*raftStateMachine)(ln))
		ln.replica = first
		if err != nil {
			panic(fmt.Sprintf("BUG: shard: create first replica of lane %d: %v", ln.id, err))
		}
	}
	if ln.replica == nil {
		return 0
	}
	progress = ln.replica.Work()
	ln.processCompletions(l)
	term, ended := ln.replica.LeaderTerm(), ln.replica.Err() != nil
	switch {
	case ln.role == bootstrapping && term != 0:
		ln.becomeLeader(l, term)
	case ln.role == leading && term != ln.term, ln.role == bootstrapping && ended:
		ln.stepDown(l)
	}
	if ln.role == steppingDown && (ended || l.Now()-ln.steppedDownAt > stepDownTimeout) {
		ln.becomeFollower(l, model.LeaderLost)
	}
	ln.loadShards()
	ready := ln.inSync && !ln.mustNotServe && len(ln.unloadedShards) == 0
	if ln.role == following && term > ln.lastEndedTerm && ready && ln.replica.PollApplied() &&
		ln.hasRequiredCatalog() {
		ln.Log().BecomeLeader()
		ln.becomeLeader(l, term)
		progress++
	}
	if now := ln.replica.StatusDigest(); now != ln.lastReportedStatus {
		ln.lastReportedStatus = now
		ln.host.peers.NotifyChanged()
	}
	return progress + ln.processPendingReads(l)
}

// sortedShards returns the lane's shards in ID order, which makes the order of their writes
// deterministic.
func (ln *Lane) sortedShards() []*Shard {
	return slices.SortedFunc(maps.Values(ln.shards), func(a, b *Shard) int { return cmp.Compare(a.ID(), b.ID()) })
}

// becomeLeader starts serving the lane's shards. All entries of earlier terms must be committed and
// applied.
func (ln *Lane) becomeLeader(l *core.Loop, term wal.Term) {
	ln.role, ln.term = leading, term
	ln.route.Store(&Route{Node: ln.host.peers.Self(), Core: l.ID(), Term: term})
	for _, s := range ln.sortedShards() {
		ln.onCopyComplete(s) // a leader cannot wait for the rest of a copy
		s.startServing(l)
	}
	// The previous leader may have failed before it deleted the shards of a deleted stream, or a copy that
	// a move has left behind.
	for _, t := range ln.Log().SnapshotOffCore().Shards {
		id := t.ID &^ model.ChangelogIDBit
		streamID, index, generation := model.ParseStorageID(id)
		switch stream := ln.host.peers.Stream(streamID); {
		case stream == nil:
		case stream.Deleted() && ln.shards[id] != nil: // the shard deletes its log when it is closed
		case stream.Deleted():
			log := &shardLog{lane: ln, id: id}
			ln.pendingDeletes = append(ln.pendingDeletes, &Shard{stream: stream, host: ln.host, deleted: true, log: log})
		case stream.IsObsolete(index, generation):
			stream.unpurgedShards.Add(1)
			ln.retainCopy(l, obsoleteCopy{stream: stream, id: id})
		}
	}
	ln.host.peers.NotifyChanged()
}

// startServing opens the shard to requests if its lane leads, its state is loaded, and no move has
// fenced or replaced it.
func (s *Shard) startServing(l *core.Loop) {
	ln := s.lane()
	if s.ServedLocally() || !s.loaded || s.deleted || s.stream.Deleted() || ln.role != leading && ln.role != standalone {
		return
	}
	if s.successor.Load() != nil || s.isFencing || s.loadFence() {
		return
	}
	ln.host.requestPoll(l) // for the parked requests
	if s.isSuspended {
		s.isSuspended = false
		s.notServing.Store(false)
		return
	}
	s.servingPeriod.Add(1)
	s.notServing.Store(false)
	s.versionBase = s.stream.versionBase()
	if s.log == nil {
		term := s.LeaderEpoch(ln.term)
		epoch := record.Offset((term - min(s.creationTerm, term)) % InMemoryTermsBeforeWrap)
		first := (s.stream.FirstOffset() + epoch*InMemoryOffsetsPerTerm) % (InMemoryTermsBeforeWrap * InMemoryOffsetsPerTerm)
		s.watermarks = watermarks{first, first, first}
		s.ring.Init(s.host.fanoutState, &s.topic, first)
	} else {
		if t, _ := ln.Log().ShardSnapshotOffCore(s.log.id); s.stream.Config.Kind != model.KindCache {
			s.setBounds(t.Start, t.End)
			s.ring.Init(s.host.fanoutState, nil, s.appended)
			_, isMarked := model.FindSlot(t, model.SlotHasDelays)
			s.log.hasDelays = s.log.hasDelays || isMarked
			s.log.hasMarkedDelays = false
		}
		s.log.servedSince = l.Now()
		s.log.producerSnapshotter.markCurrent()
		s.log.producerSnapshotter.fromPreviousLeader = s.producers.shardLRU.length > 0
	}
	if s.changelog != nil {
		s.changelog.resumeAsLeader(l)
	}
	s.applyRetention(l, s.stream.settings.Load().Retention)
}

// resumeAsLeader makes the changelog continue from the checkpoint that the previous leader wrote.
func (cl *ChangelogLog) resumeAsLeader(l *core.Loop) {
	t, _ := cl.lane.Log().ShardSnapshotOffCore(cl.id)
	var saved [256]record.Offset
	for _, r := range t.Slots {
		saved[r.Slot] = r.Offset
	}
	c := &cl.checkpoint
	c.completeUpTo = saved[model.SlotCheckpoint]
	c.nextPartition = 0
	cl.startOffset = t.Start
	cl.compaction.savedDeletionMicros = unknownDeletionTime // this node's last write may have been rolled back
	for i := range c.partitions {
		c.partitions[i].savedUpTo = max(c.completeUpTo, saved[model.SlotFirstPartition+i])
	}
	cl.takeOverClock(l)
	cl.resume(l)
}

// stepDown stops accepting requests after the loss of leadership. Requests in flight keep waiting,
// because the next leader usually commits their entries.
func (ln *Lane) stepDown(l *core.Loop) {
	ln.role = steppingDown
	ln.steppedDownAt = l.Now()
	ln.lastEndedTerm = ln.term
	ln.route.Store(&Route{Term: ln.term})
	for _, s := range ln.shards {
		s.notServing.Store(true)
		s.wakeFetches()
	}
	ln.host.peers.NotifyChanged()
}

// becomeFollower completes a step-down and rolls the shards back to the committed state. outcome
// applies to the uncommitted requests. If they are known not to have been committed, it is
// NotLeader, and they are forwarded to the next leader in order. Otherwise it is LeaderLost.
func (ln *Lane) becomeFollower(l *core.Loop, outcome model.Outcome) {
	if ln.role == following {
		return
	}
	ln.processCompletions(l)
	if ln.role != steppingDown {
		ln.stepDown(l)
	}
	ln.role, ln.uncommittedOutcome = following, outcome
	ln.Log().DiscardUncommitted()
	ln.giveBackRequests(func() {
		for _, s := range ln.sortedShards() {
			s.stopServing(l, outcome)
		}
	})
	for _, s := range ln.shardsByTokenIndex {
		if s != nil {
			s.log.hasTokenIndex = false
		}
	}
	ln.failWrites(l)
	ln.obsoleteCopies, ln.retainedCopies, ln.incompleteShards = nil, nil, nil
	ln.loadIsStale = ln.loadingShards
	ln.shardsByTokenIndex, ln.freeTokenIndexes = nil, nil
	ln.blockedShards, ln.pendingDeletes, ln.pendingDescriptions = nil, nil, nil
	ln.processPendingReads(l)
}

// stopServing disconnects the shard's clients, discards its uncommitted state, and queues its
// unfinished appends for the next leader.
func (s *Shard) stopServing(l *core.Loop, outcome model.Outcome) {
	ln := s.lane()
	if cl := s.changelog; cl != nil && cl.lane != nil {
		cl.discardUncommitted(l)
	}
	s.flush(l)
	s.disconnectClients(l, fanout.LeaderMoved)
	s.ring.Free()
	if log := s.log; log == nil {
		s.unload(l)
		s.isSuspended = false
		s.loaded = true // an in-memory shard has no state to load
	} else {
		for log.awaitingDisk.length > 0 {
			a := log.awaitingDisk.pop()
			if a.deferredOutcome == model.Appended && a.Idempotent && a.Commit == nil {
				s.producers.rollbackBatch(a)
			}
			ln.queueOutbound(l, outboundRequest{shard: s, append: a, maybeApplied: outcome != model.NotLeader})
		}
		s.rollBackIDs()
		s.growth.rollBack(s.committed)
		log.blockedByBusyLane = false
		s.resetWatermarks(s.committed)
		s.ring.Init(s.host.fanoutState, nil, s.committed)
	}
	for s.blockedAppends.length > 0 {
		ln.queueOutbound(l, outboundRequest{shard: s, append: s.blockedAppends.pop()})
	}
}

// resetWatermarks sets all watermarks of a durable shard to end, which must be committed.
func (s *Shard) resetWatermarks(end record.Offset) {
	s.watermarks, s.log.durableOffset = watermarks{end, end, end}, end
}

// discardUncommitted rolls back the uncommitted changes after a loss of leadership, and fails the
// pending requests.
func (cl *ChangelogLog) discardUncommitted(l *core.Loop) {
	// Raft has committed these changes, although they requested no sync
	if cl.completedOffset > cl.committedOffset {
		cl.commit(l, cl.completedOffset)
	}
	cl.lane.Log().Unreserve(cl.reservedBytes)
	cl.rollback()
	cl.durableOffset = cl.committedOffset
	cl.batchesInFlight = 0
	cl.needsSync = false
	cl.abortPending(l, model.NotLeader)
	cl.onUsed(l)
}

// rollbackBatch removes an uncommitted batch, and all later batches of its producer, from the
// table.
func (ps *producerTable) rollbackBatch(a *Append) {
	p := ps.byID[a.ProducerID]
	switch {
	case a.RecordSequence != 0:
		ps.rollbackEpochBatches(a.ProducerID, a.BaseOffset)
	case p == nil || a.Sequence >= p.nextSequence:
	case a.Sequence == 0:
		p.remove()
	default:
		p.firstSequence, p.nextSequence = min(p.oldestSequence(), a.Sequence-1), a.Sequence
		if len(p.batches) < dedupWindowBatches {
			p.batches = p.batches[:a.Sequence]
		}
	}
}

// abandonedOutcome returns the outcome of a change that the shard abandoned before it was committed.
func (s *Shard) abandonedOutcome() model.Outcome {
	if s.ServedLocally() {
		return model.OutcomeUnknown
	}
	return cmp.Or(s.lane().uncommittedOutcome, model.LeaderLost)
}

// A pendingRead delays a response until a quorum has confirmed, by Raft's ReadIndex, that this node
// still leads the lane.
type pendingRead struct {
	term        wal.Term // the term in which the response was computed
	readIndexID uint64   // identifies the ReadIndex request; 0 until it is sent
	waiter      leadershipWaiter
}

// A leadershipWaiter receives the result of Shard.checkLeadership.
type leadershipWaiter interface {
	// OnLeadershipChecked is called once, on the loop. If ok is false, leadership was lost and the
	// response may be stale.
	OnLeadershipChecked(l *core.Loop, ok bool)
}

// checkLeadership verifies by ReadIndex that this node still leads the shard's lane in term, and
// reports the result to c. For in-memory shards and unreplicated lanes it succeeds immediately.
func (s *Shard) checkLeadership(l *core.Loop, term wal.Term, c leadershipWaiter) {
	if s.log == nil || s.log.lane.role <= bootstrapping {
		c.OnLeadershipChecked(l, true)
		return
	}
	s.log.lane.pendingReads = append(s.log.lane.pendingReads, pendingRead{term: term, waiter: c})
	s.host.requestPoll(l)
}

// term returns the term in which a durable shard is served, or 0 for a shard in memory.
func (s *Shard) term() wal.Term {
	if s.log == nil {
		return 0
	}
	return s.log.lane.term
}

// processPendingReads completes the confirmed reads, and batches new reads into a single ReadIndex request.
func (ln *Lane) processPendingReads(l *core.Loop) (n int) {
	for ; n < len(ln.pendingReads); n++ {
		ok := ln.role == leading && ln.pendingReads[n].term == ln.term
		if ok && ln.pendingReads[n].readIndexID == 0 {
			number := ln.replica.StartReadIndex()
			for i := range ln.pendingReads[n:] {
				ln.pendingReads[n+i].readIndexID = number
			}
		}
		if ok && ln.pendingReads[n].readIndexID > ln.replica.ConfirmedReadRequest() {
			break
		}
		ln.pendingReads[n].waiter.OnLeadershipChecked(l, ok)
	}
	ln.pendingReads = slices.Delete(ln.pendingReads, 0, n)
	return n
}
