package kafka

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// A testBatch is a record batch whose fields a scenario can falsify before it is encoded.
type testBatch struct {
	kmsg.RecordBatch
	records []kmsg.Record
	codec   kgo.CompressionCodec
}

// batch returns a valid batch with one record per value. The timestamps are consecutive and begin at startMillis.
func (s *session) batch(values ...string) *testBatch {
	count := int32(len(values))
	b := &testBatch{RecordBatch: kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, LastOffsetDelta: count - 1, NumRecords: count,
		ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1,
	}}
	for i, value := range values {
		record := kmsg.Record{OffsetDelta: int32(i), TimestampDelta64: int64(i), Value: []byte(value)}
		b.records = append(b.records, record)
	}
	return b.at(s.startMillis)
}

// at sets the first timestamp.
func (b *testBatch) at(millis int64) *testBatch {
	b.FirstTimestamp, b.MaxTimestamp = millis, millis+int64(b.LastOffsetDelta)
	return b
}

func (b *testBatch) from(producerID int64, epoch int16, sequence int32) *testBatch {
	b.ProducerID, b.ProducerEpoch, b.FirstSequence = producerID, epoch, sequence
	return b
}

func (b *testBatch) encode() []byte {
	const lengthEnd, checksumAt, checksumEnd = 12, 17, 21
	batch := b.RecordBatch
	for _, record := range b.records {
		body := record.AppendTo(nil)[1:] // without the length, which is 0
		batch.Records = append(binary.AppendVarint(batch.Records, int64(len(body))), body...)
	}
	if compressor, _ := kgo.DefaultCompressor(b.codec); compressor != nil { // kgo's own codecs are valid
		compressed, codec := compressor.Compress(new(bytes.Buffer), batch.Records)
		batch.Records = compressed
		batch.Attributes |= int16(codec)
	}
	encoded := batch.AppendTo(nil)
	binary.BigEndian.PutUint32(encoded[lengthEnd-4:], uint32(len(encoded)-lengthEnd))
	checksum := crc32.Checksum(encoded[checksumEnd:], crc32.MakeTable(crc32.Castagnoli))
	binary.BigEndian.PutUint32(encoded[checksumAt:], checksum)
	return encoded
}

// oldMessage returns a valid message in the format of Kafka 0.10.
func (s *session) oldMessage() []byte {
	encoded := (&kmsg.MessageV1{Magic: 1, Timestamp: s.startMillis, Value: make([]byte, 100)}).AppendTo(nil)
	binary.BigEndian.PutUint32(encoded[8:], uint32(len(encoded)-12))
	binary.BigEndian.PutUint32(encoded[12:], crc32.ChecksumIEEE(encoded[16:]))
	return encoded
}

// produce returns a request of version 3 or later.
func (s *session) produce(topic string, partition int32, batch []byte) *kmsg.ProduceRequest {
	return atLeast(3, versioned(s, &kmsg.ProduceRequest{
		Acks: -1, TimeoutMillis: requestTimeoutMillis,
		Topics: []kmsg.ProduceRequestTopic{{
			Topic:      s.name(topic),
			Partitions: []kmsg.ProduceRequestTopicPartition{{Partition: partition, Records: batch}},
		}},
	}))
}

// fetch returns a request that does not wait.
func (s *session) fetch(topic string, partition int32, offset int64) *kmsg.FetchRequest {
	p := kmsg.NewFetchRequestTopicPartition()
	p.Partition, p.FetchOffset, p.PartitionMaxBytes = partition, offset, 4<<20
	r := versioned(s, kmsg.NewPtrFetchRequest())
	r.Topics = []kmsg.FetchRequestTopic{{Topic: s.name(topic), Partitions: []kmsg.FetchRequestTopicPartition{p}}}
	if r.Version >= 13 {
		r.Topics[0].Topic = ""
		r.Topics[0].TopicID = cmp.Or(s.topicIDs[topic], [16]byte{0: 1}) // no topic has the second ID
	}
	return r
}

