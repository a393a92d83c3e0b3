package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

// The tests in package client_test use a real broker. Tests that need the fake broker's fault
// injection are in package client.

func within(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(memnet.Context(t), 30*time.Second)
	t.Cleanup(cancel)
	return ctx
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// An outcome is the result of a publish.
type outcome struct {
	ack client.Ack
	err error
}

// start starts an asynchronous publish and returns a channel for its result.
func start(ctx context.Context, p *client.Publisher, data []byte, opts ...client.SendOption) <-chan outcome {
	ended := make(chan outcome, 1)
	p.PublishAsync(ctx, data, func(ack client.Ack, err error) { ended <- outcome{ack, err} }, opts...)
	return ended
}

func cores(n int) func(*broker.Config) { return func(c *broker.Config) { c.Cores = n } }

// Every acknowledged record is delivered once, in order per key, at the offset in its ack. The
// client connects to the port of each shard owner.
func TestBrokerDeliversEverythingOnce(t *testing.T) {
	forEachTransport(t, testBrokerDeliversEverythingOnce)
}

func testBrokerDeliversEverythingOnce(t *testing.T, transport client.Option) {
	for name, opts := range map[string][]client.PublisherOption{
		"exactly once": nil, "at most once": {client.AtMostOnce()}, "at least once": {client.AtLeastOnce()},
	} {
		for _, n := range []int{1, 4} {
			t.Run(fmt.Sprintf("%s/cores=%d", name, n), func(t *testing.T) {
				b := clienttest.Run(t, cores(n))
				b.Stream("orders", 8)
				publisher, subscriber := b.Client(transport), b.Client(transport)
				ctx := within(t)
				sub, err := subscriber.Subscribe(ctx, "orders")
				check(t, err)
				p, err := publisher.Publisher("orders", opts...)
				check(t, err)
				const keys, each = 20, 200
				type place struct {
					shard  uint32
					offset client.Offset
				}
				var mu sync.Mutex
				placed := make(map[place]string)
				var wg sync.WaitGroup
				for k := range keys {
					wg.Go(func() {
						key := fmt.Sprintf("k%d", k)
						var under []<-chan outcome
						for i := range each {
							under = append(under, start(ctx, p, fmt.Appendf(nil, "%s/%d", key, i), client.Key(key)))
						}
						for i, ended := range under {
							o := <-ended
							if o.err != nil || !o.ack.HasOffset {
								t.Errorf("%s/%d: %+v", key, i, o)
								return
							}
							mu.Lock()
							placed[place{o.ack.Shard, o.ack.Offset}] = fmt.Sprintf("%s/%d", key, i)
							mu.Unlock()
						}
					})
				}
				next := make(map[uint32]client.Offset)
				last := make(map[string]int)
				var got []client.Msg
				for range keys * each {
					m, err := sub.Next(ctx)
					check(t, err)
					if m.Offset != next[m.Shard] {
						t.Fatalf("shard %d: offset %d, want %d", m.Shard, m.Offset, next[m.Shard])
					}
					next[m.Shard]++
					got = append(got, m)
				}
				wg.Wait()
				for _, m := range got {
					if want := placed[place{m.Shard, m.Offset}]; want != string(m.Data) {
						t.Fatalf("shard %d offset %d: %q, acknowledged was %q", m.Shard, m.Offset, m.Data, want)
					}
					var k, i int
					fmt.Sscanf(string(m.Data), "k%d/%d", &k, &i)
					key := fmt.Sprint(k)
					if last[key] != i {
						t.Fatalf("key %s: record %d where %d was due", key, i, last[key])
					}
					last[key]++
				}
				stats := unstable.ReadStats(b)
				if stats.PublishRecords != keys*each {
					t.Fatalf("the broker counts %d records, %d were acknowledged", stats.PublishRecords, keys*each)
				}
				for core, accepted := range stats.ConnectionsPerCore {
					if accepted == 0 {
						t.Errorf("core %d was never connected to", core)
					}
				}
			})
		}
	}
}

// Records that are batched into frames keep their order per key, and every ack has the position of
// its own record.
func TestBatchedRecordsKeepOrder(t *testing.T) {
	for _, n := range []int{1, 2} {
		t.Run(fmt.Sprintf("cores=%d", n), func(t *testing.T) {
			b := clienttest.Run(t, cores(n))
			b.Stream("orders", 8)
			c := b.Client(client.WithTuning(client.Tuning{PublishStreams: 2}))
			ctx := within(t)
			sub, err := b.Client().Subscribe(ctx, "orders", client.FromEarliest())
			check(t, err)
			const goroutines, keys, each = 8, 12, 50 // per goroutine and key
			type place struct {
				shard  uint32
				offset client.Offset
			}
			var mu sync.Mutex
			placed := make(map[place]string)
			var unacked atomic.Int64
			keep := func(record string, ack client.Ack, err error) {
				if err != nil || !ack.HasOffset {
					t.Errorf("%s: %+v, %v", record, ack, err)
					return
				}
				mu.Lock()
				defer mu.Unlock()
				placed[place{ack.Shard, ack.Offset}] = record
			}
			large := strings.Repeat("x", 40_000) // too large to share a frame
			var wg sync.WaitGroup
			for g := range goroutines {
				wg.Go(func() {
					p, err := c.Publisher("orders")
					if err != nil {
						t.Error(err)
						return
					}
					under := make(map[string]<-chan outcome)
					for i := range each {
						for k := range keys {
							key := client.Key(fmt.Sprint("k", k))
							record := fmt.Sprintf("%d/%d/%d ", g, k, i)
							switch (g + k + i) % 16 {
							case 0:
								p.PublishAsync(ctx, []byte(record), nil, key, client.NoAck())
								unacked.Add(1)
							case 1:
								record += large
								under[record] = start(ctx, p, []byte(record), key)
							case 2:
								under[record] = start(ctx, p, []byte(record), key, client.AtMostOnce())
							case 3:
								if i%10 == 0 {
									ack, err := p.Publish(ctx, []byte(record), key)
									keep(record, ack, err)
									break
								}
								fallthrough
							default:
								under[record] = start(ctx, p, []byte(record), key)
							}
						}
					}
					for record, ended := range under {
						o := <-ended
						keep(record, o.ack, o.err)
					}
				})
			}
			const total = goroutines * keys * each
			next := make(map[uint32]client.Offset)
			last := make(map[[2]int]int)
			got := make(map[place]string, total)
			for range total {
				m, err := sub.Next(ctx)
				check(t, err)
				if m.Offset != next[m.Shard] {
					t.Fatalf("shard %d: offset %d, want %d", m.Shard, m.Offset, next[m.Shard])
				}
				next[m.Shard]++
				got[place{m.Shard, m.Offset}] = string(m.Data)
				var g, k, i int
				if n, err := fmt.Sscanf(string(m.Data), "%d/%d/%d ", &g, &k, &i); n != 3 {
					t.Fatalf("record %.20q: %v", m.Data, err)
				}
				if last[[2]int{g, k}] != i {
					t.Fatalf("goroutine %d, key %d: record %d where %d was due", g, k, i, last[[2]int{g, k}])
				}
				last[[2]int{g, k}]++
			}
			wg.Wait()
			for at, record := range placed {
				if got[at] != record {
					t.Fatalf("%.20q was acknowledged at shard %d, offset %d, where %.20q is", record, at.shard, at.offset, got[at])
				}
			}
			if n := int(unacked.Load()); n == 0 || len(placed) != total-n {
				t.Errorf("%d publishes have an ack, want %d without %d", len(placed), total, n)
			}
			stats := unstable.ReadStats(b)
			if stats.PublishRecords != total {
				t.Errorf("the broker counts %d records, %d were published", stats.PublishRecords, total)
			}
			if stats.PublishFrames >= total {
				t.Errorf("%d records came in %d frames: none were packed", total, stats.PublishFrames)
			}
		})
	}
}

// After Flush has returned, the broker has read all earlier NoAck publishes.
func TestBrokerHasReadUnackedAfterFlush(t *testing.T) {
	b := clienttest.Run(t, cores(2))
	b.Stream("orders", 4)
	c := b.Client()
	ctx := within(t)
	p, err := c.Publisher("orders", client.NoAck())
	check(t, err)
	const n = 20000
	data := make([]byte, 500)
	for i := range n {
		p.PublishAsync(ctx, data, nil, client.Key(fmt.Sprint(i%100)))
		if i == n/2 {
			check(t, p.Flush(ctx))
			if got := unstable.ReadStats(b).PublishRecords; got != n/2+1 {
				t.Fatalf("%d of %d records after Flush", got, n/2+1)
			}
		}
	}
	check(t, c.Close())
	if got := unstable.ReadStats(b).PublishRecords; got != n {
		t.Fatalf("%d of %d records after Close", got, n)
	}
}

func TestBrokerRejectsInvalidRequests(t *testing.T) {
	b := clienttest.Run(t, func(c *broker.Config) { c.AutoCreate = broker.Off })
	b.Stream("orders", 3)
	c := b.Client()
	ctx := within(t)
	if _, err := c.Publish(ctx, "nowhere", nil); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("publish: %v", err)
	}
	if _, err := c.Subscribe(ctx, "nowhere"); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("subscribe: %v", err)
	}
	if _, err := c.Subscribe(ctx, "nowhere", client.Shard(0)); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("subscribe to a shard: %v", err)
	}
	if info, err := c.StreamInfo(ctx, "nowhere"); info.Shards != 0 || !errors.Is(err, client.ErrNotFound) {
		t.Errorf("an unknown stream: %+v, %v", info, err)
	}
	if info, err := c.StreamInfo(ctx, "orders"); info.Shards != 3 || len(info.Owners) != 3 || err != nil {
		t.Errorf("%+v, %v", info, err)
	}
	var cursor *client.CursorError
	if _, err := c.Subscribe(ctx, "orders", client.Shard(1), client.FromOffset(7)); !errors.As(err, &cursor) || !cursor.InFuture || cursor.Available != 0 {
		t.Errorf("future offset: %v", err)
	}
	if _, err := c.Publish(ctx, "orders", nil, client.ToShard(3)); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("shard 3 of 3: %v", err)
	}
	ack, err := c.Publish(ctx, "orders", []byte("x"), client.ToShard(2))
	if err != nil || ack.Shard != 2 {
		t.Errorf("to shard 2: %+v, %v", ack, err)
	}
	if _, err := c.Publish(ctx, "orders", nil, client.InNamespace("elsewhere")); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("other namespace: %v", err)
	}
	if _, err := c.Subscribe(ctx, "orders", client.FromNamespace("elsewhere")); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("subscribe in another namespace: %v", err)
	}
}

