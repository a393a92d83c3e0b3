package shard

import (
	"fmt"
	"runtime"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard/dedup"
	"felix/core"
	"felix/core/await"
	"felix/wal/record"
)

// appendIdempotent appends one record from an idempotent producer.
func (b *broker) appendIdempotent(s *Shard, id, sequence uint64, payload string) *Append {
	b.t.Helper()
	a := payloads(payload)
	a.Idempotent, a.ProducerID, a.Sequence = true, id, sequence
	return b.append(s, a)
}

// The test covers every outcome that FLX1 defines for an idempotent batch.
func TestIdempotentProducer(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	name := func(i uint64) string { return fmt.Sprintf("payload %d", i) }

	check(t, "unknown, not 0", b.appendIdempotent(s, 1, 1, "x").Outcome, model.UnknownProducer)
	for i := range uint64(100) {
		a := b.appendIdempotent(s, 1, i, name(i))
		check(t, "next", a.Outcome, model.Appended)
		check(t, "base", a.BaseOffset, record.Offset(i))
	}
	for i := uint64(36); i < 100; i++ { // the last 64
		a := b.appendIdempotent(s, 1, i, name(i))
		check(t, "remembered, same payloads", a.Outcome, model.Duplicate)
		check(t, "original offset", a.BaseOffset, record.Offset(i))
		a = b.appendIdempotent(s, 1, i, "other")
		check(t, "remembered, other payloads", a.Outcome, model.SequenceReused)
		check(t, "original offset", a.BaseOffset, record.Offset(i))
	}
	check(t, "older than remembered", b.appendIdempotent(s, 1, 35, name(35)).Outcome, model.SequenceExpired)
	check(t, "older than remembered", b.appendIdempotent(s, 1, 0, name(0)).Outcome, model.SequenceExpired)
	for _, sequence := range []uint64{101, 1 << 63, 1<<64 - 1} {
		a := b.appendIdempotent(s, 1, sequence, "x")
		check(t, "above", a.Outcome, model.SequenceGap)
		check(t, "expected", a.ExpectedSequence, 100)
	}
	b.on(s, func(*core.Loop) { check(t, "appended", s.appended, 100) })

	// An empty batch consumes a sequence number but no offset.
	empty := &Append{Idempotent: true, ProducerID: 1, Sequence: 100}
	check(t, "empty", b.append(s, empty).Outcome, model.Appended)
	check(t, "base", empty.BaseOffset, 100)
	check(t, "next after empty", b.appendIdempotent(s, 1, 101, "x").BaseOffset, 100)
	check(t, "empty again", b.append(s, &Append{Idempotent: true, ProducerID: 1, Sequence: 100}).Outcome, model.Duplicate)

	// Sequences count per producer and shard.
	check(t, "another producer", b.appendIdempotent(s, 2, 0, "x").Outcome, model.Appended)
	other := b.stream(model.StreamConfig{Name: "other"}).Shards()[0]
	check(t, "another shard", b.appendIdempotent(other, 1, 0, "x").Outcome, model.Appended)
	check(t, "batches with their records split otherwise", dedup.ExtendDigest(0, payloads("ab", "c").Records) == dedup.ExtendDigest(0, payloads("a", "bc").Records), false)
}

func TestLeastRecentProducerIsEvicted(t *testing.T) {
	b := newBroker(t, options{host: HostConfig{MaxProducersPerShard: 10, MaxProducers: 15}})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	for id := range uint64(10) {
		b.appendIdempotent(s, id, 0, "x")
	}
	b.appendIdempotent(s, 0, 0, "x") // a duplicate does not count as activity
	b.appendIdempotent(s, 1, 1, "y") // now producer 0 is the least recently active, then 2
	b.appendIdempotent(s, 10, 0, "x")
	b.appendIdempotent(s, 11, 0, "x")
	check(t, "0 is forgotten", b.appendIdempotent(s, 0, 1, "y").Outcome, model.UnknownProducer)
	check(t, "1 is known", b.appendIdempotent(s, 1, 2, "y").Outcome, model.Appended)
	check(t, "2 is forgotten", b.appendIdempotent(s, 2, 1, "y").Outcome, model.UnknownProducer)
	check(t, "3 is known", b.appendIdempotent(s, 3, 0, "x").Outcome, model.Duplicate)

	other := b.stream(model.StreamConfig{Name: "other"}).Shards()[0]
	for id := range uint64(10) {
		b.appendIdempotent(other, id, 0, "x")
	}
	b.on(s, func(*core.Loop) {
		check(t, "of the first shard", s.Stats().Producers, 5)
		check(t, "of the second", other.Stats().Producers, 10)
	})
	check(t, "3 of the first shard is forgotten", b.appendIdempotent(s, 3, 1, "x").Outcome, model.UnknownProducer)
}

func TestTenantEvictsOnlyItsOwnProducers(t *testing.T) {
	table := quota.NewTable(16 << 20)
	table.SetShared(true)
	b := newBroker(t, options{skipOwnerChecks: true, host: HostConfig{Tenants: table}})
	modest := b.stream(model.StreamConfig{Tenant: "modest", Name: "a"}).Shards()[0]
	b.appendIdempotent(modest, 1, 0, "x")
	for _, s := range b.stream(model.StreamConfig{Tenant: "greedy", Name: "b", Shards: 20}).Shards() {
		b.on(s, func(*core.Loop) {
			for id := range uint64(4000) {
				s.producers.Remember(dedup.Sequence{Producer: id, Number: 0}, nil, 0)
			}
		})
	}
	check(t, "retry of the other tenant", b.appendIdempotent(modest, 1, 0, "x").Outcome, model.Duplicate)
	check(t, "the producers are limited", table.Memory.StateBytes() < table.StateLimitBytes()/5, true)
}

func liveHeapBytes() int64 {
	runtime.GC()
	runtime.GC() // empties the sync.Pools
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestChargedProducerMemoryMatchesHeap(t *testing.T) {
	await.Garbage(t)
	table := quota.NewTable(0)
	b := newBroker(t, options{skipOwnerChecks: true, host: HostConfig{Tenants: table}})
	s := b.stream(model.StreamConfig{Tenant: "t", Name: "s"}).Shards()[0]
	heap, charged := liveHeapBytes(), table.Memory.StateBytes()
	b.on(s, func(*core.Loop) {
		for id := range uint64(4000) {
			for sequence := range id % 20 {
				s.producers.Remember(dedup.Sequence{Producer: id, Number: sequence}, nil, 0)
			}
		}
	})
	heap, charged = liveHeapBytes()-heap, table.Memory.StateBytes()-charged
	if ratio := float64(charged) / float64(heap); ratio < 0.8 || ratio > 1.5 {
		t.Errorf("the heap grew by %d bytes, but %d were charged", heap, charged)
	}
}
