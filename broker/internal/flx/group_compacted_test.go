package flx

import (
	"context"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard/shardtest"
	"felix/netio/memnet"
	"felix/netio/wire"
)

func TestPollContinuesAfterRemovedClaims(t *testing.T) {
	memnet.Test(t, testPollContinuesAfterRemovedClaims)
}

func testPollContinuesAfterRemovedClaims(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	s := f.createDurable("updates", 1).Shards()[0]
	plenty := func() int64 { return 1 << 30 }
	c := compaction.New(compaction.Config{Hosts: f.hosts, MemoryBytes: plenty, BytesPerSec: plenty,
		Elapsed: f.group.NowOffCore})
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { c.Run(ctx) })
	defer running.Wait()
	defer stop()

	(&shardtest.Broker{T: t}).Publish(s, compactiontest.Updates("k", "a", "k", "b", "k", "c", "k", "d"))
	shardtest.Check(t, "first poll", p.poll(wire.GroupPoll{MaxRecords: 3}), "0/1=a 1/1=b 2/1=c")
	s.Stream().SetSettings(model.Settings{Compaction: model.Compaction{Policy: model.CleanupCompact}})
	shardtest.Check(t, "error of the pass", c.Compact(ctx, s), nil)
	memnet.Advance(time.Second) // The sweep ends, and keeps the leased records.

	p.settle(settleRequest(wire.TypeGroupNack, 0))
	p.settle(settleRequest(wire.TypeGroupNack, 1))
	shardtest.Check(t, "immediate poll", p.poll(wire.GroupPoll{MaxRecords: 1}), "3/1=d")

	p.settle(settleRequest(wire.TypeGroupNack, 2))
	retry := settleRequest(wire.TypeGroupNack, 3)
	retry.DelayMillis = 1000
	p.settle(retry)
	shardtest.Check(t, "waiting poll", p.poll(wire.GroupPoll{WaitMillis: 5000}), "3/2=d")
	shardtest.Check(t, "position", p.info().Committed, 3)
	waitFor(t, "the memory to be released", func() bool { return f.service.Budgets().Responses.Held() == 0 })
}
