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

// Every call that blocks ends when its context ends, when the client is closed, and when the broker is gone. The bound on waiting is
// generous: it tells an end from none.

// blockingCall is one blocking call of a client.
type blockingCall struct {
	name string
	call func(ctx context.Context) error
	// retriesForever is a call that waits for what the broker may send one day: it goes on waiting for another broker unless it is told not to.
	retriesForever bool
}

// A blockedClient client has a silent path to its broker: what is asked has no answer.
type blockedClient struct {
	*faultyPath
	client *client.Client
	calls  []*blockingCall
}

func newBlocked(t *testing.T) *blockedClient {
	t.Helper()
	path := newFaultyPath(t)
	path.streams()
	c, err := client.Dial(stepContext(t), path.Addr().String(), client.WithCAFile(path.broker.CAFile()), client.WithTuning(client.Tuning{CloseTimeout: 100 * time.Millisecond, Backoff: 10 * time.Millisecond, Deadline: time.Second, SubscriptionDeadline: time.Second}))
	check(t, err)
	t.Cleanup(func() { c.Close() }) // it may say that publishes were lost
	b := &blockedClient{faultyPath: path, client: c}

	// Everything is connected, routed and authenticated, so that the calls wait for answers.
	ctx := stepContext(t)
	publisher := func(opts ...client.PublishOption) *client.Publisher {
		p, err := c.Publisher("memory", opts...)
		check(t, err)
		_, err = p.Publish(ctx, []byte("first"))
		check(t, err)
		return p
	}
	// Subscriptions of a stream that nobody publishes to.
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
			_, err := c.PublishBatch(ctx, "durable", [][]byte{data, data})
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

// run starts every call at once, lets end end them while they wait, and returns their errors once all have returned.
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
	eventually(b.t, "something is asked", func() bool { return b.Stats().Up.Blocked > before })
	select {
	case <-returned:
		b.t.Fatalf("a call ended by itself: %v", errs)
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
	// Nothing was broken by it.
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
		t.Errorf("publishes were not answered, but Close says %v", err)
	}
}

// A broker that is gone for good ends everything, whether it says so or not. Subscriptions are told to wait for 1 s only.
func TestBrokerLossUnblocksCalls(t *testing.T) {
	for _, notifies := range []bool{true, false} {
		t.Run(fmt.Sprintf("says so=%v", notifies), func(t *testing.T) {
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
				// With the path open again some answers may have come before the end.
				if completed := err == nil && notifies && !call.retriesForever; !completed && !errors.As(err, &e) {
					t.Errorf("%s: %v", call.name, err)
				}
			}
		})
	}
}

// Dial ends with its context, while nobody answers, and a client whose broker is gone can be closed while it dials.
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

	// The broker ends the connection, the client dials again and is closed meanwhile.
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
