package kafka_test

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/netio/memnet"
)

func TestRollingRestartDoesNotPauseDefaultProducers(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRollingRestartDoesNotPauseDefaultProducers)
}

func testRollingRestartDoesNotPauseDefaultProducers(t *testing.T) {
	const partitions, rounds = 9, 2
	brokers := startCluster(t)
	brokers[0].createTopic("t", partitions)
	ctx := testContext(t)
	c, err := kgo.NewClient(kgo.SeedBrokers(brokers[0].addr()), kgo.Dialer(brokers[0].dial),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))
	must(t, err)
	defer c.Close()
	var producers sync.WaitGroup
	defer producers.Wait()
	restarting, stop := context.WithCancel(ctx)
	defer stop()
	for partition := range int32(partitions) {
		producers.Go(func() {
			// Each partition gets its leader hint in a response of its own.
			pace.Sleep(restarting, time.Duration(partition)*11*time.Millisecond)
			for offset := int64(0); pace.Sleep(restarting, 100*time.Millisecond); offset++ {
				size := []int{1, 1000, 100_000}[offset%3] // The client compresses the larger values.
				r := &kgo.Record{Topic: "t", Partition: partition, Value: bytes.Repeat([]byte("v"), size)}
				start := time.Now()
				err := c.ProduceSync(ctx, r).FirstErr()
				if pause := time.Since(start); err != nil || r.Offset != offset || pause > time.Second {
					t.Errorf("record %d of partition %d: offset %d after %v of simulated time, error %v",
						offset, partition, r.Offset, pause, err)
					return
				}
			}
		})
	}
	pace.Sleep(ctx, time.Second)
	for _, b := range slices.Repeat(brokers, rounds) { // Each restart leaves stale connections in the client.
		must(t, b.Drain(ctx))
		b.restart()
		waitFor(t, "a stable cluster", func() bool {
			return !slices.ContainsFunc(brokers, func(b *testBroker) bool { return !b.ClusterReport().Stable })
		})
	}
	pace.Sleep(ctx, route.RedirectDelay+time.Second)
}

func TestFormerLeaderForwardsOnlyIdempotentBatchesForALimitedTime(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testFormerLeaderForwardsOnlyIdempotentBatchesForALimitedTime)
}

func testFormerLeaderForwardsOnlyIdempotentBatchesForALimitedTime(t *testing.T) {
	brokers := startCluster(t)
	brokers[0].createTopic("t", 1)
	ctx := testContext(t)
	isLeader := func(b *testBroker) bool { return b.producedStream("t").Shards()[0].ServedLocally() }
	waitFor(t, "a leader", func() bool { return slices.ContainsFunc(brokers, isLeader) })
	leader := brokers[slices.IndexFunc(brokers, isLeader)]
	c := leader.dialRaw()
	first := batchSpec{producer: 7}.encode("first")
	c.expectBatches("0", first)
	memnet.Advance(route.RedirectDelay)
	for _, b := range brokers {
		if !isLeader(b) {
			b.dialRaw().expectBatches("NOT_LEADER_FOR_PARTITION", first)
		}
	}
	reader := leader.dialRaw()
	reader.metadata(false, "t")
	drained := make(chan error, 1)
	go func() { drained <- leader.Drain(ctx) }()
	waitFor(t, "the step-down", func() bool { return !isLeader(leader) })

	c.awaitClose()
	reader.metadata(false, "t") // Other clients stay connected.
	c = leader.dialRaw()
	c.expectBatches("0", first)
	c.expectBatches("1", batchSpec{producer: 7, sequence: 1}.encode("second"))
	c.expectBatches("OUT_OF_ORDER_SEQUENCE_NUMBER", batchSpec{producer: 7, sequence: 3}.encode("gap"))
	c.expectBatches("NOT_LEADER_FOR_PARTITION", batchSpec{}.encode("not idempotent"))
	pace.Sleep(ctx, route.RedirectDelay)
	c.expectBatches("NOT_LEADER_FOR_PARTITION", batchSpec{producer: 7, sequence: 2}.encode("late"))
	must(t, <-drained)
	brokers[slices.IndexFunc(brokers, isLeader)].expectStored("first", "second")
}
