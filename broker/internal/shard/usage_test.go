package shard

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/dedup"
	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/core"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

func withTenants(table *quota.Table, cores int) options {
	return options{cores: cores, skipOwnerChecks: true, host: HostConfig{Tenants: table}}
}

// tenantStream returns a durable stream or cache whose writes wait for no fsync.
func (b *broker) tenantStream(tenant, name string, kind model.Kind, shards uint32) *Stream {
	return b.stream(model.StreamConfig{Tenant: tenant, Name: name, Kind: kind, Shards: shards, Durable: true, FsyncMode: wal.Periodic})
}

// shrink waits until the changelog of s has freed its unused capacity.
func (b *broker) shrink(s *Shard) {
	b.t.Helper()
	b.on(s, func(*core.Loop) {})
	b.advance(changelog.ShrinkInterval)
	b.eventually(s, "the changelog shrinks", func(*core.Loop) bool { return !s.changelog.Stats().AwaitsShrink })
}

// claim polls up to limit records and returns their number.
func (b *broker) claim(s *Shard, group string, limit int) (count int) {
	b.t.Helper()
	r := b.must(s, GroupRequest{Group: group, MaxRecords: limit})
	r.Release()
	for _, run := range r.Claims {
		count += int(run.To - run.From)
	}
	return count
}

// fillBatch publishes count records in one batch and waits until groups can claim them.
func (b *broker) fillBatch(s *Shard, count int) {
	b.t.Helper()
	a := b.publish(s, &Append{Records: records(0, count), RecordCount: uint32(count)})
	b.eventually(s, "the records are delivered", func(*core.Loop) bool { return s.delivered == a.endOffset() })
}

// counts returns the tenant's groups, records in flight and keys.
func counts(tenant *quota.Tenant) [3]int64 {
	return [3]int64{tenant.Used(quota.Groups), tenant.Used(quota.RecordsInFlight), tenant.Used(quota.Keys)}
}

func TestUsageIsRestoredAndReturnsToZero(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	table := quota.NewTable(128 << 20)
	tenant := table.Tenant("t")
	b := openBroker(t, withTenants(table, 2), d)
	for _, s := range b.tenantStream("t", "queue", model.KindQueue, 2).Shards() {
		b.fillBatch(s, 10)
		b.claim(s, "kept", 4)
		b.claim(s, "deleted", 10)
		b.must(s, GroupRequest{Op: GroupAck, Group: "kept"})
		b.must(s, GroupRequest{Op: GroupDelete, Group: "deleted"})
		a := payloads("x")
		a.Idempotent, a.ProducerID = true, 1
		b.publish(s, a)
		a = payloads("x")
		a.Idempotent, a.ProducerID, a.Commit = true, 2, &Commit{Changes: []StateChange{{Key: []byte("k"), Value: []byte("v")}}}
		b.publish(s, a)
		b.on(s, func(*core.Loop) { s.RecordPublishMetrics(a, 0) })
	}
	s := b.tenantStream("t", "cache", model.KindCache, 2).Shards()[0]
	b.put(s, "kept", "v", 0)
	b.put(s, "expires", "v", time.Second)
	b.doCache(s, &CacheRequest{Op: AddCounter, Key: []byte("counter"), Delta: 1})
	b.advance(2 * time.Second)
	b.eventually(s, "the key expires", func(*core.Loop) bool { return tenant.Used(quota.Keys) == 4 })
	check(t, "groups, records in flight and keys", counts(tenant), [3]int64{1, 6, 4})
	check(t, "error of close", b.close(), nil)

	table = quota.NewTable(8) // recovery ignores the limits
	tenant = table.Tenant("t")
	tenant.SetLimit(quota.Keys, 1)
	b = openBroker(t, withTenants(table, 2), d)
	check(t, "counts after a restart", counts(tenant), [3]int64{1, 6, 4})
	cache := b.tenantStream("t", "cache", model.KindCache, 2)
	b.get(cache.Shards()[0], "kept")
	for _, kind := range []flow.MemoryKind{flow.MemoryShards, flow.MemoryGroups, flow.MemoryKeys, flow.MemoryCacheValues} {
		check(t, kind.String()+" are charged", tenant.Memory.Bytes(kind) > 0, true)
	}
	s = b.tenantStream("t", "queue", model.KindQueue, 2).Shards()[0]
	b.on(s, s.unload)
	check(t, "counts after unloading a shard", counts(tenant), [3]int64{1, 3, 3})
	b.delete("queue")
	b.get(cache.Shards()[1], "first use")
	b.delete("cache")
	check(t, "counts after the deletion", counts(tenant), [3]int64{})
	check(t, "memory after the deletion", table.Memory.TotalBytes(), 0)
}

