package quota

import "sync/atomic"

// This file keeps idle Kafka groups from locking a tenant out of its quotas. Such a group has no members and stores
// only offsets. Package groups counts these groups, and deletes them when this file asks for it.

const (
	// idleShareDivisor gives the part of a limit on bytes that idle groups may always keep.
	idleShareDivisor = 4
	// headroomDivisor gives the part of that limit which they must otherwise leave free.
	headroomDivisor = 16
)

type idleGroups struct {
	count     atomic.Int64
	displaced atomic.Int64 // groups that were admitted at the quota, each in place of an idle group
}

// AddIdleGroups changes the number of idle groups, which also count for the resource Groups.
func (t *Tenant) AddIdleGroups(delta int64) { t.idleGroups.count.Add(delta) }

// AdmitGroup reports whether the tenant may create a group. At the quota of Groups, it records a hit, and admits the
// group only if it can take the place of an idle group.
func (t *Tenant) AdmitGroup() bool {
	if t.Allows(Groups, 1) || t.idleGroups.displaced.Add(1) <= t.idleGroups.count.Load() {
		return true
	}
	t.idleGroups.displaced.Add(-1)
	return false
}

// HasDisplacedGroups reports whether AdmitGroup has exceeded the quota since the last call of TakeDisplacedGroups.
func (t *Tenant) HasDisplacedGroups() bool { return t.idleGroups.displaced.Load() > 0 }

// TakeDisplacedGroups returns the number of idle groups that the caller must delete for the groups that AdmitGroup has
// admitted. A lower quota or a failover alone displaces no group.
func (t *Tenant) TakeDisplacedGroups() int64 {
	displaced, limit := t.idleGroups.displaced.Swap(0), t.Limit(Groups)
	if limit == 0 {
		return 0
	}
	return max(min(displaced, t.Used(Groups)-limit), 0)
}

// ExcessIdleBytes returns how many of the given bytes of idle groups must be freed, because the tenant is close to its
// limit on the memory for state or on stored bytes. It records a hit of such a limit.
func (t *Tenant) ExcessIdleBytes(idleBytes int64) int64 {
	excessFor := func(limit int64, allows func(bytes int64) bool) int64 {
		excess, headroom := idleBytes-limit/idleShareDivisor, limit/headroomDivisor
		if limit == 0 || excess <= 0 || allows(headroom) {
			return 0
		}
		return min(excess, headroom)
	}
	allowsStorage := func(bytes int64) bool { return t.AllowsGroupStorage(StoredBytes, bytes) }
	return max(excessFor(t.table.stateLimitBytes, t.AllowsState), excessFor(t.Limit(StoredBytes), allowsStorage))
}
