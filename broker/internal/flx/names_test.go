package flx

import (
	"strings"
	"testing"

	"felix/netio/wire"
)

// An invalid name is rejected with invalid_request and a message that explains the problem, in
// every request and every field. The connection stays open.
func TestBadNames(t *testing.T) {
	f := startServer(t, fixtureOptions{auto: true})
	p := f.connect()
	k := p.openAuthenticated()
	id := uint64(0)
	for _, name := range []string{"", ".", "..", "a/b", "\x00", "a\x00b", "ä", "注文", "a b", strings.Repeat("a", wire.MaxStreamNameBytes+1), strings.Repeat("a", 300), "\xff"} {
		for place := range 2 {
			b := batch(0, "orders", "", "x")
			scope := wire.Scope{TenantID: "t1", Namespace: "default", Stream: "orders"}
			if place == 0 {
				b.Stream, scope.Stream = []byte(name), name
			} else {
				b.Namespace, scope.Namespace = []byte(name), name
			}
			id++
			b.RequestID = id
			k.publish(b)
			if a := k.readAck(); !a.Failed || a.RequestID != id || a.Code != wire.CodeInvalidRequest || !strings.Contains(a.Message, "name") && !strings.Contains(a.Message, "UTF-8") || len(a.Message) > 500 {
				t.Errorf("publish to %q in place %d: %+v", name, place, a)
			}
			p.wantError(&wire.Subscribe{Scope: scope}, wire.CodeInvalidRequest, wire.RetryFatal, "name")
			if m, ok := p.request(&wire.StreamShards{Scope: scope, RequestID: 1}).(*wire.StreamShardsView); !ok || m.Shards != 0 {
				t.Errorf("shards of %q in place %d: %+v", name, place, m)
			}
		}
	}
	k.publish(batch(id+1, "orders", "", "x"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
}
