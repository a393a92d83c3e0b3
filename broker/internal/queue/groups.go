package queue

import (
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/core/poison"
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
type consumerGroups struct {
	*queuestate.State
	service   *service
	shard     *shard.Shard
	changelog *changelog.Log

	waitingPolls          map[string][]*Poll     // by group, oldest first
	lastReclaimConnection map[groupMember]uint64 // the connection on which each member last reclaimed its leases
	// soloDeliveryMembers maps a group to the member that will receive the next record that must be
	// delivered alone, once that member has finished its current records. See
	// PollResult.SoloDeliveryPending.
	soloDeliveryMembers map[string]uint32
	// offeredRecordCounts counts, per group, the records that members were told to claim and have
	// not claimed yet. See PollResult.OfferedRecords.
	offeredRecordCounts map[string]int
	watches             groupWatches
	scans               map[string]*groupScan // by group
	handovers           map[string]*handover  // by group
	handoverBytes       int64                 // the sum of handover.bytes
	scannedBytes        int64                 // the memory of the records of scans
	sweep               *sweep                // nil unless a sweep is running
	compactions         uint32                // counts the events shard.Compacted

	tierWaits      map[string]record.Offset // the tiered record that each group waits for
	tierFailsUntil time.Duration            // loop time; see tierFailureMemory

	expiryTimer    core.Timer
	timerDueMicros int64            // when expiryTimer fires, on the clock of nowMicros
	onTimer        func(*core.Loop) // expireLeases, stored to avoid an allocation

	initialExpiryDone     bool          // expireLeases has run since this broker began serving the shard
	deadLettersInProgress int           // unfinished requests of deadLetterExhaustedRecords
	trimmedUpTo           record.Offset // all groups have skipped the trimmed records below this offset
	peakMapEntries        int           // the largest result of mapEntries since the maps were allocated

	// The retries in [expiredFrom, expiredTo) become dead letters. The range is empty unless SaveRetries has found work.
	expiredFrom, expiredTo    record.Offset
	firstDeadLetterInProgress record.Offset // the lowest offset in the current round of dead-lettering

	deadLetterRoundFailed bool     // a request of the current round of dead-lettering has failed
	deadLetterWaiters     []*Admin // requests that wait for the end of that round
}

// A groupMember identifies one member of a consumer group.
type groupMember struct {
	groupHash uint64 // record.KeyHash of the name, which may be 255 bytes long
	member    uint32
}

// attach implements shard.Service.Attach.
func (sv *service) attach(s *shard.Shard) shard.Attachment {
	if checkHasGroups(s) != nil {
		return nil
	}
	gs := &consumerGroups{
		State:   queuestate.New(uint16(min(sv.limits.Load().MaxAttempts, math.MaxUint16))),
		service: sv, shard: s, changelog: s.Changelog(),
		waitingPolls:          make(map[string][]*Poll),
		lastReclaimConnection: make(map[groupMember]uint64),
		soloDeliveryMembers:   make(map[string]uint32),
		offeredRecordCounts:   make(map[string]int),
	}
	gs.onTimer = gs.expireLeases
	gs.OnGroupCountChanged = gs.countGroup
	gs.CountRecords = func(from, to record.Offset) uint64 { return s.Log().LostRecordsBetween(from, to) }
	gs.changelog.Attach(changelog.KindGroup, gs)
	return gs
}

// groupsOf returns the groups of s, or nil if s has no changelog or cannot have groups. It runs on the loop of s.
func groupsOf(s *shard.Shard) *consumerGroups {
	gs, _ := s.Attachments[shard.GroupService].(*consumerGroups)
	return gs
}

// startOffset returns the offset of the shard's oldest record.
func (gs *consumerGroups) startOffset() record.Offset {
	start, _ := gs.shard.Bounds()
	return start
}

// endOffset returns the end of the records that polls may receive.
func (gs *consumerGroups) endOffset() record.Offset {
	_, end := gs.shard.Bounds()
	return end
}

// OnShardEvent implements shard.Attachment.
func (gs *consumerGroups) OnShardEvent(l *core.Loop, e shard.Event) {
	switch e {
	case shard.RecordsDelivered:
		gs.serveAllPolls(l)
	case shard.StartAdvanced:
		gs.skipTrimmed(l)
	case shard.Compacted:
		gs.onCompacted(l)
	case shard.ServingStarted:
		gs.trackStoredTransactions(l)
	case shard.ServingEnded:
		gs.close(l)
	case shard.Unloaded:
		gs.releaseGroupCount()
		delete(gs.service.pinnedSince, gs)
	}
}

// Usage implements shard.Attachment.
func (gs *consumerGroups) Usage() shard.Usage {
	return shard.Usage{
		GroupBytes: gs.measureBytes(), UndoBytes: gs.UndoBytes(),
		RecordsInFlight: gs.RecordsInFlight(), DeadLetterBytes: gs.DeadLetterBytes(),
	}
}

// MarkPartitionStale implements changelog.StateMachine. It does nothing, because the only effect of lost deliveries and
// acks is that records are delivered again.
func (gs *consumerGroups) MarkPartitionStale(int, record.Offset) {}

// isActive reports whether this broker serves the shard and gs is still its current state. Only then
// may timers and waiting polls change the groups. gs may be nil.
func (gs *consumerGroups) isActive() bool {
	return gs != nil && !gs.shard.Closed() && gs.shard.ServedLocally() && groupsOf(gs.shard) == gs
}

// nowMicros returns the current time on the clock of lease deadlines.
func (gs *consumerGroups) nowMicros(l *core.Loop) int64 { return gs.changelog.NowMicros(l) }

// appendChange appends a change of g to the changelog, applies it, and returns its offset. It keeps
// the memory of change for reuse.
func (gs *consumerGroups) appendChange(l *core.Loop, g *queuestate.Group, change []byte) record.Offset {
	gs.service.changeBuf = nil
	if cap(change) <= model.MaxScratchBytes {
		gs.service.changeBuf = change
	}
	groups := len(gs.Groups())
	at := gs.changelog.Append(l, changelog.KindGroup, g.Partition, change)
	poison.Fill(change)
	if len(gs.Groups()) != groups {
		gs.shard.UpdateUsage() // the next new group may be on another shard
	}
	return at
}

// close fails the waiting polls and watches and stops the timer. It is called when the stream is
// deleted or this broker stops serving the shard.
func (gs *consumerGroups) close(l *core.Loop) {
	outcome := model.StreamDeleted
	if !gs.shard.Closed() {
		outcome = model.NotLeader
	}
	gs.initialExpiryDone, gs.trimmedUpTo = false, 0
	gs.expiredTo = 0
	clear(gs.soloDeliveryMembers)
	gs.handovers, gs.handoverBytes = nil, 0
	gs.scans, gs.scannedBytes = nil, 0
	gs.sweep = nil
	for _, guarded := range gs.service.guards[gs.shard] {
		guarded.guardOutcome = outcome
	}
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
