package interop

import (
	"math/rand/v2"
	"net/netip"
	"testing"
	"time"

	"felix/core/await"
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

// eventually polls a condition until it holds, and ends the test at the timeout.
var eventually = await.Poller{Interval: time.Millisecond, Timeout: waitTimeout}.Until
