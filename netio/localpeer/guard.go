package localpeer

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"

	"felix/netio/sockets"
)

var (
	errNotChecked = errors.New("the account of the client was not checked")
	errClosed     = errors.New("the client has closed its socket")
)

// A socket is the client's end of a connection.
type socket struct {
	uid    int
	cookie uint64 // the kernel never reuses it
}

// A Guard decides which accounts may use a listener. A nil or zero Guard checks nothing, and so admits no account.
type Guard struct {
	admitted atomic.Pointer[[]int]
}

// Admit makes the Guard check new connections, and admit those of the given user IDs.
func (g *Guard) Admit(uids ...int) {
	prepare()
	g.admitted.Store(&uids)
}

// Retire ends the checks, once their verdicts are not needed.
func (g *Guard) Retire() { g.admitted.Store(nil) }

func (g *Guard) isActive() bool { return g != nil && g.admitted.Load() != nil }

// verdictKey is the context key of a connection's *atomic.Pointer[error], which is nil during a QUIC handshake.
type verdictKey struct{}

// Verdict returns nil if a Guard has admitted the connection from whose context ctx is derived, and otherwise the
// reason.
func Verdict(ctx context.Context) error {
	if verdict, ok := ctx.Value(verdictKey{}).(*atomic.Pointer[error]); ok && verdict.Load() != nil {
		return *verdict.Load()
	}
	return errNotChecked
}

// CheckTCP checks an accepted connection, and returns a context for it that has the verdict.
func (g *Guard) CheckTCP(ctx context.Context, conn net.Conn) context.Context {
	if !g.isActive() {
		return ctx
	}
	if proxied, ok := conn.(sockets.ProxiedConn); ok {
		conn = proxied.TCPConn
	}
	verdict := new(atomic.Pointer[error])
	verdict.Store(new(g.evaluate(findTCPPeer(conn))))
	return context.WithValue(ctx, verdictKey{}, verdict)
}

// CheckQUIC must be called before the listener at local responds to the first datagram from remote. It returns a
// context for the connection, which has the verdict after the handshake has completed and finish was called.
func (g *Guard) CheckQUIC(
	ctx context.Context, local netip.AddrPort, remote net.Addr,
) (_ context.Context, finish func()) {
	if !g.isActive() {
		return ctx, func() {}
	}
	peer := addrPortOf(remote)
	before, err := findUDPPeer(local, peer)
	verdict := new(atomic.Pointer[error])
	return context.WithValue(ctx, verdictKey{}, verdict), func() {
		if after, _ := findUDPPeer(local, peer); err == nil && after != before {
			err = errClosed
		}
		verdict.Store(new(g.evaluate(before, err)))
	}
}

// evaluate returns the verdict for the result of a lookup.
func (g *Guard) evaluate(peer socket, err error) error {
	if err != nil {
		return fmt.Errorf("the account of the client is unknown: %w", err)
	}
	if admitted := g.admitted.Load(); admitted == nil || !slices.Contains(*admitted, peer.uid) {
		return fmt.Errorf("the client runs as user %d", peer.uid)
	}
	return nil
}

// addrPortOf returns the zero AddrPort unless addr is a TCP or UDP address.
func addrPortOf(addr net.Addr) netip.AddrPort {
	if a, ok := addr.(interface{ AddrPort() netip.AddrPort }); ok {
		return a.AddrPort()
	}
	return netip.AddrPort{}
}
