package kafka_test

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
	"felix/wal/record"
)

// A tableRow is a record of a compactedTopic. An empty value is a tombstone.
type tableRow struct {
	offset, millis int64
	key, value     string
}

// A compactedTopic is the topic "orders" with a model of its partition 0. It must be used in a bubble, where the broker
// compacts only while the test waits.
type compactedTopic struct {
	topicAdmin
	broker *testBroker
	random *rand.Rand
	rows   []tableRow
	end    int64
}

func newCompactedTopic(t *testing.T) *compactedTopic {
	b := startBroker(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	c := &compactedTopic{topicAdmin: topicAdmin{rawConn: b.dialRaw()}, broker: b, random: rand.New(rand.NewPCG(1, 2))}
	created := c.create("orders", 2,
		"cleanup.policy=compact,delete", "max.compaction.lag.ms=1000", "delete.retention.ms=0")
	c.want("create", created.ErrorCode, nil)
	c.makeNative()
	return c
}

// makeNative turns the topic into a native stream, whose partitions can end with a gap.
func (c *compactedTopic) makeNative() {
	_, err := unstable.Catalog(c.broker).Streams.Patch(testContext(c.t), "default", "default", "orders", catalog.Patch{
		Update: func(settings *model.Settings) error {
			settings.TopicConfig = ""
			return nil
		},
	})
	must(c.t, err)
}

// put appends one batch. Its timestamps tend to rise, but are not in order.
func (c *compactedTopic) put(codec kafkabatch.Codec, keysAndValues ...string) {
	a := &shard.Append{HasAttributes: true}
	for pair := range slices.Chunk(keysAndValues, 2) {
		row := tableRow{c.end, c.end + c.random.Int64N(300), pair[0], pair[1]}
		meta := record.Meta{TimestampMillis: row.millis, HasTimestamp: true, IsNull: row.value == ""}
		a.Records = record.AppendWithMeta(a.Records, meta, row.key, true, nil, []byte(row.value))
		a.RecordCount++
		c.rows = append(c.rows, row)
		c.end++
	}
	a.Compressed, _ = kafkabatch.Compress(nil, codec, a.Records, true)
	c.broker.storeBatch("orders", 0, a)
}

// fill creates a history of several chunks with gaps at its start, within it and at its end.
func (c *compactedTopic) fill(codec kafkabatch.Codec) {
	c.put(codec, "deleted", "first")
	for i := range 20 {
		var updates []string
		for range 50 {
			value := strings.Repeat(fmt.Sprint("value ", i), c.random.IntN(250))
			updates = append(updates, fmt.Sprint(c.random.IntN(500)), value)
		}
		if i == 10 {
			updates = append(updates, "large", strings.Repeat("large", 30_000))
		}
		c.put(codec, updates...)
	}
	c.put(codec, slices.Repeat([]string{"deleted", ""}, 400)...)
	c.awaitCompaction()
}

// awaitCompaction waits until the superseded records and the tombstones are gone.
func (c *compactedTopic) awaitCompaction() {
	latest := map[string]int64{}
	for _, row := range c.rows {
		latest[row.key] = row.offset
	}
	c.rows = slices.DeleteFunc(c.rows, func(r tableRow) bool { return r.value == "" || r.offset != latest[r.key] })
	log := c.broker.shardOfTopic("orders", 0).Log()
	waitFor(c.t, "compaction", func() bool {
		bounds, d, err := log.Directory()
		must(c.t, err)
		return int64(bounds.LiveStart) == c.end && d.SizeFrom(0).Records == int64(len(c.rows))
	})
}

// positionAfter returns the offset at which a consumer continues after the records of p.
func positionAfter(p *kmsg.FetchResponseTopicPartition) int64 {
	_, next := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{}, p, kgo.DefaultDecompressor(), nil)
	return next
}

func firstPartition(response kmsg.Response) *kmsg.FetchResponseTopicPartition {
	return &response.(*kmsg.FetchResponse).Topics[0].Partitions[0]
}

