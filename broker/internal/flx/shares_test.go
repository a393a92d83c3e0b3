package flx

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/core"
	"felix/fanout"
	"felix/netio/flow"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// startShared starts a server with several tenants. Its budgets for requests and for responses each
// have 4 MiB.
func startShared(t *testing.T) *fixture {
	f := startServer(t, fixtureOptions{log: true, cores: 1, change: func(c *testConfig) {
		c.Limits.IngressBytes = 4 << 20
		c.Limits.FrameTimeout, c.Limits.ResponseTimeout = 2*testTimeout, 2*testTimeout
	}})
	f.service.Budgets().Responses.SetLimits(4<<20, 0)
	f.createStream("updates", 1, fanout.DropNew)
	f.service.Tenants().SetShared(true)
	return f
}

// openAs opens a connection and authenticates a stream for a tenant.
func (f *fixture) openAs(tenant string) *testStream {
	f.t.Helper()
	k, hello := f.connect().open(), authMessage()
	hello.TenantID = tenant
	k.send(hello)
	if m, ok := k.readMessage().(*wire.AuthOK); !ok {
		f.t.Fatalf("got %#v", m)
	}
	return k
}

// putInNewCache creates the tenant and a cache, and stores a value. It returns a request for the
// value.
func (f *fixture) putInNewCache(tenant string, valueBytes int) *wire.CacheGet {
	f.t.Helper()
	ctx := f.t.Context()
	if _, _, err := f.catalog.CreateTenant(ctx, tenant, ""); err != nil {
		f.t.Fatal(err)
	}
	if _, _, err := f.catalog.CreateNamespace(ctx, tenant, "default", ""); err != nil {
		f.t.Fatal(err)
	}
	config := model.StreamConfig{Tenant: tenant, Namespace: "default", Name: "c", Kind: model.KindCache, Shards: 1}
	if _, _, err := f.catalog.CreateStream(ctx, config); err != nil {
		f.t.Fatal(err)
	}
	key := cacheKey("k")
	key.TenantID = tenant
	k := f.openAs(tenant)
	k.send(&wire.CachePut{CacheKey: key, Value: make([]byte, valueBytes)})
	if m, ok := k.readMessage().(*wire.OK); !ok {
		f.t.Fatalf("got %#v", m)
	}
	return &wire.CacheGet{CacheKey: key, RequestID: 1, HasRequestID: true}
}

func (k *testStream) mustGet(get *wire.CacheGet) {
	k.t.Helper()
	k.send(get)
	if m, ok := k.readMessage().(*wire.CacheValue); !ok || !m.HasValue {
		k.t.Fatalf("got %T, want a value", m)
	}
}

// Stalled frames end long before their timeout if another tenant waits for their memory.
func TestStalledFramesYieldMemoryToWaiters(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testStalledFramesYieldMemoryToWaiters)
}

func testStalledFramesYieldMemoryToWaiters(t *testing.T) {
	f := startShared(t)
	const frameBytes = 2 << 20
	start := append(wire.AppendHeader(nil, wire.Header{Flags: wire.FlagPublishBatch, Length: frameBytes}), make([]byte, 5<<10)...)
	for i := range 4 {
		f.openAs(fmt.Sprint("stalled", i%2)).writeRaw(start)
	}
	requests := f.service.Budgets().Requests
	waitFor(t, "the budget to be used up", func() bool { return requests.Held() >= 2*frameBytes && requests.WaiterCount() > 0 })
	k := f.openAs("t1")
	for i, size := range []int{1, frameBytes} {
		k.publish(batch(uint64(i), "updates", "", strings.Repeat("x", size)))
		if a := k.readAck(); a.Failed {
			t.Fatalf("%d bytes: %+v", size, a)
		}
	}
	tenants := f.service.Tenants()
	waitFor(t, "a stalled tenant to be reported", func() bool {
		return tenants.Tenant("stalled0").Hits(quota.Memory)+tenants.Tenant("stalled1").Hits(quota.Memory) > 0
	})
}