// Clients create and delete streams by name.
func TestCreateAndDeleteStream(t *testing.T) { forEachTransport(t, testCreateAndDeleteStream) }

func testCreateAndDeleteStream(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, func(c *broker.Config) { c.SubQueuePolicy = broker.DropOld })
	c, ctx := b.Client(transport, client.WithNamespace("new")), within(t)
	rejected := func(what string, err, want error, cause string) {
		t.Helper()
		if !errors.Is(err, want) || !strings.Contains(err.Error(), cause) {
			t.Errorf("%s: %v, want %v with %q", what, err, want, cause)
		}
	}
	for i, tt := range []struct {
		options client.StreamOptions
		want    broker.StreamConfig
	}{
		{client.StreamOptions{}, broker.StreamConfig{Shards: 1, Durable: true, OnSlow: broker.CatchUp}},
		{client.StreamOptions{Shards: 3, InMemory: true}, broker.StreamConfig{Shards: 3, OnSlow: broker.DropOld}},
		{client.StreamOptions{Shards: 2, MaxAge: time.Hour, MaxBytes: 1 << 40}, broker.StreamConfig{
			Shards: 2, Durable: true, OnSlow: broker.CatchUp,
			Retention: broker.Retention{MaxAge: time.Hour, MaxSizeBytes: 1 << 40},
		}},
	} {
		name := fmt.Sprint("s", i)
		for range 2 {
			check(t, c.CreateStream(ctx, name, tt.options))
		}
		s, err := unstable.Catalog(b).Streams.Get(broker.DefaultName, "new", name)
		check(t, err)
		got := s.Config
		if got.Shards != tt.want.Shards || got.Durable != tt.want.Durable || got.OnSlow != tt.want.OnSlow ||
			broker.Retention(got.Retention) != tt.want.Retention {
			t.Errorf("%+v became %+v", tt.options, got)
		}
	}
	rejected("other options", c.CreateStream(ctx, "s0", client.StreamOptions{Shards: 4}), client.ErrInvalid, "shards 1, not 4")
	rejected("shards", c.CreateStream(ctx, "x", client.StreamOptions{Shards: 50000}), client.ErrInvalid, "1 to 10000")
	rejected("age", c.CreateStream(ctx, "x", client.StreamOptions{MaxAge: -1}), client.ErrInvalid, "max age is -1ns")
	rejected("size", c.CreateStream(ctx, "x", client.StreamOptions{MaxBytes: -1}), client.ErrInvalid, "max size is -1")
	rejected("name", c.CreateStream(ctx, "no/name", client.StreamOptions{}), client.ErrInvalid, "no/name")
	rejected("missing", c.DeleteStream(ctx, "x"), client.ErrNotFound, "x")

	sub, err := c.Subscribe(ctx, "s1")
	check(t, err)
	_, err = c.Publish(ctx, "s1", []byte("old"), client.Key("k"))
	check(t, err)
	check(t, c.DeleteStream(ctx, "s1"))
	for err == nil { // after the record
		_, err = sub.Next(ctx)
	}
	if !errors.Is(err, client.ErrStreamDeleted) {
		t.Errorf("the subscription: %v", err)
	}
	_, err = c.Publish(ctx, "s1", []byte("lost"), client.Key("k"))
	rejected("publish", err, client.ErrNotFound, "")
	check(t, c.CreateStream(ctx, "s1", client.StreamOptions{}))
	if ack, err := c.Publish(ctx, "s1", []byte("new"), client.Key("k")); err != nil || ack.Offset != 1<<32 {
		t.Errorf("to the stream made again: %+v, %v", ack, err)
	}
}

