package client_test

import (
	"context"
	"flag"
	"fmt"
	"testing"
	"time"

	"felix/client"
	"felix/client/clienttest"
)

var subscriptions = flag.Int("subscriptions", 10, "how many subscriptions TestSubscribeToBacklog makes")

// Subscribe succeeds on many shards whose backlogs exceed the transport's buffers, and other calls
// still complete while the subscription is not read.
func TestSubscribeToBacklog(t *testing.T) { forEachTransport(t, testSubscribeToBacklog) }

func testSubscribeToBacklog(t *testing.T, transport client.Option) {
	const shards, records = 48, 480
	b := clienttest.Run(t)
	b.Stream("orders", shards)
	c := b.Client()
	p, err := c.Publisher("orders")
	check(t, err)
	ctx := within(t)
	for i := range records {
		p.PublishAsync(ctx, make([]byte, 64<<10), nil, client.Key(fmt.Sprint(i)))
	}
	check(t, p.Close(ctx))
	for i := range *subscriptions {
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), transport)
		check(t, err)
		sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
		if err != nil {
			t.Fatalf("subscription %d: %v", i, err)
		}
		if _, err := c.Publish(ctx, "other", []byte("x")); err != nil {
			t.Fatalf("publish while subscription %d is not being read: %v", i, err)
		}
		if i == 0 {
			for range records {
				_, err := sub.Next(ctx)
				check(t, err)
			}
		}
		check(t, c.Close())
		cancel()
	}
}
