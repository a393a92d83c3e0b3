package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// serve runs Serve until the test ends or stop is called, and returns after the first reply. Serve
// must return nil.
func serve(
	t testing.TB, c *client.Client, handler func(context.Context, client.Envelope) (client.Envelope, error),
	options ...client.ServeOption,
) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- c.Serve(ctx, "prices", handler, options...) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("Serve: %v", err)
		}
	})
	t.Cleanup(stop)
	return stop
}

// awaitServers returns once the given number of different servers have replied.
func awaitServers(t testing.TB, c *client.Client, names int) {
	t.Helper()
	seen := make(map[string]bool)
	for deadline := time.Now().Add(30 * time.Second); len(seen) < names; {
		reply, err := c.Request(within(t), "prices", client.Envelope{Data: []byte("who")})
		switch {
		case err == nil:
			seen[string(reply.Data)] = true
		case errors.Is(err, client.ErrNotFound) && time.Now().Before(deadline):
			// The first server has not created the stream yet.
		case !errors.Is(err, client.ErrNoServer) || time.Now().After(deadline):
			t.Fatal(err)
		}
	}
}

func named(name string) func(context.Context, client.Envelope) (client.Envelope, error) {
	return func(_ context.Context, request client.Envelope) (client.Envelope, error) {
		return client.Envelope{Data: []byte(name)}, nil
	}
}

// forEachTransport runs a test over TCP and over QUIC.
func forEachTransport(t *testing.T, test func(t *testing.T, transport client.Option)) {
	for name, transport := range map[string]client.Transport{"tcp": client.TCP, "quic": client.QUIC} {
		t.Run(name, func(t *testing.T) { test(t, client.WithTransport(transport)) })
	}
}

// forEachTransportInBubble is like forEachTransport, but runs each subtest with memnet.Test.
func forEachTransportInBubble(t *testing.T, test func(t *testing.T, transport client.Option)) {
	forEachTransport(t, func(t *testing.T, transport client.Option) {
		memnet.Test(t, func(t *testing.T) { test(t, transport) })
	})
}

func TestRequest(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testRequest)
}

func testRequest(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	b.Stream("prices", 3)
	c, ctx := b.Client(transport), within(t)
	if _, err := c.Request(ctx, "prices", client.Envelope{}); !errors.Is(err, client.ErrNoServer) ||
		!errors.Is(err, client.ErrUnavailable) {
		t.Errorf("without a server: %v", err)
	}
	_, err := c.Request(ctx, "prices", client.Envelope{Data: make([]byte, wire.MaxCallBytes+1)})
	if !errors.Is(err, client.ErrInvalid) {
		t.Errorf("too large: %v", err)
	}
	given := make(chan struct{}) // signals that the handler's context has ended
	stop := serve(t, b.Client(transport), func(ctx context.Context, request client.Envelope) (client.Envelope, error) {
		switch string(request.Data) {
		case "fail":
			return client.Envelope{}, errors.New("no such thing")
		case "wait":
			<-ctx.Done()
			<-given
			return client.Envelope{}, ctx.Err()
		case "large":
			return client.Envelope{Data: make([]byte, wire.MaxCallBytes)}, nil
		case "larger":
			return client.Envelope{Data: make([]byte, wire.MaxCallBytes+1)}, nil
		}
		return client.Envelope{Data: append([]byte("reply to "), request.Data...)}, nil
	})
	awaitServers(t, c, 1)
	if reply, err := c.Request(ctx, "prices", client.Envelope{Data: []byte("hello")}); err != nil ||
		string(reply.Data) != "reply to hello" {
		t.Errorf("%s, %v", reply.Data, err)
	}
	if reply, err := c.Request(ctx, "prices", client.Envelope{Data: []byte("large")}); err != nil ||
		len(reply.Data) != wire.MaxCallBytes {
		t.Errorf("%d bytes, %v", len(reply.Data), err)
	}
	if _, err := c.Request(ctx, "prices", client.Envelope{Data: []byte("larger")}); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a reply that is too large: %v", err)
	}
	var failed *client.HandlerError
	if _, err := c.Request(ctx, "prices", client.Envelope{Data: []byte("fail")}); !errors.As(err, &failed) ||
		failed.Message != "no such thing" {
		t.Errorf("a handler that fails: %v", err)
	} else if want := `client: request "prices": handler failed: no such thing`; err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
	start := time.Now()
	short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	_, err = c.Request(short, "prices", client.Envelope{Data: []byte("wait")})
	if !errors.Is(err, client.ErrOutcomeUnknown) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a caller that gives up: %v", err)
	}
	// A caller that reads its own response checks its context every 20 ms.
	if took := memnet.Since(start); took > 70*time.Millisecond {
		t.Errorf("the caller gave up after %v", took)
	}
	close(given)
	stop()
	if _, err := c.Request(ctx, "prices", client.Envelope{}); !errors.Is(err, client.ErrNoServer) {
		t.Errorf("after the server has left: %v", err)
	}
	ended, last := make(chan error), b.Client(transport)
	go func() { ended <- last.Serve(ctx, "prices", named("last")) }()
	awaitServers(t, c, 1)
	check(t, last.Close())
	if err := <-ended; !errors.Is(err, client.ErrClosed) {
		t.Errorf("Serve of a client that closes: %v", err)
	}
}

