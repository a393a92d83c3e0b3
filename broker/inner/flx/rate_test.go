package flx

import (
	"testing"

	"felix/netio/wire"
)

// A connection that asks without end is refused, told when to ask again, and goes on; its publishes and other connections do not notice.
func TestRequestsPerConnection(t *testing.T) {
	f := start(t, fixtureOptions{change: func(c *testConfig) { c.Limits.Requests = 1 }})
	f.createStream("orders", 1, 0)
	p := f.connect()
	k := p.authed()
	ask := &wire.StreamShards{Scope: scopeOf("orders"), RequestID: 1}
	var refused *wire.Error
	for range 100 {
		k.send(ask)
		if e, ok := k.message().(*wire.Error); ok {
			refused = e
			break
		}
	}
	if refused == nil || refused.Code != wire.CodeLimitExceeded || refused.Retry != wire.RetryAfter || refused.RetryAfterMillis == 0 || refused.RetryAfterMillis > 1000 {
		t.Fatalf("%+v", refused)
	}
	k.publish(batch(1, "orders", "", "a"))
	if a := k.ack(); a.Failed {
		t.Fatalf("%+v", a)
	}
	if m, ok := f.connect().request(ask).(*wire.StreamShardsView); !ok || m.Shards != 1 {
		t.Fatalf("another connection: %#v", m)
	}
	if n := f.server.Stats().RequestsRefused; n == 0 {
		t.Error("none counted")
	}
}