func TestStartOfAFrameReservesNoChunk(t *testing.T) {
	f := startShared(t)
	f.openAs("t1").writeRaw(append(wire.AppendHeader(nil, wire.Header{Length: 1 << 20}), make([]byte, 100)...))
	memory := f.service.Tenants().Tenant("t1").Memory
	waitFor(t, "only the received bytes to be charged", func() bool {
		charged := memory.Bytes(flow.MemoryRequests)
		return charged >= 100 && charged < flow.MinChunkBytes
	})
}

func TestUnreadResponsesDoNotBlockOtherClients(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testUnreadResponsesDoNotBlockOtherClients)
}

func testUnreadResponsesDoNotBlockOtherClients(t *testing.T) {
	f := startShared(t)
	unread, large := f.putInNewCache("t2", 100<<10), f.putInNewCache("t1", 2<<20)
	responses := f.service.Budgets().Responses
	sendUnread := func() {
		k := f.openAs("t2")
		var gets []byte
		for range 40 {
			gets = wire.AppendMessage(gets, unread)
		}
		waiting := responses.WaiterCount()
		k.writeRaw(gets)
		waitFor(t, "the gets to wait", func() bool { return responses.WaiterCount() > waiting })
	}
	sendUnread()
	f.openAs("t2").mustGet(unread)
	sendUnread()
	if f.service.Tenants().Tenant("t2").Memory.Bytes(flow.MemoryResponses) == 0 {
		t.Error("unread responses are not charged to their tenant")
	}
	f.openAs("t1").mustGet(large)
}

func TestUnreadResponsesYieldMemoryToWaiters(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testUnreadResponsesYieldMemoryToWaiters)
}

func testUnreadResponsesYieldMemoryToWaiters(t *testing.T) {
	f := startShared(t)
	unread, wanted := f.putInNewCache("t2", 2<<20), f.putInNewCache("t1", 2<<20)
	f.openAs("t2").send(unread)
	waitFor(t, "the response to be reserved", func() bool { return f.service.Budgets().Responses.Held() > 2<<20 })
	f.openAs("t1").mustGet(wanted)
}

func TestPageIsReadAgainWhenItsMemoryIsAvailable(t *testing.T) {
	memnet.Test(t, testPageIsReadAgainWhenItsMemoryIsAvailable)
}

func testPageIsReadAgainWhenItsMemoryIsAvailable(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	p.publish(strings.Repeat("x", 1<<20))
	responses := f.service.Budgets().Responses
	responses.SetLimits(2<<20, 0)
	other := responses.NewShare(new(flow.Meter), nil)
	other.TryReserve(4 << 20) // the overdraft
	k := p.openAuthenticated()
	k.send(&wire.StreamRead{Scope: groupScope().Scope})
	waitFor(t, "the read to wait", func() bool { return responses.WaiterCount() == 1 })
	if held, turns := responses.Held(), f.service.Budgets().PageReads.Held(); held != other.Held() || turns != 0 {
		t.Errorf("the waiting read holds %d bytes and %d turns", held-other.Held(), turns)
	}
	other.Release(other.Held())
	if m, ok := k.readMessage().(*wire.StreamRecords); !ok || len(m.Records) != 1 {
		t.Fatalf("got %T, want one record", m)
	}
}

// The publishes of a tenant keep their slots while their shard's core is busy.
func TestTenantGetsAShareOfThePublishSlots(t *testing.T) {
	memnet.Test(t, testTenantGetsAShareOfThePublishSlots)
}

