package flx

import (
	"strings"
	"testing"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/service"
	"felix/netio/flow"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// TestRequestsRarelyWriteSharedCounters sends requests one at a time, so that a write per read, per pass
// of a loop or per request would count in every round. Slabs and growing buffers cause a few writes.
func TestRequestsRarelyWriteSharedCounters(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRequestsRarelyWriteSharedCounters)
}

func testRequestsRarelyWriteSharedCounters(t *testing.T) {
	const warmUpRounds, rounds = 20, 100
	f := startServer(t, fixtureOptions{log: true, cores: 4, memoryBudgetBytes: 1 << 30, change: func(c *testConfig) {
		c.Quotas.Default = service.Quota{BytesPerSec: 1 << 30, MsgsPerSec: 1 << 30}
	}})
	get := f.putInNewCache("t1", 100)
	f.createDurable("updates", 1)
	tenants, b := f.service.Tenants(), f.service.Budgets()
	tenants.SetShared(true)
	tenant := tenants.Tenant("t1")
	tenant.SetLimit(quota.RecordsInFlight, 1<<20)

	p := groupPeer{f.connect()}
	k, subscriber := p.openAuthenticated(), p.openAuthenticated()
	subscriber.send(subscribeTo("updates", 0, record.Start{}))
	subscriber.readMessage()
	events := p.acceptEvents()
	round := func(i int) {
		k.publish(batch(uint64(i), "updates", "", strings.Repeat("x", 10)))
		if a := k.readAck(); a.Failed {
			t.Fatalf("%+v", a)
		}
		events.next()
		k.mustGet(get)
		k.send(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, RequestID: 9})
		if p.records(k.readMessage()) == "" {
			t.Fatalf("poll %d returned no record", i)
		}
		k.send(settleRequest(wire.TypeGroupAck, record.Offset(i)))
		if m, ok := k.readMessage().(*wire.CacheOK); !ok {
			t.Fatalf("got %#v", m)
		}
	}
	account := f.server.authenticatedStreams()[0].session.Account
	sharedWrites := func() map[string]uint64 {
		writes := map[string]uint64{
			"process memory": tenants.Memory.SharedWrites(),
			"tenant":         tenant.SharedWrites(),
			"rate quotas":    account.SharedWrites(),
		}
		for _, budget := range []*flow.SharedBudget{b.Requests, b.Responses, b.SettleRanges, b.ShardWaits} {
			writes["budgets"] += budget.SharedWrites()
		}
		return writes
	}
	for i := range warmUpRounds {
		round(i)
	}
	before := sharedWrites()
	for i := range rounds {
		round(warmUpRounds + i)
	}
	for name, after := range sharedWrites() {
		t.Logf("%s: %d shared writes", name, after-before[name])
		if after == 0 || after-before[name] > rounds/2 {
			t.Errorf("%s: the shared writes rose from %d to %d in %d rounds", name, before[name], after, rounds)
		}
	}
}
