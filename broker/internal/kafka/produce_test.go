package kafka_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal/record"
)

// A batchSpec describes a record batch. Producer 0 is not idempotent.
type batchSpec struct {
	producer   int64
	epoch      int16
	sequence   int32
	attributes int16
	headers    []kmsg.Header
	timestamps []int64 // of each record, or nil for the current time; the maximum timestamp stays unset
}

const zstdAttribute, transactionalAttribute, controlAttribute = 4, 0x10, 0x20

// encode returns a batch with one record for each value.
func (s batchSpec) encode(values ...string) []byte {
	batch := kmsg.RecordBatch{
		Magic: 2, Attributes: s.attributes, LastOffsetDelta: int32(len(values) - 1), NumRecords: int32(len(values)),
		FirstTimestamp: time.Now().UnixMilli(),
		ProducerID:     s.producer, ProducerEpoch: s.epoch, FirstSequence: s.sequence,
	}
	if s.producer == 0 {
		batch.ProducerID, batch.ProducerEpoch, batch.FirstSequence = -1, -1, -1
	}
	for i, value := range values {
		r := kmsg.Record{OffsetDelta: int32(i), Value: []byte(value), Headers: s.headers}
		if s.timestamps != nil {
			r.TimestampDelta64 = s.timestamps[i] - batch.FirstTimestamp
		}
		body := r.AppendTo(nil)[1:] // without the length
		batch.Records = append(binary.AppendVarint(batch.Records, int64(len(body))), body...)
	}
	if s.attributes&7 == zstdAttribute {
		encoder, _ := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1))
		batch.Records = encoder.EncodeAll(batch.Records, nil)
	}
	b := batch.AppendTo(nil)
	binary.BigEndian.PutUint32(b[8:], uint32(len(b)-12))
	binary.BigEndian.PutUint32(b[17:], crc32.Checksum(b[21:], crc32.MakeTable(crc32.Castagnoli)))
	return b
}

// produceRequestFor returns a request in which every batch goes to partition 0 of topic.
func produceRequestFor(topic string, batches ...[]byte) *kmsg.ProduceRequest {
	request := &kmsg.ProduceRequest{Version: 12, Acks: -1, Topics: []kmsg.ProduceRequestTopic{{Topic: topic}}}
	for _, batch := range batches {
		topic := &request.Topics[0]
		topic.Partitions = append(topic.Partitions, kmsg.ProduceRequestTopicPartition{Records: batch})
	}
	return request
}

// describeProduced returns the base offset or the name of the error for each batch.
func describeProduced(response kmsg.Response) string {
	var results []string
	for _, topic := range response.(*kmsg.ProduceResponse).Topics {
		for _, p := range topic.Partitions {
			if p.ErrorCode != 0 && p.BaseOffset == -1 {
				results = append(results, kerr.TypedErrorForCode(p.ErrorCode).Message)
			} else {
				results = append(results, fmt.Sprint(p.BaseOffset))
			}
		}
	}
	return strings.Join(results, " ")
}

// expectProduced pipelines the requests, and compares their results with want.
func (c *rawConn) expectProduced(want string, requests ...*kmsg.ProduceRequest) {
	c.t.Helper()
	var results []string
	for _, request := range requests {
		c.send(request)
	}
	for _, request := range requests {
		results = append(results, describeProduced(c.receive(request)))
	}
	if got := strings.Join(results, " "); got != want {
		c.t.Fatalf("got %s, want %s", got, want)
	}
}

// expectBatches sends each batch to partition 0 of the topic "t" in a pipelined request of its own.
func (c *rawConn) expectBatches(want string, batches ...[]byte) {
	c.t.Helper()
	var requests []*kmsg.ProduceRequest
	for _, batch := range batches {
		requests = append(requests, produceRequestFor("t", batch))
	}
	c.expectProduced(want, requests...)
}

func (b *testBroker) producedStream(name string) *shard.Stream {
	var stream *shard.Stream
	waitFor(b.t, "the stream "+name, func() bool {
		stream = unstable.Catalog(b).Streams.Resolve([]byte("default"), []byte("default"), []byte(name))
		return stream != nil
	})
	return stream
}