// addFetchedRecords adds the records that a consumer would deliver to a normalized response. Unlike the batches,
// they do not depend on boundaries and compression.
func (s *session) addFetchedRecords(fields object, request *kmsg.FetchRequest, response *kmsg.FetchResponse) {
	offsets := map[string]int64{}
	for _, topic := range request.Topics {
		for _, p := range topic.Partitions {
			offsets[fmt.Sprint(topic.Topic, "/", p.Partition)] = p.FetchOffset
		}
	}
	records := object{}
	for _, topic := range response.Topics {
		for _, p := range topic.Partitions {
			name := fmt.Sprint(topic.Topic, "/", p.Partition)
			options := kgo.ProcessFetchPartitionOpts{Offset: offsets[name], Topic: topic.Topic, Partition: p.Partition}
			fetched, _ := kgo.ProcessFetchPartition(options, &p, kgo.DefaultDecompressor(), nil)
			if p.ErrorCode == 0 {
				s.check(fetched.Err)
			}
			for _, r := range fetched.Records {
				records[fmt.Sprintf("[%s@%d]", s.normalizeText(name), r.Offset)] = s.formatRecord(r)
			}
		}
	}
	fields[".Records"] = records
}

func (s *session) formatRecord(r *kgo.Record) string {
	text := fmt.Sprintf("key %s, value %s, time %+d of type %d", quoteBytes(r.Key), quoteBytes(r.Value),
		r.Timestamp.UnixMilli()-s.startMillis, r.Attrs.TimestampType())
	for _, header := range r.Headers {
		text += fmt.Sprintf(", header %q=%s", header.Key, quoteBytes(header.Value))
	}
	return text
}

func quoteBytes(b []byte) string {
	if b == nil {
		return "null"
	}
	return fmt.Sprintf("%q", b)
}

// The special timestamps of ListOffsets.
const (
	latestOffset         = -1
	earliestOffset       = -2
	lastSpecialTimestamp = -7 // the first value that Kafka does not define
)

func (s *session) listOffsets(topic string, partition int32, timestamp int64) *kmsg.ListOffsetsRequest {
	p := kmsg.NewListOffsetsRequestTopicPartition()
	p.Partition, p.Timestamp = partition, timestamp
	r := versioned(s, kmsg.NewPtrListOffsetsRequest())
	r.Topics = []kmsg.ListOffsetsRequestTopic{
		{Topic: s.name(topic), Partitions: []kmsg.ListOffsetsRequestTopicPartition{p}},
	}
	return r
}

func (s *session) deleteRecords(topic string, partition int32, offset int64) *kmsg.DeleteRecordsRequest {
	return versioned(s, &kmsg.DeleteRecordsRequest{
		TimeoutMillis: requestTimeoutMillis,
		Topics: []kmsg.DeleteRecordsRequestTopic{{
			Topic:      s.name(topic),
			Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Partition: partition, Offset: offset}},
		}},
	})
}

var codecs = []kgo.CompressionCodec{
	kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
}

func produceScenario(s *session) {
	type request = kmsg.ProduceRequest
	s.prepareTopic("t", 2, "max.message.bytes=100000")
	valid := s.batch("a", "b").encode()
	if s.version < 3 {
		s.step("old version", versioned(s, s.produce("t", 0, s.oldMessage())))
		return
	}
	for _, codec := range codecs {
		b := s.batch("plain", "", "null", "headers")
		b.codec = codec
		b.records[0].Key, b.records[1].Key, b.records[2].Value = []byte("key"), []byte{}, nil
		b.records[1].TimestampDelta64 = -5000
		b.records[3].Headers = []kmsg.Header{
			{Key: "a", Value: []byte("1")}, {Key: "a", Value: []byte{}}, {Key: "null"}, {Value: []byte{0xff}},
		}
		s.step("codec", s.produce("t", 0, b.encode()))
	}
	s.step("no timestamp", s.produce("t", 0, s.batch("a").at(-1).encode()))
	s.step("timestamp 0", s.produce("t", 0, s.batch("a").at(0).encode()))
	for _, acks := range []int16{1, 2, -2} {
		s.step(fmt.Sprint("acks ", acks), with(s.produce("t", 0, valid), func(r *request) { r.Acks = acks }))
	}
	s.post(with(s.produce("t", 0, valid), func(r *request) { r.Acks = 0 }))
	s.step("after acks 0", s.produce("t", 0, valid))
	s.post(with(s.produce("unknown", 0, valid), func(r *request) { r.Acks = 0 }))
	s.step("after a failure with acks 0", s.listOffsets("t", 0, latestOffset))
	s.step("unknown topic", s.produce("unknown", 0, valid))
	s.step("invalid name", s.produce("a b", 0, valid))
	s.step("unknown partition", s.produce("t", 2, valid))
	s.step("negative partition", s.produce("t", -1, valid))
	s.step("no topics", with(s.produce("t", 0, valid), func(r *request) { r.Topics = nil }))
	s.step("partial failure", with(s.produce("t", 1, valid), func(r *request) {
		r.Topics = append(r.Topics, s.produce("unknown", 0, valid).Topics...)
		r.Topics[0].Partitions = append(r.Topics[0].Partitions, kmsg.ProduceRequestTopicPartition{Records: valid})
	}))
	s.step("too large", s.produce("t", 0, s.batch(strings.Repeat("x", 100_000)).encode()))
	s.step("small after compression", s.produce("t", 0, with(s.batch(strings.Repeat("x", 100_000)), func(b *testBatch) {
		b.codec = kgo.GzipCompression()
	}).encode()))
	s.step("fetch", atLeast(10, s.fetch("t", 0, 0)))
	if s.version == 3 || s.version == 12 {
		produceUnusualBatches(s)
	}
}

