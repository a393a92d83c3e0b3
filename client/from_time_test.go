package client_test

import (
	"fmt"
	"testing"
	"time"

	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

// A record is published during each round trip of an operation. Only QUIC takes time on the in-memory network.
func TestStartTimeIncludesRecordsPublishedDuringItsLookup(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		b, ctx := clienttest.Run(t), within(t)
		durable(t, b, "jobs", 1)
		publisher, c := b.Client(client.WithTransport(client.TCP)), b.Client(client.WithTransport(client.QUIC))
		subscribe := func(options ...client.SubscribeOption) client.Offset {
			sub, err := c.Subscribe(ctx, "jobs", options...)
			check(t, err)
			defer sub.Close()
			return sub.Positions()[0]
		}
		inGroup := func(name string, move func(*client.Group) error) client.Offset {
			g, err := c.Group("jobs", name)
			check(t, err)
			defer g.Close()
			check(t, move(g))
			shards, err := g.Describe(ctx)
			check(t, err)
			return shards[0].Committed
		}
		inGroup("existing", func(g *client.Group) error { return g.Create(ctx, client.FromEarliest()) })
		for operation, start := range map[string]func(name string, from client.SubscribeOption) client.Offset{
			"Subscribe": func(_ string, from client.SubscribeOption) client.Offset { return subscribe(from) },
			"Named": func(name string, from client.SubscribeOption) client.Offset {
				return subscribe(client.Named(name), from)
			},
			"ResetSubscription": func(name string, from client.SubscribeOption) client.Offset {
				check(t, c.ResetSubscription(ctx, "jobs", name, from))
				return subscribe(client.Named(name))
			},
			"Create": func(name string, from client.SubscribeOption) client.Offset {
				return inGroup(name, func(g *client.Group) error { return g.Create(ctx, from) })
			},
			"Seek": func(_ string, from client.SubscribeOption) client.Offset {
				return inGroup("existing", func(g *client.Group) error { return g.Seek(ctx, from) })
			},
		} {
			for trips := range time.Duration(8) {
				memnet.Advance(100 * time.Millisecond)
				published := make(chan client.Offset, 1)
				time.AfterFunc(2*trips*memnet.DatagramDelay, func() {
					ack, err := publisher.Publish(ctx, "jobs", nil)
					if err != nil {
						t.Error(err)
					}
					published <- ack.Offset
				})
				got := start(fmt.Sprint(operation, int(trips)), client.FromTime(time.Now().Add(-time.Millisecond)))
				if want := <-published; got != want {
					t.Errorf("%s starts at offset %d, want %d", operation, got, want)
				}
			}
		}
	})
}
