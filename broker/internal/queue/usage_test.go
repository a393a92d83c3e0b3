package queue

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/await"
	"felix/netio/flow"
	"felix/wal/record"
)

func withTenants(table *quota.Table, cores int) shardtest.Options {
	return shardtest.Options{Cores: cores, SkipOwnerChecks: true, Host: shard.HostConfig{Tenants: table}}
}

// claim polls up to limit records and returns their number.
func (b *broker) claim(s *shard.Shard, group string, limit int) (count int) {
	b.T.Helper()
	r := must(b.T, s, &Poll{Header: Header{Group: group}, MaxRecords: limit})
	r.Release()
	for _, run := range r.Claims {
		count += int(run.To - run.From)
	}
	return count
}

// counts returns the tenant's groups, records in flight and keys.
func counts(tenant *quota.Tenant) [3]int64 {
	return [3]int64{tenant.Used(quota.Groups), tenant.Used(quota.RecordsInFlight), tenant.Used(quota.Keys)}
}

func TestUsageIsRestoredAndReturnsToZero(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
	table := quota.NewTable(128 << 20)
	tenant := table.Tenant("t")
	b := openBroker(t, withTenants(table, 2), d)
	for _, s := range b.TenantStream("t", "queue", model.KindQueue, 2).Shards() {
		b.FillBatch(s, 10)
		b.claim(s, "kept", 4)
		b.claim(s, "deleted", 10)
		must(b.T, s, &Settle{Header: Header{Group: "kept"}, Op: Ack})
		must(b.T, s, &Admin{Header: Header{Group: "deleted"}, Op: Delete})
		a := shardtest.Payloads("x")
		a.Idempotent, a.ProducerID = true, 1
		b.Publish(s, a)
		a = shardtest.Payloads("x")
		a.Idempotent, a.ProducerID, a.Commit = true, 2, &shard.Commit{Changes: []shard.StateChange{{Key: []byte("k"), Value: []byte("v")}}}
		b.Publish(s, a)
		b.On(s, func(*core.Loop) { s.RecordPublishMetrics(a, 0) })
	}
	s := b.TenantStream("t", "cache", model.KindCache, 2).Shards()[0]
	b.put(s, "kept", "v", 0)
	b.put(s, "expires", "v", time.Second)
	b.doCache(s, &cache.Request{Op: cache.AddCounter, Key: []byte("counter"), Delta: 1})
	b.Advance(2 * time.Second)
	b.Eventually(s, "the key expires", func(*core.Loop) bool { return tenant.Used(quota.Keys) == 4 })
	shardtest.Check(t, "groups, records in flight and keys", counts(tenant), [3]int64{1, 6, 4})
	shardtest.Check(t, "error of close", b.Close(), nil)

	table = quota.NewTable(8) // recovery ignores the limits
	tenant = table.Tenant("t")
	tenant.SetLimit(quota.Keys, 1)
	b = openBroker(t, withTenants(table, 2), d)
	shardtest.Check(t, "counts after a restart", counts(tenant), [3]int64{1, 6, 4})
	cache := b.TenantStream("t", "cache", model.KindCache, 2)
	b.get(cache.Shards()[0], "kept")
	for _, kind := range []flow.MemoryKind{flow.MemoryShards, flow.MemoryGroups, flow.MemoryKeys, flow.MemoryCacheValues} {
		shardtest.Check(t, kind.String()+" are charged", tenant.Memory.Bytes(kind) > 0, true)
	}
	s = b.TenantStream("t", "queue", model.KindQueue, 2).Shards()[0]
	b.On(s, func(l *core.Loop) { shard.UnloadForTest(l, s) })
	shardtest.Check(t, "counts after unloading a shard", counts(tenant), [3]int64{1, 3, 3})
	b.Delete("queue")
	b.get(cache.Shards()[1], "first use")
	b.Delete("cache")
	shardtest.Check(t, "counts after the deletion", counts(tenant), [3]int64{})
	shardtest.Check(t, "memory after the deletion", table.Memory.TotalBytes(), 0)
}

