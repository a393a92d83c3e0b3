package flx

import (
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// Published clients send one key for the whole publish frame.
func TestBatchKeyReachesSubscribers(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true, ring: fanout.Limits{RingBytes: 1}})
	f.createStream("memory", 1, fanout.Block)
	f.createDurable("durable", 1)
	p := f.connect()
	subscribe := func(stream string) *events {
		k := p.openWithFeatures(wire.FeatureRecordAttributes)
		k.send(subscribeTo(stream, 0, record.Start{Kind: record.StartEarliest}))
		if m, ok := k.readMessage().(*wire.Subscribed); !ok {
			t.Fatalf("response to subscribe: %+v", m)
		}
		return p.acceptEvents()
	}
	expect := func(what string, e *events) {
		var got []string
		for len(got) < 4 {
			frame := e.next()
			for payload := range record.All(frame.Records) {
				var key []byte
				if frame.Flags.Has(wire.FlagEventAttributes) {
					key, _, payload = record.SplitAttributes(payload)
				}
				got = append(got, string(key)+"="+string(payload))
			}
		}
		if want := "k1=a k1=b =c \xff=d"; strings.Join(got, " ") != want {
			t.Errorf("%s: got %q, want %q", what, got, want)
		}
	}
	publisher := p.openAuthenticated()
	for _, stream := range []string{"memory", "durable"} {
		live := subscribe(stream)
		for _, b := range []*wire.Publish{
			batch(1, stream, "k1", "a", "b"), batch(2, stream, "", "c"), batch(3, stream, "\xff", "d"),
		} {
			publisher.publish(b)
			if ack := publisher.readAck(); ack.Failed {
				t.Fatalf("%+v", ack)
			}
		}
		expect(stream+", live", live)
	}
	expect("history", subscribe("durable"))
}

func TestKeyCopiesAreLimited(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("s", 1, fanout.Block)
	k := f.connect().openAuthenticated()
	for _, test := range []struct {
		keyBytes, records, payloadBytes int
		wantRejected                    bool
	}{
		{shard.MaxKeyBytes, 1000, 0, true},
		{1024, 1000, 0, false},
		{1024, 2000, 0, true},
		{1024, 2000, 300, false},
		{wire.MaxKeyBytes, 2, 0, false},
		{0, 200_000, 0, false},
	} {
		payloads := slices.Repeat([]string{strings.Repeat("p", test.payloadBytes)}, test.records)
		k.publish(batch(1, "s", strings.Repeat("k", test.keyBytes), payloads...))
		ack := k.readAck()
		if ack.Failed != test.wantRejected || ack.Failed && !strings.Contains(ack.Message, "smaller batches") {
			t.Errorf("%+v: got %+v", test, ack)
		}
	}
}

func TestKeyCopiesOfUnackedPublishAreCharged(t *testing.T) {
	memnet.Test(t, testKeyCopiesOfUnackedPublishAreCharged)
}

func testKeyCopiesOfUnackedPublishAreCharged(t *testing.T) {
	f := startWithQuota(t, service.Quota{BytesPerSec: 10_000}, nil)
	p := f.connect()
	// The request uses the quota of 0.4 s, and the copies of its key overdraw it by the maximum of 5 s.
	p.openAuthenticated().publish(unackedBatch("updates", strings.Repeat("k", 2000), make([]string, 500)...))
	waitFor(t, "the publish to be stored", func() bool { return f.stats().Records == 500 })
	k := p.openAuthenticated()
	waitFor(t, "a long retry delay", func() bool {
		k.publish(batch(1, "updates", "", "x"))
		return k.readAck().RetryAfterMillis > 2000
	})
}
