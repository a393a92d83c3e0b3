package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/wire"
)

// After a lost connection, an AtMostOnce publish fails with an unknown outcome, and an AtLeastOnce
// publish is resent and may be stored twice.
func TestLostConnection(t *testing.T) { forEachTransport(t, testLostConnection) }

func testLostConnection(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	var drop atomic.Bool
	b.setPublishHook(func(*fakePublish) fakeVerdict { return fakeVerdict{dropConn: drop.Swap(false)} })
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	_, err := c.Publish(ctx, "orders", []byte("a"))
	check(t, err)
	drop.Store(true)
	if _, err := c.Publish(ctx, "orders", []byte("b"), AtMostOnce()); !errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrUnavailable) {
		t.Fatalf("%v", err)
	}
	_, err = c.Publish(ctx, "orders", []byte("c")) // on a new connection
	check(t, err)
	drop.Store(true)
	_, err = c.Publish(ctx, "orders", []byte("d"), AtLeastOnce())
	check(t, err)
	if got := fmt.Sprint(b.records("orders", 0)); got != "[a b c d d]" {
		t.Fatalf("%s", got)
	}
}

// The rejection of a resent publish says nothing about the first attempt, which the broker has stored here.
func TestRejectedResendHasOnlyAnUnknownOutcome(t *testing.T) {
	for code, sentinel := range map[Code]error{
		wire.CodeInvalidRequest: ErrInvalid, wire.CodeNotFound: ErrNotFound, wire.CodeOverloaded: ErrOverloaded,
	} {
		b := newFakeBroker(t)
		b.stream("orders", 1)
		var isResent atomic.Bool
		b.setPublishHook(func(*fakePublish) fakeVerdict {
			if isResent.Swap(true) {
				return fakeVerdict{code: code, retry: wire.RetryFatal}
			}
			return fakeVerdict{dropConn: true}
		})
		_, err := b.dial().Publish(within(t), "orders", []byte("a"))
		if e, ok := errors.AsType[*Error](err); !ok || e.Code != code {
			t.Errorf("got %v, want the code %v", err, code)
		}
		if !errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, sentinel) {
			t.Errorf("%q must match ErrOutcomeUnknown, but not %q", err, sentinel)
		}
	}
}

// Cache writes and conditional publishes wrap the error of their last attempt.
func TestCauseOfAnUnknownOutcomeDoesNotDenyTheWrite(t *testing.T) {
	for sentinel, cause := range map[error]*Error{
		ErrInvalid:            invalidf("put", "prices", "too large"),
		ErrUnavailable:        unavailableError("put", "prices", unavailableError("connect", "", net.ErrClosed)),
		ErrUnsupported:        unsupportedError("put", "prices", "caches"),
		ErrIncarnationChanged: recreatedError("put", "prices", "recreated"),
	} {
		if errors.Is(outcomeUnknownError("put", "prices", cause), sentinel) || !errors.Is(cause, sentinel) {
			t.Errorf("%q must match %q, unless it is the cause of an unknown outcome", cause, sentinel)
		}
	}
	if err := outcomeUnknownError("put", "prices", closedError("put", "prices")); !errors.Is(err, ErrClosed) {
		t.Errorf("%q does not match ErrClosed", err)
	}
}

// A query opens a new control stream if the idle stream has ended.
func TestQueryReplacesEndedIdleStream(t *testing.T) {
	forEachTransportInBubble(t, testQueryReplacesEndedIdleStream)
}

func testQueryReplacesEndedIdleStream(t *testing.T, b *fakeBroker) {
	b.stream("orders", 3)
	c := b.dial()
	conn := c.entryBroker.liveConn()
	conn.mu.Lock()
	kept := conn.idleControlStreams[0]
	conn.mu.Unlock()
	kept.abort()
	info, err := c.StreamInfo(within(t), "orders")
	if err != nil || info.Shards != 3 {
		t.Fatalf("%+v, %v", info, err)
	}
	if len(conn.idleControlStreams) != 1 || conn.idleControlStreams[0] == kept || c.entryBroker.liveConn() != conn {
		t.Errorf("%d streams are kept", len(conn.idleControlStreams))
	}
}

// When the broker ends a publish stream, only the publishes in flight on that stream are affected.
func TestLostStream(t *testing.T) {
	b := newFakeBroker(t)
	b.transport = QUIC // over TCP a stream is a connection
	b.stream("orders", 1)
	var reset atomic.Bool
	b.setPublishHook(func(*fakePublish) fakeVerdict { return fakeVerdict{reset: reset.Swap(false)} })
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	reset.Store(true)
	if _, err := c.Publish(ctx, "orders", []byte("a"), AtMostOnce()); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("%v", err)
	}
	_, err := c.Publish(ctx, "orders", []byte("b"))
	check(t, err)
	if n := b.connections.Load(); n != 1 {
		t.Fatalf("%d connections", n)
	}
}