func TestStreamChangesCanBeForbidden(t *testing.T) {
	b := clienttest.Run(t, func(c *broker.Config) { c.AutoCreate = broker.Off })
	b.Stream("orders", 1)
	c, ctx := b.Client(), within(t)
	for _, err := range []error{c.CreateStream(ctx, "more", client.StreamOptions{}), c.DeleteStream(ctx, "orders")} {
		if !errors.Is(err, client.ErrForbidden) {
			t.Error(err)
		}
	}
	_, err := c.Publish(ctx, "orders", []byte("still there"))
	check(t, err)
}

// With a drop policy, the broker drops records for a subscriber that does not read, and the
// subscriber receives a gap.
func TestBrokerGap(t *testing.T) { forEachTransport(t, testBrokerGap) }

func testBrokerGap(t *testing.T, transport client.Option) {
	b := clienttest.Run(t)
	check(t, b.CreateStream(within(t), broker.StreamConfig{Tenant: broker.DefaultName, Namespace: broker.DefaultName,
		Name: "orders", OnSlow: broker.DropNew, InMemory: true}))
	c := b.Client(transport)
	ctx := within(t)
	sub, err := c.Subscribe(ctx, "orders", client.QueueCapacity(1))
	check(t, err)
	p, err := b.Client().Publisher("orders")
	check(t, err)
	// Exceed all buffers: the broker's queue, the stream's window and the subscription's queue.
	const n, size = 600, 64 << 10
	data := make([]byte, size)
	for range n {
		p.PublishAsync(ctx, data, nil)
	}
	check(t, p.Flush(ctx))
	go func() { // keep publishing, because a gap is only detected by a later record
		for ctx.Err() == nil {
			if _, err := p.Publish(ctx, data); err != nil {
				return
			}
		}
	}()
	next, missed := client.Offset(0), client.Offset(0)
	for missed == 0 || next < n {
		m, err := sub.Next(ctx)
		var gap *client.GapError
		switch {
		case errors.As(err, &gap):
			if gap.From != next || gap.To <= gap.From {
				t.Fatalf("gap %d to %d behind offset %d", gap.From, gap.To, next)
			}
			missed += gap.To - gap.From
			next = gap.To
		case err != nil:
			t.Fatal(err)
		case m.Offset != next:
			t.Fatalf("offset %d, want %d, and no gap was reported", m.Offset, next)
		default:
			next++
		}
	}
	check(t, p.Close(ctx))
}

