package shard

import (
	"unsafe"

	"felix/broker/internal/base/meter"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/netio/flow"
)

// This file charges the state of a shard to its tenant. A shard does not count single allocations.
// It measures its state in constant time and charges the difference from its previous measurement,
// so the charges cannot drift, whether a request, a rollback, recovery or replication made the change.

// A Usage is the part of a tenant's resources that one shard holds. Idempotent producers and cache
// values are evicted across shards, so dedup.Pool and cachestate.ValueCache charge them. Groups count
// per stream.
type Usage struct {
	shardBytes, GroupBytes, KeyBytes int64
	UndoBytes                        int64 // the part of GroupBytes and KeyBytes that shrink frees after a commit
	RecordsInFlight, Keys            int64
	DeadLetterBytes, KeyedStateBytes int64 // on disk
}

// add adds the usage of an attachment to u.
func (u *Usage) add(other Usage) {
	u.GroupBytes += other.GroupBytes
	u.KeyBytes += other.KeyBytes
	u.UndoBytes += other.UndoBytes
	u.RecordsInFlight += other.RecordsInFlight
	u.Keys += other.Keys
	u.DeadLetterBytes += other.DeadLetterBytes
	u.KeyedStateBytes += other.KeyedStateBytes
}

// The fixed costs of a shard. TestChargedMemoryMatchesHeap compares them with the heap.
const (
	// streamBytes covers a Stream, its settings and its entries in the catalog.
	streamBytes = 1024
	// logIndexBytes covers the entry of a shard or changelog in the index of its lane.
	logIndexBytes = 384
	// changelogBytes covers a changelog and its empty state machines.
	changelogBytes = 2048
)

// FixedBytes returns the memory that a new stream with this configuration is charged.
func FixedBytes(c *model.StreamConfig) int64 { return streamBytes + int64(c.Shards)*fixedShardBytes(c) }

// fixedShardBytes returns the memory that each shard is charged from its creation. It includes the
// structures that a publish or a read allocates later, because no quota rejects these requests.
func fixedShardBytes(c *model.StreamConfig) int64 {
	bytes := int64(unsafe.Sizeof(Shard{}))
	if c.Kind != model.KindCache {
		bytes += int64(unsafe.Sizeof(meter.Publishes{}))
	}
	if c.Durable {
		bytes += int64(unsafe.Sizeof(DurableLog{})) + logIndexBytes
	}
	if c.Durable || c.Kind == model.KindCache {
		bytes += changelogBytes
	}
	return bytes
}

// measureUsage returns the current usage of the shard.
func (s *Shard) measureUsage() (u Usage) {
	if s.deleted || s.order.HasHandedOver {
		return u
	}
	u.shardBytes = fixedShardBytes(&s.stream.Config)
	for _, d := range s.allDerived() {
		u.shardBytes += d.MemoryBytes()
	}
	if s.index == 0 {
		u.shardBytes += streamBytes
	}
	if s.traffic != nil {
		u.shardBytes += s.traffic.SamplerBytes()
	}
	if s.changelog != nil {
		u.shardBytes += s.changelog.MemoryBytes()
	}
	for _, a := range &s.Attachments {
		if a != nil {
			u.add(a.Usage())
		}
	}
	return u
}

// UpdateUsage charges the tenant for the changes since the previous call. It writes only the shared
// counters that have changed.
func (s *Shard) UpdateUsage() {
	old, now := s.Charged, s.measureUsage()
	s.Charged = now
	// In this order, other cores never mistake undo records for lasting state.
	undoDelta := now.UndoBytes - old.UndoBytes
	if undoDelta > 0 {
		s.tenant.AddTransientState(s.host.flowCore, undoDelta)
	}
	s.chargeMemory(flow.MemoryShards, now.shardBytes-old.shardBytes)
	s.chargeMemory(flow.MemoryGroups, now.GroupBytes-old.GroupBytes)
	s.chargeMemory(flow.MemoryKeys, now.KeyBytes-old.KeyBytes)
	if undoDelta < 0 {
		s.tenant.AddTransientState(s.host.flowCore, undoDelta)
	}
	if now.RecordsInFlight != old.RecordsInFlight {
		s.tenant.AddOnCore(s.host.flowCore, quota.RecordsInFlight, now.RecordsInFlight-old.RecordsInFlight)
	}
	if now.DeadLetterBytes != old.DeadLetterBytes {
		s.tenant.Add(quota.DeadLetterBytes, now.DeadLetterBytes-old.DeadLetterBytes)
	}
	if now.KeyedStateBytes != old.KeyedStateBytes {
		s.keyedStateBytes.Store(now.KeyedStateBytes)
	}
	if now.Keys != old.Keys {
		s.tenant.AddOnCore(s.host.flowCore, quota.Keys, now.Keys-old.Keys)
	}
}

func (s *Shard) chargeMemory(kind flow.MemoryKind, deltaBytes int64) {
	if deltaBytes != 0 {
		s.tenant.Memory.AddOnCore(s.host.flowCore, kind, deltaBytes)
	}
}
