package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
)

// This file contains the Kafka clients of the well-behaved tenant, and the hostile clients' side of
// the Kafka protocol.

// kafkaTLS is like hostileTLS for the Kafka listener.
var kafkaTLS = &tls.Config{InsecureSkipVerify: true, CurvePreferences: []tls.CurveID{tls.X25519}}

// kafkaGroups is a number of groups that very probably covers all shards of the coordinator.
const kafkaGroups = 32

func (t tenant) kafkaUser() string { return t.name + "/" + namespace }

func (w *workload) dialKafka(options ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(append(options,
		kgo.SeedBrokers(w.broker.process.Kafka),
		kgo.DialTLSConfig(kafkaTLS),
		kgo.SASL(plain.Auth{User: w.tenant.kafkaUser(), Pass: w.tenant.key}.AsMechanism()))...)
}

// kafkaFailures records the failed reads and writes that franz-go would hide by retrying.
type kafkaFailures struct{ workload *workload }

func (f kafkaFailures) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, result kgo.BrokerE2E) {
	if err := result.Err(); err != nil && !errors.Is(err, context.Canceled) {
		f.workload.record(timedRequest{kind: "Kafka " + kmsg.NameForKey(key)}, err)
	}
}

// addKafkaActivities adds a producer, a consumer in a group, commits for many groups, and new clients.
func (w *workload) addKafkaActivities() {
	const topic = "kafka-orders"
	w.broker.createStream(w.tenant, topic, 4, true)
	newClient := func(options ...kgo.Opt) *kgo.Client {
		c, err := w.dialKafka(append(options, kgo.WithHooks(kafkaFailures{w}))...)
		w.broker.Must(err)
		w.broker.Cleanup(c.Close)
		return c
	}
	producer := newClient(kgo.ProducerLinger(0))
	consumer := newClient(kgo.ConsumerGroup("billing"), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
	w.add("Kafka record and commit", frequently, func(ctx context.Context, iteration int) error {
		sent := &kgo.Record{
			Topic: topic, Key: scenario.NumberedRecord(iteration, 8), Value: scenario.NumberedRecord(iteration, 4*kiB),
		}
		if err := producer.ProduceSync(ctx, sent).FirstErr(); err != nil {
			return err
		}
		for hasArrived := false; !hasArrived; {
			fetches := consumer.PollFetches(ctx)
			if err := fetches.Err(); err != nil {
				return fmt.Errorf("consume offset %d of partition %d: %w", sent.Offset, sent.Partition, err)
			}
			fetches.EachRecord(func(r *kgo.Record) {
				hasArrived = hasArrived || r.Partition == sent.Partition && r.Offset == sent.Offset
			})
		}
		return consumer.CommitUncommittedOffsets(ctx)
	})
	w.add("Kafka commit of another group", 2*frequently, func(ctx context.Context, iteration int) error {
		response, err := newCommit(fmt.Sprint("report-", iteration%kafkaGroups), topic, 1, "").RequestWith(ctx, producer)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode)
	})
	w.add("Kafka new client", occasionally, func(ctx context.Context, _ int) error {
		c, err := w.dialKafka()
		if err != nil {
			return err
		}
		defer c.Close()
		return c.Ping(ctx)
	})
}

// newCommit returns a commit of a client that is not a member, for the first partitions of a topic.
func newCommit(group, topic string, partitions int, metadata string) *kmsg.OffsetCommitRequest {
	committed := kmsg.OffsetCommitRequestTopic{Topic: topic}
	for i := range int32(partitions) {
		committed.Partitions = append(committed.Partitions,
			kmsg.OffsetCommitRequestTopicPartition{Partition: i, Metadata: &metadata})
	}
	return &kmsg.OffsetCommitRequest{
		Version: 8, Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{committed},
	}
}

// A kafkaConn is a hostile connection to the Kafka listener.
type kafkaConn struct{ net.Conn }

// dialKafka completes a TLS handshake. The connection is closed when ctx is cancelled.
func (a *attacker) dialKafka(ctx context.Context) (kafkaConn, error) {
	conn, err := a.dialAt(ctx, client.TCP, a.broker.process.Kafka, kafkaTLS)
	return kafkaConn{conn.tls}, err
}

