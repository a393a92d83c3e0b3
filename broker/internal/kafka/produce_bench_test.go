package kafka_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
)

// BenchmarkProduce sends requests with 256-byte records for all partitions of an in-memory topic, five at a time.
func BenchmarkProduce(b *testing.B) {
	for _, size := range []struct{ partitions, records int }{{1, 1}, {48, 1}, {48, 60}, {48, 200}, {8, 3750}} {
		b.Run(fmt.Sprintf("%dx%d", size.partitions, size.records), func(b *testing.B) {
			broker := startBroker(b)
			config := felixbroker.StreamConfig{Name: "t", InMemory: true, Shards: uint32(size.partitions)}
			must(b, broker.CreateStream(testContext(b), config))
			batch := batchSpec{}.encode(slices.Repeat([]string{strings.Repeat("x", 256)}, size.records)...)
			request := produceRequestFor("t", slices.Repeat([][]byte{batch}, size.partitions)...)
			for i := range request.Topics[0].Partitions {
				request.Topics[0].Partitions[i].Partition = int32(i)
			}
			frame := kmsg.NewRequestFormatter().AppendRequest(nil, request, 0)
			c := broker.dialRaw()
			b.SetBytes(int64(len(frame)))
			b.ReportAllocs()
			for sent := 1; b.Loop(); sent++ {
				_, err := c.Write(frame)
				if err == nil && sent >= 5 {
					_, err = c.readFrame()
				}
				must(b, err)
			}
		})
	}
}
