package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
)

// An embeddedBroker is a broker with one stream that runs in this process.
type embeddedBroker struct {
	*broker.Broker
	run    *scenario.Run
	stream string
}

// withBroker calls use with a new broker, and closes the broker afterwards.
func withBroker(sc *scenario.Run, stream broker.StreamConfig, use func(embeddedBroker)) {
	var c broker.Config
	c.Limits.AckWait = time.Minute // a slow disk must not fail the run
	c.Limits.Connections, c.Limits.ConnectionsPerIP = -1, -1
	b, err := brokertest.Start(sc.Context(), c)
	sc.Must(err)
	defer func() { sc.Must(b.Close()) }()
	stream.HasOnSlow = true
	sc.Must(b.CreateStream(sc.Context(), stream))
	use(embeddedBroker{b, sc, stream.Name})
}

// dial connects a new client, which the caller must close.
func (b embeddedBroker) dial() *client.Client {
	return b.run.Dial(b.run.Context(), b.Addr().String(), b.CAFile(), client.WithTransport(*transport))
}

// share calls step n times in total on the given number of workers, until a call fails. It repeats a call whose error
// has the type E.
func share[E error](
	ctx context.Context, n, workers int, step func(ctx context.Context, worker int) error,
) (repeats int64, err error) {
	group, ctx := errgroup.WithContext(ctx)
	var started, repeated atomic.Int64
	for worker := range workers {
		group.Go(func() (err error) {
			for err == nil && started.Add(1) <= int64(n) {
				for err = step(ctx, worker); errors.As(err, new(E)); err = step(ctx, worker) {
					repeated.Add(1)
				}
			}
			return err
		})
	}
	err = group.Wait()
	return repeated.Load(), err
}

// await polls done until it returns true or ctx is cancelled. The description names the wait in the
// error.
func await(ctx context.Context, description string, done func() bool) error {
	for !done() {
		if !pace.Sleep(ctx, 5*time.Millisecond) {
			return fmt.Errorf("waiting for %s: %w", description, context.Cause(ctx))
		}
	}
	return nil
}

// checkRecord checks that m has the expected offset and that its sequence number equals that
// offset.
func checkRecord(m client.Msg, next client.Offset) error {
	switch {
	case m.Offset != next:
		return fmt.Errorf("received offset %d, want %d", m.Offset, next)
	case len(m.Data) < 8 || binary.BigEndian.Uint64(m.Data) != uint64(m.Offset):
		return fmt.Errorf("offset %d holds the wrong record, which starts with %x",
			m.Offset, m.Data[:min(len(m.Data), 8)])
	}
	return nil
}
