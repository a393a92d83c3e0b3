package flx

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/service"
	"felix/fanout"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

const compressionFeatures = wire.FeatureCompression | wire.FeatureRecordAttributes | wire.FeatureBinaryPublishShard

// compressedBatch returns a publish of count records of 100 bytes, and its uncompressed records.
func compressedBatch(stream string, count int) (p *wire.Publish, records []byte) {
	for i := range count {
		records = record.Append(records, fmt.Appendf(nil, "%096d", i))
	}
	body, _ := kafkabatch.Compress(nil, kafkabatch.CodecZstd, records, false)
	p = batch(1, stream, "")
	p.Flags |= wire.FlagPublishShard
	p.IsCompressed = true
	p.Count, p.Records = uint32(count), wire.AppendCompressed(nil, len(records), body)
	return p, records
}

func TestSubscribersReceiveStoredBatchesOnlyIfNegotiated(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	p := f.connect()
	publisher := p.openWithFeatures(compressionFeatures)
	subscribe := func(stream string, features wire.Features, from record.Offset, queueFrames uint64) *events {
		k := p.openWithFeatures(features)
		request := subscribeTo(stream, 0, record.Start{Kind: record.StartOffset, Offset: from})
		request.QueueCapacity, request.HasQueueCapacity = queueFrames, true
		k.send(request)
		if m, ok := k.readMessage().(*wire.Subscribed); !ok {
			t.Fatalf("response to subscribe: %+v", m)
		}
		return p.acceptEvents()
	}
	for _, stream := range []string{"live", "backlog"} {
		f.createDurable(stream, 1)
		sent, records := compressedBatch(stream, 300)
		publish := func() {
			for range 2 {
				publisher.publish(sent)
				if ack := publisher.readAck(); ack.Failed {
					t.Fatalf("%+v", ack)
				}
			}
		}
		expectCompressed := func(e *events, base record.Offset) {
			t.Helper()
			got := e.next()
			if !got.Flags.Has(wire.FlagEventCompressed) || got.BaseOffset != base ||
				!bytes.Equal(got.Records, sent.Records) {
				t.Fatalf("%s: got %d records at %d with the flags %v", stream, got.Count, got.BaseOffset, got.Flags)
			}
		}
		expectPlain := func(e *events, want []byte) {
			t.Helper()
			for ok := true; len(want) > 0; {
				want, ok = bytes.CutPrefix(want, e.next().Records)
				if !ok {
					t.Fatalf("%s: wrong records %d bytes before the end", stream, len(want))
				}
			}
		}
		if stream == "backlog" {
			publish()
		}
		negotiated, plain := subscribe(stream, compressionFeatures, 0, 2), subscribe(stream, 0, 0, 100)
		if stream == "live" {
			publish()
		}
		expectCompressed(negotiated, 0)
		expectCompressed(negotiated, 300)
		expectPlain(plain, slices.Concat(records, records))
		inside := subscribe(stream, compressionFeatures, 7, 1)
		expectPlain(inside, records[700:])
		expectCompressed(inside, 300)
	}
}

func TestInvalidCompressedPublishesAreRejected(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("s", 1, fanout.Block)
	p := f.connect()
	k := p.openWithFeatures(compressionFeatures)
	declare := func(size int) func(*wire.Publish) {
		return func(p *wire.Publish) { wire.AppendCompressed(p.Records[:0], size, nil) }
	}
	for want, change := range map[string]func(*wire.Publish){
		"exceed":                declare(4000),
		"frame declares 100001": declare(100_001),
		"at most 16777216":      declare(1 << 30),
		"frame declares 999":    func(p *wire.Publish) { p.Count-- },
		"attributes: true":      func(p *wire.Publish) { p.HasAttributes = true },
		"corrupt":               func(p *wire.Publish) { p.Records[100]++ },
		"is missing":            func(p *wire.Publish) { p.Records = p.Records[:3] },
		"routing key":           func(p *wire.Publish) { p.Flags |= wire.FlagPublishKeyed },
	} {
		sent, _ := compressedBatch("s", 1000)
		change(sent)
		k.publish(sent)
		if ack := k.readAck(); ack.Code != wire.CodeInvalidRequest || !strings.Contains(ack.Message, want) {
			t.Errorf("got %+v, want %q", ack, want)
		}
	}
	valid, _ := compressedBatch("s", 1000)
	other := p.openWithFeatures(wire.FeatureBinaryPublishShard)
	other.publish(valid)
	if ack := other.readAck(); !strings.Contains(ack.Message, "COMPRESSION") {
		t.Errorf("without the feature: %+v", ack)
	}
	k.publish(valid)
	if ack := k.readAck(); ack.Failed || ack.Offset != 0 {
		t.Errorf("a valid batch: %+v", ack)
	}
	if held := f.service.Budgets().Expansions.Held(); held != 0 {
		t.Errorf("%d bytes are still reserved", held)
	}
}

func TestCompressedPublishesBeyondTheMemoryBudgetKeepTheirOrder(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("s", 1)
	k := f.connect().openWithFeatures(compressionFeatures)
	records := record.Append(nil, make([]byte, 8<<20))
	body, _ := kafkabatch.Compress(nil, kafkabatch.CodecZstd, records, false)
	large, _ := compressedBatch("s", 1)
	large.Records = wire.AppendCompressed(nil, len(records), body)
	const pairs = 8
	for range pairs {
		k.publish(large)
		k.publish(batch(2, "s", "", "plain"))
	}
	for i := range uint64(2 * pairs) {
		if ack := k.readAck(); ack.Failed || uint64(ack.Offset) != i || ack.RequestID != 1+i%2 {
			t.Fatalf("ack %d: %+v", i, ack)
		}
	}
}

func TestRateQuotaCountsDecompressedBytes(t *testing.T) {
	memnet.Test(t, testRateQuotaCountsDecompressedBytes)
}

func testRateQuotaCountsDecompressedBytes(t *testing.T) {
	f := startWithQuota(t, service.Quota{BytesPerSec: 20_000}, nil)
	k := f.connect().openWithFeatures(compressionFeatures)
	sent, _ := compressedBatch("updates", 500)
	for _, wantRejected := range []bool{false, true} {
		k.publish(sent)
		if ack := k.readAck(); ack.Failed != wantRejected || ack.Failed && ack.RetryAfterMillis < 1000 {
			t.Errorf("got %+v, want a rejection: %v", ack, wantRejected)
		}
	}
}