// produceUnusualBatches sends each batch to a partition of its own, so that a difference affects no later step.
func produceUnusualBatches(s *session) {
	s.prepareTopic("u", 48)
	partition := int32(0)
	send := func(step string, batch []byte) {
		s.step(step, s.produce("u", partition, batch))
		s.step(step, s.fetch("u", partition, 0))
		partition++
	}
	sendChanged := func(step string, change func(*testBatch)) { send(step, with(s.batch("a", "b"), change).encode()) }
	sendWithAndWithoutCodec := func(step string, change func(*testBatch)) {
		sendChanged(step, change)
		sendChanged(step+", compressed", func(b *testBatch) {
			b.codec = kgo.GzipCompression()
			change(b)
		})
	}
	valid := s.batch("a", "b").encode()
	// Null records are left out, because Kafka never responds to them.
	send("empty records", []byte{})
	send("truncated header", valid[:30])
	send("truncated batch", valid[:len(valid)-1])
	send("bad checksum", append(slices.Clone(valid[:len(valid)-1]), 1))
	send("two batches", slices.Concat(valid, valid))
	send("bytes after the batch", slices.Concat(valid, []byte{1, 2, 3}))
	send("old magic", s.oldMessage())
	send("no records", s.batch().encode())
	sendChanged("future magic", func(b *testBatch) { b.Magic = 3 })
	sendChanged("base offset", func(b *testBatch) { b.FirstOffset = 7 })
	sendChanged("leader epoch", func(b *testBatch) { b.PartitionLeaderEpoch = 7 })
	sendChanged("wrong last offset delta", func(b *testBatch) { b.LastOffsetDelta = 5 })
	sendChanged("last offset delta 0", func(b *testBatch) { b.LastOffsetDelta = 0 })
	sendChanged("wrong max timestamp", func(b *testBatch) { b.MaxTimestamp = -1 })
	sendChanged("unknown codec", func(b *testBatch) { b.Attributes = 5 })
	sendChanged("invalid gzip", func(b *testBatch) { b.Attributes = 1 })
	sendChanged("control batch", func(b *testBatch) { b.Attributes = 0x20 })
	sendChanged("transactional batch", func(b *testBatch) { b.from(1, 0, 0).Attributes = 0x10 })
	sendWithAndWithoutCodec("missing record", func(b *testBatch) { b.records = b.records[:1] })
	sendWithAndWithoutCodec("extra record", func(b *testBatch) { b.NumRecords, b.LastOffsetDelta = 1, 0 })
	sendWithAndWithoutCodec("equal offset deltas", func(b *testBatch) { b.records[1].OffsetDelta = 0 })
	sendWithAndWithoutCodec("gap in offset deltas", func(b *testBatch) { b.records[1].OffsetDelta = 5 })
	sendWithAndWithoutCodec("LogAppendTime", func(b *testBatch) { b.Attributes = 0x08 })
	sendChanged("record attributes", func(b *testBatch) { b.records[0].Attributes = 1 })
	sendChanged("near future", func(b *testBatch) { b.at(s.startMillis + 30*time.Minute.Milliseconds()) })
	sendChanged("far future", func(b *testBatch) { b.at(s.startMillis + 24*time.Hour.Milliseconds()) })
	sendChanged("negative timestamp", func(b *testBatch) { b.at(-1000) })
	sendChanged("large key", func(b *testBatch) { b.records[0].Key = make([]byte, 32<<10+1) })
	sendChanged("many headers", func(b *testBatch) { b.records[0].Headers = make([]kmsg.Header, 65) })
	sendChanged("binary header name", func(b *testBatch) { b.records[0].Headers = []kmsg.Header{{Key: "\xff"}} })
	s.step("repeated partition", with(s.produce("u", partition, valid), func(r *kmsg.ProduceRequest) {
		twice(&r.Topics[0].Partitions)
	}))
	s.prepareTopic("compacted", 1, "cleanup.policy=compact")
	s.step("compacted topic without a key", s.produce("compacted", 0, valid))
}

