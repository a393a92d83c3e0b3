package broker

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

// Batches are rejected for lack of a slot while many are in flight. The client resends them, and
// the log has each batch once and in order.
func TestIdempotentPublisherThroughAFullQueue(t *testing.T) {
	b := mustStart(t, Config{Cores: 2, Limits: Limits{Slots: 1, QueueWait: time.Millisecond}})
	ctx := testContext(t)
	if err := b.CreateStream(ctx, StreamConfig{Name: "orders", Durable: true}); err != nil {
		t.Fatal(err)
	}
	c := mustDial(t, b, client.WithTuning(client.Tuning{Backoff: time.Millisecond, MaxBackoff: 4 * time.Millisecond}))
	p, err := c.Publisher("orders")
	if err != nil {
		t.Fatal(err)
	}
	sent := 0
	for b.reporter.stats().PublishRejected == 0 || sent < 100 {
		publishInOrder(t, ctx, p, sent, 50)
		sent += 50
	}
	wantRecords(t, ctx, c, "orders", sent)
	if s := b.reporter.stats(); s.PublishRecords != uint64(sent) || s.WaitersAdmitted != s.SlotsFreedWhileWaiting ||
		s.SlotsInUse != 0 || s.SlotsWaiting != 0 {
		t.Errorf("%d sent; %+v", sent, s.ServerStats)
	}
}

// publishInOrder publishes n records concurrently, each in its own frame, and expects consecutive
// offsets from first.
func publishInOrder(t *testing.T, ctx context.Context, p *client.Publisher, first, n int) {
	t.Helper()
	offsets := make([]client.Offset, n)
	for i := range n {
		p.PublishAsync(ctx, append(fmt.Appendf(nil, "record %d", first+i), make([]byte, 32<<10)...), func(ack client.Ack, err error) {
			if err != nil {
				t.Errorf("record %d: %v", first+i, err)
			}
			offsets[i] = ack.Offset
		})
	}
	if err := p.Flush(ctx); err != nil {
		t.Fatal(err)
	}
	for i, offset := range offsets {
		if offset != client.Offset(first+i) {
			t.Fatalf("record %d is at offset %d", first+i, offset)
		}
	}
}

// wantRecords checks that a single-shard stream contains exactly "record 0" to "record n-1".
func wantRecords(t *testing.T, ctx context.Context, c *client.Client, stream string, n int) {
	t.Helper()
	sub, err := c.Subscribe(ctx, stream, client.Shard(0), client.FromEarliest())
	if err != nil {
		t.Fatal(err)
	}
	defer sub.Close()
	for i := range n {
		m, err := sub.Next(ctx)
		if err != nil || strings.TrimRight(string(m.Data), "\x00") != fmt.Sprintf("record %d", i) || m.Offset != client.Offset(i) {
			t.Fatalf("record %d: %q at %d, %v", i, m.Data, m.Offset, err)
		}
	}
}

// A client that exceeds its quota waits for the time that the broker specifies, and every record
// arrives once.
func TestClientWaitsForItsQuota(t *testing.T) {
	const perSec = 25
	b := mustStart(t, Config{Admin: "127.0.0.1:0", Quotas: QuotaConfig{Default: Quota{MsgsPerSec: perSec}, Burst: time.Millisecond}})
	ctx := testContext(t)
	if err := b.CreateStream(ctx, StreamConfig{Name: "orders", InMemory: true}); err != nil {
		t.Fatal(err)
	}
	c := mustDial(t, b, client.WithTuning(client.Tuning{Backoff: time.Millisecond, MaxBackoff: time.Millisecond}))
	start := time.Now()
	n := 0
	// on a busy machine, publishes may be slow enough to stay within the quota
	for n < 10 || b.reporter.stats().PublishRejected == 0 {
		// The client makes at most 5 attempts, so it would fail if it used only its own backoff of
		// 1 ms.
		if _, err := c.Publish(ctx, "orders", fmt.Appendf(nil, "record %d", n)); err != nil {
			t.Fatalf("record %d: %v", n, err)
		}
		n++
	}
	if took, least := time.Since(start), time.Duration(n-1)*time.Second/perSec-time.Millisecond; took < least {
		t.Errorf("%d records within %v, the quota allows them in %v", n, took, least)
	}
	wantRecords(t, ctx, c, "orders", n)
	s := b.reporter.stats()
	if len(s.Tenants) != 1 || s.Tenants[0].Tenant != DefaultName || s.Tenants[0].QuotaRejected == 0 || s.PublishRecords != uint64(n) {
		t.Errorf("tenants %+v, %d records", s.Tenants, s.PublishRecords)
	}
	_, text := get(t, b, "/metrics")
	if want := fmt.Sprintf("felix_tenant_publish_throttled_total{tenant=\"default\",action=\"rejected\"} %d\n", s.Tenants[0].QuotaRejected); !strings.Contains(text, want) {
		t.Errorf("the metrics lack %s", want)
	}
	if status, body := get(t, b, "/v1/tenants/default/quota"); status != 200 || !strings.Contains(body, `"msgs_per_sec":25,`) || !strings.Contains(body, `"msgs_per_sec":"default"`) {
		t.Errorf("%d %s", status, body)
	}
}

// Most batches are rejected by the quota, some while later batches are in flight. The clock is simulated,
// because a slow machine would stay within the quota.
func TestIdempotentPublisherKeepsItsOrderUnderAQuota(t *testing.T) {
	memnet.Test(t, testIdempotentPublisherKeepsItsOrderUnderAQuota)
}

func testIdempotentPublisherKeepsItsOrderUnderAQuota(t *testing.T) {
	b := mustStart(t, Config{Quotas: QuotaConfig{Tenants: map[string]Quota{DefaultName: {MsgsPerSec: 500}}, Burst: time.Millisecond}})
	ctx := testContext(t)
	if err := b.CreateStream(ctx, StreamConfig{Name: "orders", InMemory: true}); err != nil {
		t.Fatal(err)
	}
	c := mustDial(t, b, client.WithTuning(client.Tuning{Backoff: time.Millisecond, MaxBackoff: time.Millisecond}))
	p, err := c.Publisher("orders")
	if err != nil {
		t.Fatal(err)
	}
	const sent = 100
	publishInOrder(t, ctx, p, 0, sent)
	wantRecords(t, ctx, c, "orders", sent)
	if s := b.reporter.stats(); s.PublishRejected == 0 || s.PublishRecords != sent {
		t.Errorf("%d refused, %d records", s.PublishRejected, s.PublishRecords)
	}
}

// A client that exceeds the request rate limit waits for the time that the broker specifies.
func TestClientWaitsForItsRequests(t *testing.T) {
	b := mustStart(t, Config{Limits: Limits{RequestsPerSecond: 10}}) // with a burst of 20
	ctx := testContext(t)
	c := mustDial(t, b, client.WithTuning(client.Tuning{Backoff: time.Millisecond, MaxBackoff: 4 * time.Millisecond}))
	var names []string
	// a slow machine may stay within the limit at first
	for len(names) < 15 || b.reporter.stats().RequestsRejected == 0 {
		name := fmt.Sprintf("orders-%d", len(names))
		names = append(names, name)
		if err := b.CreateStream(ctx, StreamConfig{Name: name, InMemory: true}); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Publish(ctx, name, []byte("record 0")); err != nil {
			t.Fatalf("publish to %s: %v", name, err)
		}
	}
	for _, name := range names[:5] {
		wantRecords(t, ctx, c, name, 1)
	}
}
