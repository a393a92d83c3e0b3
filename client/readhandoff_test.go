package client

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"felix/netio/wire"
)

// untilParked calls do sequentially until the stream's reader has parked.
func untilParked(t *testing.T, b *readHandoff, do func()) {
	t.Helper()
	rests := func() bool {
		b.streamMu.Lock()
		defer b.streamMu.Unlock()
		return b.readerParked
	}
	for i := 0; !rests(); i++ {
		if i > 10_000 {
			t.Fatal("the reader does not rest")
		}
		do()
	}
}

// Sequential publishes soon write and read on the caller's goroutine.
func TestSequentialPublishReadsInline(t *testing.T) {
	c, ios := offline()
	defer c.Close()
	s := c.entryBroker.publishHolders[0].stream.Load()
	ctx, data := within(t), make([]byte, 100)
	publish := func(n int) {
		t.Helper()
		for range n {
			if _, err := c.Publish(ctx, "orders", data, Ordered()); err != nil {
				t.Fatal(err)
			}
		}
	}
	waitUntilParked := func() { t.Helper(); untilParked(t, &s.readHandoff, func() { publish(1) }) }
	waitUntilParked()
	publish(100)

	// The reader goroutine resumes as soon as other publishes arrive.
	p, err := c.Publisher("orders", Ordered())
	check(t, err)
	for range 100 {
		waitUntilParked()
		p.PublishAsync(ctx, data, nil)
		check(t, p.Flush(ctx))
	}

	// An inline read ends with its context, and later publishes still receive their acks.
	waitUntilParked()
	ios[0].mute(true)
	short := contextUntilSent(t, &s.mu, func() bool { return s.oldestUnackedRequestID < s.nextRequestID })
	start := time.Now()
	if _, err := c.Publish(short, "orders", data, Ordered()); !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("without a response: %v", err)
	}
	if took := time.Since(start); took > 10*time.Second {
		t.Errorf("it took %v", took)
	}
	ios[0].mute(false)
	publish(100)
	waitUntilParked()
}

// Sequential requests soon write and read on the caller's goroutine.
func TestSequentialRequestReadsInline(t *testing.T) {
	forEachTransport(t, testSequentialRequestReadsInline)
}

func testSequentialRequestReadsInline(t *testing.T, b *fakeBroker) {
	serveRequests(b)
	held := make(chan struct{})
	defer close(held)
	b.set(func() {
		response := b.onRequest
		b.onRequest = func(m wire.Message) wire.Message {
			if m, ok := m.(*wire.CacheGet); ok && m.Key == "held" {
				<-held
			}
			return response(m)
		}
	})
	c, ctx := b.dial(), within(t)
	s, err := c.entryBroker.getRequestStream(ctx)
	check(t, err)
	get := func(ctx context.Context, key string) error {
		value, _, err := c.Cache("values").Get(ctx, key)
		if err == nil && string(value) != key {
			t.Errorf("%q under %q", value, key)
		}
		return err
	}
	alone := func() { t.Helper(); check(t, get(ctx, "k")) }
	untilParked(t, &s.readHandoff, alone)
	for range 100 {
		alone()
	}

	// At most one of several concurrent callers reads.
	for range 100 {
		untilParked(t, &s.readHandoff, alone)
		var wg sync.WaitGroup
		for _, key := range []string{"a", "b", "c"} {
			wg.Go(func() {
				if err := get(ctx, key); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
	}

	// An inline read ends with its context, and when the client is closed.
	untilParked(t, &s.readHandoff, alone)
	short := contextUntilSent(t, &s.mu, func() bool { return len(s.pendingReplies) > 0 })
	if err := get(short, "held"); !errors.Is(err, context.Canceled) || ctx.Err() != nil {
		t.Errorf("without a response: %v", err)
	}
	held <- struct{}{}
	untilParked(t, &s.readHandoff, alone)
	ended := make(chan error, 1)
	go func() { ended <- get(ctx, "held") }()
	eventually(t, "it is out", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.pendingReplies) > 0
	})
	check(t, c.Close())
	if err := <-ended; !errors.Is(err, ErrClosed) {
		t.Errorf("after the end of the client: %v", err)
	}
}

// contextUntilSent returns a context that ends once a request has been sent.
func contextUntilSent(t *testing.T, mu *sync.Mutex, isOut func() bool) context.Context {
	ctx, cancel := context.WithCancel(within(t))
	go func() {
		defer cancel()
		for out, tick := false, time.Tick(time.Millisecond); !out && ctx.Err() == nil; <-tick {
			mu.Lock()
			out = isOut()
			mu.Unlock()
		}
	}()
	return ctx
}