// The client reconnects to a restarted broker. Subscriptions to durable streams resume, and
// subscriptions to in-memory streams report the loss.
func TestBrokerRestarts(t *testing.T) { forEachTransport(t, testBrokerRestarts) }

func testBrokerRestarts(t *testing.T, transport client.Option) {
	for _, durable := range []bool{true, false} {
		memnet.Run(t, fmt.Sprintf("durable=%v", durable), func(t *testing.T) {
			dir := t.TempDir()
			const listen = "127.0.0.1:20000" // the test has the network to itself
			start := func() *broker.Broker {
				// The test subscribes to a stream that has never had a record.
				b, err := brokertest.Start(within(t), broker.Config{
					DataDir: dir, Listen: listen, AutoCreateMemory: !durable, AutoCreateOnRead: true,
				})
				check(t, err)
				return b
			}
			first := start()
			c, err := client.Dial(within(t), listen, client.WithCAFile(first.CAFile()), transport, client.WithTuning(client.Tuning{Backoff: 10 * time.Millisecond}))
			check(t, err)
			defer c.Close()
			ctx := within(t)
			for range 5 {
				_, err = c.Publish(ctx, "orders", []byte("before"))
				check(t, err)
			}
			sub, err := c.Subscribe(ctx, "orders")
			check(t, err)
			fresh, err := c.Subscribe(ctx, "other")
			check(t, err)
			check(t, first.Close())
			second := start()
			defer second.Close()
			ack, err := c.Publish(ctx, "orders", []byte("after"))
			check(t, err)
			m, err := sub.Next(ctx)
			switch {
			case !durable && ack.Offset != 0 || durable && ack.Offset != 5:
				t.Errorf("offset %d on the new broker", ack.Offset)
			case durable && (err != nil || m.Offset != 5 || string(m.Data) != "after"):
				t.Errorf("%+v, %v", m, err)
			case !durable && !errors.Is(err, client.ErrIncarnationChanged):
				t.Errorf("%v", err)
			}
			// No gap is reported if no record was lost.
			_, err = c.Publish(ctx, "other", []byte("hello"))
			check(t, err)
			m, err = fresh.Next(ctx)
			if !durable { // The restart may have lost records that this subscriber never saw.
				if !errors.Is(err, client.ErrIncarnationChanged) {
					t.Fatalf("an idle subscription to an in-memory stream after a restart: %v", err)
				}
				return
			}
			check(t, err)
			if string(m.Data) != "hello" {
				t.Fatalf("%q", m.Data)
			}
		})
	}
}

