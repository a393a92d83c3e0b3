package interop

import (
	"testing"

	"felix/client"
)

func TestPythonClientPassesMarkers(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		b.createStream(streamConfig{Stream: "orders", Shards: 1, Durable: true})
		c := b.dial()
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		d.do("subscribe", command{"name": "orders", "stream": "orders", "start": "earliest"})
		for i := range uint64(3) {
			check(t, c.Transact(stepContext(t), func(tx *client.Tx) error { return tx.Publish("orders", []byte("x")) }))
			if e := d.next("orders", 1)[0]; *e.Offset != 2*i || e.Skipped != min(i, 1) || string(e.Payload) != "x" {
				t.Fatalf("record %d is %q at offset %d, and skips %d", i, e.Payload, *e.Offset, e.Skipped)
			}
		}
	})
}
