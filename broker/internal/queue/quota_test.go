package queue

import (
	"fmt"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard/shardtest"
	"felix/wal/record"
)

func TestGroupCountsOncePerStream(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 2), shardtest.Durable{Dir: t.TempDir()})
	shards := b.TenantStream("t", "s", model.KindQueue, 2).Shards()
	table.Tenant("t").SetLimit(quota.Groups, 1)
	b.createGroup(shards[0], "a", model.Succeeded)
	b.createGroup(shards[1], "b", model.GroupQuotaReached)
	b.createGroup(shards[1], "a", model.Succeeded)
	b.createGroup(b.TenantStream("t", "second", model.KindQueue, 1).Shards()[0], "a", model.GroupQuotaReached)
	b.createGroup(b.TenantStream("other", "other", model.KindQueue, 1).Shards()[0], "a", model.Succeeded)
	must(b.T, shards[0], &Admin{Header: Header{Group: "a"}, Op: Delete})
	b.createGroup(shards[0], "b", model.GroupQuotaReached)
	must(b.T, shards[1], &Admin{Header: Header{Group: "a"}, Op: Delete})
	b.createGroup(shards[0], "b", model.Succeeded)
}

func TestPollWaitsForRecordsInFlightOfAnotherCore(t *testing.T) {
	table := quota.NewTable(0)
	b := openBroker(t, withTenants(table, 2), shardtest.Durable{Dir: t.TempDir()})
	shards := b.TenantStream("t", "s", model.KindQueue, 2).Shards()
	tenant := table.Tenant("t")
	tenant.SetLimit(quota.RecordsInFlight, 3)
	b.FillBatch(shards[0], 10)
	b.FillBatch(shards[1], 10)
	shardtest.Check(t, "records within the quota", b.claim(shards[0], "g", 10), 3)
	waiting := submitGroup(b.T, shards[1], &Poll{MaxRecords: 10, Wait: true})
	shardtest.Check(t, "records at the quota", b.claim(shards[1], "g", 10), 0)
	shardtest.Check(t, "the quota was hit", tenant.Hits(quota.RecordsInFlight) > 0, true)
	must(b.T, shards[0], &Settle{Op: Nack, Offset: 1})
	shardtest.Check(t, "redelivery at the quota", b.poll(shards[0], 10), "1/2")
	must(b.T, shards[0], &Settle{Op: Ack})
	b.Advance(quotaRetryInterval)
	shardtest.Check(t, "records of the waiting poll", b.polled(waitGroup(b.T, waiting)), "0/1")
}

func TestGroupsOfOneTenantCannotUseAllStateMemory(t *testing.T) {
	table := quota.NewTable(2 << 20)
	table.SetShared(true)
	b := openBroker(t, withTenants(table, 1), shardtest.Durable{Dir: t.TempDir()})
	greedy, modest := b.TenantStream("greedy", "a", model.KindQueue, 1).Shards()[0], b.TenantStream("modest", "b", model.KindQueue, 1).Shards()[0]
	b.FillBatch(greedy, 1000)
	b.FillBatch(modest, 1000)
	groups := 0
	for ; doGroup(b.T, greedy, &Admin{Header: Header{Group: fmt.Sprint(groups)}, Op: Configure}).Outcome == model.Succeeded; groups++ {
		if claimed := b.claim(greedy, fmt.Sprint(groups), 1000); claimed < guaranteedEntries {
			t.Fatalf("group %d got %d records", groups, claimed)
		}
	}
	b.createGroup(greedy, "new", model.GroupMemoryFull)
	shardtest.Check(t, "records at the limit", b.claim(greedy, fmt.Sprint(groups-1), 1000), 0)
	shardtest.Check(t, "the tenant holds about half", greedy.Tenant().Memory.StateBytes() < table.StateLimitBytes()/10*6, true)
	shardtest.Check(t, "records of another tenant", b.claim(modest, "g", 1000), 1000)
	must(b.T, greedy, &Admin{Header: Header{Group: "0"}, Op: Seek, Start: record.Start{Kind: record.StartLatest}})
	must(b.T, greedy, &Admin{Header: Header{Group: "1"}, Op: Delete})
	b.Shrink(greedy)
	b.createGroup(greedy, "new", model.Succeeded)
}
