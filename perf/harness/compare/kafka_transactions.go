package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
)

const (
	smallWorkload   = "Small transactions"
	smallPartitions = 3

	bulkWorkload    = "Bulk transactions"
	bulkRecordBytes = 1024
	// commitInterval is the default of Kafka Streams with exactly_once_v2.
	commitInterval = 100 * time.Millisecond
	// bulkBufferBytes is divided among the producers. It must drain well within commitInterval.
	bulkBufferBytes = 8 << 20

	// warmupProducers run at once, because a single producer commits too rarely to trigger the JIT compiler.
	warmupProducers = 32
)

// A system is a listener with one of its durability settings.
type system struct {
	listener
	name  string
	fsync bool
}

// compareTransactions has two workloads. In "Small transactions", one producer writes a record to each of three
// partitions, waits for the acknowledgements, and commits. Both systems write their markers after they have
// acknowledged the commit, which can delay the next transaction, so the table also has the time of the whole
// transaction. With -pause, the markers have time to finish. In "Bulk transactions", each producer flushes and
// commits every 100 ms. Kafka "with fsync" also has flush.messages=1 on its transaction log. felix always syncs
// transactions.
func compareTransactions(r run) {
	kafka := listener{r, r.startKafka(*brokerCount), "kafka"}
	defaults := system{kafka, "Kafka with defaults", false}
	systems := []system{{r.startListener(r.newFelixd()), "felix", true}, {kafka, "Kafka with fsync", true}, defaults}
	kafka.newTransactionalProducer().Close() // The first producer creates Kafka's transaction log.
	warmup := cmp.Or(*jvmWarmup, time.Minute)
	defaults.measureSmall(warmupProducers, warmup*3/4)
	if r.selects(smallWorkload) {
		r.compareSmall(systems)
	}
	if r.selects(bulkWorkload) {
		defaults.measureBulk(true, warmup/4)
		r.compareBulk(systems)
	}
}

// compareSmall compares the first system with each of the others.
func (r run) compareSmall(systems []system) {
	var sides []func() results.Values
	for _, s := range systems {
		sides = append(sides, func() results.Values { return s.measureSmall(1, r.duration) })
	}
	medians := r.alternate(smallWorkload, sides...)
	format := func(v results.Values) string {
		return fmt.Sprintf("commit p50 %.0f µs, p99 %.0f µs; whole transaction p50 %.0f µs",
			v[results.P50Micros], v[results.P99Micros], v[results.TransactionMicros])
	}
	for i := 1; i < len(systems); i++ {
		r.reportPair(smallWorkload+" against "+systems[i].name, format, medians[0], medians[i])
	}
}

// compareBulk compares each system with itself without transactions.
func (r run) compareBulk(systems []system) {
	var sides []func() results.Values
	for _, s := range systems {
		sides = append(sides,
			func() results.Values { return s.measureBulk(true, r.duration) },
			func() results.Values { return s.measureBulk(false, r.duration) })
	}
	medians := r.alternate(bulkWorkload, sides...)
	for i, s := range systems {
		subject := fmt.Sprintf("%s with a commit every %.0f ms against no transactions, both on %s",
			bulkWorkload, medians[2*i][results.TransactionMicros]/1e3, s.name)
		r.reportPair(subject, formatValues, medians[2*i], medians[2*i+1])
	}
}

// newProducer returns a producer that already has its producer ID.
func (l listener) newProducer(options ...kgo.Opt) *kgo.Client {
	producer := l.kafka.newClient(append(options, kgo.ProducerBatchCompression(kgo.NoCompression()))...)
	_, _, err := producer.ProducerID(l.Context())
	l.Must(err)
	return producer
}

func (l listener) newTransactionalProducer(options ...kgo.Opt) *kgo.Client {
	return l.newProducer(append(options, kgo.TransactionalID(rand.Text()))...)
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
		s.kafka.administer(s.run, func(ctx context.Context, admin *kgo.Client) error {
			return kerr.ErrorForCode(must(request.RequestWith(ctx, admin)).Resources[0].ErrorCode)
		})
	}
	return s.createTopic(partitions, s.fsync)
}

// measureSmall lets each producer commit transactions with one record in each partition.
func (s system) measureSmall(count int, length time.Duration) results.Values {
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
	producers := make([]*kgo.Client, count)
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
	addPercentiles(measured, commits)
	measured[results.TransactionMicros] = scenario.Median(wholes)
	return measured
}

// measureBulk lets -clients producers write as fast as they can. Without transactions, they flush only at the end.
func (s system) measureBulk(isTransactional bool, length time.Duration) results.Values {
	topic := s.prepareTopic(*partitionCount)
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
	producers := make([]*kgo.Client, *producerCount)
	for i := range producers {
		producers[i] = newProducer(kgo.MaxBufferedRecords(bulkBufferBytes / bulkRecordBytes / *producerCount))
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
		measured[results.TransactionMicros] = scenario.Median(slices.Concat(periods...))
	}
	return measured
}
