package flx

import (
	"strings"
	"testing"

	"felix/fanout"
	"felix/netio/wire"
)

// A client that stalls in the middle of maximum-size frames blocks only other frames of that size,
// even if the budget holds just two of them.
func TestPartialLargeFramesDoNotBlockSmallFrames(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.IngressBytes = 32 << 20 }})
	f.createStream("updates", 1, fanout.DropNew)
	const most = 16 << 20
	for range 3 {
		k := f.connect().openAuthenticated()
		k.writeRaw(wire.AppendHeader(nil, wire.Header{Flags: wire.FlagPublishBatch, Length: most}))
		k.writeRaw(make([]byte, 5<<10))
	}
	waitFor(t, "a chunk for one", func() bool { return f.service.Budgets().Requests.Held() >= most })
	waitFor(t, "the other to wait for one", func() bool {
		return f.service.Budgets().Requests.WaiterCount() > 0
	})
	k := f.connect().openAuthenticated()
	for i, size := range []int{100, 100 << 10, 900 << 10} {
		k.publish(batch(uint64(i), "updates", "", strings.Repeat("x", size)))
		if a := k.readAck(); a.Failed || a.RequestID != uint64(i) {
			t.Fatalf("%d bytes: %+v", size, a)
		}
	}
}
