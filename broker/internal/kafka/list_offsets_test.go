package kafka_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal/record"
)

// offsetRequestAt returns a ListOffsets request for partition 0.
func offsetRequestAt(topic string, timestamp int64) *kmsg.ListOffsetsRequest {
	partitions := []kmsg.ListOffsetsRequestTopicPartition{{CurrentLeaderEpoch: -1, Timestamp: timestamp}}
	topics := []kmsg.ListOffsetsRequestTopic{{Topic: topic, Partitions: partitions}}
	return &kmsg.ListOffsetsRequest{Version: 9, ReplicaID: -1, Topics: topics}
}

func (c *rawConn) offsetAt(topic string, timestamp int64) kmsg.ListOffsetsResponseTopicPartition {
	c.t.Helper()
	return c.do(offsetRequestAt(topic, timestamp)).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0]
}

func (c *rawConn) wantOffsetAt(topic string, timestamp, wantOffset, wantTimestamp int64) {
	c.t.Helper()
	if p := c.offsetAt(topic, timestamp); p.ErrorCode != 0 || p.Offset != wantOffset || p.Timestamp != wantTimestamp {
		c.t.Errorf("%s at %d: got %+v, want offset %d at %d", topic, timestamp, p, wantOffset, wantTimestamp)
	}
}

// storeTimestamps appends one batch to partition 0, with a record of valueBytes for each producer timestamp.
func (b *testBroker) storeTimestamps(topic string, valueBytes int, timestamps ...int64) {
	b.t.Helper()
	a := &shard.Append{RecordCount: uint32(len(timestamps)), HasAttributes: true}
	for _, millis := range timestamps {
		meta := record.Meta{TimestampMillis: millis, HasTimestamp: true}
		a.Records = record.AppendWithMeta(a.Records, meta, "", false, nil, make([]byte, valueBytes))
	}
	b.storeBatch(topic, 0, a)
}

func TestListOffsetsIsExactInSmallPartitions(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("durable", 1)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "memory", InMemory: true}))
	c := b.dialRaw()
	future := time.Now().Add(time.Hour).UnixMilli()
	for _, topic := range []string{"durable", "memory"} {
		c.wantOffsetAt(topic, -1, 0, -1)
		c.wantOffsetAt(topic, -3, -1, -1)
		c.wantOffsetAt(topic, 0, -1, -1)
		b.storeTimestamps(topic, 1, 100, 300, 200)
		b.storeTimestamps(topic, 1, future, future, 400)
		for _, test := range [][3]int64{
			{-1, 6, -1}, {-2, 0, -1}, {-3, 3, future}, {-4, 0, -1}, {-5, -1, -1},
			{0, 0, 100}, {100, 0, 100}, {200, 1, 300}, {301, 3, future}, {future, 3, future}, {future + 1, -1, -1},
		} {
			c.wantOffsetAt(topic, test[0], test[1], test[2])
		}
	}
	must(t, b.shardOfTopic("durable", 0).TrimOffCore(testContext(t), 2, shard.AnyTime))
	c.wantOffsetAt("durable", -2, 2, -1)
	c.wantOffsetAt("durable", 0, 2, 200)
	wantFetched(t, c.do(fetchFrom("durable", 1)), "OFFSET_OUT_OF_RANGE")

	repeated, tooOld := offsetRequestAt("durable", -1), offsetRequestAt("durable", -3)
	repeated.Topics = append(repeated.Topics, repeated.Topics...)
	tooOld.Version = 6
	for request, want := range map[*kmsg.ListOffsetsRequest]*kerr.Error{
		repeated: kerr.InvalidRequest, tooOld: kerr.UnsupportedVersion,
		offsetRequestAt("missing", -1): kerr.UnknownTopicOrPartition,
	} {
		p := c.do(request).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0]
		if p.ErrorCode != want.Code || p.Offset != -1 {
			t.Errorf("got %+v, want %s", p, want.Message)
		}
	}
}

// produceTimestamps produces one batch to partition 0, with a record of valueBytes for each timestamp.
func (c *rawConn) produceTimestamps(
	topic string, attributes int16, valueBytes int, timestamps ...int64,
) kmsg.ProduceResponseTopicPartition {
	c.t.Helper()
	values := slices.Repeat([]string{strings.Repeat("v", valueBytes)}, len(timestamps))
	batch := batchSpec{attributes: attributes, timestamps: timestamps}.encode(values...)
	p := c.do(produceRequestFor(topic, batch)).(*kmsg.ProduceResponse).Topics[0].Partitions[0]
	must(c.t, kerr.ErrorForCode(p.ErrorCode))
	return p
}

