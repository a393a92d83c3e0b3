package shard

import (
	"cmp"
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file starts and stops the shards of a lane when its role changes.

// InMemoryOffsetsPerTerm is the number of offsets that an in-memory shard can use in one Raft term;
// each new leader starts at the next multiple. Offsets wrap after InMemoryTermsBeforeWrap terms,
// which keeps them below the values that FLX1 reserves.
const InMemoryOffsetsPerTerm, InMemoryTermsBeforeWrap = 1 << 40, 1<<12 - 1

// sortedShards returns the lane's shards in ID order, which makes the order of their writes
// deterministic.
func (ln *Lane) sortedShards() []*Shard {
	return slices.SortedFunc(maps.Values(ln.shards), func(a, b *Shard) int { return cmp.Compare(a.ID(), b.ID()) })
}

// OnRoleChanged implements lane.State.
func (ln *Lane) OnRoleChanged(l *core.Loop) {
	switch ln.Role() {
	case lane.Leading:
		ln.serveShards(l)
	case lane.SteppingDown:
		ln.suspendShards()
	case lane.Following:
		ln.rollBackShards(l)
	}
}

// MayLead implements lane.State.
func (ln *Lane) MayLead(term wal.Term) bool {
	return !ln.link.HasEnded(term) && ln.hasRequiredCatalog()
}

// serveShards starts serving the shards of a lane that has become the leader.
func (ln *Lane) serveShards(l *core.Loop) {
	ln.followerReads.endAll(l)
	ln.link.SetLeader(route.Leader{Node: ln.host.peers.Self(), Core: l.ID(), Term: ln.Term()})
	for _, s := range ln.sortedShards() {
		ln.onCopyComplete(s) // a leader cannot wait for the rest of a copy
		s.startServing(l)
	}
	// The previous leader may have failed before it deleted the shards of a deleted stream, or a copy that
	// a move has left behind.
	for _, t := range ln.Log().SnapshotOffCore().Shards {
		id := t.ID &^ model.LogIDBits
		streamID, index, generation := model.ParseStorageID(id)
		switch stream := ln.host.peers.Stream(streamID); {
		case stream == nil:
		case stream.Deleted() && ln.shards[id] != nil: // the shard deletes its log when it is closed
		case stream.Deleted():
			ln.queueDeletion(stream, id)
		case stream.IsObsolete(index, generation):
			stream.unpurgedShards.Add(1)
			ln.retainCopy(l, obsoleteCopy{stream: stream, id: id})
		}
	}
}

// startServing opens the shard to requests if its lane leads, its state is loaded, and no move has
// fenced or replaced it.
func (s *Shard) startServing(l *core.Loop) {
	ln := s.Lane()
	leads := ln.Role() == lane.Leading || ln.Role() == lane.Standalone
	if s.ServedLocally() || !s.loaded || s.deleted || s.stream.Deleted() || !leads {
		return
	}
	if s.Move.successor.Load() != nil || s.Move.isFencing || s.Move.loadFence() {
		return
	}
	ln.host.RequestPoll(l) // for the parked requests
	if s.Move.isSuspended {
		s.Move.isSuspended = false
		s.notServing.Store(false)
		return
	}
	s.ServingPeriod.Add(1)
	s.notServing.Store(false)
	s.VersionBase = s.stream.versionBase()
	if s.log == nil {
		epoch := record.Offset(s.EpochsSinceCreation(ln.Term()) % InMemoryTermsBeforeWrap)
		first := s.stream.FirstOffset() + epoch*InMemoryOffsetsPerTerm
		first %= InMemoryTermsBeforeWrap * InMemoryOffsetsPerTerm
		s.watermarks = watermarks{first, first, first}
		s.ring.Init(s.host.Fanout, &s.topic, first)
	} else {
		if t, _ := ln.Log().ShardSnapshotOffCore(s.log.id); s.stream.Config.Kind != model.KindCache {
			s.log.setBounds(t.Start, t.End)
			s.ring.Init(s.host.Fanout, nil, s.appended)
		}
		s.log.servedSince = l.Now()
		for _, d := range s.allDerived() {
			d.Resume()
		}
		s.requestGap(l)
	}
	if s.changelog != nil {
		s.changelog.ResumeAsLeader(l)
		s.notify(l, ServingStarted)
	}
	s.host.retention.apply(l, s, s.stream.settings.Load().Retention)
}

// suspendShards stops accepting requests at the start of a step-down.
func (ln *Lane) suspendShards() {
	ln.link.StepDown()
	for _, s := range ln.shards {
		s.notServing.Store(true)
		s.fetches.WakeAll()
	}
}

// rollBackShards returns the shards to their committed state at the end of a step-down.
func (ln *Lane) rollBackShards(l *core.Loop) {
	ln.link.GiveBack(func() {
		for _, s := range ln.sortedShards() {
			s.stopServing(l, ln.UncommittedOutcome())
		}
	})
	ln.obsoleteCopies, ln.retainedCopies, ln.incompleteShards = nil, nil, nil
	ln.loadIsStale = ln.loadingShards
	ln.blockedShards, ln.pendingDeletes, ln.pendingDescriptions, ln.pendingGaps = nil, nil, nil, nil
}

// stopServing disconnects the shard's clients, discards its uncommitted state, and queues its
// unfinished appends for the next leader.
func (s *Shard) stopServing(l *core.Loop, outcome model.Outcome) {
	if s.changelog != nil && s.log != nil {
		s.changelog.DiscardUncommitted(l)
	}
	s.flush(l)
	s.disconnectClients(l, fanout.LeaderMoved)
	s.ring.Free()
	if log := s.log; log == nil {
		s.unload(l)
		s.Move.isSuspended = false
		s.loaded = true // an in-memory shard has no state to load
	} else {
		for _, d := range s.allDerived() {
			d.RollBack(s.committed)
		}
		for log.awaitingDisk.length > 0 {
			a := log.awaitingDisk.pop()
			a.enqueue(l, s, outcome != model.NotLeader)
		}
		log.blockedByBusyLane = false
		log.history.Clear()
		log.resetWatermarks(s.committed)
		s.ring.Init(s.host.Fanout, nil, s.committed)
	}
	s.appender.forwardBlocked(l)
}

// AbandonedOutcome returns the outcome of a change that the shard abandoned before it was committed.
func (s *Shard) AbandonedOutcome() model.Outcome {
	if s.ServedLocally() {
		return model.OutcomeUnknown
	}
	return cmp.Or(s.Lane().UncommittedOutcome(), model.LeaderLost)
}

// CheckLeadership verifies by ReadIndex that this node still leads the shard's lane in term, and
// reports the result to c. For in-memory shards and unreplicated lanes it succeeds immediately.
func (s *Shard) CheckLeadership(l *core.Loop, term wal.Term, c lane.LeadershipWaiter) {
	if s.log == nil {
		c.OnLeadershipChecked(l, true)
		return
	}
	s.log.lane.CheckLeadership(l, term, c)
}

// Term returns the term in which a durable shard is served, or 0 for a shard in memory.
func (s *Shard) Term() wal.Term {
	if s.log == nil {
		return 0
	}
	return s.log.lane.Term()
}
