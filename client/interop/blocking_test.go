package interop

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"felix/client"
)

// Every blocking call must return when its context is canceled, when the client is closed, and when
// the broker is gone. The timeout is generous, because these tests only need to detect a call that
// hangs.

// A blockingCall is a client call that blocks until the broker responds.
type blockingCall struct {
	name string
	call func(ctx context.Context) error
	// retriesForever marks a call that waits for future records. By default it keeps waiting for a
	// broker to come back.
	retriesForever bool
}

// A blockedClient is a client behind a proxy that the test blocks, so its requests get no response.
type blockedClient struct {
	*faultyPath
	client *client.Client
	calls  []*blockingCall
}

func newBlocked(t *testing.T) *blockedClient {
	t.Helper()
	path := newFaultyPath(t)
	path.streams()
	c, err := client.Dial(stepContext(t), path.Addr().String(), client.WithCAFile(path.broker.CAFile()), client.WithTuning(client.Tuning{CloseTimeout: 100 * time.Millisecond, Backoff: 10 * time.Millisecond, RetryTimeout: time.Second, ResumeTimeout: time.Second}))
	check(t, err)
	t.Cleanup(func() { c.Close() }) // Close may report lost publishes.
	b := &blockedClient{faultyPath: path, client: c}

	// Connect, route and authenticate first, so that the calls block only on responses.
	ctx := stepContext(t)
	publisher := func(opts ...client.PublisherOption) *client.Publisher {
		p, err := c.Publisher("memory", opts...)
		check(t, err)
		_, err = p.Publish(ctx, []byte("first"))
		check(t, err)
		return p
	}
	check(t, c.CreateStream(ctx, "quiet", client.StreamOptions{}))
	// Subscribe to a stream that has no publishers.
	subscription := func() *client.Subscription {
		sub, err := c.Subscribe(ctx, "quiet")
		check(t, err)
		return sub
	}
	p, once, flushed, closed := publisher(), publisher(client.AtMostOnce()), publisher(), publisher()
	unacked := publisher(client.NoAck())
	check(t, unacked.Flush(ctx))
	next, batch, all := subscription(), subscription(), subscription()
	_, err = c.Publish(ctx, "durable", []byte("first"))
	check(t, err)
	data := []byte("data")
	b.calls = []*blockingCall{
		{name: "Publish", call: func(ctx context.Context) error { _, err := c.Publish(ctx, "memory", data); return err }},
		{name: "Publish at least once", call: func(ctx context.Context) error {
			_, err := c.Publish(ctx, "memory", data, client.AtLeastOnce())
			return err
		}},
		{name: "PublishBatch", call: func(ctx context.Context) error {
			_, err := c.PublishBatch(ctx, "durable", client.Records(data, data))
			return err
		}},
		{name: "Publish at most once", call: func(ctx context.Context) error { _, err := once.Publish(ctx, data); return err }},
		{name: "Publisher.Publish", call: func(ctx context.Context) error { _, err := p.Publish(ctx, data); return err }},
		{name: "Publisher.Flush", call: func(ctx context.Context) error {
			flushed.PublishAsync(ctx, data, nil)
			return flushed.Flush(ctx)
		}},
		{name: "Publisher.Flush without acks", call: func(ctx context.Context) error {
			unacked.PublishAsync(ctx, data, nil)
			return unacked.Flush(ctx)
		}},
		{name: "Publisher.Close", call: func(ctx context.Context) error {
			closed.PublishAsync(ctx, data, nil)
			return closed.Close(ctx)
		}},
		{name: "Subscribe", call: func(ctx context.Context) error { _, err := c.Subscribe(ctx, "memory"); return err }},
		{name: "Subscribe to a shard", call: func(ctx context.Context) error {
			_, err := c.Subscribe(ctx, "durable", client.Shard(0), client.FromEarliest())
			return err
		}},
		{name: "StreamInfo", call: func(ctx context.Context) error { _, err := c.StreamInfo(ctx, "memory"); return err }},
		{name: "ReadPage", call: func(ctx context.Context) error {
			_, err := c.ReadPage(ctx, "durable", 0, 0, client.ReadOptions{})
			return err
		}},
		{name: "OffsetForTime", call: func(ctx context.Context) error {
			_, _, err := c.OffsetForTime(ctx, "durable", 0, time.Unix(0, 0))
			return err
		}},
		{name: "Subscription.Next", retriesForever: true, call: func(ctx context.Context) error { _, err := next.Next(ctx); return err }},
		{name: "Subscription.NextBatch", retriesForever: true, call: func(ctx context.Context) error { _, err := batch.NextBatch(ctx); return err }},
		{name: "Subscription.All", retriesForever: true, call: func(ctx context.Context) error {
			for _, err := range all.All(ctx) {
				return err
			}
			return nil
		}},
	}
	return b
}