func idempotenceScenario(s *session) {
	s.prepareTopic("t", 5)
	type initRequest = kmsg.InitProducerIDRequest
	newInit := func() *initRequest { return versioned(s, kmsg.NewPtrInitProducerIDRequest()) }
	s.await("producer IDs", func() bool { return s.send(newInit()).(*kmsg.InitProducerIDResponse).ErrorCode == 0 })
	id := s.step("init", newInit()).(*kmsg.InitProducerIDResponse).ProducerID
	s.step("next epoch", with(newInit(), func(r *initRequest) { r.ProducerID, r.ProducerEpoch = id, 0 }))
	s.step("ID without an epoch", with(newInit(), func(r *initRequest) { r.ProducerID = id }))
	s.step("empty transactional ID", with(newInit(), func(r *initRequest) { r.TransactionalID = new("") }))

	produce := func(step string, partition int32, epoch int16, sequence int32, values ...string) {
		request := s.produce("t", partition, s.batch(values...).from(id, epoch, sequence).encode())
		s.step(step, request)
	}
	produce("first batch", 0, 0, 0, "a", "b")
	produce("duplicate", 0, 0, 0, "a", "b")
	produce("next batch", 0, 0, 2, "c")
	produce("earlier duplicate", 0, 0, 0, "a", "b")
	produce("gap", 0, 0, 4, "e")
	produce("overlap", 0, 0, 2, "c", "d")
	produce("after a gap", 0, 0, 3, "d")
	produce("new epoch with a gap", 0, 1, 4, "e")
	produce("new epoch", 0, 1, 0, "e")
	produce("old epoch", 0, 0, 4, "f")
	produce("duplicate of an old epoch", 0, 0, 3, "d")
	produce("skipped epoch", 0, 5, 0, "f")
	produce("negative sequence", 0, 5, -1, "g")
	produce("negative epoch", 4, -1, 0, "g")
	s.step("fetch", s.fetch("t", 0, 0))

	for sequence := range int32(20) {
		produce("many batches", 1, 0, sequence, "x")
	}
	produce("fifth last batch", 1, 0, 15, "x")
	produce("sixth last batch", 1, 0, 14, "x")
	produce("twentieth last batch", 1, 0, 0, "x")
	s.step("delete all records", s.deleteRecords("t", 1, -1))
	produce("after the deletion of records", 1, 0, 20, "x")

	s.send(s.produce("t", 3, s.batch("a").encode()))
	produce("unknown producer", 3, 0, math.MaxInt32-1, "b")
	produce("retry of an unknown producer", 3, 0, math.MaxInt32-1, "b")
	produce("sequence wraps", 3, 0, math.MaxInt32, "c", "d")
	produce("after the wrap", 3, 0, 1, "e")
	s.step("fetch after the wrap", s.fetch("t", 3, 0))

	s.change("delete the topic", s.deleteTopics("t"))
	s.prepareTopic("t", 1)
	produce("unknown producer after recreation", 0, 5, 1, "a")
	produce("retry after recreation", 0, 5, 1, "a")
	s.step("fetch after recreation", s.fetch("t", 0, 0))
}

