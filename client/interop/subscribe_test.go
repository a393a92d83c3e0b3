package interop

import (
	"strings"
	"testing"
)

// Every start position works on a stream that has both existing and live records.
func TestSubscribe(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		const stream = "starts"
		before, after := labeledRecords("before", 40), labeledRecords("after", 20)
		all := append(append([][]byte{}, before...), after...)
		d.do("publish", command{"stream": stream, "records": before})

		starts := []struct {
			name  string
			start any // nil selects the client's default, which is latest
			from  int
		}{
			{"default", nil, len(before)},
			{"latest", "latest", len(before)},
			{"earliest", "earliest", 0},
			{"offset", 25, 25},
			{"first", 0, 0},
			{"tail", len(before), len(before)},
		}
		for _, s := range starts {
			d.do("subscribe", command{"name": s.name, "stream": stream, "start": s.start})
		}
		d.do("publish", command{"stream": stream, "records": after})
		for _, s := range starts {
			assertRecords(t, stream, d.next(s.name, len(all)-s.from), uint64(s.from), all[s.from:])
		}
	})
}

// Offsets beyond the end of the stream and offsets that were discarded are rejected with a cursor
// error. Subscribing from earliest starts at the oldest retained record.
func TestSubscribeOutOfRange(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t, "--memory-budget", "512MiB", "--auto-create=memory")
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		const stream = "range"
		d.do("publish", command{"stream": stream, "records": labeledRecords("kept", 3)})

		future := d.expectError("CursorError", "subscribe", command{"name": "future", "stream": stream, "start": 1000})
		for _, number := range []string{"1000", "3"} {
			if !strings.Contains(future.Text, number) {
				t.Errorf("the rejection of a future offset does not name %s: %v", number, future)
			}
		}

		// A ring holds 65,536 records.
		const many = 70_000
		b.publish(stream, labeledRecords("pushed out by", many))
		d.expectError("CursorError", "subscribe", command{"name": "old", "stream": stream, "start": 0})
		d.do("subscribe", command{"name": "earliest", "stream": stream, "start": "earliest"})
		oldest := d.next("earliest", 1)[0]
		if oldest.Offset == nil || *oldest.Offset == 0 || *oldest.Offset >= 3+many-60_000 {
			t.Fatalf("earliest begins at %s; want about 65,536 records before %d", formatOptional(oldest.Offset), 3+many)
		}
		want := labeledRecords("pushed out by", many)[*oldest.Offset-3:][:1000]
		assertRecords(t, stream, append([]event{oldest}, d.next("earliest", 999)...), *oldest.Offset, want)
	})
}

// A subscriber that does not read gets backpressure and is not disconnected. The client buffers 256
// events, and further events wait at the broker.
func TestSubscriberThatDoesNotReadLosesNothing(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		const stream = "paced"
		b.createStream(streamConfig{Stream: stream, Shards: 1, OnSlow: "block"})
		d.do("subscribe", command{"name": "s", "stream": stream, "start": "latest"})
		records := randomRecords("paced", 3000)
		b.publish(stream, records)
		assertRecords(t, stream, d.next("s", len(records)), 0, records)
		if dropped := b.metric("felix_sub_records_dropped_total")[""]; dropped != 0 {
			t.Errorf("the broker dropped %v records", dropped)
		}
		// If the subscription had been dropped at 256 events, the client would have subscribed
		// again.
		if n := b.metric("felix_subscribe_requests_total")[`result="ok"`]; n != 1 {
			t.Errorf("there were %v subscriptions, want 1", n)
		}
	})
}

// A publish creates a missing stream, and a subscribe does not.
func TestFirstPublishCreates(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t, "--dev-shards", "4")
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		subscribe := d.start("subscribe", command{"name": "typo", "stream": "typo"})
		if a := d.finish(subscribe, "subscribe to a missing stream"); a.Error == nil {
			t.Error("the subscribe to a missing stream succeeded")
		}
		if n := d.do("stream_shards", command{"stream": "fresh"}).Shards; n != 4 {
			t.Errorf("a stream that a publish would create has %d shards, want 4", n)
		}
		assertOffsets(t, "fresh", d.do("publish", command{"stream": "fresh", "records": labeledRecords("r", 2)}).Offsets, 0, 2)
		d.do("subscribe", command{"name": "s", "stream": "fresh", "start": "earliest"})
		assertRecords(t, "fresh", d.next("s", 2), 0, labeledRecords("r", 2))
	})
}

// Deleting a stream ends its subscriptions and notifies the readers.
func TestDeletedStreamEndsItsSubscriptions(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		const stream = "deleted"
		b.createStream(streamConfig{Stream: stream, Shards: 2})
		d.do("subscribe", command{"name": "one", "stream": stream, "start": "earliest"})
		d.do("subscribe_sharded", command{"name": "all", "stream": stream, "start": "earliest"})
		d.do("publish", command{"stream": stream, "records": labeledRecords("r", 5)})
		assertRecords(t, stream, d.next("one", 5), 0, labeledRecords("r", 5))
		assertRecords(t, stream, d.next("all", 5), 0, labeledRecords("r", 5))

		one := d.start("next", command{"name": "one", "count": 1, "timeout": waitTimeout.Seconds()})
		all := d.start("next", command{"name": "all", "count": 3, "timeout": waitTimeout.Seconds()})
		b.deleteStream(stream)
		if a := d.finish(one, "next of one shard"); a.Error != nil || len(a.Events) != 0 || a.Closed == nil || !*a.Closed {
			t.Errorf("the subscription of one shard gave %+v (closed: %s, error: %v), want a clean end", a.Events, formatOptional(a.Closed), a.Error)
		}
		a := d.finish(all, "next of all shards")
		deleted := map[uint32]bool{}
		for _, e := range a.Events {
			if e.Kind != "StreamDeleted" {
				t.Errorf("the subscription of all shards gave %+v", e)
			}
			deleted[e.Shard] = true
		}
		if a.Error != nil || len(deleted) != 2 {
			t.Errorf("deletion was reported for %d shards, want 2 (error: %v)", len(deleted), a.Error)
		}
	})
}