func TestClientConnectsToShardOwners(t *testing.T) {
	forEachTransport(t, testClientConnectsToShardOwners)
}

func testClientConnectsToShardOwners(t *testing.T, b *fakeBroker) {
	b.stream("orders", 8)
	b.listen()
	b.listen()
	b.set(func() { b.owners = true })
	var wrong atomic.Int64
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		if p.listener != 1+int(p.shard)%2 {
			wrong.Add(1)
		}
		return fakeVerdict{}
	})
	c := b.dial()
	ctx := within(t)
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	// An owner that does not connect within shardOwnerDialWait is bypassed until it has connected.
	eventually(t, "the owners are connected", func() bool {
		brokers := c.brokers()
		for _, b := range brokers {
			if b.liveConn() == nil || b.unreachable.Load() {
				return false
			}
		}
		return len(brokers) == 3
	})
	for i := range 100 {
		_, err := c.Publish(ctx, "orders", fmt.Append(nil, i), Key(fmt.Sprint(i)))
		check(t, err)
	}
	for range 100 {
		_, err := sub.Next(ctx)
		check(t, err)
	}
	// Over TCP, each broker has a control stream, and each owner also has four publish streams and
	// a feed.
	want := map[Transport]int64{QUIC: 3, TCP: 3 + 2*5}[b.transport]
	if n := b.connections.Load(); wrong.Load() != 0 || n != want {
		t.Fatalf("%d publishes went to another core, %d connections, want %d", wrong.Load(), n, want)
	}
	if n := b.publishOpens.Load(); n != 8 {
		t.Fatalf("8 shards of two owners use %d streams, want 8", n)
	}
	// When the owners stop, the client tries them and then falls back to the entry broker.
	b.listeners[1].close()
	b.listeners[2].close()
	b.set(func() { b.owners = false })
	for i := range 20 {
		_, err := c.Publish(ctx, "orders", fmt.Append(nil, i), Key(fmt.Sprint(i)), AtLeastOnce())
		check(t, err)
	}
}

type writerFunc func([]byte)

func (f writerFunc) Write(b []byte) (int, error) { f(b); return len(b), nil }

// An unreachable owner costs one connection attempt in total, not one per call.
func TestOwnerUnreachable(t *testing.T) { memnet.Test(t, testOwnerUnreachable) }

func testOwnerUnreachable(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 4)
	b.listen()
	b.set(func() { b.owners = true })
	b.listeners[1].close()
	var retries atomic.Int64
	c := b.dial(WithLogger(slog.New(slog.NewTextHandler(writerFunc(func(line []byte) {
		if bytes.Contains(line, []byte("shard owner is unreachable")) {
			retries.Add(1)
		}
	}), nil))))
	ctx := within(t)
	for i := range 10 {
		_, err := c.Publish(ctx, "orders", fmt.Append(nil, i), Key(fmt.Sprint(i)))
		check(t, err)
	}
	if b := c.brokers()[1]; !b.unreachable.Load() || retries.Load() != 1 {
		t.Fatalf("the owner was tried %d times for ten publishes", retries.Load())
	}
}

// A rejected token is reported as ErrUnauthenticated.
func TestTokenRejected(t *testing.T) { forEachTransportInBubble(t, testTokenRejected) }

func testTokenRejected(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	b.authenticate(func(token string) *wire.Error {
		if token == "good" || token == "better" {
			return nil
		}
		return newErrorResponse(wire.CodeUnauthenticated, "no")
	})
	_, err := Dial(within(t), b.addr(), WithRootCAs(b.pool), WithToken("bad"))
	if !errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrUnavailable) {
		t.Fatalf("%v", err)
	}
	// The token function is called again after its token was rejected.
	var asked atomic.Int64
	c := b.dial(WithTokenFunc(func(context.Context) (string, error) {
		if asked.Add(1) == 1 {
			return "expired", nil
		}
		return "good", nil
	}))
	_, err = c.Publish(within(t), "orders", nil)
	check(t, err)
	asked.Store(0) // the same applies to the request stream
	_, err = c.entryBroker.openRequestStream(within(t), nil)
	check(t, err)
	// If the token of a publish stream is rejected, its publishes fail.
	var token atomic.Value
	token.Store("good")
	c = b.dial(WithTokenFunc(func(context.Context) (string, error) { return token.Load().(string), nil }))
	token.Store("bad")
	if _, err = c.Publish(within(t), "orders", nil); !errors.Is(err, ErrUnauthenticated) {
		t.Fatalf("%v", err)
	}
	token.Store("better")
	_, err = c.Publish(within(t), "orders", nil)
	check(t, err)
}

