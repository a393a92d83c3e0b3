// Sarama is the driver of IBM's sarama. See package drivers.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"

	"felix/client/interop/kafka/drivers"
)

const retention = "retention.ms"

// An authErrorLog is a log that remembers the last failed authentication. sarama reports an
// unsupported mechanism only in its log.
type authErrorLog struct {
	last atomic.Pointer[string]
}

func (l *authErrorLog) Write(line []byte) (int, error) {
	if _, cause, found := strings.Cut(string(line), "auth error: "); found {
		l.last.Store(&cause)
	}
	return os.Stderr.Write(line)
}

var authErrors authErrorLog

func main() {
	sarama.Logger = log.New(&authErrors, "", log.Lmicroseconds)
	drivers.Serve(execute)
}

func execute(c drivers.Command) (drivers.Result, error) {
	config, err := newConfig(c)
	if err != nil {
		return drivers.Result{}, err
	}
	client, err := sarama.NewClient(strings.Split(c.Brokers, ","), config)
	if cause := authErrors.last.Swap(nil); err != nil && cause != nil {
		err = fmt.Errorf("%w (logged: %s)", err, *cause)
	}
	if err != nil {
		return drivers.Result{}, err
	}
	defer client.Close()
	switch c.Op {
	case drivers.Produce:
		return produce(client, c)
	case drivers.Consume:
		return consume(client, c)
	case drivers.Transact:
		return drivers.Result{}, transact(client, c)
	}
	admin, err := sarama.NewClusterAdminFromClient(client)
	if err != nil {
		return drivers.Result{}, err
	}
	return administer(admin, c)
}

func newConfig(c drivers.Command) (config *sarama.Config, err error) {
	config = sarama.NewConfig()
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Net.MaxOpenRequests = 1 // sarama requires this value for an idempotent producer.
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	switch c.Op {
	case drivers.Produce:
		if err := config.Producer.Compression.UnmarshalText([]byte(c.Codec)); err != nil {
			return nil, err
		}
	case drivers.Transact:
		config.Producer.Transaction.ID = "transaction"
	}
	if c.Mechanism == "" {
		return config, nil
	}
	config.Net.SASL.Enable = true
	config.Net.SASL.Mechanism = sarama.SASLMechanism(c.Mechanism)
	config.Net.SASL.User = c.User
	config.Net.SASL.Password = c.Password
	config.Net.SASL.TokenProvider = &staticToken{sarama.AccessToken{Token: c.Password, Extensions: c.Extensions}}
	hash := scram.SHA256
	if c.Mechanism == sarama.SASLTypeSCRAMSHA512 {
		hash = scram.SHA512
	}
	config.Net.SASL.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &scramClient{hash: hash} }
	config.Net.TLS.Enable = true
	config.Net.TLS.Config, err = c.TLSConfig()
	return config, err
}

// A scramClient implements sarama.SCRAMClient, for which sarama has no implementation of its own.
type scramClient struct {
	*scram.ClientConversation
	hash scram.HashGeneratorFcn
}

func (c *scramClient) Begin(user, password, authorizationID string) error {
	client, err := c.hash.NewClient(user, password, authorizationID)
	if err == nil {
		c.ClientConversation = client.NewConversation()
	}
	return err
}

// A staticToken provides the same token for every OAUTHBEARER authentication.
type staticToken struct{ token sarama.AccessToken }

func (s *staticToken) Token() (*sarama.AccessToken, error) { return &s.token, nil }

// encoder returns nil for null, because sarama encodes only a nil Encoder as null.
func encoder(text *string) sarama.Encoder {
	if text == nil {
		return nil
	}
	return sarama.ByteEncoder(drivers.Bytes(text))
}

func produce(client sarama.Client, c drivers.Command) (result drivers.Result, err error) {
	producer, err := sarama.NewSyncProducerFromClient(client)
	if err != nil {
		return result, err
	}
	defer producer.Close()
	var messages []*sarama.ProducerMessage
	for _, r := range c.Records {
		message := &sarama.ProducerMessage{
			Topic:     c.Topic,
			Partition: r.Partition,
			Timestamp: time.UnixMilli(r.TimestampMs),
			Key:       encoder(r.Key),
			Value:     encoder(r.Value),
		}
		for _, h := range r.Headers {
			header := sarama.RecordHeader{Key: []byte(h.Key), Value: drivers.Bytes(h.Value)}
			message.Headers = append(message.Headers, header)
		}
		messages = append(messages, message)
	}
	err = producer.SendMessages(messages)
	if failures, ok := errors.AsType[sarama.ProducerErrors](err); ok {
		return result, failures[0]
	}
	for _, message := range messages {
		result.Offsets = append(result.Offsets, message.Offset)
	}
	return result, err
}