func liveHeapBytes() int64 {
	runtime.GC()
	runtime.GC() // empties the sync.Pools
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestChargedMemoryMatchesHeap(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 1), durable{dir: t.TempDir()})
	s := b.tenantStream("t", "queue", model.KindQueue, 1).Shards()[0]
	b.fillBatch(s, 2000)
	measure := func(what string, grow func()) {
		heap, charged := liveHeapBytes(), table.Memory.StateBytes()
		grow()
		heap, charged = liveHeapBytes()-heap, table.Memory.StateBytes()-charged
		t.Logf("%s: %d bytes of heap, %d charged", what, heap, charged)
		if ratio := float64(charged) / float64(heap); ratio < 0.8 || ratio > 1.5 {
			t.Errorf("%s: the heap grew by %d bytes, but %d were charged", what, heap, charged)
		}
	}
	forGroups := func(count int, r GroupRequest) {
		var pending []groupDone
		for i := range count {
			r := r
			r.Group = fmt.Sprint("group", i)
			pending = append(pending, b.submitGroup(s, &r))
		}
		for _, done := range pending {
			b.waitGroup(done).Release()
		}
		b.must(s, GroupRequest{Op: GroupDescribe})
		b.shrink(s)
	}
	forGroups(1000, GroupRequest{Op: GroupConfigure}) // grows the buffers of the lane
	forGroups(1000, GroupRequest{Op: GroupDelete})
	check(t, "memory of deleted groups", table.Memory.Bytes(flow.MemoryGroups), 0)
	measure("empty groups", func() { forGroups(1000, GroupRequest{Op: GroupConfigure}) })
	measure("unsettled records", func() { forGroups(100, GroupRequest{MaxRecords: 1000}) })
	measure("dropped records", func() {
		forGroups(100, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartLatest}})
	})
	measure("shards with one key", func() {
		shards := b.tenantStream("t", "cache", model.KindCache, model.MaxShards).Shards()
		done := make(cacheResponses, len(shards))
		b.on(s, func(l *core.Loop) {
			for _, shard := range shards {
				shard.SubmitCache(l, &CacheRequest{Op: PutValue, Key: []byte("k"), Done: done})
			}
		})
		for range shards {
			<-done
		}
		b.shrink(shards[0])
	})
	measure("producers", func() {
		b.on(s, func(*core.Loop) {
			for id := range uint64(4000) {
				for sequence := range id % 20 {
					s.producers.Remember(dedup.Sequence{Producer: id, Number: sequence}, nil, 0)
				}
			}
		})
	})
}

func TestGroupCountsOncePerStream(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 2), durable{dir: t.TempDir()})
	shards := b.tenantStream("t", "s", model.KindQueue, 2).Shards()
	table.Tenant("t").SetLimit(quota.Groups, 1)
	b.createGroup(shards[0], "a", model.Succeeded)
	b.createGroup(shards[1], "b", model.GroupQuotaReached)
	b.createGroup(shards[1], "a", model.Succeeded)
	b.createGroup(b.tenantStream("t", "second", model.KindQueue, 1).Shards()[0], "a", model.GroupQuotaReached)
	b.createGroup(b.tenantStream("other", "other", model.KindQueue, 1).Shards()[0], "a", model.Succeeded)
	b.must(shards[0], GroupRequest{Op: GroupDelete, Group: "a"})
	b.createGroup(shards[0], "b", model.GroupQuotaReached)
	b.must(shards[1], GroupRequest{Op: GroupDelete, Group: "a"})
	b.createGroup(shards[0], "b", model.Succeeded)
}

func TestPollWaitsForRecordsInFlightOfAnotherCore(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 2), durable{dir: t.TempDir()})
	shards := b.tenantStream("t", "s", model.KindQueue, 2).Shards()
	tenant := table.Tenant("t")
	tenant.SetLimit(quota.RecordsInFlight, 3)
	b.fillBatch(shards[0], 10)
	b.fillBatch(shards[1], 10)
	check(t, "records within the quota", b.claim(shards[0], "g", 10), 3)
	waiting := b.submitGroup(shards[1], &GroupRequest{MaxRecords: 10, Wait: true})
	check(t, "records at the quota", b.claim(shards[1], "g", 10), 0)
	check(t, "the quota was hit", tenant.Hits(quota.RecordsInFlight) > 0, true)
	b.must(shards[0], GroupRequest{Op: GroupNack, Offset: 1})
	check(t, "redelivery at the quota", b.poll(shards[0], 10), "1/2")
	b.must(shards[0], GroupRequest{Op: GroupAck})
	b.advance(quotaRetryInterval)
	check(t, "records of the waiting poll", b.polled(b.waitGroup(waiting)), "0/1")
}

