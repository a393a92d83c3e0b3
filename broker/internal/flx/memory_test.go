package flx

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker/internal/base/quota"
	"felix/fanout"
	"felix/netio/flow"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// smallBudgetBytes has 2 MiB for receive windows.
const smallBudgetBytes = 16 << 20

// startWithSmallBudget starts a broker with a memory budget of smallBudgetBytes, of which publishes
// may use 4 MiB.
func startWithSmallBudget(t *testing.T) *fixture {
	f := startServer(t, fixtureOptions{
		memoryBudgetBytes: smallBudgetBytes, ring: fanout.Limits{RingBytes: 1 << 20},
		change: func(c *testConfig) {
			c.Limits.FrameBytes, c.Limits.ConnectionBytes, c.Limits.IngressBytes = 1<<20, 1<<20, 4<<20
		},
	})
	f.createStream("updates", 4, fanout.DropNew)
	return f
}

// Receive windows and publishes stay within their shares of the budget, whatever clients send and
// however many streams they open. The broker first reads at full speed, and then not at all.
func TestMemoryIsBounded(t *testing.T) {
	f := startWithSmallBudget(t)
	const peers, streams, each = 6, 6, 20
	var wait sync.WaitGroup
	all := bytes.Repeat(wire.AppendPublish(nil, unackedBatch("updates", "", strings.Repeat("x", 30<<10))), each)
	var most atomic.Int64
	look := func() {
		m := f.stats().Memory
		if m.Bytes[flow.MemoryWindows] > 2<<20 || m.Bytes[flow.MemoryRequests] > 4<<20+64<<10 {
			t.Errorf("memory %+v", m)
		}
		most.Store(max(most.Load(), m.Bytes[flow.MemoryWindows]))
	}
	var ends []io.Writer
	for range peers {
		p := f.connect()
		for range streams {
			k := p.openAuthenticated()
			ends = append(ends, k.s)
			wait.Go(func() {
				if _, err := k.s.Write(all); err != nil {
					t.Errorf("write: %v", err)
				}
			})
		}
	}
	done := make(chan struct{})
	go func() { wait.Wait(); close(done) }()
	waitFor(t, "everything to be published", func() bool {
		look()
		select {
		case <-done:
			return f.stats().Records == peers*streams*each
		default:
			return false
		}
	})
	if m := f.stats().Memory; m.GrowthDenied == 0 || most.Load() == 0 {
		t.Errorf("windows grew to %d, %d times they did not: the test shows nothing", most.Load(), m.GrowthDenied)
	}
	var free []func()
	for id := range f.server.cores {
		free = append(free, f.occupyCoreSlots(id))
	}
	for _, s := range ends {
		wait.Go(func() { s.Write(all) })
	}
	waitFor(t, "publishes to fill their part", func() bool { look(); return f.service.Budgets().Requests.WaiterCount() > 0 })
	look()
	for _, f := range free {
		f()
	}
	wait.Wait()
	waitFor(t, "the rest", func() bool { look(); return f.stats().Records == 2*peers*streams*each })
	if s := f.stats(); s.Memory.ConnectionsClosed != 0 {
		t.Errorf("memory %+v", s.Memory)
	}
}

// openAsTenant opens a stream that authenticates for the given tenant, and returns the response.
func (p *peer) openAsTenant(tenant string) (*testStream, wire.Message) {
	k, hello := p.open(), authMessage()
	hello.TenantID = tenant
	k.send(hello)
	return k, k.readMessage()
}

// A tenant that has used up its share gets no further streams or subscriptions, while other tenants
// do. Beyond that, only its largest connection is closed.
func TestTenantOverItsShareOfMemory(t *testing.T) {
	f := startWithSmallBudget(t)
	tenants := f.service.Tenants()
	if _, _, err := f.catalog.CreateTenant(t.Context(), "t2", ""); err != nil {
		t.Fatal(err)
	}
	tenants.SetShared(true)
	large := f.connect()
	large.openAuthenticated()
	largeConn := f.server.connections()[0]
	meter := largeConn.transport.Meter(tenants.Tenant("t1").Memory)
	// A connection's handler returns only after its memory is free. Otherwise, the tenant's other connections would pay for it.
	holding, stopHolding := context.WithCancel(t.Context())
	largeConn.goroutines.Go(func() { <-holding.Done() })
	small, other := f.connect(), f.connect()
	k := small.openAuthenticated()

	meter.Add(flow.MemoryConnections, smallBudgetBytes/2)
	k.send(subscribeTo("updates", 0, record.Start{}))
	_, authResponse := small.openAsTenant("t1")
	for _, m := range []wire.Message{k.readMessage(), authResponse} {
		if e, ok := m.(*wire.Error); !ok || e.Code != wire.CodeOverloaded {
			t.Errorf("got %#v, want overloaded", m)
		}
	}
	meter.Add(flow.MemoryResponses, smallBudgetBytes)
	if _, m := other.openAsTenant("t2"); m.MessageType() != wire.TypeAuthOK {
		t.Errorf("the other tenant got %#v", m)
	}
	f.listener.Memory().CheckBudget()
	large.awaitEnd()
	meter.Add(flow.MemoryConnections, -smallBudgetBytes/2)
	meter.Add(flow.MemoryResponses, -smallBudgetBytes)
	stopHolding()
	small.assertAlive()
	other.assertAlive()
	if closed := f.stats().Memory.ConnectionsClosed; closed != 1 {
		t.Errorf("%d connections were closed, want 1", closed)
	}
	if a, b := tenants.Tenant("t1").Hits(quota.Memory), tenants.Tenant("t2").Hits(quota.Memory); a != 3 || b != 0 {
		t.Errorf("the tenants have %d and %d hits, want 3 and 0", a, b)
	}
}