// expectStored reads the first records of the stream "t", which has one shard, with a native client.
func (b *testBroker) expectStored(values ...string) {
	b.t.Helper()
	ctx := testContext(b.t)
	sub, err := b.dialNative().Subscribe(ctx, "t", client.FromEarliest())
	must(b.t, err)
	defer sub.Close()
	for i, want := range values {
		event, err := sub.Next(ctx)
		must(b.t, err)
		if string(event.Data) != want {
			b.t.Fatalf("record %d is %.40q, want %.40q", i, event.Data, want)
		}
	}
}

func TestProduceInEveryVersion(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	c := b.dialRaw()
	var stored []string
	for version := range int16(13) {
		value := fmt.Sprint("version ", version)
		request := produceRequestFor("t", batchSpec{}.encode(value), batchSpec{}.encode(value))
		request.Version = version
		request.Topics[0].Partitions[1].Partition = 1
		request.Topics = append(request.Topics, kmsg.ProduceRequestTopic{Topic: "empty"},
			produceRequestFor("missing", nil).Topics[0])
		want := "UNSUPPORTED_FOR_MESSAGE_FORMAT"
		if version >= 3 {
			want = strconv.Itoa(len(stored))
			stored = append(stored, value)
		}
		c.expectProduced(want+" UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_OR_PARTITION", request)
	}
	b.expectStored(stored...)
}

func TestProduceRejectsInvalidBatches(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Limits.FrameBytes = 1 << 20 })
	b.createTopic("t", 1)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "small", MaxMessageBytes: 100}))
	c := b.dialRaw()
	valid := batchSpec{}.encode("valid")
	corrupt := slices.Clone(valid)
	corrupt[len(corrupt)-2]++
	badTime := []kmsg.Header{{Key: record.DeliverAtHeader, Value: []byte("soon")}}
	bomb := batchSpec{attributes: zstdAttribute}.encode(strings.Repeat("x", 2<<20))

	c.expectBatches("CORRUPT_MESSAGE", corrupt)
	c.expectBatches("INVALID_RECORD INVALID_RECORD", nil, slices.Concat(valid, valid))
	c.expectBatches("INVALID_RECORD", batchSpec{attributes: controlAttribute}.encode("x"))
	c.expectBatches("INVALID_RECORD", batchSpec{producer: 1, epoch: -1}.encode("x"))
	c.expectBatches("INVALID_RECORD", batchSpec{headers: badTime}.encode("x"))
	c.expectBatches("MESSAGE_TOO_LARGE", bomb)
	c.expectBatches("MESSAGE_TOO_LARGE", batchSpec{}.encode(strings.Repeat("x", 1<<20)))
	c.expectBatches("MESSAGE_TOO_LARGE", batchSpec{}.encode(make([]string, 90_000)...)) // too large once decoded
	c.expectProduced("0 MESSAGE_TOO_LARGE",
		produceRequestFor("small", valid, batchSpec{}.encode(strings.Repeat("x", 50))))
	c.expectBatches("TRANSACTIONAL_ID_AUTHORIZATION_FAILED",
		batchSpec{producer: 1, attributes: transactionalAttribute}.encode("x"))

	request := produceRequestFor("t", valid)
	request.Acks = 2
	c.expectProduced("INVALID_REQUIRED_ACKS", request)
	request.Acks, request.TransactionID = 1, new("\xff")
	c.expectProduced("INVALID_REQUEST", request)
	request = produceRequestFor("t", bomb)
	request.Version = 6
	c.expectProduced("UNSUPPORTED_COMPRESSION_TYPE", request)

	// The bombs use up the expansion of their request, so the last batch must be sent again.
	want := strings.Repeat("MESSAGE_TOO_LARGE ", 256) + "NOT_ENOUGH_REPLICAS"
	c.expectProduced(want, produceRequestFor("t", append(slices.Repeat([][]byte{bomb}, 256), valid)...))
	c.expectBatches("0", valid)
	waitFor(t, "the release of the request memory", func() bool { return unstable.ReadStats(b).IngressBytes == 0 })
}

