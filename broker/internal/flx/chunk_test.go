package flx

import (
	"strings"
	"testing"
	"time"

	"felix/fanout"
	"felix/netio/wire"
)

// A client that stalls in the middle of maximum-size frames blocks only other frames of that size,
// even if the budget holds just two of them.
func TestPartialLargeFramesDoNotBlockSmallFrames(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.IngressBytes = 32 << 20 }})
	f.createStream("updates", 1, fanout.DropNew)
	const most = 16 << 20
	for range 2 {
		k := f.connect().openAuthenticated()
		k.writeRaw(wire.AppendHeader(nil, wire.Header{Flags: wire.FlagPublishBatch, Length: most}))
		k.writeRaw(make([]byte, 5<<10))
	}
	waitFor(t, "a chunk for one", func() bool { return f.server.ingressBudget.Held() >= most })
	waitFor(t, "the other to wait for one", func() bool {
		return f.server.hugeFrameBudget.WaiterCount()+f.server.largeFrameBudget.WaiterCount()+f.server.ingressBudget.WaiterCount() == 1
	})
	k := f.connect().openAuthenticated()
	for i, size := range []int{100, 100 << 10, 900 << 10} {
		k.publish(batch(uint64(i), "updates", "", strings.Repeat("x", size)))
		if a := k.readAck(); a.Failed || a.RequestID != uint64(i) {
			t.Fatalf("%d bytes: %+v", size, a)
		}
	}
}

// Stalled frames are dropped long before their timeout if another frame waits for their memory.
func TestStalledFramesYieldMemoryToWaiters(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		c.Limits.IngressBytes = 32 << 20              // 8 MiB of it is for frames of this size
		c.Limits.FrameTimeout = 50 * time.Millisecond // plus 15 s for their size
	}})
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	frame := wire.AppendPublish(nil, batch(1, "updates", "", strings.Repeat("x", 1000<<10)))
	for range 8 {
		p.openAuthenticated().writeRaw(frame[:5<<10])
	}
	waitFor(t, "their chunks", func() bool { return f.server.largeFrameBudget.Held() == 8<<20 })
	begun := time.Now()
	k := p.openAuthenticated()
	k.writeRaw(frame)
	if a := k.readAck(); a.Failed {
		t.Fatalf("ack %+v", a)
	}
	if took := time.Since(begun); took > 12*time.Second {
		t.Errorf("a whole frame waited %v for those that were half sent", took)
	}
}