func TestDialErrors(t *testing.T) {
	b := newFakeBroker(t)
	ctx := within(t)
	_, err := Dial(ctx, b.addr())
	var e *Error
	if !errors.As(err, &e) || e.Retry != RetryFatal {
		t.Errorf("unknown certificate: %v", err)
	}
	if _, err := Dial(ctx, b.addr(), WithRootCAs(b.pool), WithServerName("example.com")); !errors.As(err, &e) || e.Retry != RetryFatal {
		t.Errorf("wrong name: %v", err)
	}
	for _, opts := range [][]Option{
		{WithTenant("")}, {WithNamespace("")}, {WithTokenFunc(nil)}, {WithCAFile("/nonexistent")}, {WithRootCAs(nil)}, {WithServerName("")},
		{WithLogger(nil)}, {WithTuning(Tuning{PublishStreams: 65})}, {WithTuning(Tuning{Attempts: -1})},
		{WithTuning(Tuning{NotFoundRetryTimeout: time.Minute})}, {WithTuning(Tuning{CloseTimeout: -1})}, {WithTuning(Tuning{MaxPacketBytes: 1199})}, {WithTuning(Tuning{MaxPacketBytes: 1453})},
	} {
		if c, err := Dial(ctx, b.addr(), opts...); err == nil {
			c.Close()
			t.Errorf("a bad option was taken")
		}
	}
	for _, addr := range []string{"", "localhost", "localhost:x", ":5000"} {
		if c, err := Dial(ctx, addr, WithRootCAs(b.pool)); err == nil {
			c.Close()
			t.Errorf("address %q was taken", addr)
		}
	}
	web, err := net.Listen("tcp4", "127.0.0.1:0")
	check(t, err)
	defer web.Close()
	go func() {
		if c, err := web.Accept(); err == nil {
			c.Write([]byte("HTTP/1.1 400 Bad Request\r\n\r\n"))
			c.Close()
		}
	}()
	if _, err := Dial(ctx, web.Addr().String()); !errors.As(err, &e) || e.Retry != RetryFatal {
		t.Errorf("a web server: %v", err)
	}
	silent, err := net.ListenPacket("udp4", "127.0.0.1:0")
	check(t, err)
	defer silent.Close()
	short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	if _, err := Dial(short, silent.LocalAddr().String(), WithRootCAs(b.pool)); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("unresponsive address: %v", err)
	}
}

// Dial fails immediately if the port is closed.
func TestDialClosedPort(t *testing.T) {
	// A connected UDP socket reserves the port, while it appears closed to all other peers.
	taken, err := net.DialUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}, &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 9})
	check(t, err)
	defer taken.Close()
	addr := taken.LocalAddr().String()
	took := make([]time.Duration, 200)
	for i := range took {
		start := time.Now()
		_, err := Dial(t.Context(), addr)
		took[i] = time.Since(start)
		want := "client: dial: " + addr + ": connection refused; start the broker or check the address"
		if !errors.Is(err, ErrUnavailable) || err.Error() != want {
			t.Fatalf("%v\nwant %s", err, want)
		}
	}
	slices.Sort(took)
	p50, p99 := took[len(took)/2], took[len(took)*99/100]
	t.Logf("p50 %v, p99 %v", p50, p99)
	if p50 > 200*time.Millisecond {
		t.Errorf("dialing a closed port took %v", p50)
	}
}

// Close unblocks waiting calls.
func TestCloseEndsCalls(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testCloseEndsCalls)
}

