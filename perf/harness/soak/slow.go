package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
)

const (
	totalSubscribers        = 20
	stalledSubscribers      = 4 // subscribers that do not read until the end
	slowScenarioRecordBytes = 16 << 10
	// publishBurstRecords is the number of records that are published before waiting for the healthy
	// subscribers. It is smaller than their queues, so they lose nothing even on a slow machine.
	publishBurstRecords = 128
	// stalledQueueFrames is the queue capacity of a stalled subscriber, in frames.
	stalledQueueFrames = 4
)

// runStalledSubscribers publishes at least n records while some subscribers do not read, and then
// lets them resume. On a durable stream they must receive every record. On an in-memory stream they
// must receive every record that is not covered by a reported gap.
func runStalledSubscribers(ctx context.Context, logf logFunc, n int) error {
	for _, stream := range []broker.StreamConfig{{Name: "memory", OnSlow: broker.DropNew},
		{Name: "durable", Durable: true, OnSlow: broker.CatchUp}} {
		if err := runStalledSubscribersOnStream(ctx, logf, stream, uint64(n+1)/2); err != nil {
			return fmt.Errorf("%s: %w", stream.Name, err)
		}
	}
	return nil
}

// A checkingSubscriber reads a subscription and checks that every offset is either received or
// covered by a reported gap.
type checkingSubscriber struct {
	sub           *client.Subscription
	nextOffset    atomic.Uint64 // next expected offset
	missedRecords atomic.Uint64 // records in reported gaps
}

// readAndCheck checks records and gaps until the context is cancelled.
func (s *checkingSubscriber) readAndCheck(ctx context.Context) error {
	for {
		m, err := s.sub.Next(ctx)
		next := client.Offset(s.nextOffset.Load())
		var gap *client.GapError
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.As(err, &gap):
			if gap.From != next || gap.To <= gap.From {
				return fmt.Errorf("gap from %d to %d does not start at the next offset, %d", gap.From, gap.To, next)
			}
			s.missedRecords.Add(uint64(gap.To - gap.From))
			s.nextOffset.Store(uint64(gap.To))
			continue
		case err == nil:
			err = checkRecord(m, next)
		}
		if err != nil {
			return err
		}
		s.nextOffset.Add(1)
	}
}

func runStalledSubscribersOnStream(ctx context.Context, logf logFunc, stream broker.StreamConfig, n uint64) (err error) {
	b, err := startBroker(ctx, stream, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	readers := make([]checkingSubscriber, totalSubscribers)
	stalled, healthy := readers[:stalledSubscribers], readers[stalledSubscribers:]
	for i := range readers {
		c, err := b.dial(ctx)
		if err != nil {
			return err
		}
		defer c.Close()
		var opts []client.SubscribeOption
		if i < stalledSubscribers {
			opts = append(opts, client.QueueCapacity(stalledQueueFrames))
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
	caughtUp := func(readers []checkingSubscriber) func() bool {
		return func() bool {
			for i := range readers {
				if readers[i].nextOffset.Load() < published {
					return false
				}
			}
			return true
		}
	}
	publish := func(records int) error {
		for range records {
			publisher.PublishAsync(ctx, newRecord(published, slowScenarioRecordBytes), nil)
			published++
		}
		if err := publisher.Flush(ctx); err != nil {
			return err
		}
		return await(group.ctx, "the healthy subscribers", caughtUp(healthy))
	}
	for i := range healthy {
		group.start(func(context.Context) error { return healthy[i].readAndCheck(reading) })
	}
	// Keep publishing until the stalled subscribers have lost records or fallen back to reading the
	// log.
	affected := func() bool {
		states := unstable.SubscriptionStates(b)
		return unstable.ReadStats(b).EventsDropped > 0 || states["catching_up"]+states["blocked_by_peer"] >= stalledSubscribers
	}
	for published < n || !affected() {
		if err := publish(publishBurstRecords); err != nil {
			return err
		}
	}
	for i := range stalled {
		group.start(func(context.Context) error { return stalled[i].readAndCheck(reading) })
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
	missed, dropped := uint64(0), unstable.ReadStats(b).EventsDropped
	for i := range readers {
		missed += readers[i].missedRecords.Load()
		if i >= stalledSubscribers && readers[i].missedRecords.Load() > 0 {
			return fmt.Errorf("healthy subscriber %d missed %d records", i, readers[i].missedRecords.Load())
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
