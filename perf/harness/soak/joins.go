package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
)

const (
	catchUpWorkers = 8
	// A subscription starts at most maxCatchUpRecords records before the tail, and reads
	// liveRecordsToRead records past that tail, so that it crosses from history to live records.
	maxCatchUpRecords = 5000
	liveRecordsToRead = 64
)

// runCatchUpSubscriptions starts n subscriptions at past offsets of a stream that is written at
// full rate, and checks that each catches up to the live records. Half of the subscriptions use an
// in-memory stream, and half use a durable stream.
func runCatchUpSubscriptions(ctx context.Context, logf logFunc, n int) error {
	for _, stream := range []broker.StreamConfig{{Name: "memory", OnSlow: broker.Block},
		{Name: "durable", Durable: true, OnSlow: broker.CatchUp}} {
		if err := runCatchUpOnStream(ctx, logf, stream, (n+1)/2); err != nil {
			return fmt.Errorf("%s: %w", stream.Name, err)
		}
	}
	return nil
}

func runCatchUpOnStream(ctx context.Context, logf logFunc, stream broker.StreamConfig, n int) (err error) {
	b, err := startBroker(ctx, stream, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	pc, err := b.dial(ctx)
	if err != nil {
		return err
	}
	defer pc.Close()
	p, err := startProducer(ctx, pc, stream.Name, 128)
	if err != nil {
		return err
	}
	start := time.Now()
	var left, tooOld atomic.Int64
	left.Store(int64(n))
	group := newTaskGroup(ctx)
	for range catchUpWorkers {
		group.start(func(ctx context.Context) error {
			c, err := b.dial(ctx)
			if err != nil {
				return err
			}
			defer c.Close()
			for left.Add(-1) >= 0 {
				err := subscribeAndCatchUp(ctx, c, stream.Name, p)
				// the start offset was already evicted; retry
				for errors.As(err, new(*client.CursorError)) {
					tooOld.Add(1)
					err = subscribeAndCatchUp(ctx, c, stream.Name, p)
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	err = group.wait()
	published, failed := p.stop()
	if err := errors.Join(err, failed); err != nil {
		return err
	}
	took := time.Since(start).Seconds()
	s := unstable.ReadStats(b)
	logf("%s: %d joins at %.0f/s, %d start offsets already evicted, %.0f records/s published",
		stream.Name, n, float64(n)/took, tooOld.Load(), float64(published)/took)
	if s.EventsDropped != 0 || s.PublishRecords != published {
		return fmt.Errorf("broker counted %d dropped and %d published records, want 0 and %d",
			s.EventsDropped, s.PublishRecords, published)
	}
	return nil
}

// subscribeAndCatchUp subscribes at a random recent offset and checks records until it has passed
// the offset that was the tail when it subscribed.
func subscribeAndCatchUp(ctx context.Context, c *client.Client, stream string, p *producer) error {
	tail := client.Offset(p.ackedRecords.Load())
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