// With 64 callers and 4 servers, each request is handled exactly once, and the load is spread over
// the servers.
func TestRequestsAreSpread(t *testing.T) { forEachTransport(t, testRequestsAreSpread) }

func testRequestsAreSpread(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	b.Stream("prices", 1)
	const servers, callers, each = 4, 64, 50
	var handled [servers]atomic.Int64
	for i := range servers {
		serve(t, b.Client(transport), func(_ context.Context, request client.Envelope) (client.Envelope, error) {
			if string(request.Data) != "who" {
				handled[i].Add(1)
			}
			return client.Envelope{Data: fmt.Append(nil, i, string(request.Data))}, nil
		}, client.Concurrency(1+63*(i%2)))
	}
	c := b.Client(transport)
	awaitServers(t, c, servers)
	var acked [servers]atomic.Int64
	var wg sync.WaitGroup
	for caller := range callers {
		wg.Go(func() {
			for n := range each {
				data := fmt.Sprintf("/%d/%d", caller, n)
				reply, err := c.Request(within(t), "prices", client.Envelope{Data: []byte(data)})
				if err != nil || string(reply.Data[1:]) != data {
					t.Errorf("%s: %s, %v", data, reply.Data, err)
					return
				}
				acked[reply.Data[0]-'0'].Add(1)
			}
		})
	}
	wg.Wait()
	for i := range servers {
		n := acked[i].Load()
		if n != handled[i].Load() || n < callers*each/servers/2 {
			t.Errorf("server %d has handled %d of %d requests, and callers have %d replies", i, handled[i].Load(), callers*each, n)
		}
	}
}

// BenchmarkRequest measures the round trip of sequential 256-byte requests through the broker, and
// compares it to a sequential publish.
func BenchmarkRequest(b *testing.B) {
	for name, transport := range map[string]client.Transport{"tcp": client.TCP, "quic": client.QUIC} {
		broker := clienttest.Run(b)
		broker.Stream("prices", 1)
		connect := func() *client.Client { return broker.Client(client.WithTransport(transport)) }
		c, ctx, data := connect(), context.Background(), make([]byte, 256)
		serve(b, connect(), func(_ context.Context, request client.Envelope) (client.Envelope, error) {
			return request, nil
		}, client.Concurrency(1))
		awaitServers(b, c, 1)
		b.Run(name+"/reply", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				_, err := c.Request(ctx, "prices", client.Envelope{Data: data})
				check(b, err)
			}
		})
		b.Run(name+"/ack", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				_, err := c.Publish(ctx, "prices", data)
				check(b, err)
			}
		})
	}
}

// Serve creates its stream even if it shares a route lookup with a Request, which must not create it.
func TestServeCreatesItsStreamDespiteConcurrentRequests(t *testing.T) {
	t.Parallel()
	c := clienttest.Run(t).Client()
	serve(t, c, named("only"))
	awaitServers(t, c, 1)
}

