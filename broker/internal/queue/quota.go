package queue

import (
	"maps"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// This file applies a tenant's quotas to its consumer groups. Quotas are checked before a change is
// appended and never when it is applied, so recovery and replication do not depend on them.

const (
	// quotaRetryInterval is how often a shard checks whether the polls that a quota holds back can
	// proceed. Capacity may return on any shard or core, and when a quota is raised.
	quotaRetryInterval = 100 * time.Millisecond
	// guaranteedEntries is the number of records in flight and dead letters that a group may have even
	// if its tenant may add no state. A queue therefore makes progress while keys fill the memory.
	guaranteedEntries = 16
	// groupMapEntryBytes is the approximate memory of one entry in the maps of consumerGroups and
	// in the tenant's table of groups.
	groupMapEntryBytes = 64
)

// countGroup counts a group that was added to the shard (delta is 1) or removed (delta is -1).
func (gs *consumerGroups) countGroup(name string, delta int) {
	gs.service.groupCount.Add(int64(delta))
	gs.shard.Tenant().AddGroupShards(gs.shard.Stream().ID, name, delta)
}

// releaseGroupCount subtracts the groups from the counts of their core and tenant. It must be
// called before the groups are discarded. Further calls do nothing.
func (gs *consumerGroups) releaseGroupCount() {
	if gs.OnGroupCountChanged == nil {
		return
	}
	gs.OnGroupCountChanged = nil
	for name := range gs.Groups() {
		gs.countGroup(name, -1)
	}
}

// admitGroup returns Pending if r may create its group on this shard, and otherwise the reason for
// the rejection.
func (gs *consumerGroups) admitGroup(r *Header) model.Outcome {
	s, limits := gs.shard, gs.service.limits.Load()
	switch {
	case !s.Tenant().AllowsGroup(s.Stream().ID, r.Group):
		return model.GroupQuotaReached
	case len(gs.Groups()) >= limits.MaxPerShard:
		return model.TooManyGroups
	case gs.service.groupCount.Load() >= int64(limits.MaxPerCore):
		r.GroupsPerCoreLimit = limits.MaxPerCore
		return model.TooManyGroups
	case !s.Tenant().AllowsState(queuestate.NewGroupBytes(r.Group)):
		return model.GroupMemoryFull
	}
	return model.Pending
}

// admittedInFlight returns the number of records that g may have in flight now: maxInFlight, lowered
// by the tenant's quota and share of memory. It limits only first deliveries. If it holds back all
// new records, it schedules another attempt for the waiting polls.
func (gs *consumerGroups) admittedInFlight(l *core.Loop, g *queuestate.Group) int {
	s, limit := gs.shard, gs.maxInFlight(g)
	held := g.Delivered()
	hasAdmitted := held < g.InFlight()
	if held >= limit || g.NextOffset >= gs.endOffset() && !hasAdmitted {
		return limit
	}
	if allowed := s.Tenant().Limit(quota.RecordsInFlight); allowed > 0 {
		uncharged := gs.RecordsInFlight() - s.Charged.RecordsInFlight
		free := allowed - s.Tenant().MaxUsed(quota.RecordsInFlight) - uncharged
		if free < int64(limit-held) { // near the quota, the credit of the cores matters
			free = max(allowed-s.Tenant().Used(quota.RecordsInFlight)-uncharged, 0)
		}
		limit = held + int(min(free, int64(limit-held)))
		if free == 0 {
			s.Tenant().RecordHit(quota.RecordsInFlight)
		}
	}
	// Admitted records already have their memory.
	wanted := min(record.Offset(limit-held), gs.endOffset()-g.NextOffset, MaxPollRecords)
	if wanted > 0 && !hasAdmitted && !s.Tenant().AllowsState(int64(wanted)*queuestate.EntryBytes) {
		deadLetters, _ := g.DeadLetterTotals()
		limit = min(limit, max(held, guaranteedEntries-deadLetters))
	}
	if limit == held {
		gs.scheduleExpiry(l, gs.nowMicros(l)+quotaRetryInterval.Microseconds())
	}
	return limit
}

// admitsDeadLetter reports whether another dead letter fits into the limit of g and the tenant's storage quota.
// Each group stores its own copy, so the limit of a group alone would let a consumer multiply the stored records.
func (gs *consumerGroups) admitsDeadLetter(g *queuestate.Group, payloadBytes int) bool {
	s := gs.shard
	_, held := g.DeadLetterTotals()
	added := int64(queuestate.DeadLetterQuotaBytes(payloadBytes))
	uncharged := gs.DeadLetterBytes() - s.Charged.DeadLetterBytes
	return held+added <= LimitsOf(s).DeadLetterBytes &&
		s.Tenant().AllowsGroupStorage(quota.DeadLetterBytes, uncharged+added)
}

// tracksTooManyReclaims reports whether lastReclaimConnection must be cleared before it grows.
func (gs *consumerGroups) tracksTooManyReclaims() bool {
	tracked := len(gs.lastReclaimConnection)
	return tracked >= maxTrackedReclaims ||
		tracked >= minTrackedReclaims && !gs.shard.Tenant().AllowsState(groupMapEntryBytes)
}

// mapEntries returns the number of entries in the maps that are not persisted.
func (gs *consumerGroups) mapEntries() int {
	return len(gs.waitingPolls) + len(gs.lastReclaimConnection) + len(gs.soloDeliveryMembers) +
		len(gs.offeredRecordCounts) + len(gs.watches.waiting) + len(gs.watches.revokedBelowSequence)
}

// measureBytes returns the memory of the groups, and updates peakMapEntries.
func (gs *consumerGroups) measureBytes() int64 {
	gs.peakMapEntries = max(gs.peakMapEntries, gs.mapEntries())
	volatile := gs.scanBytes() + gs.handoverBytes
	return gs.MemoryBytes() + volatile + int64(gs.peakMapEntries+len(gs.Groups()))*groupMapEntryBytes
}

// Shrink frees unused capacity and the entries of groups that do not exist.
func (gs *consumerGroups) Shrink() {
	gs.State.Shrink()
	gs.dropIdleScans()
	isUnused := func(name string) bool { return gs.Group(name) == nil && gs.waitingPolls[name] == nil }
	maps.DeleteFunc(gs.soloDeliveryMembers, func(name string, _ uint32) bool { return isUnused(name) })
	maps.DeleteFunc(gs.offeredRecordCounts, func(name string, _ int) bool { return isUnused(name) })
	if len(gs.Groups()) == 0 && len(gs.waitingPolls) == 0 {
		clear(gs.lastReclaimConnection) // no member has a lease or is about to get a lease
	}
	if gs.peakMapEntries <= 2*gs.mapEntries() {
		return
	}
	// A Go map never shrinks, so the entries move to new maps.
	gs.waitingPolls = maps.Collect(maps.All(gs.waitingPolls))
	gs.lastReclaimConnection = maps.Collect(maps.All(gs.lastReclaimConnection))
	gs.soloDeliveryMembers = maps.Collect(maps.All(gs.soloDeliveryMembers))
	gs.offeredRecordCounts = maps.Collect(maps.All(gs.offeredRecordCounts))
	gs.watches.waiting = maps.Collect(maps.All(gs.watches.waiting))
	gs.watches.revokedBelowSequence = maps.Collect(maps.All(gs.watches.revokedBelowSequence))
	gs.peakMapEntries = gs.mapEntries()
}
