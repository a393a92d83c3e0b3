package dedup

import (
	"unsafe"

	"felix/broker/internal/base/quota"
	"felix/core/intrusive"
	"felix/netio/flow"
)

// This file limits the memory of idempotent producers and writers. Their state never expires, so it is
// evicted instead of rejected. A tenant only ever evicts its own producers.

const (
	// producerOverheadBytes covers a producer's entry in Producers.byID and the rounding of its
	// allocation.
	producerOverheadBytes = 48
	// guaranteedProducerBytes is the memory that a tenant's producers may use on each core regardless of
	// other tenants. It holds 100 producers with a full history, or 680 writers.
	guaranteedProducerBytes = 128 << 10
	// producerMemoryDivisor gives the memory of all producers as a fraction of the memory for state.
	producerMemoryDivisor = 3
	// maxPinnedSkips limits the pinned producers that one eviction passes. The next eviction continues after them.
	maxPinnedSkips = 64
	// DefaultMaxPerTable and DefaultMaxPerTenant are the limits of a broker's Pools.
	DefaultMaxPerTable, DefaultMaxPerTenant = 4096, 65536
)

// memoryBytes returns the allocated memory of p.
func (p *producer) memoryBytes() int64 {
	size := int64(unsafe.Sizeof(*p)) + producerOverheadBytes + int64(cap(p.batches))*int64(unsafe.Sizeof(batchEntry{}))
	if p.epochs != nil {
		size += int64(unsafe.Sizeof(*p.epochs))
	}
	return size
}

// A Pool limits the producers and writers in all tables of one core, and charges their memory to their tenants.
// At a limit, it evicts the least recently active producer. The exported fields must be set before the first use.
type Pool struct {
	MaxPerTable, MaxPerTenant int          // numbers of producers
	Tenants                   *quota.Table // supplies the broker's memory limit
	Cores                     int          // the number of pools that share that limit

	byTenant map[*quota.Tenant]*tenantProducers
	bytes    int64 // the sum of tenantProducers.bytes
}

// NewProducers returns an empty table, which allocates nothing before its first use.
func (pool *Pool) NewProducers(tenant *quota.Tenant) Producers {
	return Producers{pool: pool, tenant: tenant}
}

// TenantCount returns the number of tenants that have producers or writers in the pool.
func (pool *Pool) TenantCount() int { return len(pool.byTenant) }

// tenantProducers holds the idempotent producers and writers of one tenant on one core. It exists
// only while it is not empty.
type tenantProducers struct {
	pool   *Pool
	tenant *quota.Tenant
	lru    intrusive.List[producer] // least recently active first
	bytes  int64
}

// producersOf returns the producers of a tenant. The caller must add a producer to the result.
func (pool *Pool) producersOf(tenant *quota.Tenant) *tenantProducers {
	if pool.byTenant == nil {
		pool.byTenant = make(map[*quota.Tenant]*tenantProducers)
	}
	if pool.byTenant[tenant] == nil {
		pool.byTenant[tenant] = &tenantProducers{pool: pool, tenant: tenant}
	}
	return pool.byTenant[tenant]
}

// budgetBytes returns the memory for the producers of all tenants on this core, or 0 if it is
// unlimited. All cores together use a third of the memory for state, so that abandoned producers
// cannot displace keys and groups.
func (pool *Pool) budgetBytes() int64 {
	limit := pool.Tenants.StateLimitBytes()
	if limit == 0 {
		return 0
	}
	return limit / producerMemoryDivisor / int64(pool.Cores)
}

// charge counts allocated memory, or freed memory if deltaBytes is negative.
func (t *tenantProducers) charge(deltaBytes int64) {
	t.bytes += deltaBytes
	t.pool.bytes += deltaBytes
	t.tenant.Memory.Add(flow.MemoryShards, deltaBytes)
}

// remove takes p out of the list and releases its memory.
func (t *tenantProducers) remove(p *producer) {
	t.lru.Remove(&p.tenantLink)
	t.charge(-p.memoryBytes())
	if t.lru.Len() == 0 {
		delete(t.pool.byTenant, t.tenant)
	}
}

// evictToLimits evicts the tenant's least recently active producers until the tenant is within its
// limits. It never evicts current, which the caller is using.
func (t *tenantProducers) evictToLimits(current *producer) {
	for skips := 0; skips < maxPinnedSkips && (t.lru.Len() > t.pool.MaxPerTenant || t.exceedsShare()); {
		p := t.lru.Front()
		if p == current {
			return
		}
		if !p.evict() {
			skips++
		}
	}
}

// exceedsShare reports whether the tenant holds more than its fair share of the core's budget, as
// package quota defines it.
func (t *tenantProducers) exceedsShare() bool {
	if t.bytes <= guaranteedProducerBytes {
		return false
	}
	budget := t.pool.budgetBytes()
	free := budget - t.pool.bytes
	return budget > 0 && (free < 0 || t.pool.Tenants.IsShared() && t.bytes > free)
}
