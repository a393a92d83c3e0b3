package client

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/wire"
)

// A leaseFixture is a broker with the stream "jobs", reachable directly and through a link that can fail.
type leaseFixture struct {
	t      *testing.T
	ctx    context.Context
	broker *broker.Broker
	link   *tcpLink
	direct *Client
}

func newLeaseFixture(t *testing.T, limits broker.GroupLimits, records [][]byte) *leaseFixture {
	ctx, cancel := context.WithTimeout(memnet.Context(t), 20*time.Second) // less than the default visibility
	t.Cleanup(cancel)
	b, err := brokertest.Start(ctx, broker.Config{DataDir: t.TempDir(), Listen: "127.0.0.1:0", Cores: 1, Groups: limits})
	check(t, err)
	t.Cleanup(func() { b.Close() })
	check(t, b.CreateStream(ctx, broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "jobs", Shards: 1, Durable: true,
	}))
	f := &leaseFixture{t: t, ctx: ctx, broker: b, link: newTCPLink(t, b.Addr().String(), "127.0.0.1:0")}
	f.direct = f.dial(b.Addr().String())
	for _, data := range records {
		f.publish(data)
	}
	return f
}

func (f *leaseFixture) publish(data []byte) {
	_, err := f.direct.Publish(f.ctx, "jobs", data)
	check(f.t, err)
}

func (f *leaseFixture) dial(addr string) *Client {
	c, err := Dial(f.ctx, addr, WithCAFile(f.broker.CAFile()), WithTransport(TCP))
	check(f.t, err)
	f.t.Cleanup(func() { c.Close() })
	return c
}

func (f *leaseFixture) group(c *Client, opts ...GroupOption) *Group {
	g, err := c.Group("jobs", "workers", opts...)
	check(f.t, err)
	f.t.Cleanup(func() { g.Close() })
	return g
}

// take returns the next record of g, which must have the given offset and attempt.
func (f *leaseFixture) take(g *Group, offset Offset, attempt int) Claim {
	f.t.Helper()
	for m, err := range g.Messages(f.ctx) {
		check(f.t, err)
		if m.Offset != offset || m.Attempts != attempt {
			f.t.Fatalf("got offset %d, attempt %d; want offset %d, attempt %d", m.Offset, m.Attempts, offset, attempt)
		}
		return m
	}
	panic("Messages ended without an error")
}

func (f *leaseFixture) info() GroupInfo {
	f.t.Helper()
	g, err := f.direct.Group("jobs", "workers")
	check(f.t, err)
	shards, err := g.Describe(f.ctx)
	check(f.t, err)
	return shards[0]
}

// roundTrip returns once the broker has applied everything that g has sent so far.
func (f *leaseFixture) roundTrip(g *Group, m Claim) {
	f.t.Helper()
	check(f.t, g.Extend(f.ctx, m, time.Millisecond))
}

// partition disconnects the clients of the link for good.
func (f *leaseFixture) partition() {
	f.link.listener.Close()
	f.link.cut()
}

func TestCloseReturnsPrefetchedRecordsWithoutAnAttempt(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testCloseReturnsPrefetchedRecordsWithoutAnAttempt)
}

func testCloseReturnsPrefetchedRecordsWithoutAnAttempt(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 30))
	for offset := range Offset(10) {
		g := f.group(f.direct)
		check(t, g.Ack(f.ctx, f.take(g, offset, 1)))
		check(t, g.Close())
	}
	if got := f.info(); got.Committed != 10 || got.InFlight != 0 || got.DeadLetters != 0 {
		t.Errorf("%+v", got)
	}
}

func TestCrashUsesOnlyTheAttemptOfTheRunningRecord(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testCrashUsesOnlyTheAttemptOfTheRunningRecord)
}

func testCrashUsesOnlyTheAttemptOfTheRunningRecord(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 3))
	crashing := f.group(f.dial(f.link.addr), Visibility(2*time.Second))
	f.roundTrip(crashing, f.take(crashing, 0, 1))
	eventually(t, "all records are prefetched", func() bool { return f.info().InFlight == 3 })
	f.partition()

	// The neighbours return when their leases expire, and the running record after its backoff.
	g := f.group(f.direct)
	want := map[Offset]int{0: 2, 1: 1, 2: 1}
	for m, err := range g.Messages(f.ctx) {
		check(t, err)
		if m.Attempts != want[m.Offset] {
			t.Errorf("offset %d has attempt %d, want %d", m.Offset, m.Attempts, want[m.Offset])
		}
		delete(want, m.Offset)
		if len(want) == 0 {
			break
		}
	}
}

