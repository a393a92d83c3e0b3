package client_test

import (
	"context"
	"sync"
	"testing"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/netio/memnet"
)

// Acknowledged records stay finished across a restart, even with many gaps between the acknowledged
// ranges.
func TestAckedWorkOutlivesARestart(t *testing.T) { memnet.Test(t, testAckedWorkOutlivesARestart) }

func testAckedWorkOutlivesARestart(t *testing.T) {
	records := 22_000
	if testing.Short() {
		records = 2_000
	}
	config := broker.Config{DataDir: t.TempDir(), Groups: broker.GroupLimits{MaxInFlight: records}}
	ctx := within(t)
	run := func() (*broker.Broker, *client.Client) {
		b, err := brokertest.Start(ctx, config)
		check(t, err)
		c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
		check(t, err)
		return b, c
	}
	b, c := run()
	check(t, b.CreateStream(ctx, broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "jobs", Shards: 1, Durable: true,
	}))
	for range records / 1000 {
		_, err := c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 1000))
		check(t, err)
	}
	all, done := context.WithCancel(ctx)
	defer done()
	var mu sync.Mutex
	var wg sync.WaitGroup
	seen, acked := 0, make(map[client.Offset]bool)
	for range 2 { // each consumer may hold 10,000 unsettled records
		g := group(t, c, client.Prefetch(10_000))
		wg.Go(func() {
			var even []client.Claim
			for m, err := range g.Messages(all) {
				if err != nil {
					break
				}
				mu.Lock()
				if m.Offset%2 == 0 {
					even, acked[m.Offset] = append(even, m), true
				}
				seen++
				last := seen == records
				mu.Unlock()
				if len(even) == 500 {
					check(t, g.Ack(ctx, even...))
					even = even[:0]
				}
				if last {
					done()
				}
			}
			check(t, g.Ack(ctx, even...))
			check(t, g.Close())
		})
	}
	wg.Wait()
	check(t, c.Close())
	check(t, b.Close())

	b, c = run()
	defer b.Close()
	defer c.Close()
	g := group(t, c, client.Prefetch(1000))
	for n := 0; n < records/2; n += 500 {
		claims := claim(t, ctx, g, 500)
		for _, m := range claims {
			if acked[m.Offset] || m.Attempts < 2 {
				t.Fatalf("record %d comes again as attempt %d, after %d others", m.Offset, m.Attempts, n)
			}
		}
		check(t, g.Ack(ctx, claims...))
	}
	if got := groupTotals(t, ctx, g); got != (client.GroupInfo{Committed: client.Offset(records), Tail: client.Offset(records)}) {
		t.Errorf("at the end %+v", got)
	}
}
