package client

import (
	"testing"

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