func TestProduceRejectsARecordThatPollsCannotReturn(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "t", Durable: true}))
	b.dialRaw().expectBatches("MESSAGE_TOO_LARGE", batchSpec{}.encode(strings.Repeat("x", 12<<20)))
}

func TestTruncatedProduceClosesTheConnection(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "t", InMemory: true}))
	for _, valueBytes := range []int{1, 600 << 10} { // a buffered request, and a request that is read in parts
		batch := batchSpec{}.encode(strings.Repeat("x", valueBytes))
		whole := kmsg.NewRequestFormatter().AppendRequest(nil, produceRequestFor("t", batch, batch), 1)
		for _, missingBytes := range []int{1, 3, 20, len(batch) + 8} {
			frame := whole[:len(whole)-missingBytes]
			binary.BigEndian.PutUint32(frame, uint32(len(frame)-4))
			c := b.dialRaw()
			c.Write(frame) // the broker may close the connection before the end
			c.awaitClose()
		}
	}
	waitFor(t, "the release of the request memory", func() bool { return unstable.ReadStats(b).IngressBytes == 0 })
}

func TestProduceWithoutAcks(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	c := b.dialRaw()
	request := produceRequestFor("t", batchSpec{}.encode("unacknowledged"))
	request.Acks = 0
	c.send(request)
	c.expectBatches("1", batchSpec{}.encode("acknowledged"))
	request.Topics[0].Topic = "missing"
	c.send(request)
	c.awaitClose()
}

func TestProduceChecksPermissionsBeforeExistence(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.Plaintext = false })
	b.createTopic("t", 1)
	b.createTopic("secret", 1)
	c := b.dialRawWithKey(b.createKey("writer", "stream.publish stream:default/default/t"))
	batch := batchSpec{}.encode("x")
	c.expectProduced("0 TOPIC_AUTHORIZATION_FAILED TOPIC_AUTHORIZATION_FAILED",
		produceRequestFor("t", batch), produceRequestFor("secret", batch), produceRequestFor("missing", batch))
}

func TestProduceIgnoresMessageIDs(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	publish := func(id string) client.Ack {
		ack, err := b.dialNative().Publish(testContext(t), "t", []byte("x"), client.ID(id))
		must(t, err)
		return ack
	}
	withID := func(id string) []byte {
		return batchSpec{headers: []kmsg.Header{{Key: record.IDHeader, Value: []byte(id)}}}.encode("x")
	}
	publish("native")
	b.dialRaw().expectBatches("1 2 3", withID("native"), withID("kafka"), withID("kafka"))
	b.restart()
	if native, kafka := publish("native"), publish("kafka"); native.Offset != 0 || kafka.Offset != 4 {
		t.Fatalf("the native publishes have the offsets %d and %d, want 0 and 4", native.Offset, kafka.Offset)
	}
}

func TestInitProducerID(t *testing.T) {
	t.Parallel()
	c := startBroker(t).dialRaw()
	initialize := func(transactionalID *string, id int64, epoch int16) *kmsg.InitProducerIDResponse {
		request := &kmsg.InitProducerIDRequest{
			Version: 4, TransactionalID: transactionalID, ProducerID: id, ProducerEpoch: epoch,
		}
		return c.do(request).(*kmsg.InitProducerIDResponse)
	}
	first := initialize(nil, -1, -1)
	second := initialize(nil, first.ProducerID, first.ProducerEpoch)
	if first.ProducerID < 0 || second.ProducerID < 0 || first.ProducerID == second.ProducerID ||
		second.ProducerEpoch != 0 {
		t.Errorf("got %+v and then %+v, want two IDs with epoch 0", first, second)
	}
	if code := initialize(new("id"), -1, -1).ErrorCode; code != kerr.InvalidTransactionTimeout.Code {
		t.Errorf("a transactional ID without a timeout got the code %d", code)
	}
	if code := initialize(nil, 5, -1).ErrorCode; code != kerr.InvalidRequest.Code {
		t.Errorf("an ID without an epoch got the code %d", code)
	}
}