// wantSearches checks all distinct searches in a partition that has the given timestamps from offset start on.
func (c *rawConn) wantSearches(topic string, start int, timestamps []int64) {
	c.t.Helper()
	largest := slices.Max(timestamps)
	c.wantOffsetAt(topic, -3, int64(start+slices.Index(timestamps, largest)), largest)
	c.wantOffsetAt(topic, largest+1, -1, -1)
	earlier := int64(-1)
	for i, millis := range timestamps {
		if millis > earlier {
			c.wantOffsetAt(topic, earlier+1, int64(start+i), millis)
			c.wantOffsetAt(topic, millis, int64(start+i), millis)
			earlier = millis
		}
	}
}

func TestListOffsetsReadsLittleOfALargePartitionWithOldTimestamps(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("durable", 1)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "memory", InMemory: true}))
	c := b.dialRaw()
	yesterday := time.Now().Add(-24 * time.Hour).UnixMilli()
	for topic, count := range map[string]int64{"durable": 40_000, "memory": 8000} {
		var timestamps []int64
		for i := range count {
			timestamps = append(timestamps, yesterday+i)
		}
		for batch := range slices.Chunk(timestamps, 300) {
			c.produceTimestamps(topic, 0, 1000, batch...)
		}
		c.wantOffsetAt(topic, yesterday+count/2, count/2, yesterday+count/2)
		c.wantOffsetAt(topic, -3, count-1, yesterday+count-1)

		examinedBytes := 0
		search := logread.TimestampSearch{Log: b.shardOfTopic(topic, 0).Log(), End: record.Offset(count)}
		search.Charge = func(bytes int) error {
			examinedBytes += bytes
			return nil
		}
		_, err := search.Largest()
		must(t, err)
		if examinedBytes < 100_000 || examinedBytes > 1<<20 {
			t.Errorf("%s: the search examined %d bytes, want one batch or slab", topic, examinedBytes)
		}
	}
}

// The batches are plain or compressed, and their headers lack the maximum timestamp. The largest timestamps
// are in the middle of a compressed batch (KAFKA-16342), and a trim then removes one of them.
func TestListOffsetsIsExactForUnorderedTimestamps(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "memory", InMemory: true}))
	c := b.dialRaw()
	var all []int64
	produce := func(attributes int16, valueBytes int, timestamps ...int64) {
		c.produceTimestamps("t", attributes, valueBytes, timestamps...)
		c.produceTimestamps("memory", attributes, valueBytes, timestamps...)
		all = append(all, timestamps...)
	}
	produce(zstdAttribute, 100, 5, 9001, -1, 9000, 7, 3)
	rng := rand.New(rand.NewPCG(1, 2))
	for i := range int64(40) {
		produce(int16(i%2*zstdAttribute), rng.IntN(100_000), 10*i+rng.Int64N(90), 10*i+rng.Int64N(90), 10*i)
	}
	c.wantSearches("memory", 0, all)
	c.wantSearches("t", 0, all)
	for _, start := range []int{2, 4} {
		must(t, b.shardOfTopic("t", 0).TrimOffCore(testContext(t), record.Offset(start), shard.AnyTime))
		c.wantSearches("t", start, all[start:])
	}
	b.restart()
	c = b.dialRaw()
	c.wantSearches("t", 4, all[4:])
	stream := b.producedStream("t")
	move := catalog.MoveRequest{Stream: stream, ToLane: 1 - stream.Shards()[0].LaneID()}
	must(t, movetest.Complete(testContext(t), unstable.Catalog(b), move))
	waitFor(t, "the new lane to serve", func() bool { return stream.Shards()[0].Current().ServedLocally() })
	c.wantSearches("t", 4, all[4:])
	b.restartFromBackup()
	b.dialRaw().wantSearches("t", 4, all[4:])
}

