package interop

import "testing"

// A rejected request raises the matching exception type in the published client, and the client
// remains usable.
func TestRejectionsRaiseTypedErrors(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t, "--auto-create=false")
		b.createStream(streamConfig{Stream: "known", Shards: 1})
		d := startDriver(t, apiStyle).connect(b, b.Listen)

		d.expectError("NotFoundError", "subscribe", command{"name": "s", "stream": "unknown"})
		if f := d.expectError("NotFoundError", "publish", command{"stream": "unknown", "records": labeledRecords("r", 1)}); f.Code != "not_found" {
			t.Errorf("the code of an unknown stream is %v", f.Code)
		}
		if n := d.do("stream_shards", command{"stream": "unknown"}).Shards; n != 0 {
			t.Errorf("an unknown stream has %d shards, want 0", n)
		}
		// The rejection must carry an error code, or the client drops its connection.
		d.expectError("NotFoundError", "call_method", methodCall("cache_get", "unknown", "k"))
		assertOffsets(t, "known", d.do("publish", command{"stream": "known", "records": labeledRecords("r", 3)}).Offsets, 0, 3)
		if n := sum(b.metric("felix_quic_connections_accepted_total")); n > 1+float64(len(b.Ports)) {
			t.Errorf("%v connections were made; a rejection must not cause a reconnect", n)
		}
	})
}

// The published client does not know the broker's limit on frames, and remains usable after it has exceeded it.
func TestClientRemainsUsableAfterAnOversizedRecord(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t, "--max-frame-bytes=1MiB")
		b.createStream(streamConfig{Stream: "sizes", Shards: 1, Durable: true})
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		// The second size exceeds the client's limit on the bytes in flight.
		for i, size := range []int{1 << 20, 5 << 20} {
			f := d.expectError("FelixError", "publish", command{"stream": "sizes", "records": [][]byte{make([]byte, size)}})
			if f.Code != "invalid_request" {
				t.Errorf("a record of %d bytes: %v", size, f)
			}
			offsets := d.do("publish", command{"stream": "sizes", "records": labeledRecords("r", 1)}).Offsets
			assertOffsets(t, "sizes", offsets, uint64(i), 1)
		}
	})
}

func sum(values map[string]float64) (total float64) {
	for _, v := range values {
		total += v
	}
	return total
}
