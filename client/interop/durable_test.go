package interop

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"felix/client"
	"felix/netio/sockets"
)

// kill stops the broker with SIGKILL.
func (b *brokerProcess) kill() { b.stop(syscall.SIGKILL) }

// startDurableBroker starts felixd on the data directory dir. Streams are created on first use,
// durable and with the given shard count. If previous is not nil, the new broker reuses its ports.
func startDurableBroker(t *testing.T, dir string, shards int, previous *brokerProcess) *brokerProcess {
	t.Helper()
	args := []string{"--data", dir, "--dev-shards", strconv.Itoa(shards), "--segment-bytes", "4 MiB"}
	if previous == nil {
		host := sockets.RandomLoopbackHost()
		args = append(args, "--listen", host+":0", "--advertise", host)
	} else {
		host, _, _ := strings.Cut(previous.Listen, ":")
		args = append(args, "--listen", previous.Listen, "--advertise", host)
		if len(previous.Ports) > 0 {
			var ports []string
			for _, p := range previous.Ports {
				ports = append(ports, strconv.Itoa(int(p)))
			}
			args = append(args, "--listener-ports", strings.Join(ports, ","))
		}
	}
	return startBroker(t, args...)
}

// After a clean restart, the published client reads all acknowledged records of a durable stream
// from the earliest offset, and new records continue at the previous end of the log.
func TestDurableStreamAcrossARestart(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		const stream, merged, shards, count = "kept", "kept-merged", 4, 200
		dir := t.TempDir()
		b := startDurableBroker(t, dir, 1, nil)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		first := append(edgeCaseRecords(), randomRecords("first", count)...)
		assertOffsets(t, stream, d.do("publish", command{"stream": stream, "records": first}).Offsets, 0, len(first))
		d.stop()
		b.drain()

		b = startDurableBroker(t, dir, shards, nil) // The shard count applies only to new streams.
		d = startDriver(t, apiStyle).connect(b, b.Listen)
		d.do("subscribe", command{"name": "s", "stream": stream, "start": "earliest"})
		assertRecords(t, stream, d.next("s", len(first)), 0, first)
		second := labeledRecords("second", count)
		assertOffsets(t, stream, d.do("publish", command{"stream": stream, "records": second}).Offsets, uint64(len(first)), count)
		assertRecords(t, stream, d.next("s", count), uint64(len(first)), second)

		mergedRecords, keys := keyedRecords("merged", count)
		d.do("publish", command{"stream": merged, "records": mergedRecords, "keys": keys})
		d.stop()
		b.kill()

		b = startDurableBroker(t, dir, 1, nil)
		d = startDriver(t, apiStyle).connect(b, b.Listen)
		if n := d.do("stream_shards", command{"stream": merged}).Shards; n != shards {
			t.Fatalf("the stream has %d shards after the restart, want %d", n, shards)
		}
		d.do("subscribe_sharded", command{"name": "m", "stream": merged, "start": "earliest"})
		want := byShard(mergedRecords, keys, shards)
		assertShardRecords(t, merged, d.next("m", count), nil, want)
		next := map[uint32]uint64{}
		for shard := range want {
			next[shard] = uint64(len(want[shard]))
		}
		more, keys := keyedRecords("more", count)
		d.do("publish", command{"stream": merged, "records": more, "keys": keys})
		assertShardRecords(t, merged, d.next("m", count), next, byShard(more, keys, shards))
		d.do("subscribe", command{"name": "s", "stream": stream, "start": "earliest"})
		assertRecords(t, stream, d.next("s", len(first)+count), 0, append(first, second...))
	})
}

// The broker is killed under load and restarted with the same data and ports. The published
// client's subscription must resume automatically and deliver exactly the stored records, without
// gaps or duplicates. Its at-least-once publishes must be stored, and every record acknowledged
// before the kill must be at its acknowledged offset.
func TestDurableSubscriptionAcrossAKill(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		const stream, own, enough = "survives", "own", 500
		dir := t.TempDir()
		b := startDurableBroker(t, dir, 1, nil)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		first := labeledRecords("first", 20)
		assertOffsets(t, stream, d.do("publish", command{"stream": stream, "records": first}).Offsets, 0, len(first))
		assertOffsets(t, own, d.do("publish", command{"stream": own, "records": first[:1]}).Offsets, 0, 1)
		d.do("subscribe", command{"name": "s", "stream": stream, "start": "earliest"})
		assertRecords(t, stream, d.next("s", len(first)), 0, first)

		// The Go client publishes until the broker dies, leaving a full window of records with
		// unknown outcomes.
		loaded, err := client.Dial(t.Context(), b.Listen, client.WithTenant(tenant), client.WithCAFile(b.CAFile))
		if err != nil {
			t.Fatal(err)
		}
		p, err := loaded.Publisher(stream)
		if err != nil {
			t.Fatal(err)
		}
		loading, stop := context.WithCancel(t.Context())
		defer stop()
		acked := map[uint64]string{}
		reached, ended := make(chan struct{}), make(chan error, 1)
		go func() {
			records := randomRecords("load", 100)
			var mu sync.Mutex
			for i := 0; loading.Err() == nil; i++ {
				record := records[i%len(records)]
				p.PublishAsync(loading, record, func(ack client.Ack, err error) {
					mu.Lock()
					defer mu.Unlock()
					if err == nil {
						acked[uint64(ack.Offset)] = string(record)
					}
				})
				if i == enough {
					if err := p.Flush(loading); err != nil {
						ended <- err
						return
					}
					close(reached)
				}
			}
			_ = loaded.Close() // Publishes that are still pending will never be acknowledged.
			ended <- nil
		}()
		publishing := d.start("publish", command{"stream": own, "records": labeledRecords("repeated", 50), "at_least_once": true})
		receiveWithTimeout(t, reached, "the load")
		b.kill()
		stop()
		if err := receiveWithTimeout(t, ended, "the load to end"); err != nil {
			t.Fatal(err)
		}

		b = startDurableBroker(t, dir, 1, b)
		c := b.dial()
		last := []byte("last")
		ack, err := c.Publish(stepContext(t), stream, last)
		if err != nil {
			t.Fatal(err)
		}
		stored := collect(t, subscribe(t, c, stream, client.FromEarliest()), int(ack.Offset)+1)
		payloads := make([][]byte, len(stored))
		for i, e := range stored {
			payloads[i] = e.Payload
			if want, ok := acked[uint64(i)]; ok && want != string(e.Payload) {
				t.Fatalf("at %d there is %s, and %s was acknowledged", i, abbreviate(e.Payload), abbreviate([]byte(want)))
			}
			delete(acked, uint64(i))
		}
		if len(acked) > 0 {
			t.Fatalf("%d records were acknowledged at offsets beyond the end, %d", len(acked), len(stored))
		}
		assertRecords(t, stream, stored, 0, payloads) // Offsets must be consecutive.
		assertRecords(t, stream, stored[:len(first)], 0, first)
		assertRecords(t, stream, d.next("s", len(stored)-len(first)), uint64(len(first)), payloads[len(first):])

		result := d.finish(publishing, "publish across the kill")
		if result.Error != nil {
			t.Fatalf("publish across the kill: %v", result.Error)
		}
		end := *result.Offsets[len(result.Offsets)-1]
		kept := collect(t, subscribe(t, c, own, client.FromEarliest()), int(end)+1)
		for i, want := range labeledRecords("repeated", 50) {
			offset := result.Offsets[i]
			if offset == nil || *offset > end || string(kept[*offset].Payload) != string(want) {
				t.Fatalf("record %d is not at its acknowledged offset %s", i, formatOptional(offset))
			}
		}
	})
}
