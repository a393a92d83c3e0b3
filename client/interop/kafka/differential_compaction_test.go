package kafka

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// fetchToEnd returns one response with all batches from an offset on, and the number of their records. Kafka reads only
// one segment per request.
func (s *session) fetchToEnd(topic string, partition int32, offset int64) (_ *kmsg.FetchResponse, records int) {
	var batches []byte
	for {
		response := s.send(s.fetch(topic, partition, offset)).(*kmsg.FetchResponse)
		fetched, next := decodeFetched(response, offset)
		records += len(fetched.Records)
		p := &response.Topics[0].Partitions[0]
		if next == offset {
			p.RecordBatches = append(p.RecordBatches, batches...)
			return response, records
		}
		batches = append(batches, p.RecordBatches...)
		offset = next
	}
}

// compactionScenario compacts two topics twice. Each has a partition for each codec. The topic "kept" keeps its
// tombstones, and "expired" does not. Compaction takes seconds, so the scenario iterates over the versions itself.
func compactionScenario(s *session) {
	s.version = 13
	partitions := int32(len(codecs))
	settings := []string{"cleanup.policy=compact,delete", "max.compaction.lag.ms=500", "min.cleanable.dirty.ratio=0"}
	s.prepareTopic("kept", partitions, settings...)
	s.prepareTopic("expired", partitions, slices.Concat(settings, []string{"delete.retention.ms=0"})...)
	forEachPartition := func(visit func(topic string, partition int32)) {
		for partition := range partitions {
			visit("kept", partition)
			visit("expired", partition)
		}
	}
	// Each batch is a second younger than the previous one, which makes Kafka start a segment.
	firstMillis := s.startMillis - 60_000
	millis := firstMillis
	produce := func(batches ...string) {
		for _, updates := range batches {
			b := s.batch(strings.Fields(updates)...).at(millis)
			for i := range b.records {
				r := &b.records[i]
				key, value, _ := strings.Cut(string(r.Value), "=")
				r.Key, r.Value = []byte(key), nil
				if value != "" {
					r.Value = []byte(strings.Repeat(value, 100))
				}
				r.Headers = []kmsg.Header{{Key: "name", Value: r.Key}}
			}
			forEachPartition(func(topic string, partition int32) {
				b.codec = codecs[partition]
				s.step("produce", s.produce(topic, partition, b.encode()))
			})
			millis += 1000
		}
	}
	awaitAtMost := func(counts map[string]int) {
		forEachPartition(func(topic string, partition int32) {
			s.await("compaction", func() bool {
				if _, records := s.fetchToEnd(topic, partition, 0); records <= counts[topic] {
					return true
				}
				s.awaitChanges() // This restarts Kafka's cleaner, which would otherwise sleep.
				<-time.After(time.Second)
				return false
			})
		})
	}
	// Kafka leaves its last segment alone, so each round ends with a new key. It removes a tombstone in a later pass.
	produce("a=1 b=1 c=1", "=1 d=1", "a=2 e=1 c=2", "d= =2 unknown=", "f=1")
	awaitAtMost(map[string]int{"kept": 8, "expired": 8})
	produce("c=3 c=4", "g=1")
	awaitAtMost(map[string]int{"kept": 9, "expired": 7})

	compare := func(topic string, partition int32) {
		for offset := range int64(17) {
			response, _ := s.fetchToEnd(topic, partition, offset)
			s.record(fmt.Sprint(topic, " from ", offset), s.fetch(topic, partition, offset), response)
		}
		for _, special := range []int64{latestOffset, earliestOffset, -3} {
			s.step(fmt.Sprint(topic, " at ", special), s.listOffsets(topic, partition, special))
		}
		for delta := int64(0); firstMillis+delta <= millis; delta += 1000 {
			s.step(fmt.Sprint(topic, " at time ", delta), s.listOffsets(topic, partition, firstMillis+delta))
		}
	}
	forEachPartition(compare)
	for s.version = 4; s.version < 13; s.version++ {
		compare("expired", 1)
	}
	s.step("delete records in a gap", s.deleteRecords("expired", 0, 3))
	compare("expired", 0)
}