// With WithDetails, a record carries the time at which the broker appended it.
func TestWithDetailsReportsAppendTime(t *testing.T) {
	b := clienttest.Run(t)
	check(t, b.CreateStream(within(t), broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "orders", Durable: true,
	}))
	c := b.Client()
	ctx := within(t)
	before := time.Now().Truncate(time.Microsecond)
	_, err := c.Publish(ctx, "orders", []byte("x"))
	check(t, err)
	after := time.Now()
	for _, opts := range [][]client.SubscribeOption{{client.FromEarliest()}, {client.FromEarliest(), client.WithDetails()}} {
		sub, err := c.Subscribe(ctx, "orders", opts...)
		check(t, err)
		m, err := sub.Next(ctx)
		check(t, err)
		if asked := len(opts) > 1; asked && (m.Time.Before(before) || m.Time.After(after)) || !asked && !m.Time.IsZero() {
			t.Errorf("asked=%v: %v, published between %v and %v", asked, m.Time, before, after)
		}
	}
}

// Publishes share frames and streams, so a frame above the broker's limit would fail or lose valid publishes.
func TestPublishesRespectTheFrameLimitOfTheBroker(t *testing.T) {
	forEachTransportInBubble(t, func(t *testing.T, transport client.Option) {
		const frameBytes, count = 4 << 10, 100
		b := clienttest.Run(t, cores(1), func(c *broker.Config) {
			c.Limits.FrameBytes, c.Delivery.FrameBytes = frameBytes, frameBytes
		})
		b.Stream("orders", 1)
		c, ctx := b.Client(transport), within(t)
		if _, err := c.Publish(ctx, "orders", make([]byte, frameBytes), client.NoAck()); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("an oversized publish without an ack: %v", err)
		}
		var publishers sync.WaitGroup
		for range count {
			publishers.Go(func() {
				if _, err := c.Publish(ctx, "orders", make([]byte, frameBytes/3)); err != nil {
					t.Error(err)
				}
			})
		}
		publishers.Wait()
	})
}