func liveHeapBytes() int64 {
	runtime.GC()
	runtime.GC() // empties the sync.Pools
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestChargedMemoryMatchesHeap(t *testing.T) {
	await.Garbage(t)
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 1), shardtest.Durable{Dir: t.TempDir()})
	s := b.TenantStream("t", "queue", model.KindQueue, 1).Shards()[0]
	b.FillBatch(s, 2000)
	measure := func(what string, grow func()) {
		heap, charged := liveHeapBytes(), table.Memory.StateBytes()
		grow()
		heap, charged = liveHeapBytes()-heap, table.Memory.StateBytes()-charged
		t.Logf("%s: %d bytes of heap, %d charged", what, heap, charged)
		if ratio := float64(charged) / float64(heap); ratio < 0.8 || ratio > 1.5 {
			t.Errorf("%s: the heap grew by %d bytes, but %d were charged", what, heap, charged)
		}
	}
	forGroups := func(count int, newRequest func() Request) {
		var pending []groupDone[Request]
		for i := range count {
			r := newRequest()
			r.Head().Group = fmt.Sprint("group", i)
			pending = append(pending, submitGroup(b.T, s, r))
		}
		for _, done := range pending {
			if poll, ok := waitGroup(b.T, done).(*Poll); ok {
				poll.Release()
			}
		}
		must(b.T, s, &Admin{Op: Describe})
		b.Shrink(s)
	}
	forGroups(1000, func() Request { return &Admin{Op: Configure} }) // grows the buffers of the lane
	forGroups(1000, func() Request { return &Admin{Op: Delete} })
	shardtest.Check(t, "memory of deleted groups", table.Memory.Bytes(flow.MemoryGroups), 0)
	measure("empty groups", func() { forGroups(1000, func() Request { return &Admin{Op: Configure} }) })
	measure("unsettled records", func() { forGroups(100, func() Request { return &Poll{MaxRecords: 1000} }) })
	measure("dropped records", func() {
		forGroups(100, func() Request { return &Admin{Op: Seek, Start: record.Start{Kind: record.StartLatest}} })
	})
	measure("shards with one key", func() {
		shards := b.TenantStream("t", "cache", model.KindCache, model.MaxNarrowShards).Shards()
		done := make(cacheResponses, len(shards))
		b.On(s, func(l *core.Loop) {
			for _, target := range shards {
				cache.Submit(l, target, &cache.Request{Op: cache.PutValue, Key: []byte("k"), Done: done})
			}
		})
		for range shards {
			<-done
		}
		b.Shrink(shards[0])
	})
}

func TestUndoRecordsDoNotRejectOtherTenants(t *testing.T) {
	table := quota.NewTable(1 << 20)
	b := openBroker(t, withTenants(table, 1), shardtest.Durable{Dir: t.TempDir()})
	s := b.TenantStream("greedy", "s", model.KindQueue, 1).Shards()[0]
	b.FillBatch(s, 6000)
	for range 6 {
		b.claim(s, "g", 1000)
	}
	must(b.T, s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartLatest}})
	b.On(s, func(*core.Loop) {})
	shardtest.Check(t, "the undo records exceed the limit", table.Memory.StateBytes() > table.StateLimitBytes(), true)
	b.put(b.TenantStream("modest", "c", model.KindCache, 1).Shards()[0], "k", "v", 0)
}

func TestKeyQuotaRejectsOnlyNewKeys(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 1), shardtest.Durable{Dir: t.TempDir()})
	keys := b.TenantStream("t", "c", model.KindCache, 1).Shards()[0]
	stream := b.TenantStream("t", "s", model.KindStream, 1).Shards()[0]
	table.Tenant("t").SetLimit(quota.Keys, 2)
	commit := func(changes ...shard.StateChange) model.Outcome {
		a := shardtest.Payloads("x")
		a.Commit = &shard.Commit{Changes: changes}
		return b.Publish(stream, a).Outcome
	}
	first, second := shard.StateChange{Key: []byte("first")}, shard.StateChange{Key: []byte("second")}
	b.put(keys, "k", "v", 0)
	shardtest.Check(t, "commit beyond the quota", commit(first, second), model.KeyQuotaReached)
	shardtest.Check(t, "commit within the quota", commit(first), model.Appended)
	shardtest.Check(t, "new value", b.doCache(keys, &cache.Request{Op: cache.PutValue, Key: []byte("new")}).Outcome,
		model.KeyQuotaReached)
	shardtest.Check(t, "new counter", b.doCache(keys, &cache.Request{Op: cache.AddCounter, Key: []byte("k")}).Outcome,
		model.KeyQuotaReached)
	b.put(keys, "k", "overwritten", 0)
	shardtest.Check(t, "commit that overwrites", commit(first), model.Appended)
	b.put(b.TenantStream("other", "other", model.KindCache, 1).Shards()[0], "k", "v", 0)
	b.doCache(keys, &cache.Request{Op: cache.DeleteValue, Key: []byte("k")})
	shardtest.Check(t, "commit after a delete", commit(second), model.Appended)
}
