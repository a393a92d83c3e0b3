package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"felix/broker"
	"felix/client"
)

const (
	slowSubscribers = 20
	slowStalled     = 4        // of them do not read until the end
	slowRecord      = 16 << 10 // bytes
	// slowBurst is how many records are published before the healthy subscribers must have them: less than their queues
	// hold, so that they lose nothing however slow the machine is.
	slowBurst = 128
	// stalledQueue is the queue that a stalled subscriber asks for, in frames.
	stalledQueue = 4
)

// slow publishes n records or more to subscribers of which some do not read, and then lets these read: on a durable
// stream they get everything, in memory exactly what they are not told to have missed.
func slow(ctx context.Context, logf logFunc, n int) error {
	for _, stream := range []broker.StreamConfig{{Name: "memory", OnSlow: broker.DropNew},
		{Name: "durable", Durable: true, OnSlow: broker.CatchUp}} {
		if err := slowStream(ctx, logf, stream, uint64(n+1)/2); err != nil {
			return fmt.Errorf("%s: %w", stream.Name, err)
		}
	}
	return nil
}

// A slowReader is a subscriber of slow.
type slowReader struct {
	sub    *client.Subscription
	next   atomic.Uint64 // offset
	missed atomic.Uint64 // records that it was told of
}

// read reads until until ends.
func (s *slowReader) read(until context.Context) error {
	for {
		m, err := s.sub.Next(until)
		next := client.Offset(s.next.Load())
		var gap *client.GapError
		switch {
		case until.Err() != nil:
			return nil
		case errors.As(err, &gap):
			if gap.From != next || gap.To <= gap.From {
				return fmt.Errorf("a gap from %d to %d where %d comes next", gap.From, gap.To, next)
			}
			s.missed.Add(uint64(gap.To - gap.From))
			s.next.Store(uint64(gap.To))
			continue
		case err == nil:
			err = checkRecord(m, next)
		}
		if err != nil {
			return err
		}
		s.next.Add(1)
	}
}

func slowStream(ctx context.Context, logf logFunc, stream broker.StreamConfig, n uint64) (err error) {
	b, err := startBench(ctx, stream, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	readers := make([]slowReader, slowSubscribers)
	stalled, healthy := readers[:slowStalled], readers[slowStalled:]
	for i := range readers {
		c, err := b.dial(ctx)
		if err != nil {
			return err
		}
		defer c.Close()
		var opts []client.SubscribeOption
		if i < slowStalled {
			opts = append(opts, client.QueueCapacity(stalledQueue))
		}
		if readers[i].sub, err = c.Subscribe(ctx, stream.Name, opts...); err != nil {
			return err
		}
	}
	pc, err := b.dial(ctx)
	if err != nil {
		return err
	}
	defer pc.Close()
	publisher, err := pc.Publisher(stream.Name)
	if err != nil {
		return err
	}
	group := newCrew(ctx)
	reading, stop := context.WithCancel(ctx)
	defer stop()
	published := uint64(0)
	have := func(readers []slowReader) func() bool {
		return func() bool {
			for i := range readers {
				if readers[i].next.Load() < published {
					return false
				}
			}
			return true
		}
	}
	publish := func(records int) error {
		for range records {
			publisher.PublishAsync(ctx, newRecord(published, slowRecord), nil)
			published++
		}
		if err := publisher.Flush(ctx); err != nil {
			return err
		}
		return await(group.ctx, "the healthy subscribers", have(healthy))
	}
	for i := range healthy {
		group.do(func(context.Context) error { return healthy[i].read(reading) })
	}
	// Nothing is tested before the stalled ones have lost something, or read the log.
	affected := func() bool {
		states := b.SubscriptionStates()
		return b.Stats().EventsDropped > 0 || states["catching_up"]+states["blocked_by_peer"] >= slowStalled
	}
	for published < n || !affected() {
		if err := publish(slowBurst); err != nil {
			return err
		}
	}
	for i := range stalled {
		group.do(func(context.Context) error { return stalled[i].read(reading) })
	}
	// A gap shows with the record behind it: records come one by one until those that were stalled have the last one.
	for moment := false; !moment; {
		if err := publish(1); err != nil {
			return err
		}
		patience, over := context.WithTimeout(group.ctx, time.Second)
		moment = await(patience, "the stalled subscribers", have(stalled)) == nil || group.ctx.Err() != nil
		over()
	}
	stop()
	if err := group.wait(); err != nil {
		return err
	}
	missed, dropped := uint64(0), b.Stats().EventsDropped
	for i := range readers {
		missed += readers[i].missed.Load()
		if i >= slowStalled && readers[i].missed.Load() > 0 {
			return fmt.Errorf("healthy subscriber %d missed %d records", i, readers[i].missed.Load())
		}
	}
	logf("%s: %d records, %d subscribers, of which %d stalled and missed %d",
		stream.Name, published, len(readers), len(stalled), missed)
	if missed != dropped || stream.Durable && dropped > 0 {
		return fmt.Errorf("subscribers were told of %d records that they missed, the broker dropped %d",
			missed, dropped)
	}
	return nil
}
