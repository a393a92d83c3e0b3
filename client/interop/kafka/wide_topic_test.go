package kafka

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestTopicWithTenThousandPartitions(t *testing.T) {
	skipIfShort(t)
	const topic, partitions = "wide", 10_000
	brokers := startRestartableCluster(t)
	endpoint := endpointOf(brokers...)
	c := newTableClient(t, endpoint)
	ctx, cancel := context.WithTimeout(t.Context(), 10*waitTimeout)
	defer cancel()
	_, err := c.admin.CreateTopic(ctx, partitions, -1, nil, topic)
	check(t, err)
	records := make([]*kgo.Record, partitions)
	for i := range records {
		records[i] = &kgo.Record{Topic: topic, Partition: int32(i), Value: []byte(strconv.Itoa(i))}
	}
	check(t, c.client.ProduceSync(ctx, records...).FirstErr())
	brokers[1].kill(t)
	brokers[1].start(t)
	brokers[1].awaitStableCluster(t)
	// franz-go does not retry the search for a coordinator on a connection that the kill has closed.
	c = newTableClient(t, endpoint)

	for group, options := range map[string][]kgo.Opt{"classic": nil, "consumer": {kgo.ServerSideBalancer()}} {
		options = append(options, kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
		consumer := newTableClient(t, endpoint, options...).client
		for seen := map[int32]bool{}; len(seen) < partitions; {
			fetches := consumer.PollFetches(ctx)
			check(t, fetches.Err())
			for _, r := range fetches.Records() {
				if string(r.Value) != fmt.Sprint(r.Partition) || r.Offset != 0 {
					t.Fatalf("partition %d has %q at offset %d", r.Partition, r.Value, r.Offset)
				}
				seen[r.Partition] = true
			}
		}
		check(t, consumer.CommitUncommittedOffsets(ctx))
		consumer.Close()
		committed, err := c.admin.FetchOffsets(ctx, group)
		check(t, err)
		for partition := range int32(partitions) {
			if offset := committed[topic][partition]; offset.At != 1 || offset.Err != nil {
				t.Fatalf("the group %s has %+v in partition %d, want offset 1", group, offset, partition)
			}
		}
	}

	var stream struct{ Shards int }
	check(t, brokers[0].admin(http.MethodGet, "/v1/tenants/default/namespaces/default/streams/"+topic, nil, &stream))
	if stream.Shards != partitions {
		t.Errorf("the REST API shows %d shards", stream.Shards)
	}
	awaitStoredReplicas := func(want int) {
		t.Helper()
		eventually(t, func() error {
			dirs, err := c.admin.DescribeAllLogDirs(ctx, nil)
			count := 0
			for _, broker := range dirs {
				broker.EachPartition(func(p kadm.DescribedLogDirPartition) { count += int(min(p.Size, 1)) })
			}
			if err != nil || count != want {
				return fmt.Errorf("%d replicas have records, want %d: %v", count, want, err)
			}
			return nil
		})
	}
	awaitStoredReplicas(clusterSize * partitions)
	_, err = c.admin.DeleteTopic(ctx, topic)
	check(t, err)
	awaitStoredReplicas(0)
}
