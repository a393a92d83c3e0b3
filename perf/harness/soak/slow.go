package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
	"felix/perf/harness/internal/scenario"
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

	durableStream = "durable"
)

// runStalledSubscribers publishes at least -records records while some subscribers do not read, and then
// lets them resume. On a durable stream they must receive every record. On an in-memory stream they
// must receive every record that is not covered by a reported gap.
func runStalledSubscribers(sc *scenario.Run) {
	withBroker(sc, broker.StreamConfig{Name: "memory", OnSlow: broker.DropNew, InMemory: true}, stallSubscribers)
	withBroker(sc, broker.StreamConfig{Name: durableStream, Durable: true, OnSlow: broker.CatchUp}, stallSubscribers)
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

func stallSubscribers(b embeddedBroker) {
	sc, n := b.run, uint64(*slowScenarioMinRecords+1)/2
	readers := make([]checkingSubscriber, totalSubscribers)
	stalled, healthy := readers[:stalledSubscribers], readers[stalledSubscribers:]
	for i := range readers {
		c := b.dial()
		defer c.Close()
		var opts []client.SubscribeOption
		if i < stalledSubscribers {
			opts = append(opts, client.QueueCapacity(stalledQueueFrames))
		}
		sub, err := c.Subscribe(sc.Context(), b.stream, opts...)
		sc.Must(err)
		readers[i].sub = sub
	}
	pc := b.dial()
	defer pc.Close()
	publisher, err := pc.Publisher(b.stream)
	sc.Must(err)
	group, ctx := errgroup.WithContext(sc.Context())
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
	publish := func(records int) {
		for range records {
			publisher.PublishAsync(sc.Context(), scenario.NumberedRecord(published, slowScenarioRecordBytes), nil)
			published++
		}
		sc.Must(publisher.Flush(sc.Context()))
		sc.Must(await(ctx, "the healthy subscribers", caughtUp(healthy)))
	}
	for i := range healthy {
		group.Go(func() error { return healthy[i].readAndCheck(reading) })
	}
	// Keep publishing until the stalled subscribers have lost records or fallen back to reading the
	// log.
	affected := func() bool {
		states := unstable.SubscriptionStates(b)
		return unstable.ReadStats(b).EventsDropped > 0 || states["catching_up"]+states["blocked_by_peer"] >= stalledSubscribers
	}
	for published < n || !affected() {
		publish(publishBurstRecords)
	}
	for i := range stalled {
		group.Go(func() error { return stalled[i].readAndCheck(reading) })
	}
	// A gap is reported only together with the next record, so publish single records until the
	// stalled subscribers have received the latest.
	for done := false; !done; {
		publish(1)
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		done = await(attempt, "the stalled subscribers", caughtUp(stalled)) == nil || ctx.Err() != nil
		cancel()
	}
	stop()
	sc.Must(group.Wait())
	missed, dropped := uint64(0), unstable.ReadStats(b).EventsDropped
	for i := range readers {
		missed += readers[i].missedRecords.Load()
		if i >= stalledSubscribers && readers[i].missedRecords.Load() > 0 {
			sc.Errorf("healthy subscriber %d missed %d records", i, readers[i].missedRecords.Load())
		}
	}
	sc.Logf("%s: %d records, %d subscribers, of which %d stalled and missed %d",
		b.stream, published, len(readers), len(stalled), missed)
	if missed != dropped || b.stream == durableStream && dropped > 0 {
		sc.Errorf("gaps cover %d records, and the broker dropped %d", missed, dropped)
	}
}
