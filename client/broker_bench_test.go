package client_test

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"felix/client"
	"felix/client/clienttest"
)

// BenchmarkBroker publishes 256-byte records to an in-process broker, with 64 publishers that each
// keep 64 publishes in flight and keys spread over 48 shards.
func BenchmarkBroker(b *testing.B) {
	for _, tt := range []struct {
		name  string
		batch int
		opts  []client.PublisherOption
	}{
		{"acked/batch=1", 1, nil},
		{"acked/batch=64", 64, nil},
		{"unacked/batch=1", 1, []client.PublisherOption{client.NoAck()}},
		{"at most once/batch=1", 1, []client.PublisherOption{client.AtMostOnce()}},
	} {
		b.Run(tt.name, func(b *testing.B) {
			broker := clienttest.Run(b)
			broker.Stream("orders", 48)
			c := broker.Client()
			p, err := c.Publisher("orders", tt.opts...)
			if err != nil {
				b.Fatal(err)
			}
			ctx := context.Background()
			data := make([]byte, 256)
			records := make([]client.BatchRecord, tt.batch)
			for i := range records {
				records[i].Data = data
			}
			b.SetBytes(int64(len(data) * tt.batch))
			b.ReportAllocs()
			b.ResetTimer()
			const publishers, inFlight = 64, 64
			var wg sync.WaitGroup
			for g := range publishers {
				wg.Go(func() {
					key := fmt.Sprintf("k%d", g)
					under := make(chan struct{}, inFlight)
					done := func(_ client.Ack, err error) {
						if err != nil {
							b.Error(err)
						}
						<-under
					}
					for i := g; i < b.N; i += publishers {
						under <- struct{}{}
						if tt.batch == 1 {
							p.PublishAsync(ctx, data, done, client.Key(key))
						} else {
							p.PublishBatchAsync(ctx, records, done, client.Key(key))
						}
					}
				})
			}
			wg.Wait()
			if err := p.Flush(ctx); err != nil {
				b.Fatal(err)
			}
			b.StopTimer()
			b.ReportMetric(float64(b.N*tt.batch)/b.Elapsed().Seconds(), "records/s")
		})
	}
}

// BenchmarkBrokerSequential publishes one 256-byte record at a time.
func BenchmarkBrokerSequential(b *testing.B) {
	broker := clienttest.Run(b)
	broker.Stream("orders", 1)
	c := broker.Client()
	ctx := context.Background()
	data := make([]byte, 256)
	publish := func() {
		if _, err := c.Publish(ctx, "orders", data); err != nil {
			b.Fatal(err)
		}
	}
	publish()
	b.ReportAllocs()
	for b.Loop() {
		publish()
	}
}

// BenchmarkBrokerFanOut delivers batches of 64 records without loss to n subscribers of one shard
// on one connection. One operation is one record delivered to all subscribers.
func BenchmarkBrokerFanOut(b *testing.B) {
	for _, n := range []int{1, 10} {
		for _, size := range []int{256, 4096} {
			for _, batched := range []bool{false, true} {
				b.Run(fmt.Sprintf("subscribers=%d/%dB/batched=%v", n, size, batched), func(b *testing.B) {
					broker := clienttest.Run(b)
					broker.Stream("orders", 1)
					c := broker.Client()
					ctx := context.Background()
					var wg sync.WaitGroup
					for range n {
						sub, err := c.Subscribe(ctx, "orders", client.Shard(0))
						if err != nil {
							b.Fatal(err)
						}
						wg.Go(func() {
							defer sub.Close()
							for got := 0; got < b.N; {
								if !batched {
									if _, err := sub.Next(ctx); err != nil {
										b.Error(err)
										return
									}
									got++
									continue
								}
								batch, err := sub.NextBatch(ctx)
								if err != nil {
									b.Error(err)
									return
								}
								for range batch.All() {
									got++
								}
								batch.Release()
							}
						})
					}
					p, err := c.Publisher("orders")
					if err != nil {
						b.Fatal(err)
					}
					records := make([]client.BatchRecord, 64)
					for i := range records {
						records[i].Data = make([]byte, size)
					}
					b.SetBytes(int64(n * size))
					b.ReportAllocs()
					b.ResetTimer()
					for i := 0; i < b.N; i += len(records) {
						p.PublishBatchAsync(ctx, records[:min(len(records), b.N-i)], nil)
					}
					if err := p.Flush(ctx); err != nil {
						b.Fatal(err)
					}
					wg.Wait()
				})
			}
		}
	}
}
