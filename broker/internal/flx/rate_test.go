package flx

import (
	"testing"

	"felix/netio/wire"
)

// A connection above the request rate gets errors with a retry delay and stays open. Its publishes
// and other connections are unaffected.
func TestRequestsPerConnection(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.RequestsPerSecond = 1 }})
	f.createStream("orders", 1, 0)
	p := f.connect()
	k := p.openAuthenticated()
	ask := &wire.StreamShards{Scope: scopeOf("orders"), RequestID: 1}
	var rejected *wire.Error
	for range 100 {
		k.send(ask)
		if e, ok := k.readMessage().(*wire.Error); ok {
			rejected = e
			break
		}
	}
	if rejected == nil || rejected.Code != wire.CodeLimitExceeded || rejected.Retry != wire.RetryAfter || rejected.RetryAfterMillis == 0 || rejected.RetryAfterMillis > 1000 {
		t.Fatalf("%+v", rejected)
	}
	k.publish(batch(1, "orders", "", "a"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
	if m, ok := f.connect().request(ask).(*wire.StreamShardsView); !ok || m.Shards != 1 {
		t.Fatalf("another connection: %#v", m)
	}
	if n := f.server.Stats().RequestsRejected; n == 0 {
		t.Error("none counted")
	}
}
