package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"felix/netio/memnet"
	"felix/netio/wire"
)

// An outcome is the result of a publish.
type outcome struct {
	ack Ack
	err error
}

// start starts an asynchronous publish and returns a channel for its result.
func start(ctx context.Context, p *Publisher, data []byte, opts ...SendOption) <-chan outcome {
	ended := make(chan outcome, 1)
	p.PublishAsync(ctx, data, func(ack Ack, err error) { ended <- outcome{ack, err} }, opts...)
	return ended
}

// newPublisher is Client.Publisher for the stream "orders".
func newPublisher(t testing.TB, c *Client, opts ...PublisherOption) *Publisher {
	t.Helper()
	p, err := c.Publisher("orders", opts...)
	check(t, err)
	return p
}

// Each publish reports its own result exactly once, and Flush waits for the last callback to
// return.
func TestPublishAsync(t *testing.T) { memnet.Test(t, testPublishAsync) }

func testPublishAsync(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 8)
	c := b.dial()
	ctx := within(t)
	p := newPublisher(t, c)
	const n = 10000
	acks := make([]Ack, n)
	var calls [n]atomic.Int32
	data := make([]byte, 0, 16)
	for i := range n {
		done := func(ack Ack, err error) {
			if err != nil {
				t.Errorf("publish %d: %v", i, err)
			}
			acks[i] = ack
			calls[i].Add(1)
		}
		data = fmt.Appendf(data[:0], "%d", i) // the publisher copies
		if key := Key(fmt.Sprint(i % 100)); i%10 == 0 {
			p.PublishBatchAsync(ctx, Records(data), done, key)
		} else {
			p.PublishAsync(ctx, data, done, key)
		}
	}
	check(t, p.Flush(ctx))
	last := make(map[uint32]Offset)
	for i, ack := range acks {
		if got := calls[i].Load(); got != 1 {
			t.Fatalf("publish %d has %d calls", i, got)
		}
		if ack.Offset != last[ack.Shard] {
			t.Fatalf("publish %d: offset %d in shard %d, want %d", i, ack.Offset, ack.Shard, last[ack.Shard])
		}
		last[ack.Shard]++
		if got := b.records("orders", int(ack.Shard))[ack.Offset]; got != fmt.Sprint(i) {
			t.Fatalf("publish %d is said to be where %s is", i, got)
		}
	}

	entered, release := make(chan struct{}), make(chan struct{})
	var returned atomic.Bool
	p.PublishAsync(ctx, data, func(Ack, error) {
		close(entered)
		<-release
		returned.Store(true)
	})
	<-entered
	epoch := p.flushEpoch.Load()
	flushed := make(chan bool)
	go func() {
		check(t, p.Flush(ctx))
		flushed <- returned.Load()
	}()
	eventually(t, "the flush to have begun", func() bool { return p.flushEpoch.Load() != epoch })
	close(release)
	if !<-flushed {
		t.Fatal("Flush has returned before the function")
	}
}

// The callback runs before PublishAsync returns if the publish fails immediately or uses NoAck.
// Without a callback, Flush returns the failure.
func TestPublishAsyncCompletesImmediately(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	b.setPublishHook(func(f *fakePublish) fakeVerdict { return fakeVerdict{code: wire.CodeForbidden, retry: RetryFatal} })
	c := b.dial()
	ctx := within(t)
	p := newPublisher(t, c)
	now := func(ctx context.Context, opts ...SendOption) error {
		select {
		case o := <-start(ctx, p, []byte("x"), opts...):
			return o.err
		default:
			return errors.New("not called")
		}
	}
	check(t, now(ctx, NoAck()))
	ended, cancel := context.WithCancel(ctx)
	cancel()
	if err := now(ended); !errors.Is(err, context.Canceled) {
		t.Errorf("with a context that has ended: %v", err)
	}
	if o := <-start(ctx, p, []byte("x")); !errors.Is(o.err, ErrForbidden) {
		t.Errorf("refused: %v", o.err)
	}
	check(t, p.Flush(ctx))
	p.PublishAsync(ctx, []byte("x"), nil)
	if err := p.Flush(ctx); !errors.Is(err, ErrForbidden) {
		t.Errorf("Flush tells %v", err)
	}
	check(t, p.Close(ctx))
	if err := now(ctx); !errors.Is(err, ErrClosed) {
		t.Errorf("after Close: %v", err)
	}
	if _, err := p.Publish(ctx, nil); !errors.Is(err, ErrClosed) {
		t.Errorf("after Close: %v", err)
	}
}

