package main

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/perf/harness/internal/scenario"
)

const (
	smallWorkload    = "Small transactions"
	smallPartitions  = 3
	smallRecordBytes = 256

	bulkWorkload    = "Bulk transactions"
	bulkRecordBytes = 1024
	// commitInterval is the default of Kafka Streams with exactly_once_v2.
	commitInterval = 100 * time.Millisecond
	// bulkBufferBytes is divided among the producers. It must drain well within commitInterval.
	bulkBufferBytes = 8 << 20

	// warmupProducers run at once, because a single producer commits too rarely to trigger the JIT compiler.
	warmupProducers = 32
)

// A system is a broker with one of its durability settings.
type system struct {
	*broker
	name  string
	fsync bool
}

func compareTransactions(r run) {
	kafka := r.startKafka()
	defaults := system{kafka, "Kafka with defaults", false}
	systems := []system{{r.startFelix(), "felix", true}, {kafka, "Kafka with fsync", true}, defaults}
	kafka.newTransactionalProducer().Close() // The first producer creates Kafka's transaction log.
	defaults.measureSmall(warmupProducers, *jvmWarmup*3/4)
	if strings.Contains(smallWorkload, *only) {
		r.compareSmall(systems)
	}
	if strings.Contains(bulkWorkload, *only) {
		defaults.measureBulk(true, *jvmWarmup/4)
		r.compareBulk(systems)
	}
}

// compareSmall compares the first system with each of the others.
func (r run) compareSmall(systems []system) {
	var sides []func() result
	for _, s := range systems {
		sides = append(sides, func() result { return s.measureSmall(1, *duration) })
	}
	measured := scenario.Interleave(*rounds, sides...)
	r.Logf("%s: all rounds: %.0f", smallWorkload, measured)
	format := func(m result) string {
		return fmt.Sprintf("commit p50 %.0f µs, p99 %.0f µs; whole transaction p50 %.0f µs",
			m.p50Micros, m.p99Micros, m.transactionMicros)
	}
	got := medians(measured[0])
	for i := 1; i < len(systems); i++ {
		base := medians(measured[i])
		r.AddRow(smallWorkload+" against "+systems[i].name, format(got), format(base),
			fmt.Sprintf("%.2f×", got.recordsPerSec/base.recordsPerSec))
	}
}

// compareBulk compares each system with itself without transactions.
func (r run) compareBulk(systems []system) {
	var sides []func() result
	for _, s := range systems {
		sides = append(sides,
			func() result { return s.measureBulk(true, *duration) },
			func() result { return s.measureBulk(false, *duration) })
	}
	measured := scenario.Interleave(*rounds, sides...)
	r.Logf("%s: all rounds: %.2f", bulkWorkload, measured)
	for i, s := range systems {
		got, base := medians(measured[2*i]), medians(measured[2*i+1])
		r.AddRow(bulkWorkload+" against no transactions, both on "+s.name,
			fmt.Sprintf("%v, a commit every %.0f ms", got, got.transactionMicros/1e3), base.String(),
			fmt.Sprintf("%.2f×", got.recordsPerSec/base.recordsPerSec))
	}
}

// newProducer returns a producer that already has its producer ID.
func (b *broker) newProducer(options ...kgo.Opt) *kgo.Client {
	producer := b.newClient(append(options, kgo.ProducerBatchCompression(kgo.NoCompression()))...)
	_, _, err := producer.ProducerID(b.Context())
	b.Must(err)
	return producer
}

func (b *broker) newTransactionalProducer(options ...kgo.Opt) *kgo.Client {
	return b.newProducer(append(options, kgo.TransactionalID(rand.Text()))...)
}

// prepareTopic applies the system's durability to Kafka's transaction log, and creates a topic. Brokers
// apply metadata in order, so a broker that has the topic also has the setting.
func (s system) prepareTopic(partitions int) string {
	if s.felix == nil {
		change := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: "flush.messages", Value: new("1")}
		if !s.fsync {
			change.Op = kmsg.IncrementalAlterConfigOpDelete
		}
		request := kmsg.NewPtrIncrementalAlterConfigsRequest()
		request.Resources = append(request.Resources, kmsg.IncrementalAlterConfigsRequestResource{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "__transaction_state",
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{change},
		})
		client := s.newClient()
		defer client.Close()
		response, err := request.RequestWith(s.Context(), client)
		s.Must(err)
		s.Must(kerr.ErrorForCode(response.Resources[0].ErrorCode))
	}
	return s.createTopic(partitions, s.fsync)
}

