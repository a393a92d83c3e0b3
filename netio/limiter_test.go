package netio

import (
	"cmp"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"felix/netio/flow"
)

func TestHandshakeRate(t *testing.T) {
	now := 5 * time.Second
	core := newTestLimiter(Limits{HandshakesPerSecond: 10}).forCore(func() time.Duration { return now })
	h := &core.quicHandshakes
	spend := func(n int) {
		t.Helper()
		for i := range n {
			if h.exceeded(now) {
				t.Fatalf("%v: spent after %d handshakes, want %d", now, i, n)
			}
			h.record(now)
		}
		if !h.exceeded(now) || !core.requireRetry() {
			t.Fatalf("%v: not spent after %d handshakes", now, n)
		}
	}
	spend(10) // the burst is one second of the rate
	for range 1000 {
		h.record(now) // handshakes after a Retry build up no debt
	}
	now += 300 * time.Millisecond
	h.record(now - 200*time.Millisecond) // a goroutine that read the clock earlier
	spend(2)
	now += time.Hour
	spend(10)
	if n := core.retryPacketsSent.Load(); n != 3 {
		t.Errorf("%d retries counted, want 3", n)
	}
	off := newTestLimiter(Limits{HandshakesPerSecond: -1}).forCore(func() time.Duration { return now })
	for range 10_000 {
		off.quicHandshakes.record(now)
	}
	if off.requireRetry() {
		t.Error("a Retry is required although the rate is unlimited")
	}
}

// Unauthenticated connections are limited per source, an IPv6 /64 network is one source, and all
// counts return to zero.
func TestUnauthenticatedPerIP(t *testing.T) {
	limiter := newTestLimiter(Limits{UnauthenticatedPerIP: 2, ClientsPerIP: 3})
	core := limiter.forCore(func() time.Duration { return 0 })
	var slots []*connReservation
	for _, tt := range []struct {
		addr string
		auth bool // the connection authenticates
		want error
	}{
		{"192.0.2.1:1", false, nil},
		{"192.0.2.1:2", false, nil},
		{"192.0.2.1:3", false, nil}, // evicts,
		{"192.0.2.2:1", false, nil},
		{"198.51.100.1:1", true, nil},
		{"198.51.100.1:2", true, nil},
		{"198.51.100.1:3", true, nil},
		{"198.51.100.1:4", true, errTooManyClientsPerIP},
		{"[2001:db8:1:2::1]:1", false, nil},
		{"[2001:db8:1:2::2]:1", false, nil},
		{"[2001:db8:1:2:ffff::]:1", false, nil}, // evicts,
		{"[2001:db8:1:3::1]:1", false, nil},
	} {
		reservation, err := core.admitQUIC(net.UDPAddrFromAddrPort(netip.MustParseAddrPort(tt.addr)))
		if err != tt.want {
			t.Errorf("%s: %v, want %v", tt.addr, err, tt.want)
		}
		if reservation == nil {
			continue
		}
		slots = append(slots, reservation)
		if tt.auth {
			if err := reservation.authenticateQUIC(unlimitedQuota{}); err != nil {
				t.Errorf("authenticate %s: %v", tt.addr, err)
			}
		}
	}
	if c, u := limiter.clients.Load(), limiter.unauthenticated.Len(); c != 3 || u != 6 {
		t.Errorf("%d clients and %d unauthenticated connections; want 3 and 6", c, u)
	}
	for _, reservation := range slots {
		reservation.release()
	}
	if c, u, n := limiter.clients.Load(), limiter.unauthenticated.Len(), limiter.perIP.Size(); c != 0 || u != 0 || n != 0 {
		t.Errorf("%d connections, %d unauthenticated and %d addresses are left", c, u, n)
	}
}

// An unlimitedQuota is a ClientQuota that admits every client.
type unlimitedQuota struct{}

func (unlimitedQuota) AcquireConnection(_, _ flow.LimitUse) error { return nil }
func (unlimitedQuota) ReleaseConnection()                         {}
func (unlimitedQuota) CheckTCPShare(flow.LimitUse) error          { return nil }

// newTestLimiter returns a limiter with no memory budget and generous total counts.
func newTestLimiter(l Limits) *connLimiter {
	l.Clients, l.Unauthenticated = 1000, 1000
	l.UnauthenticatedPerIP = cmp.Or(l.UnauthenticatedPerIP, 1000)
	var limits atomic.Pointer[Limits]
	limits.Store(&l)
	return newConnLimiter(&limits, NewMemory(MemoryConfig{}))
}
