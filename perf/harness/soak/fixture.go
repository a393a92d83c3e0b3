package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker"
	"felix/client"
)

// A bench is a broker in this process.
type bench struct{ *broker.Broker }

// startBench starts a broker with one stream. change may be nil.
func startBench(ctx context.Context, stream broker.StreamConfig, change func(*broker.Config)) (bench, error) {
	var c broker.Config
	c.Limits.AckWait = time.Minute // a busy disk is no fault
	c.Limits.Connections, c.Limits.ConnectionsPerIP = -1, -1
	if change != nil {
		change(&c)
	}
	b, err := broker.Start(ctx, c)
	if err != nil {
		return bench{}, err
	}
	stream.HasOnSlow = true
	if err := b.CreateStream(ctx, stream); err != nil {
		return bench{}, fmt.Errorf("%w; %v", err, b.Close())
	}
	return bench{b}, nil
}

// dial connects a client of its own.
func (b bench) dial(ctx context.Context) (*client.Client, error) {
	return client.Dial(ctx, b.Addr().String(), client.WithTransport(transport), client.WithCAFile(b.CAFile()))
}

// A crew is goroutines of which the first that fails ends the others.
type crew struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
	all    sync.WaitGroup
}

func newCrew(ctx context.Context) *crew {
	g := &crew{}
	g.ctx, g.cancel = context.WithCancelCause(ctx)
	return g
}

func (g *crew) do(f func(ctx context.Context) error) {
	g.all.Go(func() {
		if err := f(g.ctx); err != nil {
			g.cancel(err)
		}
	})
}

// wait returns the first error once all have ended.
func (g *crew) wait() error {
	g.all.Wait()
	err := context.Cause(g.ctx)
	g.cancel(nil)
	return err
}

// await polls a condition that nothing signals. It ends with the context.
func await(ctx context.Context, what string, done func() bool) error {
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !done() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("waiting for %s: %w", what, context.Cause(ctx))
		}
	}
	return nil
}

// newRecord makes record number n of a stream.
func newRecord(n uint64, size int) []byte {
	return append(binary.BigEndian.AppendUint64(make([]byte, 0, size), n), make([]byte, size-8)...)
}

// checkRecord holds a record that has been received against the offset that comes next.
func checkRecord(m client.Msg, next client.Offset) error {
	switch {
	case m.Offset != next:
		return fmt.Errorf("offset %d was delivered where %d comes next", m.Offset, next)
	case len(m.Data) < 8 || binary.BigEndian.Uint64(m.Data) != uint64(m.Offset):
		return fmt.Errorf("offset %d holds another record, which begins with %x",
			m.Offset, m.Data[:min(len(m.Data), 8)])
	}
	return nil
}

// A pump publishes numbered records to a stream, batch after batch, until it is stopped. Every ack is checked.
type pump struct {
	acked  atomic.Uint64 // records; the first so many offsets hold them
	cancel context.CancelFunc
	crew   *crew
}

// pumpBatch is large enough for one batch at a time to keep a broker busy.
const pumpBatch = 256

// startPump publishes records of size bytes as fast as it may.
func startPump(ctx context.Context, c *client.Client, stream string, size int) (*pump, error) {
	publisher, err := c.Publisher(stream)
	if err != nil {
		return nil, err
	}
	running, cancel := context.WithCancel(ctx)
	p := &pump{cancel: cancel, crew: newCrew(context.WithoutCancel(ctx))} // what is under way is waited for
	p.crew.do(func(ctx context.Context) error {
		records := make([][]byte, pumpBatch)
		for running.Err() == nil {
			next := p.acked.Load()
			for i := range records { // the publisher may hold on to the last ones
				records[i] = newRecord(next+uint64(i), size)
			}
			ack, err := publisher.PublishBatch(ctx, records)
			if err == nil && (!ack.HasOffset || uint64(ack.Offset) != next) {
				err = fmt.Errorf("record %d was acknowledged as %+v", next, ack)
			}
			if err != nil {
				return err
			}
			p.acked.Add(pumpBatch)
		}
		return nil
	})
	return p, nil
}

// stop ends the pump and returns how many records were acknowledged.
func (p *pump) stop() (records uint64, err error) {
	p.cancel()
	err = p.crew.wait()
	return p.acked.Load(), err
}