func testTenantGetsAShareOfThePublishSlots(t *testing.T) {
	const slots, publishes = 8, 20
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		c.Limits.Slots, c.Limits.QueueWait = slots, testTimeout/2
	}})
	stream := f.createStream("updates", 2, fanout.DropNew)
	f.service.Tenants().SetShared(true)
	k := f.openAs("t1")
	otherCore := 1 - f.server.connections()[0].core
	key := "k"
	for stream.ShardFor([]byte(key), true).Owner() != otherCore {
		key += "k"
	}
	resume := make(chan struct{})
	if err := f.group.Loop(otherCore).PostOffCore(core.Func(func(*core.Loop) { <-resume })); err != nil {
		t.Fatal(err)
	}
	for i := range uint64(publishes) {
		k.publish(batch(i, "updates", key, "x"))
	}
	waitFor(t, "the publishes to arrive", func() bool {
		s := f.service.Stats()
		return s.SlotsInUse+s.SlotsWaiting == publishes
	})
	if inUse := f.service.Stats().SlotsInUse; inUse != slots/2 {
		t.Errorf("the tenant holds %d of %d slots", inUse, slots)
	}
	close(resume)
	for i := range uint64(publishes) {
		if a := k.readAck(); a.Failed || uint64(a.Offset) != i {
			t.Fatalf("publish %d: %+v", i, a)
		}
	}
}

// The data of streams that wait for a chunk fills the connection's window, which the stream that has
// a chunk needs for the rest of its frame.
func TestWaitingStreamsDoNotStallTheirConnection(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testWaitingStreamsDoNotStallTheirConnection)
}

func testWaitingStreamsDoNotStallTheirConnection(t *testing.T) {
	f := startServer(t, fixtureOptions{memoryBudgetBytes: 128 << 20, change: func(c *testConfig) {
		c.Limits.IngressBytes = 2 << 20
		c.Limits.InitialConnectionWindow, c.Limits.MaxConnectionWindow = 128<<10, 128<<10
		c.Limits.InitialStreamWindow, c.Limits.MaxStreamWindow = 64<<10, 64<<10
	}})
	f.createStream("updates", 1, fanout.DropNew)
	frame := wire.AppendPublish(nil, batch(1, "updates", "", strings.Repeat("x", 1500<<10)))
	p := f.connect()
	streams := make([]*testStream, 4)
	for i := range streams {
		streams[i] = p.openAuthenticated()
	}
	var writers sync.WaitGroup
	for _, k := range streams {
		k.s.SetWriteDeadline(time.Now().Add(testTimeout))
		writers.Go(func() {
			if _, err := k.s.Write(frame); err != nil {
				t.Errorf("write: %v", err)
			}
		})
	}
	writers.Wait()
	for i, k := range streams {
		if a := k.readAck(); a.Failed {
			t.Errorf("stream %d: %+v", i, a)
		}
	}
}

func TestLargeResponseIsResetOnlyWithoutProgress(t *testing.T) {
	const payloadBytes, stepBytes = 4 << 20, 512 << 10
	requests := []wire.Message{
		&wire.StreamRead{Scope: groupScope().Scope},
		&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, RequestID: 1},
	}
	// readSlowly pauses before each step of the response.
	readSlowly := func(t *testing.T, request wire.Message, pause time.Duration) (err error) {
		_, p := startGroups(t, fixtureOptions{})
		p.publish(strings.Repeat("x", payloadBytes))
		k := p.openAuthenticated()
		k.send(request)
		for read := 0; read < payloadBytes && err == nil; read += stepBytes {
			memnet.Advance(pause)
			k.s.SetReadDeadline(time.Now().Add(testTimeout))
			_, err = io.CopyN(io.Discard, k.s, stepBytes)
		}
		return err
	}
	for _, request := range requests {
		memnet.Test(t, func(t *testing.T) {
			if err := readSlowly(t, request, pageWriteTimeout/2); err != nil {
				t.Errorf("%T: a slow client got %v", request, err)
			}
		})
		memnet.Test(t, func(t *testing.T) {
			if err := readSlowly(t, request, 3*pageWriteTimeout); !errors.As(err, new(*quic.StreamError)) {
				t.Errorf("%T: a stalled client got %v, want a reset", request, err)
			}
		})
	}
}