// Across repeated broker restarts, every request gets a reply and none is handled twice.
func TestRequestsSurviveRestarts(t *testing.T) {
	forEachTransportInBubble(t, testRequestsSurviveRestarts)
}

func testRequestsSurviveRestarts(t *testing.T, transport client.Option) {
	config := broker.Config{DataDir: t.TempDir(), Listen: "127.0.0.1:0", Listeners: 1}
	start := func() *broker.Broker {
		b, err := brokertest.Start(within(t), config)
		check(t, err)
		return b
	}
	b := start()
	config.Listen = b.Addr().String()
	dial := func() *client.Client {
		c, err := client.Dial(within(t), config.Listen, client.WithCAFile(b.CAFile()), transport)
		check(t, err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	var handled, acked atomic.Int64
	for range 2 {
		serve(t, dial(), func(_ context.Context, request client.Envelope) (client.Envelope, error) {
			handled.Add(1)
			// Delay, so that each restart overlaps with running handlers.
			<-time.After(time.Millisecond)
			return request, nil
		})
	}
	c := dial()
	awaitServers(t, c, 1)
	handled.Store(0)
	ctx, stop := context.WithCancel(within(t))
	const step = 50
	steps := make(chan struct{})
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for ctx.Err() == nil {
				if _, err := c.Request(within(t), "prices", client.Envelope{Data: []byte("x")}); err != nil {
					t.Error(err)
					return
				}
				if acked.Add(1)%step == 0 {
					select {
					case steps <- struct{}{}:
					case <-ctx.Done():
					}
				}
			}
		})
	}
	for range 3 {
		<-steps
		check(t, b.Drain(within(t)))
		check(t, b.Close())
		b = start()
	}
	stop()
	wg.Wait()
	if handled.Load() != acked.Load() {
		t.Errorf("%d requests were handled, %d replies received", handled.Load(), acked.Load())
	}
	check(t, b.Close())
}

// The broker closes a stream after a frame above its limit. Requests share a stream, and so do the replies of a server.
func TestOversizedFrameFailsNoOtherRequest(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testOversizedFrameFailsNoOtherRequest)
}

func testOversizedFrameFailsNoOtherRequest(t *testing.T, transport client.Option) {
	const frameBytes = 128 << 10
	b := clienttest.Run(t, cores(1), func(c *broker.Config) { c.Limits.FrameBytes = frameBytes })
	b.Stream("prices", 1)
	c, ctx := b.Client(transport), within(t)
	large := make([]byte, frameBytes)
	started, finish := make(chan struct{}), make(chan struct{})
	serve(t, b.Client(transport), func(_ context.Context, request client.Envelope) (client.Envelope, error) {
		switch string(request.Data) {
		case "wait":
			close(started)
			<-finish
		case "large reply":
			return client.Envelope{Data: large}, nil
		case "large error":
			return client.Envelope{}, errors.New(string(large))
		}
		return client.Envelope{}, nil
	}, client.Concurrency(2))
	awaitServers(t, c, 1)
	pending := make(chan error)
	go func() {
		_, err := c.Request(ctx, "prices", client.Envelope{Data: []byte("wait")})
		pending <- err
	}()
	<-started

	_, requestErr := c.Request(ctx, "prices", client.Envelope{Data: large})
	_, _, publishErr := c.PublishIf(ctx, "prices", 0, client.Records(large))
	_, commitErr := c.PublishEvent(ctx, "prices", client.Event{Entity: "entity", Data: large})
	for _, err := range []error{requestErr, publishErr, commitErr} {
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "max_frame_bytes") {
			t.Errorf("an oversized request: %v", err)
		}
	}
	for _, request := range []string{"large reply", "large error"} {
		_, err := c.Request(ctx, "prices", client.Envelope{Data: []byte(request)})
		if !errors.As(err, new(*client.HandlerError)) || !strings.Contains(err.Error(), "max_frame_bytes") {
			t.Errorf("%s: %v", request, err)
		}
	}
	close(finish)
	if err := <-pending; err != nil {
		t.Errorf("the other request: %v", err)
	}
}