func fetchScenario(s *session) {
	if s.version < s.offered[kmsg.Fetch].MinVersion {
		return
	}
	type request = kmsg.FetchRequest
	s.prepareTopic("t", 3)
	large := strings.Repeat("x", 1000)
	s.send(s.produce("t", 0, s.batch("a", "b", "c").encode()))
	s.send(s.produce("t", 0, s.batch("d", "e").encode()))
	for range 3 {
		s.send(s.produce("t", 1, s.batch(large).encode()))
	}
	for offset := int64(-1); offset <= 6; offset++ {
		s.step(fmt.Sprint("offset ", offset), s.fetch("t", 0, offset))
	}
	s.step("empty partition", s.fetch("t", 2, 0))
	s.step("unknown partition", s.fetch("t", 3, 0))
	s.step("negative partition", s.fetch("t", -1, 0))
	s.step("unknown topic", s.fetch("unknown", 0, 0))
	s.step("invalid name", s.fetch("a b", 0, 0))
	s.step("no topics", with(s.fetch("t", 0, 0), func(r *request) { r.Topics = nil }))
	s.step("read committed", with(s.fetch("t", 0, 0), func(r *request) { r.IsolationLevel = 1 }))
	s.step("repeated partition", with(s.fetch("t", 0, 0), func(r *request) { twice(&r.Topics[0].Partitions) }))
	for _, limit := range []int32{0, 1, 1500, 2500} {
		s.step(fmt.Sprint("partition limit ", limit), with(s.fetch("t", 1, 0), func(r *request) {
			r.Topics[0].Partitions[0].PartitionMaxBytes = limit
		}))
		s.step(fmt.Sprint("response limit ", limit), with(s.fetch("t", 2, 0), func(r *request) {
			r.MaxBytes = limit
			r.Topics[0].Partitions = append(r.Topics[0].Partitions, s.fetch("t", 1, 0).Topics[0].Partitions...)
		}))
	}
	s.step("limit after the first partition", with(s.fetch("t", 0, 0), func(r *request) {
		r.MaxBytes = 500
		r.Topics[0].Partitions = append(r.Topics[0].Partitions, s.fetch("t", 1, 0).Topics[0].Partitions...)
	}))
	s.step("limit within a batch", with(s.fetch("t", 0, 0), func(r *request) { r.MaxBytes = 1 }))
	for _, epoch := range []int32{0, 5} {
		s.step(fmt.Sprint("leader epoch ", epoch), with(s.fetch("t", 2, 0), func(r *request) {
			r.Topics[0].Partitions[0].CurrentLeaderEpoch = epoch
		}))
	}
	s.step("unknown session", with(s.fetch("t", 0, 0), func(r *request) { r.SessionID, r.SessionEpoch = 12345, 1 }))
	newSession := with(s.fetch("t", 0, 0), func(r *request) { r.SessionEpoch = 0 })
	response := s.send(newSession).(*kmsg.FetchResponse)
	response.SessionID = min(response.SessionID, 1) // Kafka's IDs are random
	s.record("new session", newSession, response)

	waiting := func(r *request, millis int32) *request {
		r.MinBytes, r.MaxWaitMillis = 1, millis
		return r
	}
	s.step("wait expires", waiting(s.fetch("t", 2, 0), 10))
	s.step("error ends the wait", waiting(s.fetch("t", 2, 9), math.MaxInt32))
	blocked := waiting(s.fetch("t", 2, 0), requestTimeoutMillis)
	finish := s.begin(blocked)
	s.send(s.produce("t", 2, s.batch("a").encode()))
	response = finish().(*kmsg.FetchResponse)
	if p := &response.Topics[0].Partitions[0]; s.target.hasStaleWatermarks && p.HighWatermark == 0 {
		p.HighWatermark = 1
	}
	s.record("record ends the wait", blocked, response)
}

func listOffsetsScenario(s *session) {
	type request = kmsg.ListOffsetsRequest
	s.prepareTopic("t", 2)
	for _, delta := range []int64{-3000, -1000, -2000} {
		s.send(s.produce("t", 0, s.batch("a", "b", "c").at(s.startMillis+delta).encode()))
	}
	for partition := range int32(2) {
		for timestamp := int64(latestOffset); timestamp >= lastSpecialTimestamp; timestamp-- {
			s.step(fmt.Sprint("timestamp ", timestamp), s.listOffsets("t", partition, timestamp))
		}
		s.step("timestamp 0", s.listOffsets("t", partition, 0))
		for _, delta := range []int64{-3000, -2999, -2500, -1999, -998, -997} {
			s.step(fmt.Sprint("time ", delta), s.listOffsets("t", partition, s.startMillis+delta))
		}
	}
	s.step("unknown partition", s.listOffsets("t", 2, latestOffset))
	s.step("unknown topic", s.listOffsets("unknown", 0, latestOffset))
	s.step("invalid name", s.listOffsets("a b", 0, latestOffset))
	s.step("read committed", with(s.listOffsets("t", 0, latestOffset), func(r *request) { r.IsolationLevel = 1 }))
	s.step("repeated partition", with(s.listOffsets("t", 0, latestOffset), func(r *request) {
		twice(&r.Topics[0].Partitions)
	}))
	s.step("leader epoch 5", with(s.listOffsets("t", 0, latestOffset), func(r *request) {
		r.Topics[0].Partitions[0].CurrentLeaderEpoch = 5
	}))
}