// consume compares the records from an offset on with the model. It returns the codecs of each response's batches.
func (c *compactedTopic) consume(version int16, maxBytes int32, from int64) string {
	c.t.Helper()
	want := slices.DeleteFunc(slices.Clone(c.rows), func(r tableRow) bool { return r.offset < from })
	var responses [][]kafkabatch.Codec
	for from < c.end {
		request := fetchFrom("orders", from)
		request.Version = version
		request.Topics[0].Partitions[0].PartitionMaxBytes = maxBytes
		p := firstPartition(c.do(request))
		records, next := fetchedRecords(c.t, p), positionAfter(p)
		isOversized := len(records) > 1 && len(p.RecordBatches) > int(maxBytes)
		if next <= from || isOversized || len(records) > len(want) || len(records) == 0 && len(want) > 0 {
			c.t.Fatalf("offset %d: got %d records in %d bytes up to %d", from, len(records), len(p.RecordBatches), next)
		}
		for i, r := range records {
			if got := (tableRow{r.Offset, r.Timestamp.UnixMilli(), string(r.Key), string(r.Value)}); got != want[i] {
				c.t.Fatalf("got %.20v, want %.20v", got, want[i])
			}
		}
		var codecs []kafkabatch.Codec
		for rest := p.RecordBatches; len(rest) > 0; rest = rest[12+binary.BigEndian.Uint32(rest[8:]):] {
			const attributesAt, controlFlag = 21, 0x20
			if binary.BigEndian.Uint16(rest[attributesAt:])&controlFlag == 0 {
				codecs = append(codecs, kafkabatch.CodecOf(rest))
			}
		}
		responses = append(responses, codecs)
		want = want[len(records):]
		from = next
	}
	if from != c.end || len(want) > 0 {
		c.t.Fatalf("the consumer is at offset %d of %d, and has missed %d records", from, c.end, len(want))
	}
	return strings.Trim(fmt.Sprint(responses), "[]")
}

// wantOneResponse checks that one response has the whole partition, in batches with the given codecs.
func (c *compactedTopic) wantOneResponse(version int16, codecs string) {
	c.t.Helper()
	if got := c.consume(version, 1<<20, 0); got != codecs {
		c.t.Fatalf("version %d: got the batches [%s], want [%s]", version, got, codecs)
	}
}

func TestFetchOfCompactedTopicMatchesModel(t *testing.T) {
	t.Parallel()
	for codec := range kafkabatch.CodecZstd + 1 {
		memnet.Test(t, func(t *testing.T) {
			c := newCompactedTopic(t)
			c.fill(codec)
			c.wantOneResponse(12, codec.String())
			c.wantOneResponse(4, strings.ReplaceAll(codec.String(), "zstd", "none"))
			c.consume(12, 1, 950)
			c.consume(12, 20_000, 300)
			c.consume(12, 200_000, 0)

			c.broker.restart()
			c.rawConn = c.broker.dialRaw()
			c.wantOneResponse(12, codec.String())
			c.put(kafkabatch.CodecGzip, "live", strings.Repeat("live", 100))
			c.put(kafkabatch.CodecNone, "plain", "value")
			c.wantOneResponse(12, codec.String()+" gzip none")
			c.consume(12, 1, c.end-100)
		})
	}
}

func TestCompressionSettingAppliesToCompactedRecords(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		c.put(kafkabatch.CodecZstd, "a", "old", "a", strings.Repeat("new", 1000))
		c.awaitCompaction()
		for setting, want := range map[string]string{"producer": "zstd", "gzip": "gzip", "uncompressed": "none"} {
			c.want(setting, c.alter("orders", kmsg.IncrementalAlterConfigOpSet, "compression.type="+setting), nil)
			c.wantOneResponse(12, want)
		}
	})
}

func TestMinBytesCountsOnlyRecordsOfCompactedTopic(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		c.fill(kafkabatch.CodecNone)
		s := c.openSession(fetchFrom("orders", c.end))
		for _, test := range []struct {
			from     int64
			minBytes int32
			waits    bool
		}{{0, 400_000, false}, {0, 900_000, true}, {c.end - 5, 1, true}} {
			timer := time.NewTimer(time.Second) // in the bubble's time
			p := firstPartition(s.receive(s.startPoll(test.minBytes, positionAt("orders", 0, test.from))))
			hasWaited := false
			select {
			case <-timer.C:
				hasWaited = true
			default:
			}
			if hasWaited != test.waits || positionAfter(p) != c.end {
				t.Errorf("%+v: waited: %t; the position is %d of %d", test, hasWaited, positionAfter(p), c.end)
			}
		}
		// The client polls at the same offset again.
		request := s.startPoll(1)
		c.put(kafkabatch.CodecNone, "next", "next")
		wantFetched(t, s.receive(request), fmt.Sprintf("[%d=next]", c.end-1))
		wantFetched(t, s.do(s.next(positionAt("orders", 0, c.end))), "")
	})
}

