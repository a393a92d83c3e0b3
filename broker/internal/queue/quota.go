package queue

import (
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
	// groupMapEntryBytes is the approximate memory of one entry in the maps of a shard's parts and
	// in the tenant's table of groups.
	groupMapEntryBytes = 64
)

// countGroup counts a group that was added to the shard (delta is 1) or removed (delta is -1).
func (st *store) countGroup(name string, delta int) {
	st.service.groupCount.Add(int64(delta))
	st.shard.Tenant().AddGroupShards(st.shard.Stream().ID, name, delta)
}

// releaseGroupCount subtracts the groups from the counts of their core and tenant. It must be
// called before the groups are discarded. Further calls do nothing.
func (st *store) releaseGroupCount() {
	if st.OnGroupCountChanged == nil {
		return
	}
	st.OnGroupCountChanged = nil
	for name := range st.Groups() {
		st.countGroup(name, -1)
	}
}

// admitGroup returns Pending if r may create its group on this shard, and otherwise the reason for
// the rejection.
func (st *store) admitGroup(r *Header) model.Outcome {
	s, limits := st.shard, st.limits()
	switch {
	case !s.Tenant().AllowsGroup(s.Stream().ID, r.Group):
		return model.GroupQuotaReached
	case len(st.Groups()) >= limits.MaxPerShard:
		return model.TooManyGroups
	case st.service.groupCount.Load() >= int64(limits.MaxPerCore):
		r.GroupsPerCoreLimit = limits.MaxPerCore
		return model.TooManyGroups
	case !s.Tenant().AllowsState(queuestate.NewGroupBytes(r.Group)):
		return model.GroupMemoryFull
	}
	return model.Pending
}

// mayCreate reports whether the request may create its group. If not, it has finished the request.
func (st *store) mayCreate(l *core.Loop, h *Header) bool {
	o := st.admitGroup(h)
	if o != model.Pending {
		h.finish(l, o)
	}
	return o == model.Pending
}

// admittedInFlight returns the number of records that g may have in flight now: maxInFlight, lowered
// by the tenant's quota and share of memory. It limits only first deliveries. If it holds back all
// new records, it schedules another attempt for the waiting polls.
func (st *store) admittedInFlight(l *core.Loop, g *queuestate.Group) int {
	s, limit := st.shard, st.maxInFlight(g)
	held := g.Delivered()
	hasAdmitted := held < g.InFlight()
	if held >= limit || g.NextOffset >= st.endOffset() && !hasAdmitted {
		return limit
	}
	if allowed := s.Tenant().Limit(quota.RecordsInFlight); allowed > 0 {
		uncharged := st.RecordsInFlight() - s.Charged.RecordsInFlight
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
	wanted := min(record.Offset(limit-held), st.endOffset()-g.NextOffset, MaxPollRecords)
	if wanted > 0 && !hasAdmitted && !s.Tenant().AllowsState(int64(wanted)*queuestate.EntryBytes) {
		deadLetters, _ := g.DeadLetterTotals()
		limit = min(limit, max(held, guaranteedEntries-deadLetters))
	}
	if limit == held {
		st.scheduleExpiryIn(l, quotaRetryInterval)
	}
	return limit
}

// admitsDeadLetter reports whether another dead letter fits into the limit of g and the tenant's storage quota.
// Each group stores its own copy, so the limit of a group alone would let a consumer multiply the stored records.
func (st *store) admitsDeadLetter(g *queuestate.Group, payloadBytes int) bool {
	s := st.shard
	_, held := g.DeadLetterTotals()
	added := int64(queuestate.DeadLetterQuotaBytes(payloadBytes))
	uncharged := st.DeadLetterBytes() - s.Charged.DeadLetterBytes
	return held+added <= LimitsOf(s).DeadLetterBytes &&
		s.Tenant().AllowsGroupStorage(quota.DeadLetterBytes, uncharged+added)
}