// After a canceled Flush, the next Flush waits for the same publishes, but not for publishes that
// start later.
func TestFlushAfterFlush(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	release := make(chan struct{})
	b.setPublishHook(func(p *fakePublish) fakeVerdict { return fakeVerdict{wait: release} })
	c := b.dial()
	ctx := within(t)
	p := newPublisher(t, c)
	p.PublishAsync(ctx, []byte("0"), nil, NoAck())
	first := start(ctx, p, []byte("1"))
	gaveUp, cancel := context.WithCancel(ctx)
	cancel()
	for range 10 { // select picks among ready cases at random
		if err := p.Flush(gaveUp); !errors.Is(err, context.Canceled) || !errors.Is(err, ErrOutcomeUnknown) {
			t.Fatalf("%v", err)
		}
	}
	second := start(ctx, p, []byte("2"))
	flushed := make(chan error, 1)
	go func() { flushed <- p.Flush(ctx) }()
	close(release)
	check(t, <-flushed)
	for i, ended := range []<-chan outcome{first, second} {
		select {
		case o := <-ended:
			check(t, o.err)
		default:
			t.Errorf("publish %d has not ended after Flush", i)
		}
	}
}

// When the stream's buffer is full, publishes block until their context ends.
func TestPublishBlocksOnFullBuffer(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	release := make(chan struct{})
	b.setPublishHook(func(*fakePublish) fakeVerdict { return fakeVerdict{wait: release} })
	c := b.dial()
	c.config.maxBufferedBytes = 64 << 10
	ctx := within(t)
	p := newPublisher(t, c)
	data := make([]byte, 10<<10)
	var under []<-chan outcome
	for range 6 {
		under = append(under, start(ctx, p, data))
	}
	short, cancel := context.WithCancel(ctx)
	waiting := make(chan outcome, 1)
	go func() { waiting <- <-start(short, p, data) }()
	waits := func(n int) func() bool {
		return func() bool {
			return p.target.bufferBudget.WaiterCount() == n
		}
	}
	eventually(t, "a publish waits", waits(1))
	cancel()
	if o := <-waiting; !errors.Is(o.err, context.Canceled) || errors.Is(o.err, ErrOutcomeUnknown) {
		t.Fatalf("%v", o.err)
	}
	const more = 20
	results := make(chan error, more)
	for range more {
		go func() {
			_, err := p.Publish(ctx, data)
			results <- err
		}()
	}
	eventually(t, "all wait", waits(more))
	close(release)
	for range more {
		check(t, <-results)
	}
	for _, ended := range under {
		check(t, (<-ended).err)
	}
	if got := b.published.Load(); got != 6+more {
		t.Errorf("%d records stored", got)
	}
	eventually(t, "nothing is held", func() bool { return p.target.bufferBudget.Held() == 0 })
}

// A NoAck publish returns without waiting for the broker.
func TestNoAck(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 4)
	c := b.dial()
	ctx := within(t)
	p := newPublisher(t, c, NoAck())
	const n = 5000
	for i := range n {
		if ack, err := p.Publish(ctx, make([]byte, 100), Key(fmt.Sprint(i%20))); err != nil || ack.HasOffset {
			t.Fatalf("%+v, %v", ack, err)
		}
	}
	check(t, p.Flush(ctx))
	if got := b.published.Load(); got != n {
		t.Fatalf("%d of %d records stored after Flush", got, n)
	}
	// Records that the broker had not read when the connection failed may be lost, and Flush
	// reports that once.
	b.setPublishHook(func(*fakePublish) fakeVerdict { return fakeVerdict{dropConn: true} })
	_, err := p.Publish(ctx, []byte("last words"))
	check(t, err)
	if err := p.Flush(ctx); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("Flush after a lost connection: %v", err)
	}
	b.setPublishHook(nil)
	check(t, p.Flush(ctx))
	_, err = c.Publish(ctx, "orders", []byte("more"), NoAck())
	check(t, err)
	check(t, c.Close())
	if got := b.published.Load(); got != n+2 {
		t.Fatalf("%d of %d records stored after Close", got, n+2)
	}
}

// Flush reports lost NoAck publishes even if later publishes were acknowledged.
func TestFlushReportsNoAckLossBeforeLaterAck(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	b.setPublishHook(func(p *fakePublish) fakeVerdict { return fakeVerdict{dropConn: !p.Acked()} })
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	p := newPublisher(t, c)
	_, err := p.Publish(ctx, []byte("lost"), NoAck())
	check(t, err)
	_, err = p.Publish(ctx, []byte("acked"))
	check(t, err)
	if err := p.Flush(ctx); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("Flush after a lost connection: %v", err)
	}
	check(t, p.Flush(ctx))
}

// checkOrder checks that 0..n-1 are stored once, in order in every shard.
func checkOrder(t *testing.T, b *fakeBroker, shards, n int) {
	t.Helper()
	var all []int
	for shard := range shards {
		var numbers []int
		for _, r := range b.records("orders", shard) {
			var i int
			fmt.Sscan(r, &i)
			numbers = append(numbers, i)
		}
		if !slices.IsSorted(numbers) {
			t.Fatalf("shard %d has %v", shard, numbers)
		}
		all = append(all, numbers...)
	}
	slices.Sort(all)
	for i, got := range all {
		if got != i {
			t.Fatalf("record %d is stored where %d is due: lost or stored twice", got, i)
		}
	}
	if len(all) != n {
		t.Fatalf("%d of %d records stored", len(all), n)
	}
}
