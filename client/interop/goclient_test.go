package interop

import (
	"context"
	"slices"
	"testing"

	"felix/client"
)

// stepContext returns a context with the timeout for one step of a test.
func stepContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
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

// startPublish publishes asynchronously and returns the channel for the outcome.
func startPublish(ctx context.Context, p *client.Publisher, data []byte, opts ...client.SendOption) <-chan outcome {
	ended := make(chan outcome, 1)
	p.PublishAsync(ctx, data, func(ack client.Ack, err error) { ended <- outcome{ack, err} }, opts...)
	return ended
}

// dial connects the Go client to the broker's shared port.
func (b *brokerProcess) dial() *client.Client {
	b.t.Helper()
	c, err := client.Dial(stepContext(b.t), b.Listen, client.WithTenant(tenant), client.WithCAFile(b.CAFile))
	if err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() {
		if err := c.Close(); err != nil {
			b.t.Errorf("close of the Go client: %v", err)
		}
	})
	return c
}

// publishBatch is the batch size with which the Go client fills a stream for a test.
const publishBatch = 1000

// publish publishes records in large batches with the Go client, and waits for all acks.
func (b *brokerProcess) publish(stream string, records [][]byte) {
	b.t.Helper()
	publishAll(b.t, b.dial(), stream, records)
}

func publishAll(t *testing.T, c *client.Client, stream string, records [][]byte) {
	t.Helper()
	ctx := stepContext(t)
	for batch := range slices.Chunk(records, publishBatch) {
		if _, err := c.PublishBatch(ctx, stream, client.Records(batch...), client.Ordered()); err != nil {
			t.Fatal(err)
		}
	}
}

// publishAsync publishes records individually, with keys if keys is not nil, and waits for all
// acks.
func publishAsync(t *testing.T, c *client.Client, stream string, records, keys [][]byte) {
	t.Helper()
	ctx := stepContext(t)
	p, err := c.Publisher(stream)
	if err != nil {
		t.Fatal(err)
	}
	for i, record := range records {
		order := client.Ordered()
		if keys != nil {
			order = client.Key(keys[i])
		}
		p.PublishAsync(ctx, record, nil, order)
	}
	if err := p.Close(ctx); err != nil {
		t.Fatal(err)
	}
}

// subscribe subscribes to all shards with the Go client.
func subscribe(t *testing.T, c *client.Client, stream string, opts ...client.SubscribeOption) *client.Subscription {
	t.Helper()
	ctx := stepContext(t)
	sub, err := c.Subscribe(ctx, stream, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := sub.Close(); err != nil {
			t.Errorf("close of the Go subscription: %v", err)
		}
	})
	return sub
}

// collect reads n records with the Go client and converts them to the driver's event type.
func collect(t *testing.T, sub *client.Subscription, n int) []event {
	t.Helper()
	ctx := stepContext(t)
	events := make([]event, 0, n)
	for len(events) < n {
		m, err := sub.Next(ctx)
		if err != nil {
			t.Fatalf("after %d of %d records: %v", len(events), n, err)
		}
		offset := uint64(m.Offset)
		events = append(events, event{
			Kind: "record", Shard: m.Shard, Offset: &offset, Scope: [3]string{tenant, "default", m.Stream}, Payload: m.Data,
		})
	}
	return events
}