// connectKafka is like dialKafka, and authenticates with the tenant's key.
func (a *attacker) connectKafka(ctx context.Context) (kafkaConn, error) {
	c, err := a.dialKafka(ctx)
	if err == nil {
		_, err = c.do(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "PLAIN"})
	}
	if err != nil {
		return c, err
	}
	credentials := "\x00" + a.tenant.kafkaUser() + "\x00" + a.tenant.key
	request := &kmsg.SASLAuthenticateRequest{Version: 1, SASLAuthBytes: []byte(credentials)}
	return c, send(c, request, func(r *kmsg.SASLAuthenticateResponse) int16 { return r.ErrorCode })
}

// repeatKafka is like repeatRequests for Kafka connections. It counts each successful step under name.
func (a *attacker) repeatKafka(n int, name string, step func(c kafkaConn, worker int) error) {
	a.repeat(n, func(ctx context.Context, worker int) error {
		c, err := a.connectKafka(ctx)
		for err == nil && ctx.Err() == nil {
			err = step(c, worker)
			switch {
			case err == nil:
				a.count(name, 1)
				a.pause(time.Duration(n) * time.Millisecond / 4)
			case classify(err) == countRejected:
				a.countError(err)
				a.pause(max(50*time.Millisecond, time.Duration(n)*time.Millisecond))
				err = nil
			}
		}
		return err
	})
}

// prepareKafka runs a setup step on a Kafka connection. An error ends the scenario.
func (a *attacker) prepareKafka(step func(c kafkaConn) error) {
	ctx, cancel := context.WithTimeout(a.ctx, setupTimeout)
	defer cancel()
	c, err := a.connectKafka(ctx)
	a.broker.Must(err)
	a.broker.Must(step(c))
}

// errKafkaLimit is wrapped by the errors with which the Kafka listener enforces a limit.
var errKafkaLimit = errors.New("limit reached")

// kafkaError converts an error code to an error for classify.
func kafkaError(code int16) error {
	switch err := kerr.ErrorForCode(code); {
	case err == nil:
		return nil
	case err == kerr.UnknownTopicOrPartition, err == kerr.CorruptMessage:
	case kerr.IsRetriable(err), err == kerr.GroupMaxSizeReached, err == kerr.InvalidCommitOffsetSize,
		err == kerr.PolicyViolation:
		return fmt.Errorf("%w: %v", errKafkaLimit, err)
	}
	return fmt.Errorf("%w: %v", errUnexpectedResponse, kerr.ErrorForCode(code))
}

func encodeKafka(request kmsg.Request) []byte {
	return kmsg.NewRequestFormatter().AppendRequest(nil, request, 1)
}

// exchange sends a request and copies its response, without the size, to w. It has no timeout,
// because the requests of an attack queue behind each other.
func (c kafkaConn) exchange(frame []byte, w io.Writer) error {
	if _, err := c.Write(frame); err != nil {
		return err
	}
	var size [4]byte
	if _, err := io.ReadFull(c, size[:]); err != nil {
		return err
	}
	_, err := io.CopyN(w, c, int64(binary.BigEndian.Uint32(size[:])))
	return err
}

// do sends a request and returns its response.
func (c kafkaConn) do(request kmsg.Request) (kmsg.Response, error) {
	var frame bytes.Buffer
	if err := c.exchange(encodeKafka(request), &frame); err != nil {
		return nil, err
	}
	frame.Next(4) // the correlation ID
	if request.IsFlexible() {
		frame.Next(1) // no tagged fields
	}
	response := request.ResponseKind()
	if err := response.ReadFrom(frame.Bytes()); err != nil {
		return nil, fmt.Errorf("%w: %v", errUnexpectedResponse, err)
	}
	return response, nil
}

// send sends a request, and returns the error for the code that the function code finds in its response.
func send[R kmsg.Response](c kafkaConn, request kmsg.Request, code func(R) int16) error {
	response, err := c.do(request)
	if err != nil {
		return err
	}
	return kafkaError(code(response.(R)))
}

