package interop

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"felix/wal/record"
)

// With every ack mode, with and without a key, records arrive unchanged and the acknowledged
// offsets are correct.
func TestPublish(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		records := edgeCaseRecords()
		for _, ack := range []string{"none", "per_message", "per_batch"} {
			for _, keyed := range []bool{false, true} {
				stream := fmt.Sprintf("%s-keyed-%v", ack, keyed)
				publish := command{"stream": stream, "records": records, "ack": ack}
				if keyed {
					keys := slices.Clone(records)
					for i, key := range keys {
						keys[i] = key[:min(len(key), 1000)]
					}
					// With one shard, the key affects only the frame encoding.
					publish["keys"] = keys
				}
				offsets := d.do("publish", publish).Offsets
				if ack == "none" {
					for i, offset := range offsets {
						if offset != nil {
							t.Fatalf("%s: publish %d without ack returned offset %d", stream, i, *offset)
						}
					}
				} else {
					assertOffsets(t, stream, offsets, 0, len(records))
				}
				// Unacknowledged records may still be in flight. The subscription waits for them.
				d.do("subscribe", command{"name": stream, "stream": stream, "start": "earliest"})
				assertRecords(t, stream, d.next(stream, len(records)), 0, records)
			}
		}
		if got, want := b.metric("felix_publish_records_total")[""], float64(6*len(records)); got != want {
			t.Errorf("the broker counts %v records, want %v", got, want)
		}
	})
}

// Each of many concurrent publishes on one client returns the offset of its own record.
func TestConcurrentPublishes(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		records := labeledRecords("together", 500)
		offsets := d.do("publish", command{"stream": "together", "records": records, "together": true}).Offsets
		if len(offsets) != len(records) {
			t.Fatalf("%d publishes were acknowledged, want %d", len(offsets), len(records))
		}
		placed := make([][]byte, len(records))
		for i, offset := range offsets {
			if offset == nil || *offset >= uint64(len(placed)) || placed[*offset] != nil {
				t.Fatalf("publish %d returned offset %s, which is a duplicate or too large", i, formatOptional(offset))
			}
			placed[*offset] = records[i]
		}
		d.do("subscribe", command{"name": "s", "stream": "together", "start": "earliest"})
		assertRecords(t, "together", d.next("s", len(placed)), 0, placed)
	})
}

// The published client and the broker agree on the shard of every key, under both mappings, and a record without key is in shard 0.
func TestKeysReachTheirShards(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		const shards = 8
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		keys := [][]byte{{}, []byte("a"), []byte("k0"), []byte("k1"), []byte("customer-1"), []byte("order-42"), {0, 1, 2, 0xff}, bytes.Repeat([]byte("x"), 4000)}
		for i := range 56 {
			keys = append(keys, fmt.Appendf(nil, "key-%d", i))
		}
		for _, routing := range []record.Routing{record.RoutingModulo, record.RoutingJumpHash} {
			stream := routing.String()
			b.createStream(streamConfig{Stream: stream, Shards: shards, Routing: stream})
			d.do("publish", command{"stream": stream, "records": labeledRecords("plain", 1)})
			d.do("publish", command{"stream": stream, "records": keys, "keys": keys})

			if n := d.do("subscribe_sharded", command{"name": stream, "stream": stream, "start": "earliest"}).Shards; n != shards {
				t.Fatalf("%s: the subscription has %d shards, want %d", stream, n, shards)
			}
			seen := map[string]bool{}
			for _, e := range d.next(stream, len(keys)+1) {
				want := record.ShardOf(routing, e.Payload, true, shards)
				if string(e.Payload) == "plain 0" {
					want = 0
				}
				if e.Kind != "record" || e.Shard != want || seen[string(e.Payload)] {
					t.Fatalf("%s: %s %s came from shard %d, want it once from shard %d", stream, e.Kind, abbreviate(e.Payload), e.Shard, want)
				}
				seen[string(e.Payload)] = true
			}
		}
		// These two reference keys map to different shards under the two mappings.
		for key, want := range map[string][2]uint32{"k1": {6, 4}, "order-42": {7, 1}} {
			got := [2]uint32{record.ShardOf(record.RoutingModulo, []byte(key), true, shards), record.ShardOf(record.RoutingJumpHash, []byte(key), true, shards)}
			if got != want {
				t.Errorf("%s is in shards %v, want %v", key, got, want)
			}
		}
	})
}
