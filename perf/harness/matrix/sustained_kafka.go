package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// topicTimeout limits the creation and the deletion of a topic.
const topicTimeout = 2 * time.Minute

// A kafkaEndpoint is a listener of felix or Kafka that speaks the Kafka protocol.
type kafkaEndpoint struct {
	addr  string
	tls   *tls.Config
	fsync bool
}

// A kafkaStream implements load.Stream with franz-go, for one publisher and one subscriber.
type kafkaStream struct {
	name               string
	producer, consumer *kgo.Client
}

func (e kafkaEndpoint) newClient(sc *scenario.Run, dialer *countingDialer, options ...kgo.Opt) *kgo.Client {
	config := e.tls.Clone()
	config.ServerName = "localhost"
	dial := func(_ context.Context, network, addr string) (net.Conn, error) {
		conn, err := dialer.Dial(network, addr)
		if err != nil {
			return nil, err
		}
		return tls.Client(conn, config), nil
	}
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(e.addr), kgo.Dialer(dial),
		kgo.MetadataMinAge(100*time.Millisecond), kgo.UnknownTopicRetries(-1))...)
	sc.Must(err)
	sc.Cleanup(client.Close)
	return client
}

func (e kafkaEndpoint) createTopic(sc *scenario.Run, row sustainedRow) *benchTopic {
	name := shortID()
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: int32(row.partitions),
		ReplicationFactor: int16(row.brokers)}
	set := func(name string, value int64) {
		topic.Configs = append(topic.Configs,
			kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: new(fmt.Sprint(value))})
	}
	if e.fsync {
		set("flush.messages", 1)
	}
	if millis := row.retention.Milliseconds(); millis > 0 {
		set("retention.ms", millis)
		// Kafka deletes only whole segments. The jitter keeps the partitions from rolling together.
		set("segment.ms", 3*millis)
		set("segment.jitter.ms", 2*millis)
	}
	ctx, cancel := context.WithTimeout(sc.Context(), topicTimeout)
	defer cancel()
	admin := e.newClient(sc, new(countingDialer), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = append(request.Topics, topic)
	response, err := request.RequestWith(ctx, admin)
	sc.Must(err)
	sc.Must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
	sc.Cleanup(func() { sc.Must(deleteKafkaTopic(admin, name)) })
	// An empty record in each partition proves that the partition has a leader.
	var probes []*kgo.Record
	for partition := range topic.NumPartitions {
		probes = append(probes, &kgo.Record{Topic: name, Partition: partition})
	}
	sc.Must(admin.ProduceSync(ctx, probes...).FirstErr())

	codec, linger := kgo.NoCompression(), time.Millisecond
	if row.compressible {
		codec, linger = kgo.ZstdCompression(), 10*time.Millisecond
	}
	t := &benchTopic{publishers: 1, logFilePattern: "*/" + name + "-*/*.log"}
	t.Stream = &kafkaStream{
		name:     name,
		consumer: e.newClient(sc, &t.consumerDialer),
		producer: e.newClient(sc, new(countingDialer), kgo.ProducerBatchCompression(codec), kgo.ProducerLinger(linger),
			kgo.MaxBufferedRecords(2*sustainedWindow*sustainedBatchRecords),
			kgo.RecordPartitioner(kgo.UniformBytesPartitioner(64<<10, false, false, nil))),
	}
	return t
}

func deleteKafkaTopic(admin *kgo.Client, name string) error {
	ctx, cancel := context.WithTimeout(context.Background(), topicTimeout)
	defer cancel()
	request := kmsg.NewPtrDeleteTopicsRequest()
	request.TopicNames = []string{name}
	request.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}
	response, err := request.RequestWith(ctx, admin)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.Topics[0].ErrorCode)
}

// Close does nothing, because the scenario owns the clients and the topic.
func (s *kafkaStream) Close(context.Context) error { return nil }

// Subscribe reads the topic from its start, without a group.
func (s *kafkaStream) Subscribe(context.Context, int, bool) (load.ReceiveFunc, error) {
	s.consumer.AddConsumeTopics(s.name)
	return func(ctx context.Context, handle func(load.Record)) error {
		fetches := s.consumer.PollFetches(ctx)
		fetches.EachRecord(func(r *kgo.Record) {
			if len(r.Value) > 0 { // not a probe of createTopic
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
		p.producer.Produce(ctx, &kgo.Record{Topic: p.name, Value: values[i][:]}, onAck)
	}
}

func (p *kafkaPublisher) Flush(ctx context.Context) error { return p.producer.Flush(ctx) }
