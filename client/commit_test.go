package client_test

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"felix/client"
	"felix/client/clienttest"
)

// PublishEvent returns the offset of its event, StateGet returns that offset as the version, and PublishEventIf
// rejects a write with an outdated offset.
func TestCommit(t *testing.T) { forEachTransport(t, testCommit) }

func testCommit(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "orders", 3)
	c, ctx := b.Client(transport), within(t)
	put := func(key, value string) client.StateChange { return client.StateChange{Key: key, Value: []byte(value)} }
	for i := range 20 {
		entity := fmt.Sprintf("order-%d", i)
		ack, err := c.PublishEvent(ctx, "orders", client.Event{
			Entity: entity, Data: []byte(entity), Changes: []client.StateChange{put("status", "new"), put("note", "")},
		})
		check(t, err)
		page, err := c.ReadPage(ctx, "orders", ack.Shard, ack.Offset, client.ReadOptions{MaxRecords: 1})
		check(t, err)
		if len(page.Records) != 1 || page.Records[0].Offset != ack.Offset || string(page.Records[0].Data) != entity {
			t.Fatalf("at %d: %+v", ack.Offset, page.Records)
		}
		last, err := c.PublishEvent(ctx, "orders", client.Event{
			Entity: entity, Changes: []client.StateChange{put("status", "paid"), {Key: "gone", Delete: true}},
		})
		check(t, err)
		for key, want := range map[string]client.State{
			"status": {Value: []byte("paid"), Version: last.Offset}, "note": {Value: []byte{}, Version: ack.Offset},
			"gone": {Version: client.Absent}, "never": {Version: client.Absent},
		} {
			got, err := c.StateGet(ctx, "orders", entity, key)
			check(t, err)
			if string(got.Value) != string(want.Value) || (got.Value == nil) != (want.Value == nil) ||
				got.Version != want.Version || got.AsOf < last.Offset || got.AsOf == client.Absent {
				t.Errorf("%s of %s: %+v, want %+v", key, entity, got, want)
			}
		}
		if now, ok, err := c.PublishEventIf(ctx, "orders", last.Offset, client.Event{
			Entity: entity, Changes: []client.StateChange{put("status", "lost")},
		}); ok || now <= last.Offset || err != nil {
			t.Errorf("a stale commit: %d, %t, %v", now, ok, err)
		} else if at, ok, err := c.PublishEventIf(ctx, "orders", now, client.Event{
			Entity: entity, Changes: []client.StateChange{put("status", "sent")},
		}); !ok || at != now || err != nil {
			t.Errorf("a commit at the next offset: %d, %t, %v", at, ok, err)
		}
		if got, err := c.StateGet(ctx, "orders", entity, "status"); string(got.Value) != "sent" || err != nil {
			t.Errorf("after conditions: %+v, %v", got, err)
		}
	}
}

// PublishIf appends at the expected offset. After a mismatch it returns the next offset of the shard.
func TestPublishIf(t *testing.T) { forEachTransport(t, testPublishIf) }

func testPublishIf(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "seats", 2)
	b.Stream("memory", 1)
	c, ctx := b.Client(transport), within(t)
	var next, won atomic.Uint64
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for next.Load() < 100 {
				expected := client.Offset(next.Load())
				now, ok, err := c.PublishIf(ctx, "seats", expected, client.Records([]byte{1}, []byte{2}),
					client.ToShard(1))
				switch {
				case err != nil:
					t.Error(err)
					return
				case ok && now != expected:
					t.Errorf("at %d, want %d", now, expected)
				case ok:
					won.Add(1)
					next.Store(uint64(expected) + 2)
				case now <= expected:
					t.Errorf("refused at %d with the next offset %d", expected, now)
				}
			}
		})
	}
	wg.Wait()
	page, err := c.ReadPage(ctx, "seats", 1, 0, client.ReadOptions{})
	check(t, err)
	if len(page.Records) != int(2*won.Load()) {
		t.Errorf("%d records, %d publishes of two have won", len(page.Records), won.Load())
	}
	if _, _, err := c.PublishIf(ctx, "seats", 0, nil); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("no records: %v", err)
	}
	if _, _, err := c.PublishIf(ctx, "memory", 0, client.Records([]byte{1})); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a stream in memory: %v", err)
	}
}

// AsOf covers the commit that wrote the value, and no later commit to the same key. Otherwise a
// PublishEventIf at AsOf+1 would fail needlessly, or would overwrite that later commit.
func TestStateAsOfDuringCommits(t *testing.T) {
	b := clienttest.Run(t, cores(1))
	durable(t, b, "orders", 1)
	c, ctx := b.Client(), within(t)
	var writers sync.WaitGroup
	for range 8 {
		writers.Go(func() {
			for range 5 {
				_, commitErr := c.PublishEvent(ctx, "orders", client.Event{
					Entity: "order-1", Changes: []client.StateChange{{Key: "status"}},
				})
				state, err := c.StateGet(ctx, "orders", "order-1", "status")
				// Every commit writes the key, so the newest commit that was read is its version.
				if commitErr != nil || err != nil || state.AsOf != state.Version {
					t.Errorf("got %+v, %v, %v; want AsOf equal to Version", state, commitErr, err)
					return
				}
			}
		})
	}
	writers.Wait()
}
