package flx

import (
	"fmt"
	"testing"

	"felix/broker/internal/catalog"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// A client that has declared the count from before a growth gets stale_width only for a publish that
// it can safely route again.
func TestEarlierShardCountAfterGrowth(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	k.send(&wire.PublishWidth{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}, Shards: 1})
	key := "k"
	for i := 0; record.ShardOf(record.RoutingModulo, []byte(key), true, 4) == 0; i++ {
		key = fmt.Sprint("k", i)
	}
	idempotent := func(id, sequence uint64, want record.Offset) {
		t.Helper()
		b := batch(id, "updates", key, "x")
		b.Flags |= wire.FlagPublishIdempotent
		b.ProducerID, b.Sequence = 7, sequence
		k.publish(b)
		if m, ok := k.readMessage().(*wire.PublishOK); !ok || m.Offset != want {
			t.Fatalf("request %d: %+v, want offset %d", id, m, want)
		}
	}
	idempotent(1, 0, 0)
	idempotent(2, 1, 1)
	_, err := f.catalog.Streams.Patch(t.Context(), "t1", "default", "updates", catalog.Patch{Shards: new(uint32(4))})
	if err != nil {
		t.Fatal(err)
	}
	idempotent(3, 1, 1) // a retry
	unacked := batch(4, "updates", key, "x")
	unacked.Flags &^= wire.FlagPublishAcked
	k.publish(unacked)
	idempotent(5, 2, 3)
	k.publish(batch(6, "updates", key, "x"))
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeStaleWidth {
		t.Fatalf("publish with an ack: %+v", a)
	}
}
