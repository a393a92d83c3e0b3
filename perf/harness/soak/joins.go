package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"felix/broker"
	"felix/client"
)

const (
	joiners = 8
	// joinHistory is how many records before the tail a join begins at most, joinBeyond how far behind the tail of its
	// start it is followed: into what was published after it had begun.
	joinHistory = 5000
	joinBeyond  = 64
)

// joins has n subscribers begin in the history of a stream that is published to at full rate, and follows each into the
// present; half of them on a stream in memory, half on a durable one.
func joins(ctx context.Context, logf logFunc, n int) error {
	for _, stream := range []broker.StreamConfig{{Name: "memory", OnSlow: broker.Block},
		{Name: "durable", Durable: true, OnSlow: broker.CatchUp}} {
		if err := joinStream(ctx, logf, stream, (n+1)/2); err != nil {
			return fmt.Errorf("%s: %w", stream.Name, err)
		}
	}
	return nil
}

func joinStream(ctx context.Context, logf logFunc, stream broker.StreamConfig, n int) (err error) {
	b, err := startBench(ctx, stream, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	pc, err := b.dial(ctx)
	if err != nil {
		return err
	}
	defer pc.Close()
	p, err := startPump(ctx, pc, stream.Name, 128)
	if err != nil {
		return err
	}
	begun := time.Now()
	var left, tooOld atomic.Int64
	left.Store(int64(n))
	group := newCrew(ctx)
	for range joiners {
		group.do(func(ctx context.Context) error {
			c, err := b.dial(ctx)
			if err != nil {
				return err
			}
			defer c.Close()
			for left.Add(-1) >= 0 {
				err := join(ctx, c, stream.Name, p)
				for errors.As(err, new(*client.CursorError)) { // the ring was faster: begin again
					tooOld.Add(1)
					err = join(ctx, c, stream.Name, p)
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
	took, s := time.Since(begun).Seconds(), b.Stats()
	logf("%s: %d joins at %.0f/s, %d starts too old, %.0f records/s published",
		stream.Name, n, float64(n)/took, tooOld.Load(), float64(published)/took)
	if s.EventsDropped != 0 || s.PublishRecords != published {
		return fmt.Errorf("the broker counts %d records dropped and %d published, not 0 and %d",
			s.EventsDropped, s.PublishRecords, published)
	}
	return nil
}

// join subscribes somewhere in the last records and reads until it is past the tail that it found.
func join(ctx context.Context, c *client.Client, stream string, p *pump) error {
	tail := client.Offset(p.acked.Load())
	start := tail - client.Offset(rand.Uint64N(min(uint64(tail), joinHistory)+1))
	sub, err := c.Subscribe(ctx, stream, client.FromOffset(start))
	if err != nil {
		return err
	}
	defer sub.Close()
	for next := start; next < tail+joinBeyond; next++ {
		m, err := sub.Next(ctx)
		if err == nil {
			err = checkRecord(m, next)
		}
		if err != nil {
			return fmt.Errorf("a subscriber that began at %d, with the tail at %d: %w", start, tail, err)
		}
	}
	return nil
}