// A collector is a group handler that calls stop once it has count records.
type collector struct {
	count int
	stop  func()

	mu      sync.Mutex
	records []drivers.Record
}

func (*collector) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*collector) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (c *collector) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		session.MarkMessage(message, "")
		c.add(message)
	}
	return nil
}

func (c *collector) add(m *sarama.ConsumerMessage) {
	record := drivers.Record{
		Partition:   m.Partition,
		Offset:      m.Offset,
		TimestampMs: m.Timestamp.UnixMilli(),
		Key:         drivers.Text(m.Key),
		Value:       drivers.Text(m.Value),
	}
	for _, h := range m.Headers {
		record.Headers = append(record.Headers, drivers.Header{Key: string(h.Key), Value: drivers.Text(h.Value)})
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.records = append(c.records, record)
	if len(c.records) == c.count {
		c.stop()
	}
}

func consume(client sarama.Client, c drivers.Command) (drivers.Result, error) {
	group, err := sarama.NewConsumerGroupFromClient(c.Group, client)
	if err != nil {
		return drivers.Result{}, err
	}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	handler := &collector{count: c.Count, stop: stop}
	// Consume returns at every rebalance, after committing the marked messages.
	for err == nil && ctx.Err() == nil {
		err = group.Consume(ctx, []string{c.Topic}, handler)
	}
	return drivers.Result{Records: handler.records}, errors.Join(err, group.Close())
}

func transact(client sarama.Client, c drivers.Command) error {
	producer, err := sarama.NewSyncProducerFromClient(client)
	if err != nil {
		return err
	}
	defer producer.Close()
	for i := range int64(c.Count) {
		if err := producer.BeginTxn(); err != nil {
			return err
		}
		message := &sarama.ProducerMessage{Topic: c.Topic, Value: sarama.StringEncoder(fmt.Sprint(i))}
		if _, _, err := producer.SendMessage(message); err != nil {
			return err
		}
		offsets := map[string][]*sarama.PartitionOffsetMetadata{c.Topic: {{Offset: i}}}
		if err := producer.AddOffsetsToTxn(offsets, c.Group); err != nil {
			return err
		}
		end := producer.CommitTxn
		if i%2 == 1 {
			end = producer.AbortTxn
		}
		if err := end(); err != nil {
			return err
		}
	}
	return nil
}

func administer(admin sarama.ClusterAdmin, c drivers.Command) (result drivers.Result, err error) {
	switch c.Op {
	case drivers.Create:
		detail := &sarama.TopicDetail{
			NumPartitions:     c.Partitions,
			ReplicationFactor: -1,
			ConfigEntries:     map[string]*string{retention: &c.RetentionMs},
		}
		err = admin.CreateTopic(c.Topic, detail, false)
	case drivers.Alter:
		entries := map[string]sarama.IncrementalAlterConfigsEntry{retention: {Value: &c.RetentionMs}}
		err = errors.Join(
			admin.IncrementalAlterConfig(sarama.TopicResource, c.Topic, entries, false),
			admin.CreatePartitions(c.Topic, c.Partitions, nil, false),
		)
	case drivers.Describe:
		return describe(admin, c)
	case drivers.List:
		var topics map[string]sarama.TopicDetail
		topics, err = admin.ListTopics()
		result.Topics = slices.Collect(maps.Keys(topics))
	case drivers.Delete:
		err = admin.DeleteTopic(c.Topic)
	case drivers.Committed:
		return committed(admin, c)
	default:
		err = fmt.Errorf("unknown operation %q", c.Op)
	}
	return result, err
}

func describe(admin sarama.ClusterAdmin, c drivers.Command) (result drivers.Result, err error) {
	topics, err := admin.ListTopics()
	if err != nil {
		return result, err
	}
	topic := topics[c.Topic]
	result.Partitions = topic.NumPartitions
	if value := topic.ConfigEntries[retention]; value != nil {
		result.RetentionMs = *value
	}
	return result, nil
}

func committed(admin sarama.ClusterAdmin, c drivers.Command) (result drivers.Result, err error) {
	response, err := admin.ListConsumerGroupOffsets(c.Group, nil)
	if err != nil {
		return result, err
	}
	for partition := range c.Partitions {
		block := response.GetBlock(c.Topic, partition)
		if block == nil {
			return result, fmt.Errorf("partition %d has no committed offset", partition)
		}
		result.Offsets = append(result.Offsets, block.Offset)
	}
	return result, nil
}
