package client

import (
	"testing"
	"testing/synctest"
	"time"

	"felix/netio/wire"
)

func TestRouteFetchDoesNotUndoAnInvalidation(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	c := b.dial()
	b.mu.Lock()
	b.onRequest = func(m wire.Message) wire.Message {
		if _, ok := m.(*wire.ShardOwners); ok {
			c.invalidateRoutes()
		}
		return nil
	}
	b.mu.Unlock()
	target := c.getStreamState("default", "orders")
	_, err := target.getRoute(within(t), "route")
	check(t, err)
	if target.route.Load() != nil {
		t.Error("the client has cached a route that it requested before the invalidation")
	}
}

// A call sees the changes that were complete before it began, even if an older fetch of the route is still running.
func TestCallsDoNotUseOutdatedRouteFetch(t *testing.T) {
	forEachTransportInBubble(t, func(t *testing.T, b *fakeBroker) {
		b.stream("orders", 2)
		c := b.dial()
		target := c.getStreamState("default", "orders")
		startOutdatedFetch := func(r *route, err error) {
			target.routeFetch.startOrJoin(c, func() (*route, error) {
				<-time.After(time.Millisecond)
				return r, err
			})
		}

		startOutdatedFetch(nil, &Error{Code: wire.CodeNotFound, Retry: RetryFatal})
		sub, err := c.Subscribe(within(t), "orders")
		check(t, err)
		check(t, sub.Close())
		synctest.Wait() // lets a fetch end that the closing subscription may have started

		startOutdatedFetch(&route{shardCount: 1}, nil)
		info, err := c.StreamInfo(within(t), "orders")
		check(t, err)
		if info.Shards != 2 {
			t.Errorf("StreamInfo reports %d shards, want 2", info.Shards)
		}
	})
}