// Each search decompresses 15 MiB, so the eighteenth reaches the limit of 256 MiB.
func TestListOffsetsLimitsTheWorkOfARequest(t *testing.T) {
	t.Parallel()
	const partitions, withinLimit = 20, 18
	b := startBroker(t)
	b.createTopic("t", partitions)
	c := b.dialRaw()
	value := strings.Repeat("v", 5<<20)
	spec := batchSpec{attributes: zstdAttribute, timestamps: []int64{1, 2, 3}}
	produce, search := produceRequestFor("t", spec.encode(value, value, value)), offsetRequestAt("t", 0)
	var queries []kmsg.ListOffsetsRequestTopicPartition
	for i := range int32(partitions) {
		produce.Topics[0].Partitions[0].Partition = i
		c.expectProduced("0", produce)
		queries = append(queries,
			kmsg.ListOffsetsRequestTopicPartition{Partition: i, CurrentLeaderEpoch: -1, Timestamp: 2})
	}
	for _, first := range []int{0, withinLimit} {
		search.Topics[0].Partitions = queries[first:]
		for i, p := range c.do(search).(*kmsg.ListOffsetsResponse).Topics[0].Partitions {
			wantCode, wantOffset := int16(0), int64(1)
			if i >= withinLimit {
				wantCode, wantOffset = kerr.RequestTimedOut.Code, -1
			}
			if p.ErrorCode != wantCode || p.Offset != wantOffset {
				t.Errorf("search %d has the result %+v, want code %d and offset %d", i, p, wantCode, wantOffset)
			}
		}
	}
}

func TestListOffsetsUsesTheAppendTimeOfRecordsWithoutTimestamp(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("t", 1)
		c := b.dialRaw()
		mixed := record.AppendWithMeta(nil, record.Meta{TimestampMillis: 7, HasTimestamp: true}, "", false, nil, nil)
		mixed = record.AppendWithAttributes(mixed, "key", true, nil, nil)
		b.storeBatch("t", 0, &shard.Append{Records: mixed, RecordCount: 2, HasAttributes: true})
		first := time.Now().UnixMilli()
		memnet.Advance(time.Second)
		b.storeValues("t", 0, "plain")
		c.wantSearches("t", 0, []int64{7, first, first + 1000})
	})
}

func TestLogAppendTimeAppliesToLaterRecords(t *testing.T) {
	t.Parallel()
	for name, inMemory := range map[string]bool{"durable": false, "memory": true} {
		memnet.Run(t, name, func(t *testing.T) { testLogAppendTime(t, inMemory) })
	}
}

func testLogAppendTime(t *testing.T, inMemory bool) {
	b := startBroker(t)
	options := client.StreamOptions{InMemory: inMemory, LogAppendTime: true}
	must(t, b.dialNative().CreateStream(testContext(t), "t", options))
	c := b.dialRaw()
	admin := topicAdmin{rawConn: c}
	const setting = "message.timestamp.type="
	admin.wantSettings("t", setting+"LogAppendTime")
	admin.want("create", admin.create("other", 1, setting+"LogAppendTime").ErrorCode, nil)
	admin.wantSettings("other", setting+"LogAppendTime")

	var timestamps []int64
	var want []string // the offset, timestamp type and timestamp of each record
	check := func() {
		t.Helper()
		var got []string
		for len(got) < len(want) {
			response := c.do(fetchFrom("t", int64(len(got)))).(*kmsg.FetchResponse)
			for _, r := range fetchedRecords(t, &response.Topics[0].Partitions[0]) {
				got = append(got, fmt.Sprint(r.Offset, r.Attrs.TimestampType(), r.Timestamp.UnixMilli()))
			}
		}
		if !slices.Equal(got, want) {
			t.Fatalf("fetched %q, want %q", got, want)
		}
		c.wantSearches("t", 0, timestamps)
	}
	for _, timestampType := range []int{1, 0, 1} {
		value := []string{"CreateTime", "LogAppendTime"}[timestampType]
		admin.want("alter", admin.alter("t", kmsg.IncrementalAlterConfigOpSet, setting+value), nil)
		for _, attributes := range []int16{0, 0, zstdAttribute, 0} {
			memnet.Advance(5 * time.Millisecond)
			now := time.Now().UnixMilli()
			visible, wantReported := []int64{now + 2, 1}, int64(-1)
			reported := c.produceTimestamps("t", attributes, 100, visible...).LogAppendTime
			if timestampType == 1 {
				visible, wantReported = []int64{now, now}, now
			}
			if reported != wantReported {
				t.Errorf("%s: the response has the append time %d, want %d", value, reported, wantReported)
			}
			for _, millis := range visible {
				want = append(want, fmt.Sprint(len(want), timestampType, millis))
			}
			timestamps = append(timestamps, visible...)
			check()
		}
	}
	if !inMemory {
		b.restart()
		c = b.dialRaw()
		check()
	}
}
