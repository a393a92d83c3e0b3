package quota

import (
	"context"
	"sync/atomic"

	"felix/broker/internal/base/fair"
	"felix/netio/flow"
)

// A Tenant holds the usage and the limits of one tenant on this broker.
type Tenant struct {
	// Name is the tenant's name.
	Name string
	// Memory counts the tenant's memory. It is a child of Table.Memory.
	Memory *flow.Meter

	table       *Table
	resources   [ResourceCount]resourceState
	groupWrites flow.TokenBucket // see GroupWriteDelay
	groupNames  groupNames
	idleGroups  idleGroups
}

type resourceState struct {
	limit atomic.Int64 // see SetLimit
	used  flow.Counter
	hits  atomic.Uint64
}

// Unlimited is the limit that exempts a tenant from the default limit and from its fair share.
const Unlimited = -1

// SetLimit sets the tenant's own limit of r, which may be Unlimited. Zero selects the table's
// default. Lowering a limit takes nothing away.
func (t *Tenant) SetLimit(r Resource, limit int64) { t.resources[r].limit.Store(limit) }

// Limit returns the effective limit of r, or 0 if r is unlimited.
func (t *Tenant) Limit(r Resource) int64 {
	limit := t.resources[r].limit.Load()
	if limit == 0 && t.table.IsShared() {
		return t.table.defaultLimits[r].Load()
	}
	return max(limit, 0)
}

// HasShare reports whether the tenant is restricted to a fair share of r.
func (t *Tenant) HasShare(r Resource) bool {
	return t.table.IsShared() && t.resources[r].limit.Load() != Unlimited
}

// ExceedsShare reports whether the tenant would exceed its fair share of a broker-wide limit on r
// if it held the amount total. free is the part of that limit that no tenant uses yet. The caller
// records the hit.
func (t *Tenant) ExceedsShare(r Resource, total, free int64) bool {
	return t.HasShare(r) && total > free
}

// SetUsed sets the usage of r. It is for resources that a single owner counts by itself, and
// calls for one resource must not run concurrently.
func (t *Tenant) SetUsed(r Resource, used int64) { t.Add(r, used-t.Used(r)) }

// Used returns the amount of r that the tenant uses on this broker.
func (t *Tenant) Used(r Resource) int64 { return t.resources[r].used.Load() }

// Add changes the usage of r by delta, regardless of the limit.
func (t *Tenant) Add(r Resource, delta int64) { t.AddOnCore(flow.Core{}, r, delta) }

// AddOnCore is like Add, but uses the credit of the given core. It is for the data path.
func (t *Tenant) AddOnCore(core flow.Core, r Resource, delta int64) {
	t.resources[r].used.Add(core, delta, maxUsageCredit)
}

// MaxUsed returns an upper bound of Used without reading the cache lines of other cores.
func (t *Tenant) MaxUsed(r Resource) int64 { return t.resources[r].used.UpperBound() }

// SharedWrites returns the number of changes of the tenant's usage and memory that wrote to a counter
// that all cores share.
func (t *Tenant) SharedWrites() uint64 {
	total := t.Memory.SharedWrites()
	for r := range t.resources {
		total += t.resources[r].used.SharedWrites()
	}
	return total
}

// Allows reports whether the tenant may use n more of r, and records a hit if it may not. It
// reserves nothing, so callers on different cores can together exceed the limit by the size of one
// request each.
func (t *Tenant) Allows(r Resource, n int64) bool {
	limit := t.Limit(r)
	if limit > 0 && t.Used(r)+n > limit {
		t.RecordHit(r)
		return false
	}
	return true
}

// AllowsState reports whether the tenant may add the given bytes of state, and records a hit of
// StateMemory if it may not. Like Allows, it reserves nothing. The caller charges Memory after it
// has allocated the state.
func (t *Tenant) AllowsState(bytes int64) bool {
	table := t.table
	if table.stateLimitBytes == 0 {
		return true
	}
	if t.Memory.MaxStateBytes()+bytes <= table.stateLimitBytes-table.Memory.MaxStateBytes() {
		return true // far from the limit, so the credit of the cores does not matter
	}
	free := table.FreeStateBytes()
	freeReserve := table.stateLimitBytes/stateReserveDivisor + min(free, 0)
	if t.Memory.StateBytes()+bytes <= freeReserve {
		return true
	}
	exceedsShare := table.IsShared() && t.Memory.StateBytes()+bytes > free
	if bytes > free || exceedsShare {
		t.RecordHit(StateMemory)
		return false
	}
	return true
}

// AddTransientState marks deltaBytes of the tenant's state as transient, or removes the mark if
// deltaBytes is negative. Transient state, such as undo records, is freed without any request. It
// counts towards the tenant's own share, but a burst of it does not get other tenants rejected.
func (t *Tenant) AddTransientState(core flow.Core, deltaBytes int64) {
	t.table.transientStateBytes.Add(core, deltaBytes, unlimitedCreditBytes)
}

// StateLimitBytes returns the memory that the state of all tenants may use, or 0 if it is unlimited.
func (t *Tenant) StateLimitBytes() int64 { return t.table.stateLimitBytes }

// RecordHit counts a request that was rejected, delayed or ended because of the limit of r.
func (t *Tenant) RecordHit(r Resource) { t.resources[r].hits.Add(1) }

// Hits returns the number of calls of RecordHit for r.
func (t *Tenant) Hits(r Resource) uint64 { return t.resources[r].hits.Load() }

// AcquireWatchRead blocks until a starting cache watch may read a page of the log, or until ctx ends. The size
// of a page is known only after its read, so the turns limit the memory that is not charged yet.
func (t *Tenant) AcquireWatchRead(ctx context.Context) (release func(), err error) {
	return t.table.watchReads.Acquire(ctx, fair.Owner{Name: t.Name})
}
