package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
)

// An embeddedBroker is a broker that runs in this process.
type embeddedBroker struct{ *broker.Broker }

// startBroker starts an embedded broker with one stream. If configure is not nil, it is called
// first and may modify the broker's configuration.
func startBroker(ctx context.Context, stream broker.StreamConfig, configure func(*broker.Config)) (embeddedBroker, error) {
	var c broker.Config
	c.Limits.AckWait = time.Minute // a slow disk must not fail the run
	c.Limits.Connections, c.Limits.ConnectionsPerIP = -1, -1
	if configure != nil {
		configure(&c)
	}
	b, err := brokertest.Start(ctx, c)
	if err != nil {
		return embeddedBroker{}, err
	}
	stream.HasOnSlow = true
	if err := b.CreateStream(ctx, stream); err != nil {
		return embeddedBroker{}, fmt.Errorf("%w; %v", err, b.Close())
	}
	return embeddedBroker{b}, nil
}

// dial connects a new client.
func (b embeddedBroker) dial(ctx context.Context) (*client.Client, error) {
	return client.Dial(ctx, b.Addr().String(), client.WithTransport(*transport), client.WithCAFile(b.CAFile()))
}

// A taskGroup runs goroutines and cancels all of them when one fails.
type taskGroup struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	running sync.WaitGroup
}

func newTaskGroup(ctx context.Context) *taskGroup {
	g := &taskGroup{}
	g.ctx, g.cancel = context.WithCancelCause(ctx)
	return g
}

func (g *taskGroup) start(f func(ctx context.Context) error) {
	g.running.Go(func() {
		if err := f(g.ctx); err != nil {
			g.cancel(err)
		}
	})
}

// wait waits for all goroutines and returns the first error.
func (g *taskGroup) wait() error {
	g.running.Wait()
	err := context.Cause(g.ctx)
	g.cancel(nil)
	return err
}

// await polls done until it returns true or ctx is cancelled. The description names the wait in the
// error.
func await(ctx context.Context, description string, done func() bool) error {
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !done() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("waiting for %s: %w", description, context.Cause(ctx))
		}
	}
	return nil
}

// newRecord returns a record of size bytes that starts with the sequence number n.
func newRecord(n uint64, size int) []byte {
	return append(binary.BigEndian.AppendUint64(make([]byte, 0, size), n), make([]byte, size-8)...)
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

// A producer publishes numbered records to a stream, one batch at a time, until it is stopped. It
// checks the offset of every acknowledgement.
type producer struct {
	ackedRecords atomic.Uint64 // number of acknowledged records, which is also the next offset
	cancel       context.CancelFunc
	tasks        *taskGroup
}

// producerBatchRecords is large enough that a single batch in flight keeps a broker busy.
const producerBatchRecords = 256

// startProducer starts publishing records of size bytes as fast as the broker accepts them.
func startProducer(ctx context.Context, c *client.Client, stream string, size int) (*producer, error) {
	publisher, err := c.Publisher(stream)
	if err != nil {
		return nil, err
	}
	running, cancel := context.WithCancel(ctx)
	// lets the last batch finish
	p := &producer{cancel: cancel, tasks: newTaskGroup(context.WithoutCancel(ctx))}
	p.tasks.start(func(ctx context.Context) error {
		records := make([][]byte, producerBatchRecords)
		for running.Err() == nil {
			next := p.ackedRecords.Load()
			for i := range records { // the publisher may still reference the previous records
				records[i] = newRecord(next+uint64(i), size)
			}
			ack, err := publisher.PublishBatch(ctx, client.Records(records...))
			if err == nil && (!ack.HasOffset || uint64(ack.Offset) != next) {
				err = fmt.Errorf("publish to stream %s: got ack %+v, want offset %d", stream, ack, next)
			}
			if err != nil {
				return err
			}
			p.ackedRecords.Add(producerBatchRecords)
		}
		return nil
	})
	return p, nil
}

// stop stops the producer and returns the number of acknowledged records.
func (p *producer) stop() (records uint64, err error) {
	p.cancel()
	err = p.tasks.wait()
	return p.ackedRecords.Load(), err
}
