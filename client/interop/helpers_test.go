package interop

import (
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"
)

// anyPort is a listen address that selects a free loopback port.
const anyPort = "127.0.0.1:0"

// startProxy starts a proxy from listen to target. It is closed at the end of the test.
func startProxy(t *testing.T, listen, target string) *Proxy {
	t.Helper()
	from, err := netip.ParseAddrPort(listen)
	check(t, err)
	to, err := netip.ParseAddrPort(target)
	check(t, err)
	p, err := newProxy(ProxyConfig{Listen: from, Upstream: to, Rand: rand.NewPCG(1, 2)})
	check(t, err)
	t.Cleanup(func() { check(t, p.Close()) })
	return p
}

// eventually polls until ok returns true, and fails the test after waitTimeout.
func eventually(t *testing.T, description string, ok func() bool) {
	t.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for deadline := time.After(waitTimeout); !ok(); {
		select {
		case <-tick.C:
		case <-deadline:
			t.Fatalf("waited %v for %s", waitTimeout, description)
		}
	}
}
