package kafka_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/client"
	"felix/netio/memnet"
)

// The test TestTopicWithTenThousandPartitions in client/interop/kafka uses every partition, on three brokers.
func TestTopicWithTheMostPartitions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, func(c *felixbroker.Config) {
			c.Admin = "127.0.0.1:0"
			c.Limits.Subscriptions = model.MaxShards
		})
		ctx := testContext(t)
		a := topicAdmin{rawConn: b.dialRaw()}
		a.want("too many", a.create("wide", model.MaxShards+1).ErrorCode, kerr.InvalidPartitions)
		a.want("create", a.create("wide", model.MaxNarrowShards).ErrorCode, nil)
		a.want("create the next stream", a.create("next", 1).ErrorCode, nil)
		a.want("grow too far", a.grow("wide", model.MaxShards+1), kerr.InvalidPartitions)
		a.want("grow", a.grow("wide", model.MaxShards), nil)
		a.wantLeaders("wide", model.MaxShards)

		partitions := []int32{0, model.MaxNarrowShards - 1, model.MaxNarrowShards, model.MaxShards - 1}
		producer := b.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner()))
		for _, p := range partitions {
			r := &kgo.Record{Topic: "wide", Partition: p, Value: fmt.Append(nil, p)}
			must(t, producer.ProduceSync(ctx, r).FirstErr())
		}
		producer.Close()
		wantNativeOffset(b, "next", 0)

		b.restart()
		native := b.dialNative()
		for _, p := range partitions {
			_, err := native.Publish(ctx, "wide", []byte("native"), client.ToShard(uint32(p)))
			must(t, err)
			page, err := native.ReadPage(ctx, "wide", uint32(p), 0, client.ReadOptions{})
			must(t, err)
			if len(page.Records) != 2 || string(page.Records[0].Data) != fmt.Sprint(p) {
				t.Errorf("partition %d has %+v", p, page.Records)
			}
		}
		subscription, err := native.Subscribe(ctx, "wide", client.FromEarliest())
		must(t, err)
		for range 2 * len(partitions) {
			_, err := subscription.Next(ctx)
			must(t, err)
		}
		native.Close()

		rest := api.Client{BaseURL: "http://" + b.AdminAddr().String(), Transport: b.httpTransport()}
		const records = "/v1/tenants/default/namespaces/default/streams/wide/records"
		_, err = rest.Do(ctx, http.MethodGet, records, nil, nil)
		if err == nil || !strings.Contains(err.Error(), "specify the shard") {
			t.Errorf("a scan of all shards returned %v", err)
		}
		var page api.RecordPage
		_, err = rest.Do(ctx, http.MethodGet, fmt.Sprint(records, "?shard=", model.MaxShards-1), nil, &page)
		if err != nil || len(page.Items) != 2 {
			t.Errorf("a scan of the last shard returned %+v, %v", page, err)
		}

		a.rawConn = b.dialRaw()
		a.want("delete", a.delete("wide"), nil)
		wantNativeOffset(b, "next", 1)
	})
}
