package main

import (
	"crypto/rand"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A result is the outcome of one run. Fields that do not apply are zero.
type result struct {
	recordsPerSec        float64
	cpuMicros            float64 // broker CPU per record
	p50Micros, p99Micros float64
	// transactionMicros is the median time from the start of a transaction to the end of its commit.
	// If it is set, p50Micros and p99Micros describe the commit alone.
	transactionMicros float64
}

// measure runs work, which handles the given number of records.
func (b *broker) measure(records int, work func()) result {
	return b.measureCounted(func() int {
		work()
		return records
	})
}

// measureCounted runs work, which returns the number of records that it has handled.
func (b *broker) measureCounted(work func() int) result {
	cpuBefore, start := b.cpuTime(), time.Now()
	records := work()
	return result{
		recordsPerSec: float64(records) / time.Since(start).Seconds(),
		cpuMicros:     float64((b.cpuTime() - cpuBefore).Microseconds()) / float64(records),
	}
}

// bufferBytesPerProducer is the data that a producer may have waiting for acknowledgements.
const bufferBytesPerProducer = 16 << 20

// newSender returns a function that passes one record to a producer. It blocks only while the producer's
// buffer is full, and is safe for concurrent use.
func (b *broker) newSender(topic string, recordBytes int) func(*kgo.Client) {
	value := make([]byte, recordBytes)
	rand.Read(value)
	records := sync.Pool{New: func() any { return new(kgo.Record) }}
	onAck := func(record *kgo.Record, err error) {
		if err != nil && !b.Failed() {
			b.Errorf("produce to %s: %v", topic, err)
		}
		records.Put(record)
	}
	return func(producer *kgo.Client) {
		record := records.Get().(*kgo.Record)
		*record = kgo.Record{Topic: topic, Value: value}
		producer.Produce(b.Context(), record, onAck)
	}
}

// produce writes -bytes to a topic with -clients producers, and returns the result and the number of records.
func (b *broker) produce(topic string, recordBytes int) (result, int) {
	perClient := *totalBytes / recordBytes / *clients
	send := b.newSender(topic, recordBytes)
	var producers []*kgo.Client
	for range *clients {
		producer := b.newClient(kgo.ProducerBatchCompression(kgo.NoCompression()),
			kgo.MaxBufferedRecords(bufferBytesPerProducer/recordBytes))
		defer producer.Close()
		b.Must(producer.Ping(b.Context()))
		producers = append(producers, producer)
	}
	total := perClient * *clients
	return b.measure(total, func() {
		var running sync.WaitGroup
		for _, producer := range producers {
			running.Go(func() {
				for range perClient {
					send(producer)
				}
				b.Must(producer.Flush(b.Context()))
			})
		}
		running.Wait()
	}), total
}

func (b *broker) measureProducing(recordBytes int, fsync bool) result {
	topic := b.createTopic(*partitions, fsync)
	defer b.deleteTopic(topic)
	measured, _ := b.produce(topic, recordBytes)
	return measured
}

// measureConsuming fills a topic and reads it with one consumer.
func (b *broker) measureConsuming(recordBytes int) result {
	topic := b.createTopic(*partitions, false)
	defer b.deleteTopic(topic)
	_, total := b.produce(topic, recordBytes)
	total += *partitions // the records of createTopic
	b.awaitIdle()
	return b.measure(total, func() {
		consumer := b.newClient(kgo.ConsumeTopics(topic))
		defer consumer.Close()
		nextOffsets := make([]int64, *partitions)
		for received := 0; received < total; {
			fetches := consumer.PollFetches(b.Context())
			b.Must(fetches.Err())
			fetches.EachRecord(func(record *kgo.Record) {
				if record.Offset != nextOffsets[record.Partition] {
					b.Fatalf("partition %d of %s skips to offset %d", record.Partition, topic, record.Offset)
				}
				nextOffsets[record.Partition]++
				received++
			})
		}
	})
}

// measureLatency produces -samples records of 256 bytes one at a time, with fsync.
func (b *broker) measureLatency() result {
	topic := b.createTopic(*partitions, true)
	defer b.deleteTopic(topic)
	producer := b.newClient(kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0))
	defer producer.Close()
	value := make([]byte, 256)
	produceOne := func() {
		b.Must(producer.ProduceSync(b.Context(), &kgo.Record{Topic: topic, Value: value}).FirstErr())
	}
	produceOne()
	micros := make([]float64, *samples)
	measured := b.measure(*samples, func() {
		for i := range micros {
			start := time.Now()
			produceOne()
			micros[i] = float64(time.Since(start).Nanoseconds()) / 1e3
		}
	})
	measured.p50Micros, measured.p99Micros = scenario.Percentile(micros, 50), scenario.Percentile(micros, 99)
	return measured
}

// measureNative publishes batches of 64 records with fsync through felix's own Go client.
func (r run) measureNative(process *load.Process, recordBytes int) result {
	config := load.DefaultConfig(load.ScenarioPublish)
	config.Shards, config.Durability = *partitions, load.SyncOnCommit
	config.PayloadBytes, config.BatchRecords = recordBytes, 64
	config.Publishers, config.KeysPerPublisher, config.InFlightBatches = 64, 64, 4
	config.Duration, config.Warmup, config.Runs, config.MeasureTotals = time.Second, 0, 1, true
	report, err := scenario.RunLoad(r.Context(), process.FelixTarget(), config)
	r.Must(err)
	(&broker{run: r, pids: []int{process.PID}}).awaitIdle()
	return result{recordsPerSec: report.AckedPerSec, cpuMicros: *report.BrokerCPUMicrosPerRecord}
}