// stall reads nothing, and returns when the broker has closed the connection or ctx is cancelled. It
// detects the former by writing one byte of further requests at a time.
func (c kafkaConn) stall(ctx context.Context) error {
	request := encodeKafka(&kmsg.ApiVersionsRequest{})
	for i := 0; pace.Sleep(ctx, 250*time.Millisecond); i++ {
		if _, err := c.Write([]byte{request[i%len(request)]}); err != nil {
			return err
		}
	}
	return nil
}

// newBatch returns a record batch with the given number of values of zeros. A producer ID of -1 is
// not idempotent.
func newBatch(producerID int64, records, valueBytes int, isCompressed bool) []byte {
	batch := kmsg.RecordBatch{
		Magic: 2, NumRecords: int32(records), LastOffsetDelta: int32(records - 1), ProducerID: producerID,
	}
	for i := range int32(records) {
		body := (&kmsg.Record{OffsetDelta: i, Value: make([]byte, valueBytes)}).AppendTo(nil)[1:]
		batch.Records = append(binary.AppendVarint(batch.Records, int64(len(body))), body...)
	}
	if isCompressed {
		var compressed bytes.Buffer
		w := gzip.NewWriter(&compressed)
		w.Write(batch.Records) // writes to memory cannot fail
		w.Close()
		batch.Records, batch.Attributes = compressed.Bytes(), int16(kgo.CodecGzip)
	}
	const lengthAt, checksumAt = 8, 17
	encoded := batch.AppendTo(nil)
	binary.BigEndian.PutUint32(encoded[lengthAt:], uint32(len(encoded)-lengthAt-4))
	checksum := crc32.Checksum(encoded[checksumAt+4:], crc32.MakeTable(crc32.Castagnoli))
	binary.BigEndian.PutUint32(encoded[checksumAt:], checksum)
	return encoded
}

// newProduce returns a request that sends the batches to the first partitions of the attack's stream in turn.
func (a *attacker) newProduce(partitions int, batches ...[]byte) *kmsg.ProduceRequest {
	topic := kmsg.ProduceRequestTopic{Topic: a.streamName(0)}
	for i, batch := range batches {
		topic.Partitions = append(topic.Partitions,
			kmsg.ProduceRequestTopicPartition{Partition: int32(i % partitions), Records: batch})
	}
	return &kmsg.ProduceRequest{Version: 9, Acks: -1, Topics: []kmsg.ProduceRequestTopic{topic}}
}

// produce returns the error of the first batch.
func (c kafkaConn) produce(request *kmsg.ProduceRequest) error {
	return send(c, request, func(r *kmsg.ProduceResponse) int16 { return r.Topics[0].Partitions[0].ErrorCode })
}

// commit returns the error of the first partition.
func (c kafkaConn) commit(request *kmsg.OffsetCommitRequest) error {
	return send(c, request, func(r *kmsg.OffsetCommitResponse) int16 { return r.Topics[0].Partitions[0].ErrorCode })
}

// joinAndSync adds a static member to a classic group that has no other members, and assigns payload to it.
func (c kafkaConn) joinAndSync(group string, payload []byte) error {
	response, err := c.do(&kmsg.JoinGroupRequest{
		Version: 5, Group: group, InstanceID: new("only"), SessionTimeoutMillis: 600_000, RebalanceTimeoutMillis: 600_000,
		ProtocolType: "consumer", Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: payload}},
	})
	if err != nil {
		return err
	}
	joined := response.(*kmsg.JoinGroupResponse)
	if err := kafkaError(joined.ErrorCode); err != nil {
		return err
	}
	request := &kmsg.SyncGroupRequest{
		Version: 3, Group: group, MemberID: joined.MemberID, Generation: joined.Generation,
		GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{{MemberID: joined.MemberID, MemberAssignment: payload}},
	}
	return send(c, request, func(r *kmsg.SyncGroupResponse) int16 { return r.ErrorCode })
}

// joinConsumerGroup adds a member with the consumer protocol. names or regex may be nil.
func (c kafkaConn) joinConsumerGroup(group, member string, names []string, regex *string) error {
	request := &kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: group, MemberID: member, RebalanceTimeoutMillis: 600_000,
		SubscribedTopicNames: names, SubscribedTopicRegex: regex, Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	}
	return send(c, request, func(r *kmsg.ConsumerGroupHeartbeatResponse) int16 { return r.ErrorCode })
}
