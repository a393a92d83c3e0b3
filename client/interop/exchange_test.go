package interop

import (
	"testing"

	"felix/client"
)

// exchangeRecords is how many records each client sends to the other.
const exchangeRecords = 10_000

// The Go client and the published client each read the other's records live, with identical bytes
// and offsets, both on a single shard and merged from eight shards.
func TestExchangeWithTheGoClient(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		shards, how := 1, "subscribe"
		if apiStyle == asynchronous {
			shards, how = 8, "subscribe_sharded"
		}
		b := startBroker(t)
		c := b.dial()
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		_, keys := keyedRecords("", exchangeRecords)

		const toPython, toGo = "to-python", "to-go"
		for _, stream := range []string{toPython, toGo} {
			b.createStream(streamConfig{Stream: stream, Shards: shards, OnSlow: "block"})
		}

		d.do(how, command{"name": "s", "stream": toPython, "start": "latest"})
		records := randomRecords("to python", exchangeRecords)
		reading := d.startNext("s", exchangeRecords)
		publishAsync(t, c, toPython, records, keys)
		assertShardRecords(t, toPython, d.finishNext(reading, "s", exchangeRecords), nil, byShard(records, keys, uint32(shards)))

		sub := subscribe(t, c, toGo, client.FromLatest())
		records = randomRecords("to go", exchangeRecords)
		publishing := d.start("publish", command{"stream": toGo, "records": records, "keys": keys})
		assertShardRecords(t, toGo, collect(t, sub, exchangeRecords), nil, byShard(records, keys, uint32(shards)))
		if a := d.finish(publishing, "publish"); a.Error != nil || len(a.Offsets) != exchangeRecords {
			t.Fatalf("%d publishes were acknowledged, want %d: %v", len(a.Offsets), exchangeRecords, a.Error)
		}

		if got := b.metric("felix_publish_records_total")[""]; got != 2*exchangeRecords {
			t.Errorf("the broker counts %v records published, want %v", got, 2*exchangeRecords)
		}
		if dropped := b.metric("felix_sub_records_dropped_total")[""]; dropped != 0 {
			t.Errorf("the broker dropped %v records", dropped)
		}
	})
}
