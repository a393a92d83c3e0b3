package kafka_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// compressibleValues returns the values for the offsets [from, to).
func compressibleValues(from, to int) (values []string) {
	for i := from; i < to; i++ {
		values = append(values, strings.Repeat(fmt.Sprintf("value %d;", i), 20+i%7*40))
	}
	return values
}

func zstdBatch(from, to int) []byte {
	return batchSpec{attributes: zstdAttribute}.encode(compressibleValues(from, to)...)
}

// expectFetchedBatches fetches the offsets [from, to) of the topic "t", verifies their values, and compares the codecs
// with want. Consecutive uncompressed batches count as one. It returns the batches.
func (c *rawConn) expectFetchedBatches(version int16, maxBytes int32, from, to int, want string) (batches [][]byte) {
	c.t.Helper()
	var codecs []string
	for from < to {
		request := fetchFrom("t", int64(from))
		request.Version, request.MinBytes, request.MaxWaitMillis = version, 1, 30_000
		request.Topics[0].Partitions[0].PartitionMaxBytes = maxBytes
		p := &c.do(request).(*kmsg.FetchResponse).Topics[0].Partitions[0]
		records := fetchedRecords(c.t, p)
		if len(records) == 0 {
			c.t.Fatalf("no records at offset %d", from)
		}
		for _, r := range records {
			if r.Offset != int64(from) || string(r.Value) != compressibleValues(from, from+1)[0] {
				c.t.Fatalf("got %.20q at offset %d, want offset %d", r.Value, r.Offset, from)
			}
			from++
		}
		for rest := p.RecordBatches; len(rest) > 0; {
			size := 12 + binary.BigEndian.Uint32(rest[8:])
			batches = append(batches, rest[:size])
			codecs = append(codecs, kafkabatch.CodecOf(rest).String())
			rest = rest[size:]
		}
	}
	codecs = slices.CompactFunc(codecs, func(a, b string) bool { return a == "none" && b == "none" })
	if got := strings.Join(codecs, " "); got != want {
		c.t.Fatalf("version %d with %d bytes: fetched %s, want %s", version, maxBytes, got, want)
	}
	return batches
}

func TestCompressedBatchesAreFetchedAsTheyArrived(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	c := b.dialRaw()
	sent, plain := zstdBatch(0, 10), batchSpec{}.encode(compressibleValues(10, 13)...)
	c.expectProduced("0 10 13 20", produceRequestFor("t", sent, plain, zstdBatch(13, 20), zstdBatch(20, 30)))
	for _, maxBytes := range []int32{1, 400, 2500, 1 << 20} {
		got := c.expectFetchedBatches(12, maxBytes, 0, 30, "zstd none zstd zstd")[0]
		// The producer has left the maximum timestamp unset, which ends at byte 43.
		if !bytes.Equal(got[43:], sent[43:]) || !bytes.Equal(got[35:43], sent[27:35]) {
			t.Errorf("fetched %x, but sent %x", got, sent)
		}
	}
	c.expectFetchedBatches(10, 1<<20, 15, 30, "none zstd")
	c.expectFetchedBatches(9, 1<<20, 0, 30, "none")
}

func TestBatchesWithDelaysAndInMemoryAreStoredPlain(t *testing.T) {
	t.Parallel()
	delay := kmsg.Header{Key: record.DeliverAtHeader, Value: []byte(record.FormatDeliveryTime(time.Now()))}
	for isDurable, headers := range map[bool][]kmsg.Header{true: {delay}, false: nil} {
		b := startBroker(t)
		must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "t", Shards: 1, InMemory: !isDurable}))
		c := b.dialRaw()
		c.expectBatches("0", batchSpec{attributes: zstdAttribute, headers: headers}.encode(compressibleValues(0, 5)...))
		c.expectFetchedBatches(12, 1<<20, 0, 5, "none")
	}
}

func TestTrimInsideCompressedBatchSurvivesMoveAndBackup(t *testing.T) {
	t.Parallel()
	b, ctx := startBroker(t), testContext(t)
	b.createTopic("t", 1)
	b.dialRaw().expectBatches("0 10", zstdBatch(0, 10), zstdBatch(10, 20))
	source := b.shardOfTopic("t", 0)
	trim := func() { must(t, source.TrimOffCore(ctx, 4, shard.AnyTime)) }
	move := func() {
		must(t, movetest.Complete(ctx, unstable.Catalog(b),
			catalog.MoveRequest{Stream: source.Stream(), ToLane: 1 - source.LaneID()}))
		waitFor(t, "the move", func() bool { return source.Current() != source && source.Current().ServedLocally() })
	}
	batches := "none zstd"
	restore := func() {
		b.restartFromBackup()
		waitFor(t, "the gap", func() bool { return b.shardOfTopic("t", 0).Transactions().HiddenEnd() > 0 })
		batches += " none" // the marker that skips offsets
	}
	for _, step := range []func(){trim, move, b.restart, restore} {
		step()
		c := b.dialRaw()
		wantFetched(t, c.do(fetchFrom("t", 3)), "OFFSET_OUT_OF_RANGE")
		c.expectFetchedBatches(12, 1<<20, 4, 20, batches)
		b.expectStored(compressibleValues(4, 20)...)
	}
}

func TestNativeReadersReceiveCompressedKafkaRecords(t *testing.T) {
	t.Parallel()
	b, ctx := startBroker(t), testContext(t)
	b.createTopic("t", 1)
	live, err := b.dialNative().Subscribe(ctx, "t", client.FromEarliest())
	must(t, err)
	defer live.Close()
	const perCodec = 150
	values := compressibleValues(0, 4*perCodec)
	for i, codec := range []kgo.CompressionCodec{
		kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
	} {
		producer := b.newClient(kgo.ProducerBatchCompression(codec), kgo.ManualFlushing())
		sent := values[i*perCodec:][:perCodec]
		for _, value := range sent {
			producer.Produce(ctx, &kgo.Record{Topic: "t", Value: []byte(value)}, nil)
		}
		must(t, producer.Flush(ctx))
		for _, want := range sent {
			if m, err := live.Next(ctx); err != nil || string(m.Data) != want {
				t.Fatalf("the subscriber got %.20q, want %.20q: %v", m.Data, want, err)
			}
		}
	}
	stored, published := b.shardOfTopic("t", 0).Log().Contents().Bytes, len(strings.Join(values, ""))
	if stored > int64(published/5) {
		t.Errorf("%d bytes are stored for %d", stored, published)
	}

	b.restart()
	b.expectStored(values...)
	group, err := b.dialNative().Group("t", "workers")
	must(t, err)
	defer group.Close()
	must(t, group.Create(ctx, client.FromEarliest()))
	done := map[client.Offset]bool{}
	for claim, err := range group.Messages(ctx) {
		must(t, err)
		if string(claim.Data) != values[claim.Offset] {
			t.Fatalf("the job at offset %d is %.20q", claim.Offset, claim.Data)
		}
		if claim.Offset%100 == 7 && claim.Attempts == 1 {
			must(t, group.Nack(ctx, claim, 0))
			continue
		}
		must(t, group.Ack(ctx, claim))
		done[claim.Offset] = true
		if len(done) == len(values) {
			break
		}
	}
}
