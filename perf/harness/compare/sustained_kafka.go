package main

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/perf/load"
)

// A kafkaStream implements load.Stream with franz-go, for one publisher and one subscriber.
type kafkaStream struct {
	name               string
	producer, consumer *kgo.Client
}

// newKafkaTopic creates the topic of a row on felix or Kafka.
func (d deployment) newKafkaTopic(r run, row sustainedRow, fsync bool) *benchTopic {
	name := d.kafka.createTopic(r, topicSpec{row.partitions, row.brokers, fsync, row.retention})
	r.Cleanup(func() { d.kafka.deleteTopic(r, name) })
	codec, linger := kgo.NoCompression(), time.Millisecond
	if row.compressible {
		codec, linger = kgo.ZstdCompression(), 10*time.Millisecond
	}
	t := &benchTopic{publishers: 1, logFilePattern: "*/" + name + "-*/*.log"}
	stream := &kafkaStream{
		name:     name,
		consumer: d.kafka.newCountedClient(&t.consumerDialer),
		producer: d.kafka.newClient(kgo.ProducerBatchCompression(codec), kgo.ProducerLinger(linger),
			kgo.MaxBufferedRecords(2*sustainedWindow*sustainedBatchRecords),
			kgo.RecordPartitioner(kgo.UniformBytesPartitioner(64<<10, false, false, nil))),
	}
	r.Cleanup(stream.consumer.Close)
	r.Cleanup(stream.producer.Close)
	t.Stream = stream
	return t
}

// Close does nothing, because the scenario owns the clients and the topic.
func (s *kafkaStream) Close(context.Context) error { return nil }

// Subscribe reads the topic from its start, without a group.
func (s *kafkaStream) Subscribe(context.Context, int, bool) (load.ReceiveFunc, error) {
	s.consumer.AddConsumeTopics(s.name)
	return func(ctx context.Context, handle func(load.Record)) error {
		fetches := s.consumer.PollFetches(ctx)
		fetches.EachRecord(func(r *kgo.Record) {
			if len(r.Value) > 0 { // not a record of probeTopic
				handle(load.Record{Shard: uint32(r.Partition), Offset: uint64(r.Offset), HasOffset: true,
					Payload: r.Value})
			}
		})
		return fetches.Err()
	}, nil
}

func (s *kafkaStream) NewPublisher(_ context.Context, _ int, _ []string,
	report load.OutcomeFunc) (load.Publisher, error) {
	return &kafkaPublisher{kafkaStream: s, report: report}, nil
}

type kafkaPublisher struct {
	*kafkaStream
	report  load.OutcomeFunc
	buffers sync.Pool // of *kafkaValues
}

type kafkaValues [sustainedBatchRecords][sustainedRecordBytes]byte

func (p *kafkaPublisher) Publish(ctx context.Context, batchID, _ int, records [][]byte) {
	values, ok := p.buffers.Get().(*kafkaValues)
	if !ok {
		values = new(kafkaValues)
	}
	unacked := len(records)
	var firstErr error
	onAck := func(_ *kgo.Record, err error) { // franz-go calls a client's promises serially
		firstErr = cmp.Or(firstErr, err)
		unacked--
		if unacked == 0 {
			p.buffers.Put(values)
			p.report(batchID, outcomeFromError(firstErr), time.Now())
		}
	}
	for i, record := range records {
		copy(values[i][:], record)
		p.producer.Produce(ctx, &kgo.Record{Topic: p.name, Value: values[i][:len(record)]}, onAck)
	}
}

func (p *kafkaPublisher) Flush(ctx context.Context) error { return p.producer.Flush(ctx) }
