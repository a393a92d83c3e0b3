package broker

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/api"
	"felix/client"
)

const year = 365 * 24 * time.Hour

// After a jump of the system clock, the broker's clock keeps advancing and converges gradually.
func TestBrokerClock(t *testing.T) {
	for _, step := range []time.Duration{-time.Hour, 10 * year, -10 * year, time.Second, -time.Millisecond} {
		var elapsed, stepped time.Duration
		var log bytes.Buffer
		begun := time.Date(2026, 11, 29, 0, 0, 0, 0, time.UTC)
		c := newBrokerClock(func() time.Time { return begun.Add(elapsed + stepped) }, func() time.Duration { return elapsed }, slog.New(slog.NewTextHandler(&log, nil)))
		last := c.now()
		token := func(d time.Duration) {
			t.Helper()
			elapsed += d
			now := c.now()
			if moved := now.Sub(last); moved < d-d/clockSlewDivisor || moved > d+d/clockSlewDivisor {
				t.Fatalf("step %v, %v after the start: the broker's time moved by %v in %v", step, elapsed, moved, d)
			}
			last = now
		}
		token(10 * time.Second)
		if got := last.Sub(begun); got != 10*time.Second {
			t.Errorf("%v has passed after 10 s", got)
		}
		stepped = step
		for range 100 {
			token(10 * time.Second)
		}
		if warned := strings.Count(log.String(), "the system's clock is"); warned > 1 || (warned == 1) != (step.Abs() >= time.Minute) {
			t.Errorf("step %v: %s", step, log.String())
		}
		token(11 * step.Abs())
		token(clockCompareInterval)
		if left := begun.Add(elapsed + stepped).Sub(last).Abs(); left > time.Millisecond {
			t.Errorf("step %v: %v are left when there was time to follow", step, left)
		}
	}
}