func TestIdempotentProduceSurvivesRestart(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	first, second := batchSpec{producer: 7}.encode("a", "b"), batchSpec{producer: 7, sequence: 2}.encode("c")
	b.dialRaw().expectBatches("0 2 0", first, second, first)
	b.restart()
	c := b.dialRaw()
	c.expectBatches("0 2", first, batchSpec{producer: 7, sequence: 2}.encode("c"))
	c.expectBatches("OUT_OF_ORDER_SEQUENCE_NUMBER", batchSpec{producer: 7, sequence: 4}.encode("gap"))
	c.expectBatches("3 INVALID_PRODUCER_EPOCH", batchSpec{producer: 7, epoch: 1}.encode("d"), second)
	for i := range int32(16) {
		c.expectBatches(fmt.Sprint(4+i), batchSpec{producer: 7, epoch: 1, sequence: 1 + i}.encode("e"))
	}
	c.expectBatches("DUPLICATE_SEQUENCE_NUMBER", batchSpec{producer: 7, epoch: 1}.encode("d"))
	b.expectStored("a", "b", "c", "d", "e")
}

// The shard must never store the second batch of a producer before its first batch.
func TestUnknownProducerWaitsForItsOldestBatch(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testUnknownProducerWaitsForItsOldestBatch)
}

func testUnknownProducerWaitsForItsOldestBatch(t *testing.T) {
	b := startBroker(t)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "t", Durable: true, MaxMessageBytes: 200}))
	c := b.dialRaw()
	batch := func(producer int64, sequence int32) []byte {
		return batchSpec{producer: producer, sequence: sequence}.encode(fmt.Sprintf("%d/%d", producer, sequence))
	}
	const retry, outOfOrder = "NOT_ENOUGH_REPLICAS", "OUT_OF_ORDER_SEQUENCE_NUMBER"
	c.expectBatches(retry+" 0", batch(1, 1), batch(1, 0))

	// The first batch is still in flight to another broker.
	c.expectBatches(retry+" "+retry, batch(2, 1), batch(2, 2))
	c.expectBatches("1 2 3", batch(2, 0), batch(2, 1), batch(2, 2))

	// The first batch is rejected each time, before or after its producer is known.
	large := batchSpec{producer: 3}.encode(strings.Repeat("x", 200))
	invalid := batchSpec{producer: 3, headers: []kmsg.Header{{Key: record.DeliverAtHeader}}}.encode("x")
	for range 2 {
		c.expectBatches("MESSAGE_TOO_LARGE "+retry, large, batch(3, 1))
	}
	for range 2 {
		c.expectProduced("INVALID_RECORD "+outOfOrder, produceRequestFor("t", invalid, batch(3, 1)))
	}

	// A forgotten producer resumes with its oldest batch, which need not be the first to arrive.
	c.expectBatches(retry, batch(4, 8))
	c.expectBatches("4 5", batch(4, 7), batch(4, 8))
	b.expectStored("1/0", "2/0", "2/1", "2/2", "4/7", "4/8")
}

// librdkafka would stop with a fatal error after OUT_OF_ORDER_SEQUENCE_NUMBER.
func TestProducerResumesInARecreatedTopic(t *testing.T) {
	t.Parallel()
	a := topicAdmin{rawConn: startBroker(t).dialRaw()}
	a.want("create", a.create("t", 1).ErrorCode, nil)
	a.expectBatches("0", batchSpec{producer: 7}.encode("a"))
	a.want("delete", a.delete("t"), nil)
	a.want("recreate", a.create("t", 1).ErrorCode, nil)
	next := batchSpec{producer: 7, sequence: 1}.encode("b")
	a.expectBatches("NOT_ENOUGH_REPLICAS", next)
	a.expectBatches("0", next)
}

// evictProducers makes partition 0 of the topic "t" forget its producers. It appends 4,096 records.
func (b *testBroker) evictProducers() {
	var batches [][]byte
	for i := range int64(4096) {
		batches = append(batches, batchSpec{producer: 1 + i}.encode("other"))
	}
	b.dialRaw().do(produceRequestFor("t", batches...))
}

