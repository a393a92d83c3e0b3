package age

import (
	"errors"
	"fmt"
	"runtime"
	"testing"
	"time"
	"weak"

	"felix/broker"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/netio/memnet"
)

func TestDeletedStreamsAreGarbageCollected(t *testing.T) {
	memnet.Run(t, "standalone", func(t *testing.T) {
		// A continuous backup would also prune the deleted streams.
		f := newFixture(t, func(_ *fixture, config *broker.Config) { config.ObjectStore.URL = "" })
		f.checkDeletedStreamsAreCollected(client.StreamOptions{}, 100)
	})
	memnet.Run(t, "cluster", func(t *testing.T) {
		f := newFixture(t)
		f.formCluster()
		f.checkDeletedStreamsAreCollected(client.StreamOptions{Tiered: true, LocalMaxAge: day}, 3)
	})
}

func (f *fixture) checkDeletedStreamsAreCollected(options client.StreamOptions, shards int) {
	const streams = 6
	var deleted []weak.Pointer[shard.Stream]
	for i := range streams {
		name := fmt.Sprint("orders-", i)
		f.must(f.dial(client.TCP).CreateStream(f.ctx, name, options))
		path := tenantPath + "/namespaces/default/streams/" + name
		w := newWorkload(f, name)
		w.runRound()
		f.request("PATCH "+path, `{"shards": %d}`, shards)
		memnet.Advance(time.Second)
		for b := range f.brokers {
			deleted = append(deleted, weak.Make(f.streamOn(b, name)))
		}
		f.request("DELETE "+path, "")
		w.kafka.Close()
		f.must(errors.Join(w.writer.Close(), w.reader.Close()))
	}
	memnet.Advance(time.Minute)
	runtime.GC()
	runtime.GC() // empties the pools
	reachable := 0
	for _, s := range deleted {
		if s.Value() != nil {
			reachable++
		}
	}
	// Reused buffers may still refer to the latest stream of each broker.
	if reachable > len(f.brokers) {
		f.fatalf("%d of %d deleted streams are still reachable", reachable, len(deleted))
	}
}
