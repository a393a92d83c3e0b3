package interop

import (
	"fmt"
	"maps"
	"testing"

	"felix/wal/record"
)

// byShard sorts records into shards by their keys.
func byShard(records, keys [][]byte, shards uint32) map[uint32][][]byte {
	sorted := map[uint32][][]byte{}
	for i, payload := range records {
		shard := record.ShardOf(record.RoutingModulo, keys[i], true, shards)
		sorted[shard] = append(sorted[shard], payload)
	}
	return sorted
}

// assertShardRecords checks that got holds exactly the wanted records of each shard, in order,
// starting at the offsets in from (0 for a missing shard).
func assertShardRecords(t *testing.T, stream string, got []event, from map[uint32]uint64, want map[uint32][][]byte) {
	t.Helper()
	events := map[uint32][]event{}
	for _, e := range got {
		events[e.Shard] = append(events[e.Shard], e)
	}
	for shard := range want {
		assertRecords(t, stream, events[shard], from[shard], want[shard])
	}
	for shard := range events {
		if want[shard] == nil {
			t.Fatalf("%s: %d events of shard %d, want none", stream, len(events[shard]), shard)
		}
	}
}

// keyedRecords returns n records and their keys. There are enough distinct keys to use every shard
// of a small stream.
func keyedRecords(label string, n int) (records, keys [][]byte) {
	records = labeledRecords(label, n)
	for i := range records {
		keys = append(keys, fmt.Appendf(nil, "key-%d", i%97))
	}
	return records, keys
}

// A merged subscription delivers each shard's records in order, and can resume from per-shard
// positions.
func TestSubscribeSharded(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		const stream, shards = "sharded", 8
		b := startBroker(t)
		b.createStream(streamConfig{Stream: stream, Shards: shards})
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		if n := d.do("stream_shards", command{"stream": stream}).Shards; n != shards {
			t.Fatalf("stream_shards returned %d, want %d", n, shards)
		}
		d.do("subscribe_sharded", command{"name": "live", "stream": stream})

		first, firstKeys := keyedRecords("first", 1000)
		d.do("publish", command{"stream": stream, "records": first, "keys": firstKeys, "together": apiStyle == asynchronous})
		d.do("subscribe_sharded", command{"name": "history", "stream": stream, "start": "earliest"})
		live := d.next("live", len(first))
		history := d.next("history", len(first))
		want := byShard(first, firstKeys, shards)
		if apiStyle == synchronous { // Sequential publishes have a known order.
			assertShardRecords(t, stream, live, nil, want)
			assertShardRecords(t, stream, history, nil, want)
		}

		positions := d.do("positions", command{"name": "history"}).Positions
		from := map[uint32]uint64{}
		for shard, records := range want {
			from[shard] = uint64(len(records))
			if got := positions[fmt.Sprint(shard)]; got != from[shard]-1 {
				t.Errorf("the position in shard %d is %d, want %d", shard, got, from[shard]-1)
			}
		}
		d.do("unsubscribe", command{"name": "history"})
		d.do("unsubscribe", command{"name": "history"}) // Unsubscribing twice is not an error.

		second, secondKeys := keyedRecords("second", 500)
		d.do("publish", command{"stream": stream, "records": second, "keys": secondKeys})
		d.do("subscribe_sharded", command{"name": "again", "stream": stream, "resume": maps.Clone(positions)})
		want = byShard(second, secondKeys, shards)
		assertShardRecords(t, stream, d.next("again", len(second)), from, want)
		assertShardRecords(t, stream, d.next("live", len(second)), from, want)
	})
}