// A record that crashes its consumer before the start is reported must still use up its attempts.
func TestRedeliveredRecordIsStartedBeforeItIsYielded(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRedeliveredRecordIsStartedBeforeItIsYielded)
}

func testRedeliveredRecordIsStartedBeforeItIsYielded(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 3))
	crashing := f.group(f.dial(f.link.addr), Visibility(2*time.Second))
	check(t, crashing.Ack(f.ctx, f.take(crashing, 0, 1)))
	eventually(t, "the others are prefetched", func() bool { return f.info().InFlight == 2 })
	f.partition()
	f.link = newTCPLink(t, f.broker.Addr().String(), "127.0.0.1:0")

	// A consumer that only prefetches and releases the records does not make them new again.
	idle := f.group(f.direct)
	idle.startOnce.Do(func() { idle.spawn(idle.consumeLoop) })
	<-idle.recordsReady
	check(t, idle.Close())

	g := f.group(f.dial(f.link.addr))
	f.take(g, 1, 1)
	f.link.muted.Store(true)
	short, cancel := context.WithTimeout(f.ctx, time.Second)
	defer cancel()
	for m, err := range g.Messages(short) {
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("got offset %d and %v without a response from the broker", m.Offset, err)
		}
	}
	f.link.cut()
	f.link.muted.Store(false)
	f.take(g, 2, 1)
}

func TestLeaseSurvivesAConnectionReset(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLeaseSurvivesAConnectionReset)
}

func testLeaseSurvivesAConnectionReset(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{MaxInFlight: 1}, make([][]byte, 2))
	g := f.group(f.dial(f.link.addr))
	m := f.take(g, 0, 1)
	check(t, g.Extend(f.ctx, m, 10*time.Minute))
	for range 3 {
		f.link.cut()
		f.roundTrip(g, m)
	}
	f.partition()
	other := f.group(f.direct)
	short, cancel := context.WithTimeout(f.ctx, 5*time.Second)
	defer cancel()
	for m, err := range other.Messages(short) {
		if err == nil {
			t.Fatalf("a second worker got offset %d", m.Offset)
		}
	}
	if got := f.info(); got.InFlight != 1 || m.Context().Err() != nil {
		t.Errorf("%+v, context: %v", got, context.Cause(m.Context()))
	}
}

func TestReconnectRecoversADeliveryThatNeverArrived(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testReconnectRecoversADeliveryThatNeverArrived)
}

func testReconnectRecoversADeliveryThatNeverArrived(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 1))
	g := f.group(f.dial(f.link.addr))
	running := f.take(g, 0, 1)
	f.link.muted.Store(true)
	f.publish(nil)
	eventually(t, "the record is sent", func() bool { return f.info().InFlight == 2 })
	f.link.cut()
	f.link.muted.Store(false)
	check(t, g.Ack(f.ctx, running, f.take(g, 1, 1)))
	if running.Context().Err() == nil {
		t.Error("the context of an acked claim has not ended")
	}
}

// The second cut hits each step of the reconnection in turn.
func TestRepeatedReconnectsRecoverDeliveriesThatNeverArrived(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 1))
		g := f.group(f.dial(f.link.addr), Visibility(time.Hour))
		check(t, g.Ack(f.ctx, f.take(g, 0, 1)))
		f.link.delayed.Store(true)
		for step := range 20 {
			memnet.Advance(3 * time.Second) // ends the backoff
			ctx, cancel := context.WithTimeout(memnet.Context(t), 2*time.Second)
			defer cancel()
			f.ctx = ctx
			f.link.muted.Store(true)
			f.publish(nil)
			eventually(t, "the record is sent", func() bool { return f.info().InFlight == 1 })
			f.link.cut()
			f.link.muted.Store(false)
			memnet.Advance(time.Duration(step)*memnet.DatagramDelay + memnet.DatagramDelay/2)
			f.link.cut()
			check(t, g.Ack(f.ctx, f.take(g, Offset(step+1), 1)))
		}
	})
}

func TestLostLeaseEndsTheContextAndFailsTheAck(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLostLeaseEndsTheContextAndFailsTheAck)
}

