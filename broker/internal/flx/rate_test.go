package flx

import (
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/wire"
)

// A connection above the request rate gets errors with a retry delay and stays open. Its publishes
// and other connections are unaffected.
func TestRequestsPerConnection(t *testing.T) { memnet.Test(t, testRequestsPerConnection) }

func testRequestsPerConnection(t *testing.T) {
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
	memnet.Advance(time.Duration(rejected.RetryAfterMillis) * time.Millisecond)
	k.send(ask)
	if m, ok := k.readMessage().(*wire.StreamShardsView); !ok {
		t.Fatalf("after the retry delay: %#v", m)
	}
	k.publish(batch(1, "orders", "", "a"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
	if m, ok := f.connect().request(ask).(*wire.StreamShardsView); !ok || m.Shards != 1 {
		t.Fatalf("another connection: %#v", m)
	}
	if n := f.stats().RequestsRejected; n != 1 {
		t.Errorf("%d rejections were counted, want 1", n)
	}
}
