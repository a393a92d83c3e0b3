package flx

import (
	"slices"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/netio/memnet"
)

// Once half of the slots for unauthenticated connections are in use, clients must validate their
// address with a Retry.
func TestForgedAddressesDoNotFillTheLimiter(t *testing.T) {
	memnet.Test(t, testForgedAddressesDoNotFillTheLimiter)
}

func testForgedAddressesDoNotFillTheLimiter(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.Unauthenticated = 4 }})
	d := f.dialer()
	for i := range 4 {
		retries := f.stats().RetriesSent
		conn, err := d.dial()
		if err != nil {
			t.Fatal(err)
		}
		if retried := f.stats().RetriesSent > retries; retried != (i >= 2) {
			t.Errorf("with %d connections, Retry sent: %v", i, retried)
		}
		defer conn.CloseWithError(0, "")
	}
	fifth, err := d.dial()
	if err != nil {
		t.Fatal(err)
	}
	defer fifth.CloseWithError(0, "")
	if s := f.stats(); s.Unauthenticated != 4 || s.EvictedUnauthenticated != 1 {
		t.Errorf("%d unauthenticated and %d evicted connections, want 4 and 1", s.Unauthenticated, s.EvictedUnauthenticated)
	}
}

// Silent QUIC connections do not use up the limits on clients, and the oldest is evicted.
func TestSilentQUICConnectionsDoNotLockOutClients(t *testing.T) {
	memnet.Test(t, testSilentQUICConnectionsDoNotLockOutClients)
}

func testSilentQUICConnectionsDoNotLockOutClients(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		c.Limits.Unauthenticated, c.Limits.ConnectionsPerIP, c.Limits.AuthTimeout = 4, 2, 10*time.Minute
	}})
	d := f.dialer()
	var silent []*quic.Conn
	for range 4 {
		conn, err := d.dial()
		if err != nil {
			t.Fatal(err)
		}
		defer conn.CloseWithError(0, "")
		silent = append(silent, conn)
	}
	f.connect().assertAlive()
	waitFor(t, "a silent connection to be closed", func() bool {
		return slices.ContainsFunc(silent, func(c *quic.Conn) bool { return c.Context().Err() != nil })
	})
}

// A client that completes a Retry is admitted at any handshake rate, and no Retry is sent below the
// rate limit.
func TestHandshakeRateTriggersRetry(t *testing.T) { memnet.Test(t, testHandshakeRateTriggersRetry) }

func testHandshakeRateTriggersRetry(t *testing.T) {
	for _, tt := range []struct {
		rate    int
		dials   int
		retries func(n uint64) bool
	}{
		{rate: 1, dials: 20, retries: func(n uint64) bool { return n > 0 }},
		{rate: 1000, dials: 20, retries: func(n uint64) bool { return n == 0 }},
		{rate: -1, dials: 20, retries: func(n uint64) bool { return n == 0 }},
	} {
		f := startServer(t, fixtureOptions{cores: 1, change: func(c *testConfig) { c.Limits.HandshakesPerSecond = tt.rate }})
		d := f.dialer()
		for range tt.dials {
			conn, err := d.dial()
			if err != nil {
				t.Fatal(err)
			}
			defer conn.CloseWithError(0, "")
		}
		if s := f.stats(); !tt.retries(s.RetriesSent) || s.Clients != int64(tt.dials) {
			t.Errorf("rate %d: %d retries for %d connections", tt.rate, s.RetriesSent, s.Clients)
		}
	}
}