// run starts all calls concurrently, calls end while they are blocked, and returns their errors
// once all have returned.
func (b *blockedClient) run(ctx context.Context, end func()) map[*blockingCall]error {
	b.t.Helper()
	before := b.Stats().Up.Blocked
	var mu sync.Mutex
	errs := make(map[*blockingCall]error)
	var started sync.WaitGroup
	returned := make(chan struct{}, len(b.calls))
	for _, call := range b.calls {
		started.Add(1)
		go func() {
			started.Done()
			err := call.call(ctx)
			mu.Lock()
			errs[call] = err
			mu.Unlock()
			returned <- struct{}{}
		}()
	}
	started.Wait()
	eventually(b.t, "a request to be blocked", func() bool { return b.Stats().Up.Blocked > before })
	select {
	case <-returned:
		b.t.Fatalf("a call returned too early: %v", errs)
	default:
	}
	end()
	late := time.After(time.Minute)
	for range b.calls {
		select {
		case <-returned:
		case <-late:
			mu.Lock()
			defer mu.Unlock()
			for _, call := range b.calls {
				if _, ok := errs[call]; !ok {
					b.t.Errorf("%s has not returned", call.name)
				}
			}
			b.t.FailNow()
		}
	}
	return errs
}

func TestCancelUnblocksCalls(t *testing.T) {
	b := newBlocked(t)
	b.Block()
	ctx, cancel := context.WithCancelCause(t.Context())
	errGaveUp := errors.New("gave up")
	for call, err := range b.run(ctx, func() { cancel(errGaveUp) }) {
		if !errors.Is(err, errGaveUp) {
			t.Errorf("%s: %v", call.name, err)
		}
	}
	// The client must still work after the cancellation.
	b.Unblock()
	_, err := b.client.Publish(stepContext(t), "memory", []byte("after"))
	check(t, err)
}

func TestClientCloseUnblocksCalls(t *testing.T) {
	b := newBlocked(t)
	b.Block()
	closed := make(chan error, 1)
	for call, err := range b.run(t.Context(), func() { go func() { closed <- b.client.Close() }() }) {
		if !errors.Is(err, client.ErrClosed) {
			t.Errorf("%s: %v", call.name, err)
		}
	}
	if err := <-closed; !errors.Is(err, client.ErrOutcomeUnknown) {
		t.Errorf("publishes were not acknowledged, but Close returned %v", err)
	}
}

// All calls fail once the broker is permanently gone, whether or not it notifies the client.
// Subscriptions are configured to retry for only 1 s.
func TestBrokerLossUnblocksCalls(t *testing.T) {
	t.Parallel()
	for _, notifies := range []bool{true, false} {
		t.Run(fmt.Sprintf("notifies=%v", notifies), func(t *testing.T) {
			if !notifies && testing.Short() {
				t.Skip("waits for the idle timeout of 6 s")
			}
			t.Parallel()
			b := newBlocked(t)
			b.Block()
			errs := b.run(t.Context(), func() {
				if notifies {
					b.Unblock()
				}
				if err := b.broker.Close(); err != nil {
					t.Errorf("close the broker: %v", err)
				}
			})
			for call, err := range errs {
				var e *client.Error
				// After the proxy is unblocked, some calls may complete before the broker stops.
				if completed := err == nil && notifies && !call.retriesForever; !completed && !errors.As(err, &e) {
					t.Errorf("%s: %v", call.name, err)
				}
			}
		})
	}
}

// Dial returns when its context is canceled, even if the broker does not respond, and a client can
// be closed while it is reconnecting.
func TestDialCanBeInterrupted(t *testing.T) {
	path := newFaultyPath(t)
	c := path.dial()
	path.Block()
	ctx, cancel := context.WithCancelCause(t.Context())
	errGaveUp := errors.New("gave up")
	done := make(chan error, 1)
	before := path.Stats().Up.Initials
	go func() {
		_, err := client.Dial(ctx, path.Addr().String(), client.WithCAFile(path.broker.CAFile()))
		done <- err
	}()
	eventually(t, "a dial", func() bool { return path.Stats().Up.Initials > before })
	cancel(errGaveUp)
	if err := <-done; !errors.Is(err, errGaveUp) {
		t.Errorf("Dial: %v", err)
	}

	// The broker closes the connection, and the client is closed while it reconnects.
	path.Unblock(Down)
	check(t, path.broker.Close())
	go func() {
		_, err := c.Publish(context.Background(), "memory", nil, client.AtLeastOnce())
		done <- err
	}()
	before = path.Stats().Up.Initials
	eventually(t, "the client dials again", func() bool { return path.Stats().Up.Initials > before })
	check(t, c.Close())
	if err := <-done; !errors.Is(err, client.ErrClosed) {
		t.Errorf("Publish: %v", err)
	}
}
