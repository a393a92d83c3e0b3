package kafka_test

import (
	"encoding/binary"
	"fmt"
	"io"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/wal/record"
)

// BenchmarkFetchCatchUp reads 48 partitions from the disk, without TLS. The client does not decode the records.
func BenchmarkFetchCatchUp(b *testing.B) {
	const partitions, partitionBytes = 48, 4 << 20
	for _, valueBytes := range []int{256, 4096} {
		b.Run(fmt.Sprint(valueBytes, "B"), func(b *testing.B) {
			broker := startBrokerWithBacklog(b, partitions, partitionBytes, valueBytes)
			c, frame := broker.dialRaw(), make([]byte, 16<<20)
			total := partitions * partitionBytes / valueBytes
			b.SetBytes(partitions * partitionBytes)
			b.ReportAllocs()
			for b.Loop() {
				request := fetchFrom("orders", make([]int64, partitions)...)
				for count := 0; count < total; {
					count += c.fetchAndAdvance(request, frame)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*total), "ns/record")
		})
	}
}

// fetchAndAdvance reads the response to a request of version 12 into frame, advances the request's offsets, and
// returns the number of records.
func (c *rawConn) fetchAndAdvance(request *kmsg.FetchRequest, frame []byte) (records int) {
	const responseHeaderBytes, recordCountAt = 5, 57
	c.send(request)
	_, err := io.ReadFull(c, frame[:4])
	must(c.t, err)
	frame = frame[:binary.BigEndian.Uint32(frame)]
	_, err = io.ReadFull(c, frame)
	must(c.t, err)
	response := kmsg.FetchResponse{Version: request.Version}
	must(c.t, response.ReadFrom(frame[responseHeaderBytes:]))
	for _, p := range response.Topics[0].Partitions {
		if len(p.RecordBatches) > 0 {
			count := binary.BigEndian.Uint32(p.RecordBatches[recordCountAt:])
			request.Topics[0].Partitions[p.Partition].FetchOffset += int64(count)
			records += int(count)
		}
	}
	return records
}

// BenchmarkShareFetch consumes a backlog on the disk with franz-go's share consumer, without TLS. The time includes
// the client and the commits of its acknowledgements.
func BenchmarkShareFetch(b *testing.B) {
	const partitions, partitionBytes = 6, 16 << 20
	for _, valueBytes := range []int{256, 4096} {
		b.Run(fmt.Sprint(valueBytes, "B"), func(b *testing.B) {
			broker := startBrokerWithBacklog(b, partitions, partitionBytes, valueBytes)
			total, groups := partitions*partitionBytes/valueBytes, 0
			b.SetBytes(partitions * partitionBytes)
			for b.Loop() {
				groups++
				group := fmt.Sprint("workers-", groups)
				native, err := broker.dialNative().Group("orders", group)
				must(b, err)
				must(b, native.Configure(b.Context(), client.GroupSettings{})) // starts at the oldest record
				consumer := broker.newClient(kgo.ShareGroup(group), kgo.ConsumeTopics("orders"))
				for count := 0; count < total; {
					fetches := consumer.PollFetches(b.Context())
					must(b, fetches.Err())
					count += fetches.NumRecords()
				}
				consumer.Close()
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*total), "ns/record")
		})
	}
}

// startBrokerWithBacklog starts a broker whose topic "orders" has records only on the disk.
func startBrokerWithBacklog(b *testing.B, partitions, partitionBytes, valueBytes int) *testBroker {
	const batchBytes = 128 << 10
	broker := startBroker(b, func(c *felixbroker.Config) { c.Log.SegmentBytes = 64 << 20 })
	broker.createTopic("orders", uint32(partitions))
	batch := shard.Append{RecordCount: uint32(batchBytes / valueBytes), HasAttributes: true}
	for range batch.RecordCount {
		meta := record.Meta{TimestampMillis: 1, HasTimestamp: true}
		batch.Records = record.AppendWithMeta(batch.Records, meta, "key", true, nil, make([]byte, valueBytes))
	}
	for i := range partitions * partitionBytes / batchBytes {
		broker.storeBatch("orders", i%partitions, new(batch))
	}
	broker.restart()
	return broker
}
