package queue

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal/record"
)

// consumerGroups is the shard.Attachment that serves the consumer groups of a shard. It connects the parts that the
// package documentation describes, and passes the shard's events on to them. A part uses only parts that are listed
// before it. The shard's loop owns them all.
type consumerGroups struct {
	store       *store
	waiting     waitingPolls
	watches     groupWatches
	settler     settler
	pins        pinTracker
	deadLetters deadLetterer
	retention   retention
	sweeper     sweeper
	scanner     scanner
	handovers   handoverTable
	tier        tierGate
	admitter    admitter
	dispatcher  dispatcher

	initialExpiryDone bool // expireLeases has run since this broker began serving the shard
	peakMapEntries    int  // the largest result of mapEntries since the maps were allocated
}

// The shard detects these interfaces at run time.
var (
	_ shard.TailReader        = (*consumerGroups)(nil)
	_ shard.SettlementTracker = (*consumerGroups)(nil)
	_ shard.RetrySaver        = (*consumerGroups)(nil)
)

// attach implements shard.Service.Attach.
func (sv *service) attach(s *shard.Shard) shard.Attachment {
	if checkHasGroups(s) != nil {
		return nil
	}
	gs := new(consumerGroups)
	st, waker := newStore(sv, s, gs.expireLeases), &gs.dispatcher
	gs.store = st
	gs.waiting = waitingPolls{byGroup: make(map[string][]*Poll)}
	gs.watches = groupWatches{store: st}
	gs.settler = settler{store: st}
	gs.pins = pinTracker{store: st}
	gs.deadLetters = deadLetterer{store: st, settler: &gs.settler, watches: &gs.watches}
	gs.retention = retention{store: st, watches: &gs.watches}
	gs.sweeper = sweeper{store: st}
	gs.scanner = scanner{store: st, waiting: &gs.waiting, retention: &gs.retention, sweeper: &gs.sweeper, waker: waker}
	gs.handovers = handoverTable{store: st, waker: waker}
	gs.tier = tierGate{store: st, waiting: &gs.waiting, waker: waker}
	gs.admitter = admitter{store: st, retention: &gs.retention, scanner: &gs.scanner, handovers: &gs.handovers}
	gs.dispatcher = dispatcher{
		store: st, waiting: &gs.waiting, admitter: &gs.admitter, scanner: &gs.scanner, tier: &gs.tier,
		lastReclaimConnection: make(map[groupMember]uint64),
		soloDeliveryMembers:   make(map[string]uint32),
		offeredRecordCounts:   make(map[string]int),
	}
	machine := &stateMachine{State: st.State, changelog: st.changelog, shrinkParts: gs.shrink}
	st.changelog.Attach(changelog.KindGroup, machine)
	return gs
}

// groupsOf returns the groups of s, or nil if s has no changelog or cannot have groups. It runs on the loop of s.
func groupsOf(s *shard.Shard) *consumerGroups {
	gs, _ := s.Attachments[shard.GroupService].(*consumerGroups)
	return gs
}

// OnShardEvent implements shard.Attachment.
func (gs *consumerGroups) OnShardEvent(l *core.Loop, e shard.Event) {
	switch e {
	case shard.RecordsDelivered:
		gs.dispatcher.serveAllPolls(l)
	case shard.StartAdvanced:
		gs.retention.skipTrimmed(l)
	case shard.Compacted:
		gs.scanner.onCompacted()
		gs.sweeper.start(l)
	case shard.ServingStarted:
		gs.pins.trackStored(l)
	case shard.ServingEnded:
		gs.close(l)
	case shard.Unloaded:
		gs.store.releaseGroupCount()
		gs.pins.forgetAll()
	}
}

// close abandons the background work, fails the waiting polls and watches, and stops the timer. It is called when the
// stream is deleted or this broker stops serving the shard.
func (gs *consumerGroups) close(l *core.Loop) {
	st := gs.store
	outcome := model.StreamDeleted
	if !st.shard.Closed() {
		outcome = model.NotLeader
	}
	gs.initialExpiryDone = false
	gs.deadLetters.reset()
	gs.retention.reset()
	gs.sweeper.reset()
	gs.scanner.reset()
	gs.handovers.reset()
	for _, guarded := range st.service.guards[st.shard] {
		guarded.guardOutcome = outcome
	}
	gs.watches.close(l, outcome)
	l.Disarm(&st.expiryTimer)
	gs.dispatcher.close(l, outcome)
}

// SettledOffset implements shard.Attachment.
func (gs *consumerGroups) SettledOffset() record.Offset { return gs.retention.settledOffset() }

// FinishedRecordsFrom implements shard.SettlementTracker.
func (gs *consumerGroups) FinishedRecordsFrom(from record.Offset) uint64 {
	return gs.retention.finishedRecordsFrom(from)
}

// SaveRetries implements shard.RetrySaver.
func (gs *consumerGroups) SaveRetries(l *core.Loop, from, to record.Offset) record.Offset {
	return gs.deadLetters.saveRetries(l, from, to)
}

// OldestWantedOffset implements shard.TailReader.
func (gs *consumerGroups) OldestWantedOffset(from record.Offset) record.Offset {
	return gs.dispatcher.oldestWantedOffset(from)
}

// Usage implements shard.Attachment. It also updates peakMapEntries.
func (gs *consumerGroups) Usage() shard.Usage {
	st := gs.store
	gs.peakMapEntries = max(gs.peakMapEntries, gs.mapEntries())
	mapBytes := int64(gs.peakMapEntries+len(st.Groups())) * groupMapEntryBytes
	return shard.Usage{
		GroupBytes: st.MemoryBytes() + gs.scanner.memoryBytes() + gs.handovers.bytes + mapBytes,
		UndoBytes:  st.UndoBytes(), RecordsInFlight: st.RecordsInFlight(), DeadLetterBytes: st.DeadLetterBytes(),
	}
}

// mapEntries returns the number of entries in the maps of polls, members and watches.
func (gs *consumerGroups) mapEntries() int {
	return gs.dispatcher.mapEntries() + gs.watches.mapEntries()
}

// shrink frees the unused capacity of the parts, and their entries for groups that do not exist.
func (gs *consumerGroups) shrink() {
	gs.scanner.dropIdle()
	gs.dispatcher.dropUnused()
	if gs.peakMapEntries > 2*gs.mapEntries() { // A Go map never shrinks.
		gs.dispatcher.reallocateMaps()
		gs.watches.reallocateMaps()
		gs.peakMapEntries = gs.mapEntries()
	}
}
