//go:build system && linux

package broker

import (
	"context"
	"net"
	"net/netip"
	"os"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"felix/netio/sockets"
	"felix/netio/udp"
)

// An accountNetwork opens sockets that belong to another account.
type accountNetwork struct {
	sockets.Network
	uid int
}

// enter makes the calling goroutine open sockets as n.uid until it calls leave. Only its thread is affected.
func (n accountNetwork) enter() (leave func()) {
	runtime.LockOSThread()
	unix.Setfsuid(n.uid)
	return func() {
		unix.Setfsuid(0)
		runtime.UnlockOSThread()
	}
}

func (n accountNetwork) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	defer n.enter()()
	return n.Network.DialContext(ctx, network, address)
}

// ListenUDP binds a dual-stack wildcard, as the published clients do.
func (n accountNetwork) ListenUDP(_ netip.AddrPort, options udp.Options) (sockets.UDPConn, error) {
	defer n.enter()()
	return n.Network.ListenUDP(netip.AddrPortFrom(netip.IPv6Unspecified(), 0), options)
}

func TestDefaultBrokerRejectsARealSecondAccount(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("switching to another user requires root")
	}
	const other = 4321
	for _, host := range []string{"127.0.0.1", "[::1]"} {
		t.Run(host, func(t *testing.T) {
			b := mustStart(t, withAllListeners(t, host))
			wantAllAdmitted(t, tryListeners(t, b, accountNetwork{sockets.OS, 0}))
			wantOnlyProbesAdmitted(t, tryListeners(t, b, accountNetwork{sockets.OS, other}), other)
		})
	}
}
