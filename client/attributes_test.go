package client_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/brokertest"
	"felix/client"
	"felix/client/clienttest"
)

// formatRecord formats a record's key, headers and payload for comparison.
func formatRecord(key []byte, headers client.Headers, data []byte) string {
	text := string(data)
	if key != nil {
		text += fmt.Sprintf(" key=%s", key)
	}
	for name, value := range headers.All() {
		text += fmt.Sprintf(" %s=%s", name, value)
	}
	return text
}

// Keys and headers are delivered with their record for every way of publishing and reading: live,
// from the ring or the log, from the middle of a batch, and before and after a restart.
func TestAttributes(t *testing.T) { forEachTransport(t, testAttributes) }

func testAttributes(t *testing.T, transport client.Option) {
	for _, durable := range []bool{true, false} {
		t.Run(fmt.Sprintf("durable=%v", durable), func(t *testing.T) {
			config := restartableConfig(t)
			config.AutoCreateMemory = !durable
			config.AutoCreateOnRead = true // the test subscribes before it publishes
			// Older records are read from the log.
			config.Delivery.RingRecords, config.Delivery.MinRecords = 256, 1
			if !durable {
				config.Delivery.RingRecords = 0
			}
			b, err := brokertest.Start(within(t), config)
			check(t, err)
			defer func() { check(t, b.Close()) }()
			c, err := client.Dial(within(t), config.Listen, client.WithCAFile(b.CAFile()), transport)
			check(t, err)
			defer c.Close()
			ctx := within(t)
			live, err := c.Subscribe(ctx, "orders")
			check(t, err)
			p, err := c.Publisher("orders", client.Header("from", "p"))
			check(t, err)

			var want []string // by offset
			publish := func() {
				plain, err := c.Publisher("orders")
				check(t, err)
				var ended []<-chan outcome
				for i := range 300 {
					data := fmt.Sprintf("%d/%s", i, strings.Repeat("x", i))
					var opts []client.SendOption
					switch i % 4 {
					case 0:
						want = append(want, data+" from=p")
					case 1:
						opts = append(opts, client.Key(fmt.Sprint(i)))
						want = append(want, fmt.Sprintf("%s key=%d from=p", data, i))
					case 2:
						opts = append(opts, client.Key(""), client.Header("trace", fmt.Sprint(i)), client.Header("empty", ""))
						want = append(want, fmt.Sprintf("%s key= from=p trace=%d empty=", data, i))
					case 3:
						want = append(want, data)
						ended = append(ended, start(ctx, plain, []byte(data)))
						continue
					}
					ended = append(ended, start(ctx, p, []byte(data), opts...))
				}
				for _, end := range ended {
					check(t, (<-end).err)
				}
				_, err = c.PublishBatch(ctx, "orders", client.Records([]byte("a"), nil), client.Key("k"),
					client.Header("h", "v"))
				check(t, err)
				want = append(want, "a key=k h=v", " key=k h=v")
			}
			read := func(sub *client.Subscription, from int) {
				t.Helper()
				for i := from; i < len(want); i++ {
					m, err := sub.Next(ctx)
					check(t, err)
					if got := formatRecord(m.Key, m.Headers, m.Data); int(m.Offset) != i || got != want[i] {
						t.Fatalf("record %d at %d is %.80q, want %.80q", i, m.Offset, got, want[i])
					}
				}
			}
			publish()
			read(live, 0)
			all := func() {
				t.Helper()
				for _, from := range []int{0, 1, 7, 150, len(want) - 1} {
					for _, more := range [][]client.SubscribeOption{nil, {client.WithDetails()}} {
						sub, err := c.Subscribe(ctx, "orders", append(more, client.FromOffset(client.Offset(from)))...)
						check(t, err)
						read(sub, from)
						check(t, sub.Close())
					}
				}
				sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
				check(t, err)
				defer sub.Close()
				for n := 0; n < len(want); {
					batch, err := sub.NextBatch(ctx)
					check(t, err)
					for offset, data := range batch.All() {
						if !strings.HasPrefix(want[offset], string(data)) || int(offset) != n {
							t.Fatalf("record %d of a batch is %.80q, want %.80q", offset, data, want[offset])
						}
						n++
					}
					batch.Release()
				}
			}
			all()
			if !durable {
				return
			}
			check(t, b.Close())
			b, err = brokertest.Start(within(t), config)
			check(t, err)
			all()
			publish()
			read(live, len(want)/2)
			testReadAttributes(t, c, want)
		})
	}
}

