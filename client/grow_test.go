package client

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/wire"
)

func TestKeyedPublishWaitsForFramesOfAnEarlierShardCount(t *testing.T) {
	memnet.Test(t, testKeyedPublishWaitsForFramesOfAnEarlierShardCount)
}

func testKeyedPublishWaitsForFramesOfAnEarlierShardCount(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	release := make(chan struct{})
	b.setPublishHook(func(*fakePublish) fakeVerdict { return fakeVerdict{wait: release} })
	ctx := within(t)
	p := newPublisher(t, b.dial())
	first := start(ctx, p, []byte("first"), Key("k"))
	grown := &route{shardCount: p.target.route.Load().shardCount + 1, maxRecordBytes: maxFrameBytes}
	p.target.route.Store(grown)

	short, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
	defer cancel()
	select {
	case o := <-start(short, p, []byte("second"), Key("k")):
		if !errors.Is(o.err, context.DeadlineExceeded) {
			t.Errorf("second publish: %v, want a timeout", o.err)
		}
	default:
		t.Error("the second publish was queued while the first was in flight")
	}
	close(release)
	check(t, p.target.awaitEarlierLayouts(ctx, grown.shardCount))
	check(t, (<-first).err)
}

func TestSubscribeOutlastsRepeatedGrowth(t *testing.T) {
	memnet.Test(t, testSubscribeOutlastsRepeatedGrowth)
}

func testSubscribeOutlastsRepeatedGrowth(t *testing.T) {
	const finalShards = 5
	b := newFakeBroker(t)
	stream := b.stream("orders", 1)
	b.set(func() {
		b.onRequest = func(m wire.Message) wire.Message {
			b.mu.Lock()
			defer b.mu.Unlock()
			if request, ok := m.(*wire.Subscribe); ok && request.Shard == 0 && len(stream.shards) < finalShards {
				stream.shards = append(stream.shards, &fakeShard{changed: make(chan struct{})})
			}
			return nil
		}
	})
	sub, err := b.dial().Subscribe(within(t), "orders")
	check(t, err)
	defer sub.Close()
	if got := len(sub.Positions()); got != finalShards {
		t.Errorf("the subscription has %d shards, want %d", got, finalShards)
	}
}

func TestRouteFetchDoesNotUndoAGrowth(t *testing.T) {
	memnet.Test(t, testRouteFetchDoesNotUndoAGrowth)
}

func testRouteFetchDoesNotUndoAGrowth(t *testing.T) {
	b := newFakeBroker(t)
	stream := b.stream("orders", 1)
	state := b.dial().getStreamState("default", "orders")
	grow := sync.OnceFunc(func() {
		b.set(func() { stream.shards = append(stream.shards, &fakeShard{changed: make(chan struct{})}) })
		state.observeShardCount(2) // as GrowStream does
	})
	b.set(func() {
		b.onRequest = func(m wire.Message) wire.Message {
			if _, ok := m.(*wire.ShardOwners); ok { // The fetch has already received the shard count.
				grow()
			}
			return nil
		}
	})
	r, err := state.getRoute(within(t), "publish")
	check(t, err)
	if r.shardCount != 2 {
		t.Errorf("the route has %d shards, want 2", r.shardCount)
	}
}
