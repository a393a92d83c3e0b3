package client_test

import (
	"errors"
	"fmt"
	"testing"

	"felix/client"
	"felix/client/clienttest"
)

func TestBatchHasAttributesPerRecord(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	check(t, c.CreateStream(ctx, "orders", client.StreamOptions{Shards: 4}))
	original, err := c.Publish(ctx, "orders", []byte("original"), client.ID("b"), client.ToShard(1))
	check(t, err)
	batch := []client.BatchRecord{{Key: []byte("ann"), ID: "a"}, {ID: "b"}, {Data: []byte("last")}}
	check(t, batch[0].AddHeader("h", "own"))
	ack, err := c.PublishBatch(ctx, "orders", batch, client.ToShard(1), client.Key("all"), client.Header("h", "all"))
	check(t, err)
	for i, distance := range []client.Offset{1, 0, 2} {
		if got := ack.Record(i); got.Offset != original.Offset+distance || got.Duplicate != (i == 1) || ack.Duplicate {
			t.Errorf("record %d has the ack %+v in %+v", i, got, ack)
		}
	}
	sub, err := c.Subscribe(ctx, "orders", client.Shard(1), client.FromOffset(ack.Offset))
	check(t, err)
	defer sub.Close()
	for _, want := range []string{"ann/own/a/", "all/all//last"} {
		m, err := sub.Next(ctx)
		check(t, err)
		got := fmt.Sprintf("%s/%s/%s/%s", m.Key, m.Headers.Get("h"), m.Headers.Get("felix-id"), m.Data)
		if got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}

	var scattered []client.BatchRecord
	for i := range 16 {
		scattered = append(scattered, client.BatchRecord{Key: fmt.Append(nil, i)})
	}
	_, shardsErr := c.PublishBatch(ctx, "orders", scattered)
	_, idErr := c.PublishBatch(ctx, "orders", batch[:1], client.ID("batch"))
	_, _, conditionalErr := c.PublishIf(ctx, "orders", 0, scattered)
	for i, err := range []error{shardsErr, idErr, conditionalErr} {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("case %d: got %v, want ErrInvalid", i, err)
		}
	}
}