// If state fills the budget, the server is unready and closes no connection.
func TestServerIsUnreadyWhileStateFillsTheBudget(t *testing.T) {
	f := startWithSmallBudget(t)
	p := f.connect()
	p.openAuthenticated()
	f.service.Tenants().Memory.Add(flow.MemoryKeys, smallBudgetBytes)
	waitFor(t, "the server to be unready", f.listener.Memory().IsExhausted)
	p.assertAlive()
	f.service.Tenants().Memory.Add(flow.MemoryKeys, -smallBudgetBytes)
	if f.listener.Memory().IsExhausted() {
		t.Error("the server is still unready")
	}
}

// Writers that are each blocked on a different large frame cost the subscriber its connection, but
// not the publisher. The frames are re-encoded with timestamps.
func TestBlockedSubscriptionsAreClosedAtTheMemoryBudget(t *testing.T) {
	memnet.Test(t, testBlockedSubscriptionsAreClosedAtTheMemoryBudget)
}

func testBlockedSubscriptionsAreClosedAtTheMemoryBudget(t *testing.T) {
	f := startWithSmallBudget(t)
	publisher := f.connect().openAuthenticated()
	k, hello := f.connect().open(), authMessage()
	hello.ClientFlags |= wire.FlagEventTimestamps
	hello.ClientFeatures |= wire.FeatureInlineEvents // nothing is written until the client starts delivery
	k.send(hello)
	k.readMessage()
	payload := strings.Repeat("x", 900<<10)
	// All subscriptions are opened first, because a nearly full broker would reject them.
	const shards = 2 * smallBudgetBytes >> 20
	stream := f.createStream("wide", shards, fanout.DropNew)
	for shard := range uint32(shards) {
		k.send(subscribeTo("wide", shard, record.Start{}))
		k.readMessage()
	}
	hasFrame := make(map[uint32]bool)
	for key := 0; f.stats().Memory.ConnectionsClosed == 0; key++ {
		if len(hasFrame)*len(payload) > smallBudgetBytes {
			t.Fatalf("the frames exceed the budget, but no connection was closed: %+v", f.stats().Memory)
		}
		hasFrame[stream.ShardFor(fmt.Append(nil, key), true).Index()] = true
		publisher.publish(batch(1, "wide", fmt.Sprint(key), payload))
		if a := publisher.readAck(); a.Failed {
			t.Fatalf("ack %+v", a)
		}
		memnet.Advance(10 * time.Millisecond) // covers the pause between two passes of the evictor
	}
	waitFor(t, "the frames to be released", func() bool { return f.stats().Memory.Bytes[flow.MemoryDeliveries] == 0 })
	publisher.publish(batch(1, "updates", "", "x"))
	publisher.readAck()
}

// Opening one QUIC stream implicitly opens all streams below it, also before authentication.
func TestUnauthenticatedConnectionsWithManyStreamsAreClosed(t *testing.T) {
	f := startWithSmallBudget(t)
	quiet := f.connect()
	for range 3 {
		p := f.connect()
		var last *quic.Stream
		for range 1000 {
			last, _ = p.conn.OpenStream()
		}
		last.Write([]byte{0})
	}
	waitFor(t, "a connection to be closed", func() bool { return f.stats().Memory.ConnectionsClosed > 0 })
	quiet.openAuthenticated()
}

// A connection's receive window and fixed costs are released exactly once, when the connection ends.
func TestReceiveWindowsAreReleased(t *testing.T) {
	f := startWithSmallBudget(t)
	for range 3 {
		p := f.connect()
		k := p.openAuthenticated()
		k.publish(batch(1, "updates", "", strings.Repeat("x", 200<<10)))
		k.readAck()
		p.close()
	}
	waitFor(t, "no connection memory to be left", func() bool { return f.service.Tenants().Memory.ConnectionBytes() == 0 })
}