func testLostLeaseEndsTheContextAndFailsTheAck(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 1))
	g := f.group(f.dial(f.link.addr), Visibility(2*time.Second))
	m := f.take(g, 0, 1)
	f.roundTrip(g, m)
	f.partition()

	other := f.group(f.direct)
	again := f.take(other, 0, 2)
	eventually(t, "the context ends", func() bool { return m.Context().Err() != nil })
	if cause := context.Cause(m.Context()); !errors.Is(cause, ErrStaleClaim) {
		t.Errorf("the context ended with %v", cause)
	}
	check(t, other.Ack(f.ctx, again))

	newTCPLink(t, f.broker.Addr().String(), f.link.addr)
	if err := g.Ack(f.ctx, m); !errors.Is(err, ErrStaleClaim) {
		t.Errorf("ack of a record that another consumer has finished: %v", err)
	}
	g.Close()
}

func TestHungWorkerReturnsItsPrefetchedRecords(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testHungWorkerReturnsItsPrefetchedRecords)
}

func testHungWorkerReturnsItsPrefetchedRecords(t *testing.T) {
	f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 4))
	hung := f.group(f.direct, Visibility(2*time.Second))
	running := f.take(hung, 0, 1)
	eventually(t, "the prefetched records return", func() bool { return f.info().AwaitingRedelivery == 3 })
	other := f.group(f.direct)
	check(t, other.Ack(f.ctx, f.take(other, 1, 1), f.take(other, 2, 1)))
	check(t, other.Close())
	check(t, hung.Ack(f.ctx, running, f.take(hung, 3, 1)))
}

func TestPrefetchIsLimitedInBytes(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testPrefetchIsLimitedInBytes)
}

func testPrefetchIsLimitedInBytes(t *testing.T) {
	const records = 8
	f := newLeaseFixture(t, broker.GroupLimits{}, nil)
	for range records {
		f.publish(make([]byte, 1<<20))
	}
	g := f.group(f.direct, PrefetchBytes(2<<20))
	claims := []Claim{f.take(g, 0, 1)}
	f.roundTrip(g, claims[0])
	memnet.Advance(time.Second) // gives the broker time to exceed the limit
	g.mu.Lock()
	arrived := g.receivedRecords
	g.mu.Unlock()
	if arrived > 3 {
		t.Errorf("%d records of 1 MiB have arrived, with one yielded and a limit of 2 MiB", arrived)
	}
	// Yielded records do not count, so a program can collect a batch of any size.
	for offset := Offset(1); offset < records; offset++ {
		claims = append(claims, f.take(g, offset, 1))
	}
	check(t, g.Ack(f.ctx, claims...))
}

// A pipeStream is a stream to a scripted broker.
type pipeStream struct{ net.Conn }

func (p pipeStream) abort() { p.Close() }

// An error about the whole stream must not shift the responses to acks.
func TestStreamErrorIsNotAResponseToAnAck(t *testing.T) {
	c := newClient(defaultConfig(sockets.OS))
	g, err := c.Group("jobs", "workers")
	check(t, err)
	near, far := net.Pipe()
	cs := &consumerStream{}
	cs.transport = newFrameStream(pipeStream{near}, &c.chunkPool)
	g.activeStream = cs
	var acks []*settleRequest
	for range 3 {
		acks = append(acks, &settleRequest{response: make(chan error, 1)})
	}
	g.pendingSettles = append(g.pendingSettles, acks...)

	frames := wire.AppendMessage(nil, &wire.Error{Message: "no leader", Code: wire.CodeShardUnavailable, HasCode: true})
	frames = wire.AppendConsumerHeader(frames, wire.ConsumerHeader{SettledFrames: 1})
	frames = wire.AppendMessage(frames, &wire.Error{
		Message: "stale", Code: wire.CodeStaleClaim, HasCode: true, RequestID: 2, HasRequestID: true,
	})
	go func() {
		far.Write(frames)
		far.Close()
	}()
	if err := g.readLoop(cs, "group consume"); !errors.Is(err, ErrUnavailable) || errors.Is(err, io.EOF) {
		t.Errorf("the stream ended with %v", err)
	}
	if err := <-acks[0].response; err != nil {
		t.Errorf("first ack: %v", err)
	}
	if err := <-acks[1].response; !errors.Is(err, ErrStaleClaim) {
		t.Errorf("second ack: %v", err)
	}
	if len(acks[2].response) != 0 {
		t.Error("the third ack got a response that the broker never sent")
	}
}