func testCloseEndsCalls(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	var arrived atomic.Int64
	b.setPublishHook(func(*fakePublish) fakeVerdict { arrived.Add(1); return fakeVerdict{silent: true} })
	c := b.dial(WithTuning(Tuning{CloseTimeout: time.Second}))
	c.config.maxBufferedBytes = 1 << 10
	ctx := within(t)
	b.stream("quiet", 1)
	sub, err := c.Subscribe(ctx, "quiet")
	check(t, err)
	p, err := c.Publisher("orders")
	check(t, err)
	unanswered, full, next, wait, question := make(chan error, 1), make(chan error, 1), make(chan error, 1), make(chan error, 1), make(chan error, 1)
	go func() {
		_, err := c.Publish(ctx, "orders", make([]byte, 2<<10))
		unanswered <- err
	}()
	eventually(t, "a publish is out", func() bool { return arrived.Load() == 1 })
	go func() {
		_, err := c.Publish(ctx, "orders", make([]byte, 2<<10))
		full <- err
	}()
	go func() { _, err := sub.Next(ctx); next <- err }()
	go func() {
		wait <- (<-start(ctx, p, make([]byte, 2<<10))).err
	}()
	asked, release := make(chan struct{}), make(chan struct{})
	defer close(release)
	b.set(func() {
		b.onRequest = func(m wire.Message) wire.Message {
			if _, ok := m.(*wire.StreamShards); ok {
				close(asked)
				<-release
			}
			return nil
		}
	})
	go func() { _, err := c.StreamInfo(ctx, "orders"); question <- err }()
	<-asked
	eventually(t, "two publishes wait", func() bool {
		return p.target.bufferBudget.WaiterCount() == 2
	})
	closed := make(chan error, 1)
	go func() { closed <- c.Close() }()
	if err := <-unanswered; !errors.Is(err, ErrOutcomeUnknown) || !errors.Is(err, ErrClosed) {
		t.Errorf("publish that is out: %v", err)
	}
	for _, waiting := range []chan error{full, next, wait, question} {
		if err := <-waiting; !errors.Is(err, ErrClosed) || errors.Is(err, ErrOutcomeUnknown) {
			t.Errorf("call that waits: %v", err)
		}
	}
	if err := <-closed; !errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("Close returned %v although a publish was unacknowledged", err)
	}
	check(t, c.Close())
	if _, err := c.Publish(ctx, "orders", nil); !errors.Is(err, ErrClosed) {
		t.Errorf("publish after Close: %v", err)
	}
	if _, err := c.Subscribe(ctx, "orders"); !errors.Is(err, ErrClosed) {
		t.Errorf("subscribe after Close: %v", err)
	}
	if _, err := c.StreamInfo(ctx, "orders"); !errors.Is(err, ErrClosed) {
		t.Errorf("question after Close: %v", err)
	}
}

// Shutdown waits for the acknowledgements of in-flight publishes.
func TestShutdownWaits(t *testing.T) { forEachTransport(t, testShutdownWaits) }

func testShutdownWaits(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	release := make(chan struct{})
	var arrived atomic.Int64
	b.setPublishHook(func(*fakePublish) fakeVerdict { arrived.Add(1); return fakeVerdict{wait: release} })
	c := b.dial()
	ctx := within(t)
	p, err := c.Publisher("orders")
	check(t, err)
	var under []<-chan outcome
	for range 1000 {
		under = append(under, start(ctx, p, []byte("x")))
	}
	done := make(chan error, 1)
	go func() { done <- c.Shutdown(ctx) }()
	eventually(t, "the client refuses", func() bool { return c.closeCalled.Load() })
	close(release)
	check(t, <-done)
	for _, ended := range under {
		check(t, (<-ended).err)
	}
	if got := b.published.Load(); got != 1000 {
		t.Fatalf("%d records stored", got)
	}
}

// The client discovers other brokers from one seed address and continues there when its broker stops.
func TestFailoverToAnotherBroker(t *testing.T) {
	forEachTransportInBubble(t, testFailoverToAnotherBroker)
}

func testFailoverToAnotherBroker(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	other := b.listen()
	b.set(func() { b.topology = []wire.Broker{{NodeID: "other", Addr: other.addr}} })
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	eventually(t, "the other broker is known", func() bool { return len(c.seedAddrs(nil)) == 2 })
	b.listeners[0].close()
	_, err := c.Publish(ctx, "orders", []byte("x"))
	check(t, err)
	if got := c.entryBroker.liveConn().addr; got != other.addr {
		t.Fatalf("connected to %s", got)
	}
}

// The feed of a canceled Subscribe is closed.
func TestCanceledSubscribeClosesFeed(t *testing.T) {
	forEachTransport(t, testCanceledSubscribeClosesFeed)
}

func testCanceledSubscribeClosesFeed(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	c := b.dial()
	ctx, cancel := context.WithCancel(within(t))
	defer cancel()
	release := make(chan struct{})
	b.set(func() {
		b.onRequest = func(m wire.Message) wire.Message {
			if _, ok := m.(*wire.Subscribe); ok {
				cancel()
				<-release
			}
			return nil
		}
	})
	_, err := c.Subscribe(ctx, "orders", Shard(0))
	close(release)
	if !errors.Is(err, context.Canceled) {
		t.Fatalf("%v", err)
	}
	eventually(t, "the broker has subscribed it", func() bool { return b.subscribed.Load() == 1 })
}

// With NotFoundRetryTimeout, a request waits for a stream that is created later.
func TestNotFoundRetry(t *testing.T) { memnet.Test(t, testNotFoundRetry) }