// The system clock of a running broker jumps by -1 h, +10 years and -10 years. Every publish is
// acknowledged and delivered, append times never decrease, nothing expires early, and old records
// still expire.
func TestClockSteps(t *testing.T) {
	t.Parallel()
	var stepped atomic.Int64
	wall := func() time.Time { return time.Now().Round(0).Add(time.Duration(stepped.Load())) }
	dir := t.TempDir()
	config := Config{DataDir: dir, Cores: 1, Now: wall, Log: LogConfig{SegmentBytes: 1 << 20}}
	b := mustStart(t, config)
	ctx := longContext(t)
	streams := []StreamConfig{
		{Name: "kept", Durable: true, Retention: Retention{MaxAge: time.Hour}},
		{Name: "periodic", Durable: true, FsyncMode: Periodic, HasFsyncMode: true},
		{Name: "memory", Retention: Retention{MaxAge: time.Hour}, InMemory: true},
		// These records expire in real time during the test. Each round waits until they have
		// expired.
		{Name: "short", Durable: true, Retention: Retention{MaxAge: time.Second}},
	}
	c := mustDial(t, b)
	subs := map[string]*client.Subscription{}
	for _, s := range streams {
		if err := b.CreateStream(ctx, s); err != nil {
			t.Fatal(err)
		}
		sub, err := c.Subscribe(ctx, s.Name, client.FromEarliest())
		if err != nil {
			t.Fatal(err)
		}
		defer sub.Close()
		subs[s.Name] = sub
	}
	next := map[string]client.Offset{}
	publish := func(stream string) {
		t.Helper()
		ack, err := c.Publish(ctx, stream, fmt.Append(nil, next[stream]))
		if err != nil || ack.Offset != next[stream] {
			t.Fatalf("%s: %+v, %v, want offset %d", stream, ack, err, next[stream])
		}
		if m, err := subs[stream].Next(ctx); err != nil || m.Offset != ack.Offset || string(m.Data) != fmt.Sprint(next[stream]) {
			t.Fatalf("%s: delivered %+v, %v, want offset %d", stream, m, err, ack.Offset)
		}
		next[stream]++
	}
	start := func(stream string) client.Offset {
		t.Helper()
		_, err := c.ReadPage(ctx, stream, 0, 0, client.ReadOptions{MaxRecords: 1})
		if gone, ok := errors.AsType[*client.CursorError](err); ok {
			return gone.Available
		}
		if err != nil {
			t.Fatal(err)
		}
		return 0
	}
	sessions := c.Cache("sessions")
	if err := sessions.Put(ctx, "k", []byte("v"), time.Hour); err != nil {
		t.Fatal(err)
	}
	publish("kept")
	g, err := c.Group("kept", "workers", client.Prefetch(1), client.Visibility(time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	defer g.Close()
	for _, err := range g.Messages(ctx) { // the lease lasts an hour
		if err != nil {
			t.Fatal(err)
		}
		break
	}
	for _, step := range []time.Duration{0, -time.Hour, 10 * year, -10 * year, 0} {
		stepped.Store(int64(step))
		for range 20 {
			for _, s := range streams {
				publish(s.Name)
			}
		}
		if _, version, err := sessions.Get(ctx, "k"); err != nil || version == client.Absent {
			t.Fatalf("step %v: a value that lives for an hour is gone, %v", step, err)
		}
		if i, err := g.Describe(ctx); err != nil || i[0].InFlight != 1 || i[0].AwaitingRedelivery != 0 {
			t.Fatalf("step %v: with a record leased for an hour, the group info is %+v, %v", step, i, err)
		}
		// Once the short stream has lost its earlier records, retention has run more than once.
		before := start("short")
		for again := time.NewTicker(50 * time.Millisecond); start("short") <= before; <-again.C {
			publish("short")
			if ctx.Err() != nil {
				t.Fatalf("step %v: nothing expires", step)
			}
		}
		var last time.Time
		for _, stream := range []string{"kept", "periodic"} {
			if at := start(stream); at != 0 {
				t.Fatalf("step %v: %s has lost the records before %d", step, stream, at)
			}
			page, err := c.ReadPage(ctx, stream, 0, 0, client.ReadOptions{})
			if err != nil || len(page.Records) != int(next[stream]) {
				t.Fatalf("step %v: %d of %d records of %s: %v", step, len(page.Records), next[stream], stream, err)
			}
			last = time.Time{}
			for _, r := range page.Records {
				if r.Time.Before(last) {
					t.Fatalf("step %v: record %d of %s was appended at %v, the one before at %v", step, r.Offset, stream, r.Time, last)
				}
				last = r.Time
			}
		}
		if at, ok, err := c.OffsetForTime(ctx, "periodic", 0, last); err != nil || !ok || at >= next["periodic"] {
			t.Errorf("step %v: the offset for the last append time is %d, %v, %v", step, at, ok, err)
		}
	}
	sub, err := c.Subscribe(ctx, "memory", client.FromEarliest())
	if err != nil {
		t.Fatal(err)
	}
	defer sub.Close()
	if m, err := sub.Next(ctx); err != nil || m.Offset != 0 {
		t.Errorf("the stream in memory starts with %+v, %v", m, err)
	}
	// A broker that starts after the clock was set back continues after its last timestamp, and
	// serves all records.
	c.Close()
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	stepped.Store(int64(-10 * year))
	b = mustStart(t, config)
	c = mustDial(t, b)
	if _, version, err := c.Cache("sessions").Get(ctx, "k"); err != nil || version == client.Absent {
		t.Errorf("after a start in the past a value that lives for an hour is gone, %v", err)
	}
	if ack, err := c.Publish(ctx, "kept", []byte("x")); err != nil || ack.Offset != next["kept"] {
		t.Fatalf("%+v, %v", ack, err)
	}
	page, err := c.ReadPage(ctx, "kept", 0, 0, client.ReadOptions{})
	if n := len(page.Records); err != nil || n != int(next["kept"])+1 || page.Records[n-1].Time.Before(page.Records[n-2].Time) {
		t.Errorf("after a start in the past: %d records, %v", n, err)
	}
}

// The test uses real sockets, because it creates the first key through the Unix socket.
func TestBrokerWithWrongClockUsesClusterTimeForCredentials(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.stop("c")
	f.config("c").Now = func() time.Time { return time.Now().Add(24 * time.Hour) }
	f.must(f.start("c"))
	c := f.brokers["c"]
	f.await("c knows that its clock is wrong", func() bool {
		node := c.membership.Node()
		status := node.View().NodeStatuses[node.Self]
		return status != nil && status.CannotLeadReason == "its clock is wrong"
	})
	_, body, err := requestOverSocket(c, "POST", "/v1/tenants/default/keys", `{"name":"k","expires_in_seconds":3600}`)
	f.must(err)
	var key api.Key
	f.must(json.Unmarshal([]byte(body), &key))
	if left := time.Until(key.ExpiresAt); left.Round(time.Hour) != time.Hour {
		t.Errorf("a key for one hour expires in %v: %s", left, body)
	}
}