func TestEvictedProducerResumes(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	producer := b.newClient(kgo.StopProducerOnDataLossDetected())
	must(t, producer.ProduceSync(testContext(t), &kgo.Record{Topic: "t"}).FirstErr())
	b.evictProducers()
	r, err := producer.ProduceSync(testContext(t), &kgo.Record{Topic: "t"}).First()
	if err != nil || r.Offset != 4097 || r.ProducerEpoch != 0 {
		t.Fatalf("got offset %d in epoch %d and the error %v, want 4097 in epoch 0", r.Offset, r.ProducerEpoch, err)
	}
}

func TestProduceIsThrottledAtItsRateQuota(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testProduceIsThrottledAtItsRateQuota)
}

func testProduceIsThrottledAtItsRateQuota(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) {
		c.Quotas = felixbroker.QuotaConfig{Default: felixbroker.Quota{MsgsPerSec: 1}, Burst: time.Millisecond}
	})
	b.createTopic("t", 1)
	c := b.dialRaw()
	request := produceRequestFor("t", batchSpec{}.encode(make([]string, 600)...))
	response := c.do(request).(*kmsg.ProduceResponse)
	const wantMillis = 600_000 - 1 // the burst covers one millisecond
	if got := describeProduced(response); got != "0" || response.ThrottleMillis != wantMillis {
		t.Fatalf("got %+v, want offset 0 and a throttle time of 10 minutes", response)
	}
	b.dialRaw().send(request) // a new connection must wait too
	waitFor(t, "a paused connection", func() bool {
		tenants := unstable.ReadStats(b).Tenants
		return len(tenants) > 0 && tenants[0].QuotaWaits > 0
	})
}

func TestLargeProduceStopsAtItsRateQuota(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Quotas.Default.BytesPerSec = 1 << 20 })
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "t", InMemory: true}))
	bomb := batchSpec{attributes: zstdAttribute}.encode(strings.Repeat("x", 8<<20))
	b.dialRaw().expectProduced("0 NOT_ENOUGH_REPLICAS NOT_ENOUGH_REPLICAS NOT_ENOUGH_REPLICAS",
		produceRequestFor("t", bomb, bomb, bomb, bomb))
}

// Each batch fills the share of its connection before it is converted, and the batches together exceed the
// budget of the broker.
func TestProduceMakesProgressWithLittleMemory(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) {
		c.Limits.FrameBytes, c.Limits.ConnectionBytes, c.Limits.IngressBytes = 512<<10, 512<<10, 1<<20
	})
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "t", InMemory: true}))
	value := strings.Repeat("x", 400<<10)
	plain, compressed := batchSpec{}.encode(value), batchSpec{attributes: zstdAttribute}.encode(value)
	requests := []*kmsg.ProduceRequest{
		produceRequestFor("t", plain, compressed, plain), produceRequestFor("t", plain, plain, compressed, plain),
	}
	var clients sync.WaitGroup
	for range 6 {
		c := b.dialRaw()
		clients.Go(func() {
			for _, request := range requests {
				if got := describeProduced(c.do(request)); strings.Trim(got, "0123456789 ") != "" {
					t.Errorf("got %s, want only offsets", got)
				}
			}
		})
	}
	clients.Wait()
	waitFor(t, "the release of the request memory", func() bool { return unstable.ReadStats(b).IngressBytes == 0 })
}

func TestClientProducesWithEveryCodec(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	var stored []string
	for i, codec := range []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(),
		kgo.Lz4Compression(), kgo.ZstdCompression(),
	} {
		var records []*kgo.Record
		for j := range 100 {
			value := bytes.Repeat(fmt.Appendf(nil, "%d/%d ", i, j), 50)
			records = append(records, &kgo.Record{Topic: "t", Key: []byte("key"), Value: value})
			stored = append(stored, string(value))
		}
		must(t, b.newClient(kgo.ProducerBatchCompression(codec)).ProduceSync(testContext(t), records...).FirstErr())
	}
	b.expectStored(stored...)
}

