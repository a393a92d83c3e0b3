package client

import (
	"context"
	"fmt"
	"sync"
	"testing"
)

// publishers runs n goroutines that each keep inFlight keyed publishes in flight, for b.N publishes
// in total.
func publishers(b *testing.B, c *Client, n, inFlight int, data []byte, batch int, opts ...PublisherOption) {
	b.Helper()
	p, err := c.Publisher("orders", opts...)
	check(b, err)
	ctx := context.Background()
	records := make([]BatchRecord, batch)
	for i := range records {
		records[i].Data = data
	}
	b.SetBytes(int64(len(data) * batch))
	b.ReportAllocs()
	b.ResetTimer()
	var wg sync.WaitGroup
	for g := range n {
		wg.Go(func() {
			key := fmt.Sprintf("k%d", g)
			under := make(chan struct{}, inFlight)
			done := func(_ Ack, err error) {
				if err != nil {
					b.Error(err)
				}
				<-under
			}
			for i := g; i < b.N; i += n {
				under <- struct{}{}
				if batch == 1 {
					p.PublishAsync(ctx, data, done, Key(key))
				} else {
					p.PublishBatchAsync(ctx, records, done, Key(key))
				}
			}
		})
	}
	wg.Wait()
	check(b, p.Flush(ctx))
	b.StopTimer()
	b.ReportMetric(float64(b.N*batch)/b.Elapsed().Seconds(), "records/s")
}

// BenchmarkPublishOffline measures this package alone, with in-memory streams that acknowledge
// immediately.
func BenchmarkPublishOffline(b *testing.B) {
	for _, tt := range []struct {
		name  string
		batch int
		opts  []PublisherOption
	}{{"acked/batch=1", 1, nil}, {"acked/batch=64", 64, nil}, {"unacked/batch=1", 1, []PublisherOption{NoAck()}}} {
		b.Run(tt.name, func(b *testing.B) {
			c, _ := offline()
			defer c.Close()
			publishers(b, c, 64, 64, make([]byte, 256), tt.batch, tt.opts...)
		})
	}
}

// BenchmarkPublishSync measures blocking publishes over in-memory streams.
func BenchmarkPublishSync(b *testing.B) {
	c, _ := offline()
	defer c.Close()
	data := make([]byte, 256)
	b.ReportAllocs()
	for b.Loop() {
		must(c.Publish(context.Background(), "orders", data))
	}
}

// BenchmarkPublish measures publishes over QUIC to a fake broker that parses, copies and stores
// them.
func BenchmarkPublish(b *testing.B) {
	for _, tt := range []struct {
		name  string
		batch int
		opts  []PublisherOption
	}{
		{"acked/batch=1", 1, nil},
		{"acked/batch=64", 64, nil},
		{"unacked/batch=1", 1, []PublisherOption{NoAck()}},
		{"at most once/batch=1", 1, []PublisherOption{AtMostOnce()}},
	} {
		b.Run(tt.name, func(b *testing.B) {
			f := newFakeBroker(b)
			f.discard.Store(true)
			f.stream("orders", 48)
			publishers(b, f.dial(), 64, 64, make([]byte, 256), tt.batch, tt.opts...)
		})
	}
}

// BenchmarkSequentialPublish publishes one record at a time over QUIC.
func BenchmarkSequentialPublish(b *testing.B) {
	f := newFakeBroker(b)
	f.discard.Store(true)
	f.stream("orders", 1)
	c := f.dial()
	data := make([]byte, 256)
	must(c.Publish(context.Background(), "orders", data))
	b.ReportAllocs()
	for b.Loop() {
		must(c.Publish(context.Background(), "orders", data))
	}
}

// BenchmarkReceive measures this package alone, with an in-memory event stream.
func BenchmarkReceive(b *testing.B) {
	for _, perFrame := range []int{1, 64} {
		b.Run(fmt.Sprintf("next/records=%d", perFrame), func(b *testing.B) {
			c, _ := offline()
			defer c.Close()
			s := offlineSubscription(c, perFrame)
			defer s.Close()
			b.SetBytes(256)
			b.ReportAllocs()
			for b.Loop() {
				if _, err := s.Next(context.Background()); err != nil {
					b.Fatal(err)
				}
			}
		})
		b.Run(fmt.Sprintf("batch/records=%d", perFrame), func(b *testing.B) {
			c, _ := offline()
			defer c.Close()
			s := offlineSubscription(c, perFrame)
			defer s.Close()
			b.SetBytes(256)
			b.ReportAllocs()
			b.ResetTimer()
			for i := 0; i < b.N; {
				batch, err := s.NextBatch(context.Background())
				if err != nil {
					b.Fatal(err)
				}
				for range batch.All() {
					i++
				}
				batch.Release()
			}
		})
	}
}
