package localpeer

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"
	"testing"

	"felix/netio/sockets"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func admitting(uids ...int) *Guard {
	g := new(Guard)
	g.Admit(uids...)
	return g
}

// guards returns a guard that admits the account of this test, and a guard that admits another account.
func guards() (own, others *Guard) { return admitting(os.Geteuid()), admitting(os.Geteuid() + 1) }

// wantVerdict checks that the verdict contains reason, or that it is nil if reason is empty.
func wantVerdict(t *testing.T, ctx context.Context, reason string) {
	t.Helper()
	if err := Verdict(ctx); (err == nil) != (reason == "") || err != nil && !strings.Contains(err.Error(), reason) {
		t.Errorf("the verdict is %v, want %q", err, reason)
	}
}

// checkListen skips the test if host is an IPv6 address that this machine lacks, and fails it on any other error.
func checkListen(t *testing.T, host string, err error) {
	t.Helper()
	if strings.Contains(host, ":") && (errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EAFNOSUPPORT)) {
		t.Skip("this machine has no IPv6 loopback address:", err)
	}
	if err != nil {
		t.Fatal(err)
	}
}

func connectTCP(t *testing.T, host string) (client *net.TCPConn, accepted net.Conn) {
	listener, err := net.Listen("tcp", host+":0")
	checkListen(t, host, err)
	defer listener.Close()
	client = must(net.DialTCP("tcp", nil, listener.Addr().(*net.TCPAddr)))
	accepted = must(listener.Accept())
	t.Cleanup(func() {
		client.Close()
		accepted.Close()
	})
	return client, accepted
}

func TestTCPClientHasTheOwnerOfItsSocket(t *testing.T) {
	own, others := guards()
	for _, host := range []string{"127.0.0.1", "127.3.2.1", "[::1]"} {
		t.Run(host, func(t *testing.T) {
			client, accepted := connectTCP(t, host)
			wantVerdict(t, own.CheckTCP(t.Context(), accepted), "")
			wantVerdict(t, others.CheckTCP(t.Context(), accepted), "runs as user")
			client.CloseWrite()
			wantVerdict(t, own.CheckTCP(t.Context(), accepted), "")
		})
	}
}

func TestClosedTCPClientHasNoOwner(t *testing.T) {
	own := admitting(0, os.Geteuid())
	client, accepted := connectTCP(t, "127.0.0.1")
	client.Close()
	wantVerdict(t, own.CheckTCP(t.Context(), accepted), "closed")

	client, accepted = connectTCP(t, "127.0.0.1")
	client.SetLinger(0)
	client.Close()
	wantVerdict(t, own.CheckTCP(t.Context(), accepted), "closed")
	if successor, err := net.Listen("tcp", client.LocalAddr().String()); err == nil {
		defer successor.Close()
		wantVerdict(t, own.CheckTCP(t.Context(), accepted), "closed")
	}
}

func TestAddressInPROXYHeaderIsIgnored(t *testing.T) {
	own, _ := guards()
	_, accepted := connectTCP(t, "127.0.0.1")
	proxied := sockets.ProxiedConn{
		TCPConn: accepted.(sockets.TCPConn), Client: &net.TCPAddr{IP: net.IPv6loopback, Port: 1},
	}
	wantVerdict(t, own.CheckTCP(t.Context(), proxied), "")
}

func TestQUICClientHasTheOwnerOfItsSocket(t *testing.T) {
	own, others := guards()
	for _, tt := range []struct{ network, bound, host string }{
		{"udp4", "127.0.0.1:0", "127.0.0.1"},
		{"udp4", "0.0.0.0:0", "127.0.0.1"},
		{"udp", "[::]:0", "127.0.0.1"},
		{"udp", "[::]:0", "::ffff:127.0.0.1"},
		{"udp", "[::]:0", "::1"},
		{"udp6", "[::1]:0", "::1"},
	} {
		t.Run(tt.bound+" to "+tt.host, func(t *testing.T) {
			host := netip.MustParseAddr(tt.host)
			listener, err := net.ListenUDP("udp", &net.UDPAddr{IP: host.AsSlice()})
			checkListen(t, tt.host, err)
			defer listener.Close()
			client := must(net.ListenPacket(tt.network, tt.bound))
			defer client.Close()
			local := addrPortOf(listener.LocalAddr())
			remote := net.UDPAddrFromAddrPort(netip.AddrPortFrom(host, addrPortOf(client.LocalAddr()).Port()))
			for guard, reason := range map[*Guard]string{own: "", others: "runs as user"} {
				ctx, finish := guard.CheckQUIC(t.Context(), local, remote)
				wantVerdict(t, ctx, "not checked")
				finish()
				wantVerdict(t, ctx, reason)
			}
		})
	}
}

func TestDoubtfulQUICClientsAreRejected(t *testing.T) {
	own := admitting(0, os.Geteuid())
	local := netip.MustParseAddrPort("127.0.0.1:5000")
	client := must(net.ListenPacket("udp4", sockets.RandomLoopbackHost()+":0"))
	ctx, finish := own.CheckQUIC(t.Context(), local, client.LocalAddr())
	client.Close()
	if successor, err := net.ListenPacket("udp4", client.LocalAddr().String()); err == nil {
		defer successor.Close()
	}
	finish()
	wantVerdict(t, ctx, "closed")

	for remote, reason := range map[string]string{"192.0.2.1:50000": "not a loopback", "127.0.0.1:53": "ephemeral"} {
		ctx, finish := own.CheckQUIC(t.Context(), local, net.UDPAddrFromAddrPort(netip.MustParseAddrPort(remote)))
		finish()
		wantVerdict(t, ctx, reason)
	}
}

func TestUncheckedConnectionsAreNotAdmitted(t *testing.T) {
	retired, _ := guards()
	retired.Retire()
	_, accepted := connectTCP(t, "127.0.0.1")
	for _, guard := range []*Guard{nil, retired} {
		wantVerdict(t, guard.CheckTCP(t.Context(), accepted), "not checked")
	}
}

func TestUnmappedAccountsHaveNoID(t *testing.T) {
	defer func(original func() int) { unmappedUID = original }(unmappedUID)
	unmappedUID = os.Geteuid
	own, _ := guards()
	_, accepted := connectTCP(t, "127.0.0.1")
	wantVerdict(t, own.CheckTCP(t.Context(), accepted), "user namespace")
}