// produceNumbersDuring produces consecutive numbers to the topic "t" while disturb runs, and returns them. It
// fails the test unless each number is acknowledged at the offset that equals it.
func (b *testBroker) produceNumbersDuring(firstOffset int64, disturb func()) (values []string) {
	t, ctx := b.t, testContext(b.t)
	producer := b.newClient(kgo.MaxBufferedRecords(64), kgo.ProducerLinger(0), kgo.StopProducerOnDataLossDetected())
	produce := func() {
		want := firstOffset + int64(len(values))
		values = append(values, fmt.Sprint(want))
		producer.Produce(ctx, &kgo.Record{Topic: "t", Value: fmt.Append(nil, want)}, func(r *kgo.Record, err error) {
			if err != nil || r.Offset != want {
				t.Errorf("record %d: offset %d, error %v", want, r.Offset, err)
			}
		})
	}
	produce()
	must(t, producer.Flush(ctx))
	stop := make(chan struct{})
	var producing sync.WaitGroup
	producing.Go(func() {
		for !t.Failed() {
			select {
			case <-stop:
				return
			default:
				produce()
			}
		}
	})
	defer func() {
		close(stop)
		producing.Wait()
		produce()
		must(t, producer.Flush(ctx))
	}()
	disturb()
	return
}

func TestIdempotentProduceSurvivesMoves(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	stream, c := b.producedStream("t"), b.dialRaw()
	first := batchSpec{producer: 7}.encode("first")
	c.expectBatches("0", first)
	values := b.produceNumbersDuring(1, func() {
		for range 2 {
			request := catalog.MoveRequest{Stream: stream, ToLane: 1 - stream.Shards()[0].LaneID()}
			must(t, movetest.Complete(testContext(t), unstable.Catalog(b), request))
		}
	})
	c.expectBatches("0", first)
	b.expectStored(append([]string{"first"}, values...)...)
}

func TestIdempotentProduceSurvivesFailover(t *testing.T) {
	t.Parallel()
	brokers := startCluster(t)
	brokers[0].createTopic("t", 1)
	awaitLeader := func() (leader *testBroker) {
		waitFor(t, "a leader", func() bool {
			i := slices.IndexFunc(brokers, func(b *testBroker) bool {
				return b.producedStream("t").Shards()[0].ServedLocally()
			})
			if i >= 0 {
				leader = brokers[i]
				brokers = slices.Delete(brokers, i, i+1)
			}
			return i >= 0
		})
		return leader
	}
	leader := awaitLeader()
	first := batchSpec{producer: 7}.encode("first")
	brokers[0].producedStream("t")
	// This follower may have led the lane a moment ago, and would then forward an idempotent batch.
	brokers[0].dialRaw().expectBatches("NOT_LEADER_FOR_PARTITION", batchSpec{}.encode("misdirected"))
	leader.dialRaw().expectBatches("0", first)
	values := brokers[0].produceNumbersDuring(1, func() {
		must(t, leader.Close())
		leader = awaitLeader()
	})
	leader.dialRaw().expectBatches("0", first)
	leader.expectStored(append([]string{"first"}, values...)...)
}

func TestProduceWithoutQuorumTimesOut(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testProduceWithoutQuorumTimesOut)
}

func testProduceWithoutQuorumTimesOut(t *testing.T) {
	const ackWait = 50 * time.Millisecond // shorter than the time after which a leader steps down
	brokers := startCluster(t, func(c *felixbroker.Config) { c.Limits.AckWait = ackWait })
	brokers[0].createTopic("t", 1)
	isLeader := func(b *testBroker) bool { return b.producedStream("t").Shards()[0].ServedLocally() }
	waitFor(t, "a leader", func() bool { return slices.ContainsFunc(brokers, isLeader) })
	leader := brokers[slices.IndexFunc(brokers, isLeader)]
	c := leader.dialRaw()
	c.expectBatches("0", batchSpec{producer: 7}.encode("first"))
	for _, b := range brokers {
		if b != leader {
			must(t, b.Close())
		}
	}
	start := time.Now()
	c.expectBatches("REQUEST_TIMED_OUT", batchSpec{producer: 8}.encode("second"))
	memnet.CheckElapsed(t, "the timeout", start, ackWait)
}