// The position that librdkafka reports passes only records and markers.
func TestCompactedPartitionEndsWithRecordOrMarker(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		isNative bool
		updates  []string
		want     string
	}{
		{false, []string{"a", "1", "b", "1", "b", ""}, "[0 2]"},
		{false, []string{"a", "1", "a", ""}, "[1]"},
		{true, []string{"a", "1", "b", "1", "b", ""}, "[0 2m]"},
		{true, []string{"a", "1", "a", ""}, "[1m]"},
	} {
		memnet.Test(t, func(t *testing.T) {
			c := newCompactedTopic(t)
			if !test.isNative {
				c.want("alter", c.alter("orders", kmsg.IncrementalAlterConfigOpSet, "delete.retention.ms=0"), nil)
			}
			c.put(kafkabatch.CodecNone, test.updates...)
			memnet.Advance(10 * time.Second)
			for isolation := range int8(2) {
				request := fetchFrom("orders", 0)
				request.IsolationLevel = isolation
				options := kgo.ProcessFetchPartitionOpts{KeepControlRecords: true}
				fetched := firstPartition(c.do(request))
				p, _ := kgo.ProcessFetchPartition(options, fetched, kgo.DefaultDecompressor(), nil)
				var got []string
				for _, r := range p.Records {
					got = append(got, fmt.Sprint(r.Offset, map[bool]string{true: "m"}[r.Attrs.IsControl()]))
				}
				if fmt.Sprint(got) != test.want {
					t.Errorf("%+v: isolation level %d gets the offsets %v", test, isolation, got)
				}
			}
		})
	}
}

func TestTopicWithDefaultsKeepsRecentChanges(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		a := topicAdmin{rawConn: b.dialRaw()}
		topics := map[string]string{"compact": "compact", "both": "compact,delete"}
		for topic, policy := range topics {
			a.want("create", a.create(topic, 1, "cleanup.policy="+policy).ErrorCode, nil)
			b.storeBatch(topic, 0, compactiontest.Updates("row", "insert", "row", "update"))
		}
		b.restart()
		memnet.Advance(time.Minute)
		for topic := range topics {
			wantFetched(t, b.dialRaw().do(fetchFrom(topic, 0)), "[0=insert 1=update]")
		}
	})
}

func TestGapAtEndOfPartitionDoesNotStarveLargeRecord(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		c.put(kafkabatch.CodecNone, "a", "1", "a", "")
		c.awaitCompaction()
		c.wantOffsetAt("orders", 0, -1, -1)
		c.wantOffsetAt("orders", -3, -1, -1)
		c.broker.storeBatch("orders", 1, compactiontest.Updates("large", strings.Repeat("x", 5000)))
		for _, maxBytes := range []int32{1, 100, 10_000} {
			var positions [2]int64
			for range positions {
				request := fetchFrom("orders", positions[:]...)
				request.MaxBytes = maxBytes
				for _, p := range c.do(request).(*kmsg.FetchResponse).Topics[0].Partitions {
					positions[p.Partition] = max(positions[p.Partition], positionAfter(&p))
				}
			}
			if positions != [2]int64{2, 1} {
				t.Errorf("limit %d: the positions are %v, want 2 and 1", maxBytes, positions)
			}
		}
	})
}

// checkOffsets compares the results of ListOffsets and OffsetForLeaderEpoch with the model.
func (c *compactedTopic) checkOffsets(start int64) {
	c.t.Helper()
	c.wantOffsetAt("orders", -2, start, -1)
	c.wantOffsetAt("orders", -1, c.end, -1)
	largest := slices.MaxFunc(c.rows, func(a, b tableRow) int { return int(a.millis - b.millis) })
	c.wantOffsetAt("orders", -3, largest.offset, largest.millis)
	c.wantOffsetAt("orders", largest.millis+1, -1, -1)
	for i := 0; i < len(c.rows); i += 1 + len(c.rows)/20 {
		millis := c.rows[i].millis - int64(i%2)
		want := c.rows[slices.IndexFunc(c.rows, func(r tableRow) bool { return r.millis >= millis })]
		c.wantOffsetAt("orders", millis, want.offset, want.millis)
	}
	_, epoch := c.topicIDAndEpoch()
	if p := c.endOfEpoch(epoch, epoch); p.ErrorCode != 0 || p.EndOffset != c.end {
		c.t.Errorf("the epoch ends at %+v, want offset %d", p, c.end)
	}
}

