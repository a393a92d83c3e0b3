package broker

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/queue"
	"felix/client"
)

// growthRecords is the number of records that each phase of checkGrowth publishes.
const growthRecords = 60

// checkGrowth adds shards to a stream through broker a while clients of broker b use the stream.
func checkGrowth(t *testing.T, a, b *Broker, stream string, inMemory bool) {
	ctx := testContext(t)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	operator, stale, reader := mustDial(t, a), mustDial(t, b), mustDial(t, b)
	must(operator.CreateStream(ctx, stream, client.StreamOptions{Shards: 2, InMemory: inMemory}))
	sub, err := reader.Subscribe(ctx, stream)
	must(err)
	cursor := sub.Cursor()
	publish := func(c *client.Client, phase string, opts ...client.PublisherOption) {
		p, err := c.Publisher(stream, opts...)
		must(err)
		for i := range growthRecords {
			p.PublishAsync(ctx, fmt.Append(nil, phase, i), nil, client.Key(fmt.Sprint(i)))
		}
		must(p.Close(ctx))
	}
	publish(stale, "before")

	var group *client.Group
	consumed := make(map[string]bool)
	if !inMemory {
		settings := map[string]any{"group": "g", "max_in_flight": 77}
		if status, _, message := restRequest(t, a, "POST", restStreams+"/"+stream+"/groups", settings); status != 201 {
			t.Fatalf("create group: %d %s", status, message)
		}
		group, err = reader.Group(stream, "g")
		must(err)
		must(consumeUntil(ctx, group, consumed, growthRecords))
	}

	must(operator.GrowStream(ctx, stream, 5))
	if !inMemory {
		grown := a.catalog.Streams.Resolve([]byte("default"), []byte("default"), []byte(stream))
		views, _, err := queue.List(ctx, grown, queue.Selection{Limit: 1})
		must(err)
		if v := views[4]; !v.Exists || v.Config.MaxInFlight != 77 {
			t.Fatalf("group in an added shard: %+v", v)
		}
	}
	publish(stale, "stale")
	publish(stale, "unacknowledged", client.NoAck())
	publish(operator, "after")
	_, err = stale.Publish(ctx, stream, []byte("named"), client.ToShard(4))
	must(err)

	const total = 4*growthRecords + 1
	resumed, err := operator.Subscribe(ctx, stream, client.FromCursor(cursor))
	must(err)
	for _, s := range []*client.Subscription{sub, resumed} {
		seen := make(map[string]bool)
		for len(seen) < total {
			m, err := s.Next(ctx)
			must(err)
			if seen[string(m.Data)] {
				t.Fatalf("record %q was stored twice", m.Data)
			}
			seen[string(m.Data)] = true
		}
	}
	if !inMemory {
		must(consumeUntil(ctx, group, consumed, total))
	}
}

// consumeUntil acknowledges records and adds their payloads to seen, until seen has count entries.
func consumeUntil(ctx context.Context, g *client.Group, seen map[string]bool, count int) error {
	for m, err := range g.Messages(ctx) {
		if err != nil {
			return err
		}
		if err := g.Ack(ctx, m); err != nil {
			return err
		}
		seen[string(m.Data)] = true
		if len(seen) == count {
			return nil
		}
	}
	return fmt.Errorf("the consumer ended after %d of %d records", len(seen), count)
}

func TestClientsFollowAddedShards(t *testing.T) {
	t.Parallel()
	for _, nodes := range [][]string{{"a"}, {"a", "b", "c"}} {
		t.Run(strings.Join(nodes, ""), func(t *testing.T) {
			t.Parallel()
			f := newTestCluster(t, nodes...)
			for stream, inMemory := range map[string]bool{"durable": false, "memory": true} {
				t.Run(stream, func(t *testing.T) {
					t.Parallel()
					checkGrowth(t, f.brokers["a"], f.brokers[nodes[len(nodes)-1]], stream, inMemory)
				})
			}
		})
	}
}

func TestStreamWithKeyedStateCannotGrow(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	c := f.dial("a")
	_, err := c.PublishEvent(f.ctx, "accounts", client.Event{
		Entity: "ann", Data: []byte("opened"), Changes: []client.StateChange{{Key: "balance", Value: []byte("0")}},
	})
	f.must(err)
	err = c.GrowStream(f.ctx, "accounts", 2)
	if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "keyed state") {
		t.Fatalf("grow: %v", err)
	}
}
