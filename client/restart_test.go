package client_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/netio/sockets"
)

var (
	restarts = flag.Int("restarts", 5, "how often TestRestartsUnderLoad restarts the broker")
	downtime = flag.Duration("downtime", 200*time.Millisecond, "how long it is down each time")
)

// restartableConfig returns the configuration of a broker that keeps its data and its address across restarts.
// The port is below those that brokers and the kernel select at random.
func restartableConfig(t *testing.T) broker.Config {
	host := sockets.RandomLoopbackHost()
	return broker.Config{DataDir: t.TempDir(), Listen: host + ":19000", Advertise: host}
}

// A planned restart under load fails no publish, stores no record twice, and a subscription misses none.
func TestRestartsUnderLoad(t *testing.T) { forEachTransport(t, testRestartsUnderLoad) }

func testRestartsUnderLoad(t *testing.T, transport client.Option) {
	// A linger of 1 ms exposes races that the default of 100 ms would expose only on a busy
	// machine.
	config := restartableConfig(t)
	config.DrainLinger = time.Millisecond
	start := func() *broker.Broker {
		b, err := brokertest.Start(within(t), config)
		check(t, err)
		return b
	}
	b := start()
	check(t, b.CreateStream(within(t), broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "orders", Shards: 8, Durable: true,
	}))
	dial := func() *client.Client {
		c, err := client.Dial(within(t), config.Listen, client.WithCAFile(b.CAFile()), transport)
		check(t, err)
		return c
	}
	c, reader := dial(), dial()
	defer c.Close()
	defer reader.Close()
	sub, err := reader.Subscribe(within(t), "orders", client.FromEarliest())
	check(t, err)

	const publishers, window, step = 4, 256, 500
	var published [publishers]int
	var failed atomic.Int64
	steps, stop := make(chan int), make(chan struct{})
	var wg sync.WaitGroup
	for n := range publishers {
		p, err := c.Publisher("orders")
		check(t, err)
		wg.Go(func() {
			var done atomic.Int64
			turns := make(chan struct{}, window)
			for i := 0; ; i++ {
				select {
				case <-stop:
					published[n] = i
					if err := p.Flush(t.Context()); err != nil {
						t.Error(err)
					}
					return
				case turns <- struct{}{}:
				}
				p.PublishAsync(t.Context(), fmt.Appendf(nil, "%d %d", n, i), func(_ client.Ack, err error) {
					if err != nil && failed.Add(1) < 10 {
						t.Errorf("publisher %d, record %d: %v", n, i, err)
					}
					if done.Add(1)%step == 0 {
						select {
						case steps <- n:
						default:
						}
					}
					<-turns
				}, client.Key(fmt.Sprint(i%64)))
			}
		})
	}
	goOn := func() { // waits until every publisher has made progress
		went := make(map[int]bool)
		for len(went) < publishers {
			went[<-steps] = true
		}
	}
	for range *restarts {
		goOn()
		check(t, b.Drain(within(t)))
		check(t, b.Close())
		<-time.After(*downtime)
		b = start()
	}
	goOn()
	close(stop)
	wg.Wait()

	total, seen := 0, make(map[string]bool)
	for _, n := range published {
		total += n
	}
	ctx := within(t)
	for len(seen) < total {
		m, err := sub.Next(ctx)
		if err != nil {
			t.Fatalf("%d of %d records were read: %v", len(seen), total, err)
		}
		if seen[string(m.Data)] {
			t.Fatalf("record %q is there twice", m.Data)
		}
		seen[string(m.Data)] = true
	}
	records := 0
	for shard, next := range sub.Positions() {
		page, err := reader.ReadPage(ctx, "orders", shard, next, client.ReadOptions{})
		check(t, err)
		records += int(next) + len(page.Records)
	}
	t.Logf("%d records, %d failed, %d stored", total, failed.Load(), records)
	if records != total || failed.Load() > 0 {
		t.Fail()
	}
	check(t, b.Close())
}

