package kafka_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/client"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
)

func TestWorkQueueOnCompactedTopicSurvivesGrowthAndFailover(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testWorkQueueOnCompactedTopicSurvivesGrowthAndFailover)
}

func testWorkQueueOnCompactedTopicSurvivesGrowthAndFailover(t *testing.T) {
	const keys = 10
	brokers := startCluster(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	admin := topicAdmin{rawConn: brokers[0].dialRaw()}
	created := admin.create("orders", 1, "cleanup.policy=compact", "max.compaction.lag.ms=1000",
		"delete.retention.ms=0")
	admin.want("create", created.ErrorCode, nil)
	memnet.Advance(time.Second)
	leader := slices.IndexFunc(brokers, func(b *testBroker) bool { return b.shardOfTopic("orders", 0).ServedLocally() })
	survivor := brokers[(leader+1)%len(brokers)]
	native := survivor.dialNative()
	g, err := native.Group("orders", "g")
	must(t, err)
	defer g.Close()
	must(t, g.Configure(ctx, client.GroupSettings{Ordering: client.OrderByKey}))
	publish := func(prefix, value string) {
		for key := range keys {
			_, err := native.Publish(ctx, "orders", []byte(value), client.Key(fmt.Sprint(prefix, key)))
			must(t, err)
		}
	}
	publish("a", "superseded")
	publish("a", "latest")
	// The marker of the transaction follows the tombstone, so that both leave a trailing gap.
	must(t, native.Transact(ctx, func(tx *client.Tx) error {
		return tx.Publish("orders", nil, client.Key("gone"), client.NullValue())
	}))
	hasExactLag := func() bool {
		var status health.Status
		var group api.Group
		survivor.readAdminRoute("/v1/status?groups=true", &status)
		survivor.readAdminRoute("/v1/tenants/default/namespaces/default/streams/orders/groups/g", &group)
		return group.Lag == keys && len(status.Subscribers) == 1 && status.Subscribers[0].LagRecords == keys
	}
	memnet.Advance(10 * time.Second)
	waitFor(t, "the lag of the survivors", hasExactLag)
	// Only a topic whose compaction has ended can grow. Its removed offsets stay.
	admin.want("end the compaction", admin.alter("orders", kmsg.IncrementalAlterConfigOpSet, "cleanup.policy=delete"),
		nil)
	must(t, native.GrowStream(ctx, "orders", 2))
	must(t, brokers[leader].Close())
	waitFor(t, "the same lag on the next leader", hasExactLag)
	publish("b", "latest")

	received := 0
	for m, err := range g.Messages(ctx) {
		must(t, err)
		if string(m.Data) != "latest" || m.Attempts != 1 {
			t.Fatalf("received %+v", m)
		}
		must(t, g.Ack(ctx, m))
		received++
		if received == 2*keys {
			break
		}
	}
	shards, err := g.Describe(ctx)
	must(t, err)
	for _, s := range shards {
		if s.Tail == 0 || s.Committed != s.Tail || s.Lag > 0 {
			t.Errorf("the group has not finished: %+v", s)
		}
	}
}

func TestLagOfGroupExcludesCompactedOffsets(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLagOfGroupExcludesCompactedOffsets)
}

func testLagOfGroupExcludesCompactedOffsets(t *testing.T) {
	c := newCompactedTopic(t)
	c.put(kafkabatch.CodecNone, "a", "1", "a", "2", "a", "3", "b", "1", "deleted", "")
	c.awaitCompaction()
	commit := kmsg.NewPtrOffsetCommitRequest()
	commit.Group = "g"
	committer := c.broker.newClient()
	for _, step := range []struct{ offset, lag uint64 }{{1, 2}, {4, 0}} {
		offsets := []kmsg.OffsetCommitRequestTopicPartition{{Offset: int64(step.offset)}}
		commit.Topics = []kmsg.OffsetCommitRequestTopic{{Topic: "orders", Partitions: offsets}}
		waitFor(t, "the commit", func() bool {
			response, err := commit.RequestWith(t.Context(), committer)
			return err == nil && response.Topics[0].Partitions[0].ErrorCode == 0
		})
		waitFor(t, fmt.Sprint("a lag of ", step.lag), func() bool {
			var status health.Status
			var group api.Group
			c.broker.readAdminRoute("/v1/status?groups=true", &status)
			c.broker.readAdminRoute("/v1/tenants/default/namespaces/default/streams/orders/groups/kafka:g", &group)
			all := status.Subscribers
			return group.Lag == step.lag && len(all) == 1 && all[0].LagRecords == step.lag &&
				(all[0].Lag > 0) == (step.lag > 0)
		})
	}
}
