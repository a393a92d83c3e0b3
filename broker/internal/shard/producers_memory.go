package shard

import (
	"unsafe"

	"felix/broker/internal/quota"
	"felix/netio/flow"
)

// This file limits the memory of idempotent producers and writers. Their state never expires, so it is
// evicted instead of rejected. A tenant only ever evicts its own producers.

const (
	// producerOverheadBytes covers a producer's entry in producerTable.byID and the rounding of its
	// allocation.
	producerOverheadBytes = 48
	// guaranteedProducerBytes is the memory that a tenant's producers may use on each core regardless of
	// other tenants. It holds 100 producers with a full history, or 700 writers.
	guaranteedProducerBytes = 128 << 10
)

// memoryBytes returns the allocated memory of p.
func (p *producer) memoryBytes() int64 {
	size := int64(unsafe.Sizeof(*p)) + producerOverheadBytes + int64(cap(p.batches))*int64(unsafe.Sizeof(dedupEntry{}))
	if p.epochs != nil {
		size += int64(unsafe.Sizeof(*p.epochs))
	}
	return size
}

// tenantProducers holds the idempotent producers and writers of one tenant on one core. It is owned by
// the host's loop and exists only while it is not empty.
type tenantProducers struct {
	host   *Host
	tenant *quota.Tenant
	lru    producerList
	bytes  int64
}

// producersOf returns the producers of a tenant. The caller must add a producer to the result.
func (h *Host) producersOf(tenant *quota.Tenant) *tenantProducers {
	if h.producers == nil {
		h.producers = make(map[*quota.Tenant]*tenantProducers)
	}
	if h.producers[tenant] == nil {
		h.producers[tenant] = &tenantProducers{host: h, tenant: tenant}
	}
	return h.producers[tenant]
}

// producerBudgetBytes returns the memory for the producers of all tenants on this core, or 0 if it is
// unlimited. All cores together use a third of the memory for state, so that abandoned producers
// cannot displace keys and groups.
func (h *Host) producerBudgetBytes() int64 {
	limit := h.cfg.Tenants.StateLimitBytes()
	if limit == 0 {
		return 0
	}
	return limit / 3 / int64(h.fanoutState.SlabPool().Cores())
}

// charge counts allocated memory, or freed memory if deltaBytes is negative.
func (t *tenantProducers) charge(deltaBytes int64) {
	t.bytes += deltaBytes
	t.host.producerBytes += deltaBytes
	t.tenant.Memory.Add(flow.MemoryShards, deltaBytes)
}

// remove takes p out of the list and releases its memory.
func (t *tenantProducers) remove(p *producer) {
	t.lru.remove(p, tenantLRULink)
	t.charge(-p.memoryBytes())
	if t.lru.length == 0 {
		delete(t.host.producers, t.tenant)
	}
}

// evictToLimits evicts the tenant's least recently active producers until the tenant is within its
// limits. It never evicts the most recently active producer.
func (t *tenantProducers) evictToLimits() {
	for t.lru.length > t.host.cfg.MaxProducers || t.exceedsShare() {
		t.lru.oldest.remove()
	}
}

// exceedsShare reports whether the tenant holds more than its fair share of the core's budget, as
// package quota defines it.
func (t *tenantProducers) exceedsShare() bool {
	if t.bytes <= guaranteedProducerBytes {
		return false
	}
	budget := t.host.producerBudgetBytes()
	free := budget - t.host.producerBytes
	return budget > 0 && (free < 0 || t.host.cfg.Tenants.IsShared() && t.bytes > free)
}