func microsSince(start time.Time) float64 { return float64(time.Since(start).Nanoseconds()) / 1e3 }

// measureProducers runs work for all producers at once, and closes them. work returns its number of records.
func (s system) measureProducers(producers []*kgo.Client, work func(i int, producer *kgo.Client) int) result {
	measured := s.measureCounted(func() int {
		var total atomic.Int64
		var running sync.WaitGroup
		for i, producer := range producers {
			running.Go(func() { total.Add(int64(work(i, producer))) })
		}
		running.Wait()
		return int(total.Load())
	})
	for _, producer := range producers {
		producer.Close()
	}
	if s.Failed() {
		s.Fatalf("a producer of %s has failed", s.name)
	}
	return measured
}

// measureSmall lets each producer commit transactions with one record in each partition.
func (s system) measureSmall(producerCount int, length time.Duration) result {
	topic := s.prepareTopic(smallPartitions)
	defer s.deleteTopic(topic)
	value := make([]byte, smallRecordBytes)
	transact := func(producer *kgo.Client) (commitMicros, wholeMicros float64) {
		var records []*kgo.Record
		for partition := range int32(smallPartitions) {
			records = append(records, &kgo.Record{Topic: topic, Partition: partition, Value: value})
		}
		began := time.Now()
		s.Must(producer.BeginTransaction())
		s.Must(producer.ProduceSync(s.Context(), records...).FirstErr())
		written := time.Now()
		s.Must(producer.EndTransaction(s.Context(), kgo.TryCommit))
		return microsSince(written), microsSince(began)
	}
	producers := make([]*kgo.Client, producerCount)
	for i := range producers {
		producers[i] = s.newTransactionalProducer(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	}
	transact(producers[0])        // It opens the connections.
	var commits, wholes []float64 // of the first producer
	measured := s.measureProducers(producers, func(i int, producer *kgo.Client) (records int) {
		for start := time.Now(); records == 0 || time.Since(start) < length; records += smallPartitions {
			s.Sleep(*pause)
			commit, whole := transact(producer)
			if i == 0 {
				commits = append(commits, commit)
				wholes = append(wholes, whole)
			}
		}
		return records
	})
	measured.p50Micros, measured.p99Micros = scenario.Percentile(commits, 50), scenario.Percentile(commits, 99)
	measured.transactionMicros = scenario.Median(wholes)
	return measured
}

// measureBulk lets -clients producers write as fast as they can. Without transactions, they flush only at the end.
func (s system) measureBulk(isTransactional bool, length time.Duration) result {
	topic := s.prepareTopic(*partitions)
	defer s.deleteTopic(topic)
	send := s.newSender(topic, bulkRecordBytes)
	newProducer, flushInterval := s.newProducer, length
	if isTransactional {
		newProducer, flushInterval = s.newTransactionalProducer, commitInterval
	}
	// writeUntil also returns the time at which it stopped adding records.
	writeUntil := func(producer *kgo.Client, deadline time.Time) (records int, stopped time.Time) {
		const recordsPerClockCheck = 16
		if isTransactional {
			s.Must(producer.BeginTransaction())
		}
		for ; stopped.Before(deadline); stopped = time.Now() {
			for range recordsPerClockCheck {
				send(producer)
			}
			records += recordsPerClockCheck
		}
		s.Must(producer.Flush(s.Context()))
		if isTransactional {
			s.Must(producer.EndTransaction(s.Context(), kgo.TryCommit))
		}
		return records, stopped
	}
	producers := make([]*kgo.Client, *clients)
	for i := range producers {
		producers[i] = newProducer(kgo.MaxBufferedRecords(bulkBufferBytes / bulkRecordBytes / *clients))
		writeUntil(producers[i], time.Now()) // It loads the metadata.
	}
	periods := make([][]float64, len(producers))
	measured := s.measureProducers(producers, func(i int, producer *kgo.Client) (total int) {
		start := time.Now()
		for previous := start; previous.Sub(start) < length; {
			began := time.Now()
			records, stopped := writeUntil(producer, previous.Add(flushInterval))
			periods[i] = append(periods[i], microsSince(began))
			total += records
			previous = stopped
		}
		return total
	})
	if isTransactional {
		measured.transactionMicros = scenario.Median(slices.Concat(periods...))
	}
	return measured
}
