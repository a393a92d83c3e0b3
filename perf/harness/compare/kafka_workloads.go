package main

import (
	"crypto/rand"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// createTopic creates a topic with a replica on each broker and a record in each partition, and returns its name.
func (l listener) createTopic(partitions int, fsync bool) string {
	if l.felix == nil {
		return l.kafka.createTopic(l.run, topicSpec{partitions: partitions, replicas: len(l.pids), fsync: fsync})
	}
	name := shortID()
	config := load.DefaultConfig(load.ScenarioPublish)
	config.Shards, config.Durability = partitions, load.NoSync
	if fsync {
		config.Durability = load.SyncOnCommit
	}
	l.Must(l.felix[0].FelixTarget().CreateStream(l.Context(), name, config))
	l.kafka.probeTopic(l.run, name, partitions)
	return name
}

// deleteTopic deletes a topic, and waits until the brokers and the disk are idle again.
func (l listener) deleteTopic(name string) {
	l.kafka.deleteTopic(l.run, name)
	l.awaitIdle(l.run)
}

// measure runs work, which returns the number of records that it has handled.
func (l listener) measure(work func() int) results.Values {
	cpuBefore, start := l.cpuTime(l.run), time.Now()
	records := float64(work())
	return results.Values{
		results.RecordsPerSec: records / time.Since(start).Seconds(),
		results.CPUMicros:     float64((l.cpuTime(l.run) - cpuBefore).Microseconds()) / records,
	}
}

// measureProducers runs work for all producers at once, and closes them. work returns its number of records.
func (l listener) measureProducers(producers []*kgo.Client, work func(int, *kgo.Client) int) results.Values {
	measured := l.measure(func() int {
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
	if l.Failed() {
		l.Fatalf("a producer has failed")
	}
	return measured
}

// addPercentiles adds the median and the 99th percentile of latencies in microseconds to v.
func addPercentiles(v results.Values, micros []float64) {
	v[results.P50Micros] = scenario.Percentile(micros, 50)
	v[results.P99Micros] = scenario.Percentile(micros, 99)
}

// bufferBytesPerProducer is the data that a producer may have waiting for acknowledgements.
const bufferBytesPerProducer = 16 << 20

// newSender returns a function that passes one record to a producer. It blocks only while the producer's
// buffer is full, and is safe for concurrent use.
func (l listener) newSender(topic string, recordBytes int) func(*kgo.Client) {
	value := make([]byte, recordBytes)
	rand.Read(value)
	records := sync.Pool{New: func() any { return new(kgo.Record) }}
	onAck := func(record *kgo.Record, err error) {
		if err != nil && !l.Failed() {
			l.Errorf("produce to %s: %v", topic, err)
		}
		records.Put(record)
	}
	return func(producer *kgo.Client) {
		record := records.Get().(*kgo.Record)
		*record = kgo.Record{Topic: topic, Value: value}
		producer.Produce(l.Context(), record, onAck)
	}
}

// produce writes -bytes to a topic with -clients producers, and returns the result and the number of records.
func (l listener) produce(topic string, recordBytes int) (results.Values, int) {
	perClient := *totalBytes / recordBytes / *producerCount
	send := l.newSender(topic, recordBytes)
	var producers []*kgo.Client
	for range *producerCount {
		producer := l.kafka.newClient(kgo.ProducerBatchCompression(kgo.NoCompression()),
			kgo.MaxBufferedRecords(bufferBytesPerProducer/recordBytes))
		l.Must(producer.Ping(l.Context()))
		producers = append(producers, producer)
	}
	return l.measureProducers(producers, func(_ int, producer *kgo.Client) int {
		for range perClient {
			send(producer)
		}
		l.Must(producer.Flush(l.Context()))
		return perClient
	}), perClient * len(producers)
}

func (l listener) measureProducing(recordBytes int, fsync bool) results.Values {
	topic := l.createTopic(*partitionCount, fsync)
	defer l.deleteTopic(topic)
	measured, _ := l.produce(topic, recordBytes)
	return measured
}

// measureConsuming fills a topic and reads it with one consumer.
func (l listener) measureConsuming(recordBytes int) results.Values {
	topic := l.createTopic(*partitionCount, false)
	defer l.deleteTopic(topic)
	_, total := l.produce(topic, recordBytes)
	total += *partitionCount // the records of createTopic
	l.awaitIdle(l.run)
	return l.measure(func() int {
		consumer := l.kafka.newClient(kgo.ConsumeTopics(topic))
		defer consumer.Close()
		nextOffsets := make([]int64, *partitionCount)
		for received := 0; received < total; {
			fetches := consumer.PollFetches(l.Context())
			l.Must(fetches.Err())
			fetches.EachRecord(func(record *kgo.Record) {
				if record.Offset != nextOffsets[record.Partition] {
					l.Fatalf("partition %d of %s skips to offset %d", record.Partition, topic, record.Offset)
				}
				nextOffsets[record.Partition]++
				received++
			})
		}
		return total
	})
}

// measureLatency produces -samples records of 256 bytes one at a time, with fsync.
func (l listener) measureLatency() results.Values {
	topic := l.createTopic(*partitionCount, true)
	defer l.deleteTopic(topic)
	producer := l.kafka.newClient(kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.ProducerLinger(0))
	defer producer.Close()
	value := make([]byte, 256)
	produceOne := func() {
		l.Must(producer.ProduceSync(l.Context(), &kgo.Record{Topic: topic, Value: value}).FirstErr())
	}
	produceOne()
	micros := make([]float64, *sampleCount)
	measured := l.measure(func() int {
		for i := range micros {
			start := time.Now()
			produceOne()
			micros[i] = microsSince(start)
		}
		return len(micros)
	})
	addPercentiles(measured, micros)
	return measured
}

// measureNative publishes batches of 64 records with fsync through felix's own Go client.
func (d deployment) measureNative(r run, recordBytes int) results.Values {
	config := load.DefaultConfig(load.ScenarioPublish)
	config.Shards, config.Durability = *partitionCount, load.SyncOnCommit
	config.PayloadBytes, config.BatchRecords = recordBytes, 64
	config.Publishers, config.KeysPerPublisher, config.InFlightBatches = 64, 64, 4
	config.Duration, config.Warmup, config.Runs, config.MeasureTotals = time.Second, 0, 1, true
	report, err := scenario.RunLoad(r.Context(), d.felix[0].FelixTarget(), config)
	r.Must(err)
	d.awaitIdle(r)
	return results.Values{results.RecordsPerSec: report.AckedPerSec, results.CPUMicros: *report.BrokerCPUMicrosPerRecord}
}