func TestGroupsOfOneTenantCannotUseAllStateMemory(t *testing.T) {
	table := quota.NewTable(2 << 20)
	table.SetShared(true)
	b := openBroker(t, withTenants(table, 1), durable{dir: t.TempDir()})
	greedy, modest := b.tenantStream("greedy", "a", model.KindQueue, 1).Shards()[0], b.tenantStream("modest", "b", model.KindQueue, 1).Shards()[0]
	b.fillBatch(greedy, 1000)
	b.fillBatch(modest, 1000)
	groups := 0
	for ; b.doGroup(greedy, GroupRequest{Op: GroupConfigure, Group: fmt.Sprint(groups)}).Outcome == model.Succeeded; groups++ {
		if claimed := b.claim(greedy, fmt.Sprint(groups), 1000); claimed < guaranteedEntries {
			t.Fatalf("group %d got %d records", groups, claimed)
		}
	}
	b.createGroup(greedy, "new", model.GroupMemoryFull)
	check(t, "records at the limit", b.claim(greedy, fmt.Sprint(groups-1), 1000), 0)
	check(t, "the tenant holds about half", greedy.tenant.Memory.StateBytes() < table.StateLimitBytes()/10*6, true)
	check(t, "records of another tenant", b.claim(modest, "g", 1000), 1000)
	b.must(greedy, GroupRequest{Op: GroupSeek, Group: "0", Start: record.Start{Kind: record.StartLatest}})
	b.must(greedy, GroupRequest{Op: GroupDelete, Group: "1"})
	b.shrink(greedy)
	b.createGroup(greedy, "new", model.Succeeded)
}

func TestUndoRecordsDoNotRejectOtherTenants(t *testing.T) {
	table := quota.NewTable(1 << 20)
	b := openBroker(t, withTenants(table, 1), durable{dir: t.TempDir()})
	s := b.tenantStream("greedy", "s", model.KindQueue, 1).Shards()[0]
	b.fillBatch(s, 6000)
	for range 6 {
		b.claim(s, "g", 1000)
	}
	b.must(s, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartLatest}})
	b.on(s, func(*core.Loop) {})
	check(t, "the undo records exceed the limit", table.Memory.StateBytes() > table.StateLimitBytes(), true)
	b.put(b.tenantStream("modest", "c", model.KindCache, 1).Shards()[0], "k", "v", 0)
}

func TestKeyQuotaRejectsOnlyNewKeys(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 1), durable{dir: t.TempDir()})
	cache, stream := b.tenantStream("t", "c", model.KindCache, 1).Shards()[0], b.tenantStream("t", "s", model.KindStream, 1).Shards()[0]
	table.Tenant("t").SetLimit(quota.Keys, 2)
	commit := func(changes ...StateChange) model.Outcome {
		a := payloads("x")
		a.Commit = &Commit{Changes: changes}
		return b.publish(stream, a).Outcome
	}
	first, second := StateChange{Key: []byte("first")}, StateChange{Key: []byte("second")}
	b.put(cache, "k", "v", 0)
	check(t, "commit beyond the quota", commit(first, second), model.KeyQuotaReached)
	check(t, "commit within the quota", commit(first), model.Appended)
	check(t, "new value", b.doCache(cache, &CacheRequest{Op: PutValue, Key: []byte("new")}).Outcome, model.KeyQuotaReached)
	check(t, "new counter", b.doCache(cache, &CacheRequest{Op: AddCounter, Key: []byte("k")}).Outcome, model.KeyQuotaReached)
	b.put(cache, "k", "overwritten", 0)
	check(t, "commit that overwrites", commit(first), model.Appended)
	b.put(b.tenantStream("other", "other", model.KindCache, 1).Shards()[0], "k", "v", 0)
	b.doCache(cache, &CacheRequest{Op: DeleteValue, Key: []byte("k")})
	check(t, "commit after a delete", commit(second), model.Appended)
}

func TestTenantEvictsOnlyItsOwnProducers(t *testing.T) {
	table := quota.NewTable(16 << 20)
	table.SetShared(true)
	b := newBroker(t, withTenants(table, 1))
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
