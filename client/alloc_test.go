package client

import (
	"bytes"
	"context"
	"io"
	"runtime"
	"testing"

	"felix/netio/wire"
	"felix/wal/record"
)

// TestAllocations checks the allocation budgets of the publish path, excluding the transport.
func TestAllocations(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector allocates")
	}
	c, ios := offline()
	defer c.Close()
	p, err := c.Publisher("orders")
	check(t, err)
	ctx := within(t)
	data := make([]byte, 256)
	// packed batches n publishes to shard 0 into one frame, except for the first, which the writer
	// may already have taken.
	l, io := p.target.shardQueues(4)[0], ios[0]
	packed := func(n int, start func()) {
		io.gate.Lock()
		start()
		for gathered := 0; gathered < n; runtime.Gosched() {
			gathered = 0
			l.mu.Lock()
			for _, f := range l.frames {
				gathered += len(f.publishes)
			}
			l.mu.Unlock()
		}
		io.gate.Unlock()
	}
	const callers, burst = 8, 64
	call, done := make(chan struct{}), make(chan struct{})
	defer close(call)
	for range callers {
		go func() {
			for range call {
				must(c.Publish(ctx, "orders", data, Ordered()))
				done <- struct{}{}
			}
		}()
	}
	responses := make(chan struct{}, burst)
	acked := func(ack Ack, err error) {
		must(ack, err)
		responses <- struct{}{}
	}
	batch := Records(data, data, data)
	key := []byte("a key of more than thirty-two bytes, which no stack buffer holds")
	for _, tt := range []struct {
		name   string
		budget float64
		f      func()
	}{
		{"Publish", 0, func() { must(c.Publish(ctx, "orders", data)) }},
		{"Publish keyed", 0, func() { must(c.Publish(ctx, "orders", data, Key(key))) }},
		{"PublishBatch", 0, func() { must(c.PublishBatch(ctx, "orders", batch, Key("k1"))) }},
		{"PublishBatch with attributes", 0, func() {
			must(c.PublishBatch(ctx, "orders", []BatchRecord{{Data: data, Key: key}, {IsNull: true}}))
		}},
		{"Publisher.Publish", 0, func() { must(p.Publish(ctx, data, Key("k1"))) }},
		{"PublishAsync", 0, func() {
			p.PublishAsync(ctx, data, acked, Key("k1"))
			<-responses
		}},
		{"PublishBatchAsync", 0, func() {
			p.PublishBatchAsync(ctx, batch, acked)
			<-responses
		}},
		{"PublishAsync unacked", 0, func() {
			p.PublishAsync(ctx, data, acked, NoAck())
			<-responses
		}},
		{"PublishAsync packed", 0, func() {
			packed(burst, func() {
				for range burst {
					p.PublishAsync(ctx, data, acked, Ordered())
				}
			})
			for range burst {
				<-responses
			}
		}},
		{"Publish packed", 0, func() {
			packed(callers, func() {
				for range callers {
					call <- struct{}{}
				}
			})
			for range callers {
				<-done
			}
		}},
	} {
		for range 2000 {
			tt.f() // warm up the buffers
		}
		if n := testing.AllocsPerRun(2000, tt.f); n > tt.budget+0.05 {
			t.Errorf("%s allocates %.2f times, the budget is %v", tt.name, n, tt.budget)
		}
	}
	if io.mu.Lock(); io.frames > int(io.next)/2 {
		t.Errorf("%d records in %d frames: nothing was packed", io.next, io.frames)
	}
	io.mu.Unlock()
}

func must(_ Ack, err error) {
	if err != nil {
		panic(err)
	}
}

// A frameIO is an event stream that repeats the same frames forever.
type frameIO struct {
	b  []byte
	at int
}

func (f *frameIO) Read(b []byte) (int, error) {
	if f.b == nil {
		return 0, io.EOF
	}
	n := copy(b, f.b[f.at:])
	f.at = (f.at + n) % len(f.b)
	return n, nil
}

// offlineSubscription returns a subscription that reads frames of 256-byte records from memory,
// with arbitrary offsets.
func offlineSubscription(c *Client, perFrame int) *Subscription {
	e := wire.Events{Flags: wire.FlagEventBatchShared, Count: uint32(perFrame)}
	for range perFrame {
		e.Records = record.Append(e.Records, make([]byte, 256))
	}
	frame := wire.AppendEvents(nil, &e)
	s := &Subscription{client: c, target: c.getStreamState("default", "orders"), stream: "orders", batches: make(chan *eventBatch, maxBufferedEventBatches), positions: make([]Offset, 1)}
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	x := &shardSubscription{sub: s}
	s.shards = []*shardSubscription{x}
	f := feedFrom(s, &frameIO{b: bytes.Repeat(frame, 1+(64<<10)/len(frame))})
	f.currentShard = x
	s.wg.Go(func() { f.readLoop() })
	return s
}

func TestReceiveAllocations(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector allocates")
	}
	c, _ := offline()
	defer c.Close()
	ctx := within(t)
	s := offlineSubscription(c, 64)
	defer s.Close()
	next := func() {
		if _, err := s.Next(ctx); err != nil {
			panic(err)
		}
	}
	for range 20000 {
		next()
	}
	if n := testing.AllocsPerRun(20000, next); n > 0.05 {
		t.Errorf("Next allocates %.3f times a record", n)
	}
	take := func() {
		b, err := s.NextBatch(ctx)
		if err != nil {
			panic(err)
		}
		b.Release()
	}
	for range 20000 {
		take()
	}
	if n := testing.AllocsPerRun(20000, take); n > 0.05 {
		t.Errorf("NextBatch allocates %.3f times a batch", n)
	}
}