// testReadAttributes reads the published records with ReadPage and with a consumer group, including
// redriven dead letters.
func testReadAttributes(t *testing.T, c *client.Client, want []string) {
	ctx := within(t)
	for next := client.Offset(0); int(next) < len(want); {
		page, err := c.ReadPage(ctx, "orders", 0, next, client.ReadOptions{MaxRecords: 97})
		check(t, err)
		for _, r := range page.Records {
			if got := formatRecord(r.Key, r.Headers, r.Data); got != want[r.Offset] {
				t.Fatalf("record %d of a page is %.80q, want %.80q", r.Offset, got, want[r.Offset])
			}
		}
		next = page.Next
	}
	g, err := c.Group("orders", "mail")
	check(t, err)
	defer g.Close()
	left := make(map[client.Offset]bool)
	for i := range want {
		left[client.Offset(i)] = true
	}
	given := make(map[client.Offset]bool)
	for m, err := range g.Messages(ctx) {
		check(t, err)
		if got := formatRecord(m.Key, m.Headers, m.Data); got != want[m.Offset] {
			t.Fatalf("record %d of a group is %.80q, want %.80q", m.Offset, got, want[m.Offset])
		}
		if m.Offset%50 == 2 && !given[m.Offset] {
			given[m.Offset] = true
			check(t, g.DeadLetter(ctx, m))
			check(t, g.Redrive(ctx, client.DeadLetter{Shard: m.Shard, Offset: m.Offset}))
			continue
		}
		check(t, g.Ack(ctx, m))
		if delete(left, m.Offset); len(left) == 0 {
			break
		}
	}
	if len(given) == 0 {
		t.Errorf("nothing was given up of %d", len(want))
	}
}

// Conditional publishes carry attributes too, and the key of a commit's event is its entity.
func TestAttributesOfCommits(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	_, err := c.PublishEvent(ctx, "orders", client.Event{Entity: "order-7", Data: []byte("paid")})
	check(t, err)
	_, ok, err := c.PublishIf(ctx, "orders", 1, client.Records([]byte("sent")), client.Header("by", "ann"))
	check(t, err)
	if !ok {
		t.Fatal("not published")
	}
	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	for _, want := range []string{"paid key=order-7", "sent by=ann"} {
		m, err := sub.Next(ctx)
		check(t, err)
		if got := formatRecord(m.Key, m.Headers, m.Data); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

// Attributes that exceed a limit are rejected before anything is sent, and the error names the
// limit.
func TestOversizedAttributesAreRejected(t *testing.T) {
	c := clienttest.Run(t).Client()
	for want, opts := range map[string][]client.PublishOption{
		"publish smaller records": {client.Key(strings.Repeat("k", 9<<20)),
			client.Header("a", strings.Repeat("v", 8<<20))},
		"names must be UTF-8":  {client.Header("\xff", "v")},
		`header name is empty`: {client.Header("", "v")},
	} {
		_, err := c.Publish(within(t), "orders", nil, opts...)
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

// Publishes of one publisher do not see each other's headers.
func TestPublisherHeadersAreIndependent(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	p, err := c.Publisher("orders", client.Header("a", "1"), client.Header("b", "2"), client.Header("c", "3"))
	check(t, err)
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	const each = 200
	for _, name := range []string{"x", "y"} {
		go func() {
			for range each {
				p.PublishAsync(ctx, []byte(name), nil, client.Header("by", name))
			}
		}()
	}
	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	for range 2 * each {
		m, err := sub.Next(ctx)
		check(t, err)
		if want := fmt.Sprintf("%s a=1 b=2 c=3 by=%[1]s", m.Data); formatRecord(m.Key, m.Headers, m.Data) != want {
			t.Fatalf("%q, want %q", formatRecord(m.Key, m.Headers, m.Data), want)
		}
	}
}

func TestLargeKeysAndHeaders(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	var want []string
	for i, size := range []int{32<<10 + 1, 65_520, 2 << 20, 65_533, 65_534, 65_535, 65_536} {
		text, id := strings.Repeat("x", size), fmt.Sprint(i)
		_, err := c.Publish(ctx, "orders", []byte("p"), client.Key(text), client.Header("h", text), client.ID(id))
		check(t, err)
		want = append(want, fmt.Sprintf("p key=%s h=%s felix-id=%s", text, text, id))
	}
	name, key := strings.Repeat("n", 300), strings.Repeat("k", 100_000)
	opts := append(slices.Repeat([]client.PublishIfOption{client.Header(name, "")}, 300), client.Key(key))
	_, _, err := c.PublishIf(ctx, "orders", client.Offset(len(want)), client.Records(nil), opts...)
	check(t, err)
	testReadAttributes(t, c, append(want, " key="+key+strings.Repeat(" "+name+"=", 300)))
}

func TestBatchOfManyRecords(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	batch := make([][]byte, 200_000)
	for i := range batch {
		batch[i] = fmt.Append(nil, i)
	}
	_, err := c.Publish(ctx, "orders", batch[0])
	check(t, err)
	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	defer sub.Close()
	_, err = c.PublishBatch(ctx, "orders", client.Records(batch[1:]...))
	check(t, err)
	for i, want := range batch {
		m, err := sub.Next(ctx)
		if err != nil || m.Offset != client.Offset(i) || string(m.Data) != string(want) {
			t.Fatalf("record %d: %+v, %v", i, m, err)
		}
	}
}