// Planned restarts redeliver no acknowledged record, use no attempt and lose no counter update, and
// a watch misses no change.
func TestQueuesOverRestarts(t *testing.T) { forEachTransportInBubble(t, testQueuesOverRestarts) }

func testQueuesOverRestarts(t *testing.T, transport client.Option) {
	// In-flight deliveries must arrive before the broker stops; otherwise they are stuck until
	// their leases expire.
	config := restartableConfig(t)
	config.DrainLinger = 200 * time.Millisecond
	start := func() *broker.Broker {
		b, err := brokertest.Start(within(t), config)
		check(t, err)
		return b
	}
	b := start()
	ctx := within(t)
	check(t, b.CreateStream(ctx, broker.StreamConfig{Name: "jobs", Shards: 3, Durable: true}))
	c, err := client.Dial(ctx, config.Listen, client.WithCAFile(b.CAFile()), transport)
	check(t, err)
	defer c.Close()

	const jobs = 3000
	for i := range jobs {
		if i%100 == 0 {
			batch := make([][]byte, 100)
			for j := range batch {
				batch[j] = fmt.Append(nil, i+j)
			}
			_, err := c.PublishBatch(ctx, "jobs", client.Records(batch...))
			check(t, err)
		}
	}
	working, done := context.WithCancel(ctx)
	defer done()
	var mu sync.Mutex
	acked := make(map[string]bool)
	steps := make(chan struct{}, jobs)
	var wg sync.WaitGroup
	counts := c.Cache("counts")
	seen, watched := make(map[string]bool), make(chan struct{})
	wg.Go(func() {
		defer close(watched)
		for change, err := range counts.Watch(working, client.WatchOptions{Prefix: "last/", Retained: true}) {
			if errors.As(err, new(*client.GapError)) {
				continue // A restart interrupted the initial values.
			}
			if err != nil {
				if working.Err() == nil {
					t.Error(err)
				}
				return
			}
			if !change.Synced {
				seen[change.Key] = true
			}
			if len(seen) == jobs/10 {
				return
			}
		}
	})
	for range 2 {
		g, err := c.Group("jobs", "workers", client.Prefetch(20))
		check(t, err)
		defer g.Close()
		for range 4 {
			wg.Go(func() {
				for m, err := range g.Messages(working) {
					if err == nil {
						if _, err = counts.Add(ctx, "done", 1, 0); err == nil && len(m.Data) > 0 &&
							m.Data[len(m.Data)-1] == '0' {
							err = counts.Put(ctx, "last/"+string(m.Data), m.Data, 0)
						}
					}
					if err == nil {
						err = g.Ack(ctx, m)
					}
					if err != nil {
						if working.Err() == nil {
							t.Error(err)
						}
						return
					}
					mu.Lock()
					if acked[string(m.Data)] || m.Attempts != 1 {
						t.Errorf("job %s came with attempt %d; acked: %t", m.Data, m.Attempts, acked[string(m.Data)])
					}
					acked[string(m.Data)] = true
					if len(acked) == jobs {
						close(steps)
					} else {
						steps <- struct{}{}
					}
					mu.Unlock()
				}
			})
		}
	}
	for range 3 {
		for range jobs / 10 {
			select {
			case <-steps:
			case <-ctx.Done():
				t.Fatal("the workers have not finished in time")
			}
		}
		check(t, b.Drain(within(t)))
		check(t, b.Close())
		b = start()
	}
	for open := true; open; {
		select {
		case _, open = <-steps:
		case <-ctx.Done():
			t.Fatal("the workers have not finished in time")
		}
	}
	sum, _, err := counts.Counter(ctx, "done")
	if check(t, err); sum != jobs {
		t.Errorf("the counter is %d, want %d", sum, jobs)
	}
	select {
	case <-watched:
	case <-ctx.Done():
	}
	done()
	wg.Wait()
	if len(seen) != jobs/10 {
		t.Errorf("%d values were seen, want %d", len(seen), jobs/10)
	}
	check(t, b.Close())
}
