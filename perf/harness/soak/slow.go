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
	slowStalled     = 4        // subscribers that do not read until the end
	slowRecordBytes = 16 << 10 // bytes
	// slowBurst is the number of records that are published before waiting for the healthy
	// subscribers. It is smaller than their queues, so they lose nothing even on a slow machine.
	slowBurst = 128
	// stalledQueue is the queue capacity of a stalled subscriber, in frames.
	stalledQueue = 4
)

// slow publishes at least n records while some subscribers do not read, and then lets them resume.
// On a durable stream they must receive every record. On an in-memory stream they must receive
// every record that is not covered by a reported gap.
func slow(ctx context.Context, logf logFunc, n int) error {
	for _, stream := range []broker.StreamConfig{{Name: "memory", OnSlow: broker.DropNew},
		{Name: "durable", Durable: true, OnSlow: broker.CatchUp}} {
		if err := slowStream(ctx, logf, stream, uint64(n+1)/2); err != nil {
			return fmt.Errorf("%s: %w", stream.Name, err)
		}
	}
	return nil
}

// A slowReader is a subscriber of the slow scenario.
type slowReader struct {
	sub    *client.Subscription
	next   atomic.Uint64 // next expected offset
	missed atomic.Uint64 // records in reported gaps
}

// read checks records and gaps until the context is cancelled.
func (s *slowReader) read(ctx context.Context) error {
	for {
		m, err := s.sub.Next(ctx)
		next := client.Offset(s.next.Load())
		var gap *client.GapError
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.As(err, &gap):
			if gap.From != next || gap.To <= gap.From {
				return fmt.Errorf("gap from %d to %d does not start at the next offset, %d", gap.From, gap.To, next)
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
	b, err := startBroker(ctx, stream, nil)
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
		readers[i].sub, err = c.Subscribe(ctx, stream.Name, opts...)
		if err != nil {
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
	group := newTaskGroup(ctx)
	reading, stop := context.WithCancel(ctx)
	defer stop()
	published := uint64(0)
	caughtUp := func(readers []slowReader) func() bool {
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
			publisher.PublishAsync(ctx, newRecord(published, slowRecordBytes), nil)
			published++
		}
		if err := publisher.Flush(ctx); err != nil {
			return err
		}
		return await(group.ctx, "the healthy subscribers", caughtUp(healthy))
	}
	for i := range healthy {
		group.start(func(context.Context) error { return healthy[i].read(reading) })
	}
	// Keep publishing until the stalled subscribers have lost records or fallen back to reading the
	// log.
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
		group.start(func(context.Context) error { return stalled[i].read(reading) })
	}
	// A gap is reported only together with the next record, so publish single records until the
	// stalled subscribers have received the latest.
	for done := false; !done; {
		if err := publish(1); err != nil {
			return err
		}
		attempt, cancel := context.WithTimeout(group.ctx, time.Second)
		done = await(attempt, "the stalled subscribers", caughtUp(stalled)) == nil || group.ctx.Err() != nil
		cancel()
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
		return fmt.Errorf("gaps cover %d records, and the broker dropped %d",
			missed, dropped)
	}
	return nil
}