func TestListOffsetsAndDeleteRecordsInCompactedTopic(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		c.fill(kafkabatch.CodecLZ4)
		c.checkOffsets(0)
		historyEnd := c.end
		c.put(kafkabatch.CodecNone, "live 1", "value", "live 2", "value")
		for _, start := range []int64{1, c.rows[200].offset, 995, historyEnd - 5, historyEnd, historyEnd + 1} {
			if p := c.trim("orders", 0, start); p.ErrorCode != 0 || p.LowWatermark != start {
				t.Fatalf("delete the records below %d: %+v", start, p)
			}
			c.rows = slices.DeleteFunc(c.rows, func(r tableRow) bool { return r.offset < start })
			wantFetched(t, c.do(fetchFrom("orders", start-1)), "OFFSET_OUT_OF_RANGE")
			c.consume(12, 1<<20, start)
			c.checkOffsets(start)
		}
	})
}

func TestLagOfGroupOmitsCompactedOffsets(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		c.fill(kafkabatch.CodecNone)
		// Many clients commit the offset after the last record, which is below the end.
		for offset, want := range map[int64]uint64{0: uint64(len(c.rows)), c.rows[len(c.rows)-1].offset + 1: 0} {
			waitFor(t, "the commit", func() bool { return c.commitInEpoch(offset, -1) == 0 })
			var group api.Group
			found := c.broker.readAdminRoute("/v1/tenants/default/namespaces/default/streams/orders/groups/kafka:g", &group)
			if !found || group.Lag != want || group.LostRecords != 0 ||
				group.OldestUnprocessedTime.IsZero() != (want == 0) {
				t.Errorf("offset %d: got %+v, want a lag of %d", offset, group, want)
			}
			waitFor(t, "the lag in the status", func() bool {
				var status health.Status
				memnet.Advance(time.Second)
				c.broker.readAdminRoute("/v1/status?groups=true", &status)
				groups := status.Subscribers
				return len(groups) == 1 && groups[0].LagRecords == want && (groups[0].Lag == 0) == (want == 0)
			})
		}
	})
}

func TestCompactedRecordsKeepLogAppendTime(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		producer := c.broker.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner()))
		for i, kind := range []string{"CreateTime", "LogAppendTime", "LogAppendTime", "CreateTime"} {
			c.want(kind, c.alter("orders", kmsg.IncrementalAlterConfigOpSet, "message.timestamp.type="+kind), nil)
			for range 2 {
				memnet.Advance(10 * time.Millisecond)
				key, value := fmt.Sprint(i), strings.Repeat(kind, 100)
				r := &kgo.Record{Topic: "orders", Key: []byte(key), Value: []byte(value), Timestamp: time.UnixMilli(7)}
				must(t, producer.ProduceSync(testContext(t), r).FirstErr())
				millis := fetchedRecords(t, firstPartition(c.do(fetchFrom("orders", c.end))))[0].Timestamp.UnixMilli()
				c.rows = append(c.rows, tableRow{c.end, millis, key, value})
				c.end++
			}
		}
		c.awaitCompaction()
		c.wantOneResponse(12, "snappy snappy snappy snappy")
		c.checkOffsets(0)
		for _, r := range fetchedRecords(t, firstPartition(c.do(fetchFrom("orders", 0)))) {
			if (r.Attrs.TimestampType() == 1) != strings.HasPrefix(string(r.Value), "LogAppendTime") {
				t.Errorf("the record %.13s has the timestamp type %d", r.Value, r.Attrs.TimestampType())
			}
		}
	})
}

// The response has decoded records and a stored body, and the client's limit ends it. A larger buffer would not help.
func TestLimitedFetchFromInsideCompressedBatch(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		for range 20 {
			c.put(kafkabatch.CodecZstd, "a", strings.Repeat("a", 500), "b", "b")
		}
		c.consume(12, 1000, 1)
	})
}
