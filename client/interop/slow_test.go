//go:build unix

package interop

import (
	"encoding/binary"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"felix/client"
)

// slowPhaseDuration is how long the publisher outpaces the subscriber in
// TestSlowSubscriberOfADurableStream. FELIX_INTEROP_SLOW overrides it, for example with 30s.
const slowPhaseDuration = 3 * time.Second

// stutter keeps the driver process suspended most of the time until done is closed. The client then
// reads from the network more slowly than records arrive, which its own buffering cannot hide.
func (d *driver) stutter(done <-chan struct{}) {
	for running := true; running; {
		d.process.Signal(syscall.SIGSTOP)
		select {
		case <-time.After(180 * time.Millisecond):
		case <-done:
			running = false
		}
		d.process.Signal(syscall.SIGCONT)
		select {
		case <-time.After(20 * time.Millisecond):
		case <-done:
			running = false
		}
	}
}

// A published client that reads a durable stream at half the publish rate lags far beyond all
// buffers, and still receives every offset in order.
func TestSlowSubscriberOfADurableStream(t *testing.T) {
	duration := slowPhaseDuration
	if text := os.Getenv("FELIX_INTEROP_SLOW"); text != "" {
		var err error
		if duration, err = time.ParseDuration(text); err != nil || duration <= 0 {
			t.Fatalf("FELIX_INTEROP_SLOW is %q; give a duration such as 30s", text)
		}
	}
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		const stream, size, perTick, perRead = "slow", 16 << 10, 50, 50
		b := startDurableBroker(t, t.TempDir(), 1, nil)
		b.createStream(streamConfig{Stream: stream, Shards: 1, Durable: true})
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		d.do("subscribe", command{"name": "s", "stream": stream, "start": "earliest"})
		c := b.dial()
		p, err := c.Publisher(stream)
		if err != nil {
			t.Fatal(err)
		}
		var published atomic.Int64
		progress := make(chan struct{}, 1)
		ended := make(chan error, 1)
		publisherDone, steady := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(steady)
			d.stutter(publisherDone)
		}()
		defer func() { <-steady }() // Wait before the driver is stopped.
		go func() {
			defer close(publisherDone)
			tick := time.NewTicker(40 * time.Millisecond)
			defer tick.Stop()
			var err error
			for end := time.After(duration); err == nil; {
				select {
				case <-end:
					ended <- nil
					return
				case <-tick.C:
				}
				batch := make([][]byte, perTick)
				for i := range batch {
					batch[i] = make([]byte, size)
					binary.BigEndian.PutUint64(batch[i], uint64(published.Load())+uint64(i))
				}
				if _, err = p.PublishBatch(t.Context(), client.Records(batch...)); err == nil {
					published.Add(perTick)
				}
				select {
				case progress <- struct{}{}:
				default:
				}
			}
			ended <- err
		}()
		read, publishing, furthest, lag := int64(0), true, int64(0), 0.0
		for publishing || read < published.Load() {
			// Read at most half as fast as the publisher.
			for publishing && published.Load() < 2*(read+perRead) {
				select {
				case <-progress:
				case err := <-ended:
					if err != nil {
						t.Fatalf("publish: %v", err)
					}
					publishing = false
					lag = b.metric("felix_sub_lag_records_max")[""]
				}
			}
			if read == published.Load() {
				break
			}
			for _, e := range d.next("s", perRead) {
				if e.Kind != "record" || e.Offset == nil || *e.Offset != uint64(read) || len(e.Payload) != size || binary.BigEndian.Uint64(e.Payload) != uint64(read) {
					t.Fatalf("%s at %s with %d bytes where offset %d comes next: %s", e.Kind, formatOptional(e.Offset), len(e.Payload), read, e.Text)
				}
				read++
			}
			furthest = max(furthest, published.Load()-read)
		}
		for labels, n := range b.metric("felix_sub_records_dropped_total") {
			if n != 0 {
				t.Errorf("%v records were dropped (%s)", n, labels)
			}
		}
		t.Logf("%d records read, at most %d (%d MiB) behind, %.0f of them not sent yet when the publisher stopped", read, furthest, furthest*size>>20, lag)
	})
}
