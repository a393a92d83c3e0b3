package broker

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"felix/client"
	"felix/core/pace"
	"felix/netio/memnet"
)

// longRoundTrip is the round trip of the links in these tests. Nothing else takes virtual time.
const longRoundTrip = 30 * time.Millisecond

func TestPublisherFillsALongLink(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		const bytesPerSecond, recordBytes, records = 125_000_000, 4 << 10, 4000
		f := newTestCluster(t, "a")
		memnet.NewLink(t, memnet.Shape{Delay: longRoundTrip / 2, BytesPerSecond: bytesPerSecond})
		c := f.dial("a", client.WithTransport(client.TCP))
		f.must(c.CreateStream(f.ctx, "bulk", client.StreamOptions{Shards: 1, InMemory: true}))
		p, err := c.Publisher("bulk")
		f.must(err)
		data := make([]byte, recordBytes)
		start := make(chan time.Time, 1) // The window grows during the first two thirds.
		for i := range 3 * records {
			p.PublishAsync(f.ctx, data, func(_ client.Ack, err error) {
				if err != nil {
					t.Error(err)
				}
				if i == 2*records {
					start <- time.Now()
				}
			})
		}
		f.must(p.Flush(f.ctx))
		share := records * recordBytes / time.Since(<-start).Seconds() / bytesPerSecond
		t.Logf("the publisher uses %.2f of the link", share)
		if share < 0.8 {
			t.Error("want at least 0.8")
		}
	})
}

// startCountingWorker runs one worker on "jobs" until the test ends, and returns the count of its jobs. While isSlow is
// set, a job does not end.
func (f *testCluster) startCountingWorker(isSlow *atomic.Bool) *atomic.Int64 {
	g, err := f.dial("a", client.WithTransport(client.TCP)).Group("jobs", "workers")
	f.must(err)
	ctx, cancel := context.WithCancel(f.ctx)
	var jobs atomic.Int64
	result := make(chan error)
	go func() {
		result <- g.Run(ctx, func(context.Context, client.Claim) error {
			if isSlow.Load() {
				pace.Sleep(ctx, time.Hour)
			}
			jobs.Add(1)
			return nil
		})
	}()
	f.t.Cleanup(func() {
		cancel()
		f.must(<-result)
	})
	return &jobs
}

func TestPrefetchFollowsTheRoundTrip(t *testing.T) {
	t.Parallel()
	for _, names := range [][]string{{"a"}, {"a", "b", "c"}} {
		memnet.Run(t, fmt.Sprint(len(names), " brokers"), func(t *testing.T) {
			const total, defaultPrefetch = 24_000, 64
			f := newTestCluster(t, names...)
			c := f.dial("a")
			f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{Shards: uint32(len(names))}))
			for i := range total / 1000 {
				batch := client.Records(make([][]byte, 1000)...)
				f.must(errorOf(c.PublishBatch(f.ctx, "jobs", batch, client.ToShard(uint32(i%len(names))))))
			}
			for _, b := range f.brokers {
				memnet.NewLink(t, memnet.Shape{Delay: longRoundTrip / 2}, b.Addr().String())
			}
			var isSlow atomic.Bool
			first := f.startCountingWorker(&isSlow)
			f.await("the worker has measured the link", func() bool { return first.Load() > 4000 })
			before := first.Load()
			memnet.Advance(6 * longRoundTrip)
			rate := (first.Load() - before) / 6
			t.Logf("the worker does %d jobs per round trip", rate)
			if rate < 500 {
				t.Error("want at least 500")
			}

			isSlow.Store(true)
			second := f.startCountingWorker(new(atomic.Bool))
			memnet.Advance(3 * time.Second)
			if left := total - first.Load() - second.Load(); left < 1 || left > defaultPrefetch {
				t.Errorf("%d jobs are left while a worker is idle, want 1 to %d", left, defaultPrefetch)
			}
		})
	}
}