func epochsScenario(s *session) {
	s.prepareTopic("t", 2)
	s.send(atLeast(3, s.produce("t", 0, s.batch("a", "b", "c").encode())))
	current := s.send(atLeast(9, s.metadata(false, "t"))).(*kmsg.MetadataResponse).Topics[0].Partitions[0].LeaderEpoch
	query := func(step, topic string, partition, currentEpoch, epoch int32) {
		r := versioned(s, kmsg.NewPtrOffsetForLeaderEpochRequest())
		r.ReplicaID = -1
		r.Topics = []kmsg.OffsetForLeaderEpochRequestTopic{{Topic: s.name(topic)}}
		r.Topics[0].Partitions = []kmsg.OffsetForLeaderEpochRequestTopicPartition{
			{Partition: partition, CurrentLeaderEpoch: currentEpoch, LeaderEpoch: epoch},
		}
		s.step(step, r)
	}
	query("current epoch", "t", 0, current, current)
	query("empty partition", "t", 1, current, current)
	query("no epoch", "t", 0, -1, -1)
	query("newer epoch", "t", 0, current+1, current)
	query("unknown partition", "t", 2, current, current)
	query("unknown topic", "unknown", 0, current, current)
}

func deleteRecordsScenario(s *session) {
	s.prepareTopic("t", 2)
	s.prepareTopic("compacted", 1, "cleanup.policy=compact")
	s.prepareTopic("both", 1, "cleanup.policy=compact,delete")
	s.send(s.produce("t", 0, s.batch("a", "b", "c", "d", "e").encode()))
	for _, offset := range []int64{0, 2, 1, 6, -2, -1, 5} {
		step := fmt.Sprint("below ", offset)
		s.step(step, s.deleteRecords("t", 0, offset))
		s.step(step, s.listOffsets("t", 0, earliestOffset))
		s.step(step, s.listOffsets("t", 0, 0))
		s.step(step, atLeast(5, s.fetch("t", 0, 1)))
		s.step(step, atLeast(5, s.fetch("t", 0, 2)))
	}
	s.step("produce", atLeast(5, s.produce("t", 0, s.batch("f").encode())))
	s.step("empty partition", s.deleteRecords("t", 1, -1))
	s.step("unknown partition", s.deleteRecords("t", 2, 0))
	s.step("unknown topic", s.deleteRecords("unknown", 0, 0))
	s.step("invalid name", s.deleteRecords("a b", 0, 0))
	s.step("compacted topic", s.deleteRecords("compacted", 0, 0))
	s.step("compacted topic with retention", s.deleteRecords("both", 0, 0))
}

// randomScenario sends a sequence of requests that depends only on the version.
func randomScenario(s *session) {
	const partitions, steps = 3, 150
	random := rand.New(rand.NewPCG(1, uint64(s.version)))
	randomBytes := func() []byte {
		if random.IntN(4) == 0 {
			return nil
		}
		return bytes.Repeat([]byte{byte(random.Uint32())}, random.IntN(3)*random.IntN(100))
	}
	s.awaitCoordinator()
	s.prepareTopic("t", partitions)
	s.prepareTopic("other", 1)
	s.send(s.commit(noMember("g"), "other", 0, 0)) // keeps the group from becoming empty
	var ends [partitions]int64
	for i := range steps {
		step := fmt.Sprint("step ", i)
		partition := random.Int32N(partitions)
		offset := random.Int64N(ends[partition] + 3)
		switch random.IntN(10) {
		case 0, 1, 2:
			b := s.batch(make([]string, 1+random.IntN(8))...).at(s.startMillis + ends[partition])
			b.codec = codecs[random.IntN(len(codecs)-1)] // old versions do not allow zstd
			for i := range b.records {
				b.records[i].Key, b.records[i].Value = randomBytes(), randomBytes()
				for range random.IntN(3) {
					b.records[i].Headers = append(b.records[i].Headers, kmsg.Header{Key: "h", Value: randomBytes()})
				}
			}
			ends[partition] += int64(b.NumRecords)
			s.step(step, s.produce("t", partition, b.encode()))
		case 3, 4:
			s.step(step, s.fetch("t", partition, offset))
		case 5:
			timestamps := []int64{latestOffset, earliestOffset, s.startMillis + offset}
			s.step(step, s.listOffsets("t", partition, timestamps[i%len(timestamps)]))
		case 6:
			s.step(step, s.deleteRecords("t", partition, offset/2))
		case 7:
			s.step(step, s.commit(noMember("g"), "t", partition, offset))
		case 8:
			s.step(step, s.fetchOffsets("g", "t", 0, 1, 2))
		case 9:
			s.step(step, s.deleteOffset("g", "t", partition))
		}
	}
}
