package client_test

import (
	"fmt"
	"maps"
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
		for operation, start := range map[string]func(name string, from client.StartOption) client.Offset{
			"Subscribe": func(_ string, from client.StartOption) client.Offset { return subscribe(from) },
			"Named": func(name string, from client.StartOption) client.Offset {
				return subscribe(client.Named(name), from)
			},
			"ResetSubscription": func(name string, from client.StartOption) client.Offset {
				check(t, c.ResetSubscription(ctx, "jobs", name, from))
				return subscribe(client.Named(name))
			},
			"Create": func(name string, from client.StartOption) client.Offset {
				return inGroup(name, func(g *client.Group) error { return g.Create(ctx, from) })
			},
			"Seek": func(_ string, from client.StartOption) client.Offset {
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

func TestPatternStartsInDurableAndInMemoryStreams(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		b, ctx := clienttest.Run(t), within(t)
		durable(t, b, "orders.disk", 1)
		b.Stream("orders.memory", 1)
		b.Stream("orders.empty", 2)
		c := b.Client()
		publish := func(text string, streams ...string) {
			memnet.Advance(time.Millisecond)
			for _, stream := range streams {
				_, err := c.Publish(ctx, "orders."+stream, []byte(text))
				check(t, err)
			}
			memnet.Advance(time.Millisecond)
		}
		subscribe := func(from client.PatternOption) *client.PatternSubscription {
			sub, err := c.SubscribePattern(ctx, "orders.*", from)
			check(t, err)
			t.Cleanup(func() { sub.Close() })
			return sub
		}
		publish("a", "disk", "memory")
		at := time.Now()
		cursor := subscribe(client.FromTime(at)).Cursor()
		publish("b", "disk", "memory")
		tests := []struct {
			sub  *client.PatternSubscription
			want string
		}{
			{subscribe(client.FromEarliest()), "abc"},
			{subscribe(client.FromTime(at.Add(-time.Hour))), "abc"},
			{subscribe(client.FromTime(at)), "bc"},
			{subscribe(client.FromPatternCursor(cursor)), "bc"},
			{subscribe(client.FromTime(at.Add(time.Hour))), "c"},
			{subscribe(client.FromLatest()), "c"},
		}
		b.Stream("orders.later", 1)
		publish("c", "disk", "memory", "empty", "later")
		for i, test := range tests {
			got := map[string]string{}
			for range 2*len(test.want) + 2 {
				m, err := test.sub.Next(ctx)
				check(t, err)
				got[m.Stream] += string(m.Data)
			}
			want := map[string]string{
				"orders.disk": test.want, "orders.memory": test.want, "orders.empty": "c", "orders.later": "c",
			}
			if !maps.Equal(got, want) {
				t.Errorf("start %d: got %v, want %v", i, got, want)
			}
		}
	})
}
