package flow

import (
	"net/netip"
	"testing"
	"time"
)

// A flood evicts only its own connections, in whichever stage it stops.
func TestFloodDoesNotEvictAClientInAnotherGroup(t *testing.T) {
	floodAddr, otherAddr := netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("192.0.2.1")
	for _, tt := range []struct {
		name                    string
		addr                    netip.Addr
		clientStage, floodStage Stage
		sourceLimit             int
	}{
		{"client is ahead", floodAddr, 1, 0, 8},
		{"flood is ahead", floodAddr, 0, 2, 8},
		{"other address", otherAddr, 0, 0, 8},
		{"limit per address", floodAddr, 1, 0, 4},
	} {
		var p PendingConns
		client, _ := p.Add(tt.addr, tt.clientStage, 0, 8, tt.sourceLimit)
		client.SetCloser(func() { t.Errorf("%s: the client was evicted", tt.name) })
		var flood []*PendingConn
		closed := 0
		for i := range 100 {
			c, _ := p.Add(floodAddr, 0, 0, 8, tt.sourceLimit)
			c.Advance(tt.floodStage)
			c.SetCloser(func() {
				if i != closed {
					t.Errorf("%s: connection %d was evicted before %d", tt.name, i, closed)
				}
				closed++
			})
			flood = append(flood, c)
		}
		if total, _ := p.Closing(floodAddr); p.Len() != tt.sourceLimit || total != 101-tt.sourceLimit || closed != total {
			t.Errorf("%s: %d pending, %d closing, %d closed", tt.name, p.Len(), total, closed)
		}
		for _, c := range append(flood, client, client) {
			c.Remove()
		}
		if p.count != 0 || p.closing != 0 || len(p.sources) != 0 {
			t.Errorf("%s: %d pending, %d closing and %d sources are left", tt.name, p.count, p.closing, len(p.sources))
		}
	}
}

func TestEvictionBeforeSetCloserAndAcceptDelay(t *testing.T) {
	var p PendingConns
	c, _ := p.Add(netip.Addr{}, 1, time.Second, 1, 1)
	if p.AcceptDelay(time.Second, 2) != 0 || p.AcceptDelay(time.Second, 1) != evictionInterval ||
		p.AcceptDelay(2*time.Second, 1) != 0 {
		t.Error("the delay must apply only to a full set with a young victim")
	}
	if p.Evict(func(s Stage) bool { return s == 0 }) || !p.Evict(func(s Stage) bool { return s == 1 }) {
		t.Error("Evict ignores the stage")
	}
	closed := false
	c.SetCloser(func() { closed = true })
	if !closed {
		t.Error("an evicted connection stays open")
	}
}
