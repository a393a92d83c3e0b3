package kafka_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/health"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/netio/memnet"
)

func TestEveryGroupHasItsLagAndCompletions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		const groups, partitions = 66, 256 // more offsets than the monitor samples one by one
		b := startBroker(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
		ctx := memnet.Context(t)
		b.createTopic("orders", partitions)
		native, committer := b.dialNative(), b.newClient()
		for i := range uint32(10) {
			_, err := native.Publish(ctx, "orders", make([]byte, i*i), client.ToShard(100+i%2))
			must(t, err)
		}
		commit := func(group int, offset int64) {
			request := kmsg.NewPtrOffsetCommitRequest()
			request.Group = fmt.Sprintf("g%02d", group)
			offsets := make([]kmsg.OffsetCommitRequestTopicPartition, partitions)
			for i := range offsets {
				offsets[i].Partition = int32(i)
				offsets[i].LeaderEpoch = -1
			}
			offsets[100].Offset = offset
			request.Topics = []kmsg.OffsetCommitRequestTopic{{Topic: "orders", Partitions: offsets}}
			waitFor(t, "the commit", func() bool {
				response, err := request.RequestWith(ctx, committer)
				return err == nil && response.Topics[0].Partitions[0].ErrorCode == 0
			})
		}
		for group := range groups {
			commit(group, 0)
		}
		memnet.Advance(10 * time.Second)
		commit(groups-1, 3)
		memnet.Advance(10 * time.Second)
		must(t, b.shardOfTopic("orders", 101).TrimOffCore(ctx, 2, shard.AnyTime))
		memnet.Advance(20 * time.Second)

		var text strings.Builder
		b.WriteMetrics(&text)
		const labels = `{tenant="default",namespace="default",stream="orders",group="kafka:g65"} `
		for metric, want := range map[string]int{"lag": 5, "completed_total": 3, "failed_total": 2} {
			line := fmt.Sprintln("felix_group_" + metric + labels + fmt.Sprint(want))
			if !strings.Contains(text.String(), line) {
				t.Errorf("the metrics lack the line %s", line)
			}
		}
		var status health.Status
		b.readAdminRoute("/v1/status?groups=true&find=g65", &status)
		if s := status.Subscribers; len(s) != 1 || s[0].LagRecords != 5 || s[0].Lag < 30 {
			t.Errorf("the status has %+v", s)
		}
	})
}
