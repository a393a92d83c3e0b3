package client_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
)

func TestMessageIDs(t *testing.T) {
	b := clienttest.Run(t, cores(2))
	c, ctx := b.Client(), within(t)
	check(t, c.CreateStream(ctx, "orders", client.StreamOptions{Shards: 3, DedupWindow: time.Hour}))

	// Asynchronous publishes share frames, in which new IDs, duplicates and batches are mixed.
	originals := map[int]client.Ack{}
	publish := func(c *client.Client, ids int) {
		p, err := c.Publisher("orders")
		check(t, err)
		acks := make([]client.Ack, 3*ids)
		idAt := func(i int) int { return []int{i / 3, i / 3, i / 6}[i%3] }
		for i := range acks {
			id := fmt.Sprint(idAt(i))
			batch := [][]byte{[]byte(id), []byte(id)}[:1+idAt(i)%2]
			p.PublishBatchAsync(ctx, client.Records(batch...), func(ack client.Ack, err error) {
				if acks[i] = ack; err != nil {
					t.Error(err)
				}
			}, client.ID(id), client.Header("from", "test"))
		}
		check(t, p.Close(ctx))
		for i, ack := range acks {
			want, isKnown := originals[idAt(i)]
			if !isKnown {
				want, originals[idAt(i)] = ack, ack
			}
			if want.Duplicate = isKnown; ack != want {
				t.Fatalf("publish %d: got %+v, want %+v", i, ack, want)
			}
		}
	}
	publish(c, 50)
	check(t, c.GrowStream(ctx, "orders", 5))
	publish(b.Client(), 100)
	for id, ack := range originals {
		page, err := c.ReadPage(ctx, "orders", ack.Shard, ack.Offset, client.ReadOptions{MaxRecords: 1})
		check(t, err)
		if r := page.Records[0]; string(r.Data) != fmt.Sprint(id) || r.Headers.Get("felix-id") != fmt.Sprint(id) {
			t.Errorf("ID %d: %+v is at %+v", id, r, ack)
		}
	}
	if stats := unstable.ReadStats(b); stats.PublishRecords != 150 || stats.PublishDuplicates == 0 {
		t.Errorf("%d records and %d duplicates", stats.PublishRecords, stats.PublishDuplicates)
	}

	_, emptyErr := c.Publish(ctx, "orders", nil, client.ID(""))
	_, longErr := c.Publish(ctx, "orders", nil, client.ID(strings.Repeat("x", 257)))
	_, _, conditionalErr := c.PublishIf(ctx, "orders", 0, []client.BatchRecord{{ID: "a"}})
	windowErr := c.CreateStream(ctx, "other", client.StreamOptions{DedupWindow: 25 * time.Hour})
	_, publisherErr := c.Publisher("orders", client.Header("felix-id", "a"))
	for i, err := range []error{emptyErr, longErr, conditionalErr, windowErr, publisherErr} {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("case %d: got %v, want ErrInvalid", i, err)
		}
	}
}

func TestKeyedDuplicateHasTheOriginalPositionAfterGrowth(t *testing.T) {
	b := clienttest.Run(t, cores(2))
	c, ctx := b.Client(), within(t)
	for stream, inMemory := range map[string]bool{"durable": false, "memory": true} {
		check(t, c.CreateStream(ctx, stream, client.StreamOptions{Shards: 2, InMemory: inMemory}))
		var originals []client.Ack
		for _, shards := range []uint32{2, 3, 8} {
			check(t, c.GrowStream(ctx, stream, shards))
			p, err := c.Publisher(stream)
			check(t, err)
			acks := make([]client.Ack, len(originals)+3000)
			for i := range acks {
				done := func(ack client.Ack, _ error) { acks[i] = ack }
				p.PublishAsync(ctx, make([]byte, i%300), done, client.Key(fmt.Sprint(i%50)), client.ID(fmt.Sprint(i)))
			}
			check(t, p.Close(ctx))
			for i, ack := range acks {
				want := ack
				if i < len(originals) {
					want = originals[i]
				}
				want.Duplicate = i < len(originals)
				if ack != want || !ack.HasOffset {
					t.Fatalf("%s with %d shards: ID %d got %+v, want %+v", stream, shards, i, ack, want)
				}
			}
			originals = acks
		}
	}
}
