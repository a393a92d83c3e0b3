package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/netio/sockets"
)

// topicTimeout limits the creation and the deletion of a topic.
const topicTimeout = 2 * time.Minute

// A kafkaEndpoint is a listener of felix or Kafka that speaks the Kafka protocol.
type kafkaEndpoint struct {
	addr    string
	tls     *tls.Config
	network sockets.Network // of the clients; nil means that of this machine
}

// newClient returns a client that the caller must close.
func (e kafkaEndpoint) newClient(options ...kgo.Opt) *kgo.Client {
	return e.newCountedClient(new(countingDialer), options...)
}

// newCountedClient is like newClient, but connects through dialer.
func (e kafkaEndpoint) newCountedClient(dialer *countingDialer, options ...kgo.Opt) *kgo.Client {
	config := e.tls.Clone()
	config.ServerName = "localhost"
	dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dialer.dialFrom(ctx, sockets.OrOS(e.network), network, addr)
		if err != nil {
			return nil, err
		}
		return tls.Client(conn, config), nil
	}
	defaults := []kgo.Opt{
		kgo.SeedBrokers(e.addr), kgo.Dialer(dial), kgo.MetadataMinAge(50 * time.Millisecond), kgo.UnknownTopicRetries(-1),
	}
	return must(kgo.NewClient(append(defaults, options...)...))
}

// A topicSpec describes a new topic.
type topicSpec struct {
	partitions, replicas int
	fsync                bool
	retention            time.Duration // 0 keeps all records
}

// createTopic creates a topic, calls probeTopic, and returns the topic's name.
func (e kafkaEndpoint) createTopic(r run, spec topicSpec) string {
	topic := kmsg.CreateTopicsRequestTopic{
		Topic: shortID(), NumPartitions: int32(spec.partitions), ReplicationFactor: int16(spec.replicas),
	}
	set := func(name string, value int64) {
		topic.Configs = append(topic.Configs,
			kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: new(fmt.Sprint(value))})
	}
	if spec.fsync {
		set("flush.messages", 1)
	}
	if millis := spec.retention.Milliseconds(); millis > 0 {
		set("retention.ms", millis)
		// Kafka deletes only whole segments. The jitter keeps the partitions from rolling together.
		set("segment.ms", 3*millis)
		set("segment.jitter.ms", 2*millis)
	}
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = append(request.Topics, topic)
	e.administer(r, func(ctx context.Context, admin *kgo.Client) error {
		return kerr.ErrorForCode(must(request.RequestWith(ctx, admin)).Topics[0].ErrorCode)
	})
	e.probeTopic(r, topic.Topic, spec.partitions)
	return topic.Topic
}

// probeTopic writes an empty record to each partition, which proves that the partition has a leader.
func (e kafkaEndpoint) probeTopic(r run, name string, partitions int) {
	var probes []*kgo.Record
	for partition := range int32(partitions) {
		probes = append(probes, &kgo.Record{Topic: name, Partition: partition})
	}
	e.administer(r, func(ctx context.Context, admin *kgo.Client) error {
		return admin.ProduceSync(ctx, probes...).FirstErr()
	})
}

func (e kafkaEndpoint) deleteTopic(r run, name string) {
	request := kmsg.NewPtrDeleteTopicsRequest()
	request.TopicNames = []string{name}
	request.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}
	e.administer(r, func(ctx context.Context, admin *kgo.Client) error {
		return kerr.ErrorForCode(must(request.RequestWith(ctx, admin)).Topics[0].ErrorCode)
	})
}

// administer calls f with a new client. The context outlasts that of r, so that a cleanup function can use it.
func (e kafkaEndpoint) administer(r run, f func(context.Context, *kgo.Client) error) {
	ctx, cancel := context.WithTimeout(context.Background(), topicTimeout)
	defer cancel()
	admin := e.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	defer admin.Close()
	r.Must(f(ctx, admin))
}
