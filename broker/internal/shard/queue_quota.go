package shard

import (
	"maps"
	"sync"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/quota"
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
	// groupNames.
	groupMapEntryBytes = 64
)

// groupNames counts a stream's groups for quota.Groups. A group counts once, however many shards it
// uses, so the quota never rejects a group on only some of its shards. It is safe for concurrent use.
type groupNames struct {
	mu     sync.Mutex
	shards map[string]int // by group: the number of shards on this broker that store its position
}

// add changes the number of shards of a group by delta, and updates the tenant's usage.
func (n *groupNames) add(tenant *quota.Tenant, name string, delta int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.shards == nil {
		n.shards = make(map[string]int)
	}
	before := len(n.shards)
	n.shards[name] += delta
	if n.shards[name] == 0 {
		delete(n.shards, name)
	}
	tenant.Add(quota.Groups, int64(len(n.shards)-before))
	if len(n.shards) == 0 {
		n.shards = nil
	}
}

// admits reports whether the named group already counts or fits into the tenant's quota.
func (n *groupNames) admits(tenant *quota.Tenant, name string) bool {
	if tenant.Limit(quota.Groups) == 0 {
		return true
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.shards[name] > 0 || tenant.Allows(quota.Groups, 1)
}

// countGroup counts a group that was added to the shard (delta is 1) or removed (delta is -1).
func (s *Shard) countGroup(name string, delta int) {
	s.host.groupCount.Add(int64(delta))
	s.stream.groupNames.add(s.tenant, name, delta)
}

// releaseGroupCount subtracts the groups of s from the counts of its core and tenant. It must be
// called before the groups are discarded. Further calls do nothing.
func (s *Shard) releaseGroupCount() {
	if s.groups == nil || s.groups.OnGroupCountChanged == nil {
		return
	}
	s.groups.OnGroupCountChanged = nil
	for name := range s.groups.Groups() {
		s.countGroup(name, -1)
	}
}

// admitGroup returns Pending if r may create its group on this shard, and otherwise the reason for
// the rejection.
func (gs *consumerGroups) admitGroup(r *GroupRequest) model.Outcome {
	s, limits := gs.shard, gs.shard.GroupLimits()
	switch {
	case !s.stream.groupNames.admits(s.tenant, r.Group):
		return model.GroupQuotaReached
	case len(gs.Groups()) >= limits.MaxPerShard:
		return model.TooManyGroups
	case s.host.groupCount.Load() >= int64(limits.MaxPerCore):
		r.GroupsPerCoreLimit = limits.MaxPerCore
		return model.TooManyGroups
	case !s.tenant.AllowsState(queue.NewGroupBytes(r.Group)):
		return model.GroupMemoryFull
	}
	return model.Pending
}

// admittedInFlight returns the number of records that g may have in flight now: maxInFlight, lowered
// by the tenant's quota and share of memory. It limits only first deliveries. If it holds back all
// new records, it schedules another attempt for the waiting polls.
func (gs *consumerGroups) admittedInFlight(l *core.Loop, g *queue.Group) int {
	s, limit := gs.shard, gs.maxInFlight(g)
	held := g.Delivered()
	hasAdmitted := held < g.InFlight()
	if held >= limit || g.NextOffset >= s.delivered && !hasAdmitted {
		return limit
	}
	if allowed := s.tenant.Limit(quota.RecordsInFlight); allowed > 0 {
		uncharged := gs.RecordsInFlight() - s.Charged.RecordsInFlight
		free := allowed - s.tenant.MaxUsed(quota.RecordsInFlight) - uncharged
		if free < int64(limit-held) { // near the quota, the credit of the cores matters
			free = max(allowed-s.tenant.Used(quota.RecordsInFlight)-uncharged, 0)
		}
		limit = held + int(min(free, int64(limit-held)))
		if free == 0 {
			s.tenant.RecordHit(quota.RecordsInFlight)
		}
	}
	// Admitted records already have their memory.
	wanted := min(record.Offset(limit-held), s.delivered-g.NextOffset, MaxPollRecords)
	if wanted > 0 && !hasAdmitted && !s.tenant.AllowsState(int64(wanted)*queue.EntryBytes) {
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
func (gs *consumerGroups) admitsDeadLetter(g *queue.Group, payloadBytes int) bool {
	s := gs.shard
	_, held := g.DeadLetterTotals()
	added := int64(queue.DeadLetterQuotaBytes(payloadBytes))
	uncharged := gs.DeadLetterBytes() - s.Charged.DeadLetterBytes
	return held+added <= s.GroupLimits().DeadLetterBytes &&
		s.tenant.AllowsGroupStorage(quota.DeadLetterBytes, uncharged+added)
}

// tracksTooManyReclaims reports whether lastReclaimConnection must be cleared before it grows.
func (gs *consumerGroups) tracksTooManyReclaims() bool {
	tracked := len(gs.lastReclaimConnection)
	return tracked >= maxTrackedReclaims ||
		tracked >= minTrackedReclaims && !gs.shard.tenant.AllowsState(groupMapEntryBytes)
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
