package kafka_test

import (
	"encoding/binary"
	"fmt"
	"io"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// BenchmarkFetchCatchUp reads 48 partitions from the disk, without TLS. The client does not decode the records.
func BenchmarkFetchCatchUp(b *testing.B) {
	const partitions, partitionBytes, batchBytes = 48, 4 << 20, 128 << 10
	for _, valueBytes := range []int{256, 4096} {
		b.Run(fmt.Sprint(valueBytes, "B"), func(b *testing.B) {
			broker := startBroker(b, func(c *felixbroker.Config) { c.Log.SegmentBytes = 64 << 20 })
			broker.createTopic("orders", partitions)
			batch := shard.Append{RecordCount: uint32(batchBytes / valueBytes), HasAttributes: true}
			for range batch.RecordCount {
				meta := record.Meta{TimestampMillis: 1, HasTimestamp: true}
				batch.Records = record.AppendWithMeta(batch.Records, meta, "key", true, nil, make([]byte, valueBytes))
			}
			for i := range partitions * partitionBytes / batchBytes {
				broker.storeBatch("orders", i%partitions, new(batch))
			}
			broker.restart()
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
