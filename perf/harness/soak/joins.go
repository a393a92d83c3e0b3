package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

const (
	catchUpWorkers = 8
	// A subscription starts at most maxCatchUpRecords records before the tail, and reads
	// liveRecordsToRead records past that tail, so that it crosses from history to live records.
	maxCatchUpRecords = 5000
	liveRecordsToRead = 64
	// producerBatchRecords is large enough that a single batch in flight keeps a broker busy.
	producerBatchRecords = 256
)

// runCatchUpSubscriptions starts -joins subscriptions at past offsets of a stream that is written at
// full rate, and checks that each catches up to the live records. Half of the subscriptions use an
// in-memory stream, and half use a durable stream.
func runCatchUpSubscriptions(sc *scenario.Run) {
	withBroker(sc, broker.StreamConfig{Name: "memory", OnSlow: broker.Block, InMemory: true}, runCatchUpOnStream)
	withBroker(sc, broker.StreamConfig{Name: "durable", Durable: true, OnSlow: broker.CatchUp}, runCatchUpOnStream)
}

func runCatchUpOnStream(b embeddedBroker) {
	sc, n := b.run, (*catchUpSubscriptionCount+1)/2
	var clients [catchUpWorkers]*client.Client
	for i := range clients {
		clients[i] = b.dial()
		defer clients[i].Close()
	}
	var published atomic.Uint64
	start := time.Now()
	group, ctx := errgroup.WithContext(sc.Context())
	joining, endJoins := context.WithCancel(ctx)
	group.Go(func() error { return b.produce(joining, &published) })
	// A CursorError means that the start offset was already evicted.
	tooOld, err := share[*client.CursorError](ctx, n, len(clients), func(ctx context.Context, worker int) error {
		return subscribeAndCatchUp(ctx, clients[worker], b.stream, client.Offset(published.Load()))
	})
	endJoins()
	sc.Must(errors.Join(group.Wait(), err))
	took := time.Since(start).Seconds()
	sc.Logf("%s: %d joins at %.0f/s, %d start offsets already evicted, %.0f records/s published",
		b.stream, n, float64(n)/took, tooOld, float64(published.Load())/took)
	if s := unstable.ReadStats(b); s.EventsDropped != 0 || s.PublishRecords != published.Load() {
		sc.Errorf("%s: the broker counted %d dropped and %d published records, want 0 and %d",
			b.stream, s.EventsDropped, s.PublishRecords, published.Load())
	}
}

// produce publishes numbered records, one batch at a time, and checks the offset of every acknowledgement. It finishes
// its last batch after stop has ended.
func (b embeddedBroker) produce(stop context.Context, published *atomic.Uint64) error {
	c := b.dial()
	defer c.Close()
	for ; stop.Err() == nil; published.Add(producerBatchRecords) {
		next := published.Load()
		records := make([]client.BatchRecord, producerBatchRecords)
		for i := range records {
			records[i].Data = scenario.NumberedRecord(next+uint64(i), 128)
		}
		ack, err := c.PublishBatch(b.run.Context(), b.stream, records)
		if err != nil {
			return err
		}
		if !ack.HasOffset || uint64(ack.Offset) != next {
			return fmt.Errorf("publish to stream %s: got ack %+v, want offset %d", b.stream, ack, next)
		}
	}
	return nil
}

// subscribeAndCatchUp subscribes at a random recent offset and checks records until it has passed
// the offset that is the tail when it subscribes.
func subscribeAndCatchUp(ctx context.Context, c *client.Client, stream string, tail client.Offset) error {
	start := tail - client.Offset(rand.Uint64N(min(uint64(tail), maxCatchUpRecords)+1))
	sub, err := c.Subscribe(ctx, stream, client.FromOffset(start))
	if err != nil {
		return err
	}
	defer sub.Close()
	for next := start; next < tail+liveRecordsToRead; next++ {
		m, err := sub.Next(ctx)
		if err == nil {
			err = checkRecord(m, next)
		}
		if err != nil {
			return fmt.Errorf("subscription from offset %d with the tail at %d: %w", start, tail, err)
		}
	}
	return nil
}