func testNotFoundRetry(t *testing.T) {
	b := newFakeBroker(t)
	var asked atomic.Int64
	b.set(func() {
		b.onRequest = func(m wire.Message) wire.Message {
			if _, ok := m.(*wire.StreamShards); ok && asked.Add(1) == 3 {
				b.stream("orders", 2)
			}
			return nil
		}
	})
	c := b.dial(WithTuning(Tuning{NotFoundRetryTimeout: 5 * time.Second, Backoff: 1e6, MaxBackoff: 1e6}))
	_, err := c.Publish(within(t), "orders", []byte("x"))
	check(t, err)
	asked.Store(0)
	b.set(func() { delete(b.streams, "orders") })
	c.getStreamState("default", "orders").route.Store(nil)
	_, err = c.Subscribe(within(t), "orders")
	check(t, err)
}

// Close also closes the streams of a retired connection, such as one whose token was revoked.
func TestCloseEndsRetiredConnections(t *testing.T) {
	forEachTransport(t, testCloseEndsRetiredConnections)
}

func testCloseEndsRetiredConnections(t *testing.T, b *fakeBroker) {
	b.stream("prices", 1)
	c := b.dial()
	_, err := c.entryBroker.getRequestStream(within(t))
	check(t, err)
	left := c.entryBroker.liveConn()
	left.retire()
	_, err = c.StreamInfo(within(t), "prices")
	check(t, err)
	if c.entryBroker.liveConn() == left {
		t.Fatal("it was not left")
	}
	closed := make(chan error, 1)
	go func() { closed <- c.Close() }()
	select {
	case err := <-closed:
		check(t, err)
	case <-within(t).Done():
		t.Fatal("Close waits for ever")
	}
}

// A subscription that is repeatedly lost before any record arrives resubscribes with backoff.
func TestRepeatedResumeBacksOff(t *testing.T) {
	forEachTransportInBubble(t, testRepeatedResumeBacksOff)
}

func testRepeatedResumeBacksOff(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	var resumed atomic.Int64
	c := b.dial(WithLogger(slog.New(slog.NewTextHandler(writerFunc(func(line []byte) {
		if bytes.Contains(line, []byte("subscription resumed")) {
			resumed.Add(1)
		}
	}), nil))))
	_, err := c.Subscribe(within(t), "orders")
	check(t, err)
	start := time.Now()
	for n := range int64(2) {
		b.dropConnections()
		eventually(t, "it is resumed", func() bool { return resumed.Load() > n })
	}
	if took := time.Since(start); took < c.config.Backoff/2 {
		t.Errorf("it was resumed twice within %v", took)
	}
}

// A connected owner is used, even if a caller timed out waiting for it just before.
func TestDialClearsUnreachableMark(t *testing.T) {
	b := newFakeBroker(t)
	c := b.dial()
	owner := c.brokerAt(b.addr())
	_, err := owner.getConn(within(t))
	check(t, err)
	owner.unreachable.Store(true)
	owner.runMaintenance(time.Now())
	eventually(t, "the owner is used", func() bool { return !owner.unreachable.Load() })
}

// The broker reports for up to 8 s that the responders of a stream are moving. Five attempts can take as little as 1.5 s.
func TestMovingRespondersDoNotUseUpAttempts(t *testing.T) {
	c := newClient(defaultConfig(sockets.OS))
	defer c.Close()
	for reason, wantRetry := range map[string]bool{wire.ReasonMoving: true, wire.ReasonNotReady: false} {
		failure := &Error{Code: wire.CodeShardUnavailable, Reason: reason, Retry: RetryAfter}
		var state retryState
		var isRetried bool
		for range 2 * c.config.Attempts {
			_, isRetried = c.shouldRetry(&state, failure, retryIfNotApplied)
		}
		if isRetried != wantRetry {
			t.Errorf("after %d failures with the reason %s, retry is %t", state.failures, reason, isRetried)
		}
	}
}

func TestDeleteStreamIsNotRepeatedIfTheCatalogMayApplyIt(t *testing.T) {
	for _, code := range []wire.Code{wire.CodeShardUnavailable, wire.CodeStorage, wire.CodeInternal} {
		b := newFakeBroker(t)
		respondTo(b, wire.TypeStreamDelete, &wire.Error{HasCode: true, Code: code, Retry: wire.RetryRetry})
		if err := b.dial().DeleteStream(within(t), "orders"); !errors.Is(err, ErrOutcomeUnknown) {
			t.Errorf("%v: got %v, want ErrOutcomeUnknown", code, err)
		}
	}
}
