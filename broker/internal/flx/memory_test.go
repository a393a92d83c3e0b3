package flx

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/quic-go/quic-go"

	"felix/fanout"
	"felix/netio"
	"felix/netio/wire"
)

// startWithSmallBudget starts a broker with a memory budget of 16 MiB: 8 for frames, 4 for
// publishes and 2 for windows.
func startWithSmallBudget(t *testing.T, frames func() int64) *fixture {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		c.Limits.FrameBytes, c.Limits.ConnectionBytes, c.Limits.IngressBytes = 1<<20, 1<<20, 4<<20
		c.Memory = netio.MemoryConfig{BudgetBytes: 16 << 20, FrameBytes: frames}
	}})
	f.createStream("updates", 4, fanout.DropNew)
	return f
}

// Receive windows and publishes stay within their shares of the budget, whatever clients send and
// however many streams they open. The broker first reads at full speed, and then not at all.
func TestMemoryIsBounded(t *testing.T) {
	f := startWithSmallBudget(t, nil)
	const peers, streams, each = 6, 6, 20
	var wait sync.WaitGroup
	all := bytes.Repeat(wire.AppendPublish(nil, unackedBatch("updates", "", strings.Repeat("x", 30<<10))), each)
	var most atomic.Int64
	look := func() {
		m := f.server.Stats().Memory
		if m.Windows > 2<<20+peers*32<<10 || m.Publishes > 4<<20+64<<10 {
			t.Errorf("memory %+v", m)
		}
		most.Store(max(most.Load(), m.Windows))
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
			return f.server.Stats().PublishRecords == peers*streams*each
		default:
			return false
		}
	})
	if m := f.server.Stats().Memory; m.GrowthDenied == 0 || most.Load() <= peers*32<<10 {
		t.Errorf("windows grew to %d, %d times they did not: the test shows nothing", most.Load(), m.GrowthDenied)
	}
	var free []func()
	for id := range f.server.cores {
		free = append(free, f.occupyCoreSlots(id))
	}
	for _, s := range ends {
		wait.Go(func() { s.Write(all) })
	}
	waitFor(t, "publishes to fill their part", func() bool { look(); return f.server.ingressBudget.WaiterCount() > 0 })
	look()
	for _, f := range free {
		f()
	}
	wait.Wait()
	waitFor(t, "the rest", func() bool { look(); return f.server.Stats().PublishRecords == 2*peers*streams*each })
	if s := f.server.Stats(); s.Memory.ConnectionsClosed != 0 || s.Memory.ConnectionsRejected != 0 {
		t.Errorf("memory %+v", s.Memory)
	}
}

// Above the budget, the broker rejects new connections and closes as many of those with the largest
// windows as necessary.
func TestMemoryHardLimit(t *testing.T) {
	var frames atomic.Int64
	f := startWithSmallBudget(t, frames.Load)
	var peers []*peer
	for i := range 3 {
		p := f.connect()
		k := p.openAuthenticated()
		// the first frames grow the window
		for n := 0; f.server.Stats().Memory.Windows < int64(i+1)*(160<<10); n++ {
			if n == 1000 {
				t.Fatalf("memory %+v", f.server.Stats().Memory)
			}
			k.publish(batch(1, "updates", "", strings.Repeat("x", 200<<10)))
			k.readAck()
		}
		peers = append(peers, p)
	}
	small := f.connect()
	waitFor(t, "windows alone to be held", func() bool { m := f.server.Stats().Memory; return m.Held() == m.Windows })
	held := f.server.Stats().Memory.Held()
	frames.Store(16<<20 - held + 1) // exceeds the budget by less than one connection
	look := small.openAuthenticated()
	look.publish(batch(1, "updates", "", "x")) // triggers a pass of the loop
	waitFor(t, "a connection to be closed", func() bool { return f.server.Stats().Memory.ConnectionsClosed == 1 })
	waitFor(t, "its memory", func() bool { m := f.server.memory.Stats(); return m.Held() <= m.Budget })
	closed := 0
	for _, p := range peers {
		var e *quic.ApplicationError
		select {
		case <-p.conn.Context().Done():
			if _, err := p.conn.OpenStream(); !errors.As(err, &e) || netio.CloseCode(e.ErrorCode) != netio.CloseOverloaded || e.ErrorMessage != "overloaded" {
				t.Errorf("closed with %v", err)
			}
			closed++
		default:
		}
	}
	frames.Store(32 << 20) // more than closing all connections can free
	k := small.openAuthenticated()
	k.publish(batch(1, "updates", "", "x"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("ack %+v", a)
	}
	for _, p := range peers {
		<-p.conn.Context().Done()
	}
	if _, err := f.dialer().dial(); err == nil {
		t.Error("a connection was let in")
	}
	m := f.server.Stats().Memory
	if m.ConnectionsClosed != 3 || m.ConnectionsRejected == 0 {
		t.Errorf("memory %+v", m)
	}
	frames.Store(0)
	f.connect().assertAlive()
	small.assertAlive() // its window is too small to be worth closing
	small.conn.CloseWithError(0, "")
}

// A connection's receive window is released exactly once, when the connection ends.
func TestReceiveWindowsAreReleased(t *testing.T) {
	f := startWithSmallBudget(t, nil)
	for range 3 {
		p := f.connect()
		k := p.openAuthenticated()
		k.publish(batch(1, "updates", "", strings.Repeat("x", 200<<10)))
		k.readAck()
		p.close()
	}
	waitFor(t, "no window to be left", func() bool { m := f.server.Stats().Memory; return m.Windows == 0 && m.Publishes == 0 })
}
