package netio

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"time"

	"felix/core"
	"felix/netio/localpeer"
	"felix/netio/sockets"
)

// A Handler speaks an application protocol on the connections that a Server accepts.
type Handler interface {
	// ServeConn serves c and returns when all goroutines that use c have finished. It is called on
	// the connection's own goroutine, after the TLS handshake.
	ServeConn(c *Conn)

	// CloseMessage returns the last bytes to send on a TCP connection that Conn.Close has ended.
	// Unlike QUIC, TCP has no way of its own to report a close code.
	CloseMessage(code CloseCode, reason string) []byte
}

// Config configures a Server. Only the limits can change after Listen.
type Config struct {
	// Group provides the cores that connections are assigned to, and the clock.
	Group *core.Group
	// Handler receives every accepted connection.
	Handler Handler

	// Network opens the sockets. Nil selects sockets.OS.
	Network sockets.Network
	// LocalGuard, if not nil, stores its verdict in the context of each connection.
	LocalGuard *localpeer.Guard
	// Listen is the address of the shared port. Port 0 selects a free port.
	Listen netip.AddrPort
	// Listeners is the number of cores that accept connections. Zero means all cores.
	Listeners int
	// ListenerPorts are the dedicated ports of the listening cores. If it is empty, they are the
	// ports that follow the shared port.
	ListenerPorts []uint16

	// TLS provides the server certificate. Its NextProtos field is ignored.
	TLS *tls.Config
	// ALPN is the name of the application protocol in the TLS handshake.
	ALPN string
	// RequireALPN rejects clients that offer no application protocol.
	RequireALPN bool
	// MinConnsForLoopReads is the number of open TCP connections below which LoopReadable.PrefersLoop
	// returns false. A connection that a loop has read once stays eligible.
	MinConnsForLoopReads int
	// MaxPacketBytes limits the size of a QUIC packet; see udp.PacketSizes.
	MaxPacketBytes int
	// QUICIdleTimeout returns the idle timeout for a new QUIC connection. The client's timeout applies if
	// it is shorter. The function must not block. Nil selects DefaultQUICIdleTimeout.
	QUICIdleTimeout func() time.Duration
	// ResetSecret derives the stateless reset key of each socket, and TokenKey encrypts Retry
	// tokens. Both should survive a restart, so that clients notice the restart immediately.
	ResetSecret, TokenKey [32]byte

	// Limits are the initial limits. Server.SetLimits replaces them.
	Limits Limits
	// Memory counts the connections and their receive windows.
	Memory *Memory
	// OnEvict, if not nil, is called with the address of each unauthenticated connection that was
	// closed to admit another connection. Calls may be concurrent.
	OnEvict func(addr netip.Addr)
	// Logger receives warnings. Nil discards them.
	Logger *slog.Logger
}

// Limits restricts the connections of a Server. There are no defaults: the caller sets every field.
// A client that would exceed a count is rejected.
type Limits struct {
	// Clients limits the number of clients, and ClientsPerIP the number of clients from one source
	// address. A client is an authenticated QUIC connection or a group of authenticated TCP
	// connections; see Conn.Authenticate. A negative value disables the limit.
	Clients, ClientsPerIP int
	// Unauthenticated limits the connections that have not authenticated yet, and
	// UnauthenticatedPerIP limits them per source address, except for loopback addresses. At either
	// limit, a new connection evicts an older connection; see flow.PendingConns.
	Unauthenticated, UnauthenticatedPerIP int
	// HandshakesPerSecond is the rate of QUIC handshakes per listening core above which a new client
	// must prove its address with a Retry packet. A negative value disables the limit.
	HandshakesPerSecond int
	// AuthTimeout is the time within which a connection must authenticate before it is closed. A
	// negative value disables the timeout.
	AuthTimeout time.Duration
	// Streams and UniStreams limit the bidirectional and unidirectional streams that a client may
	// have open on one QUIC connection.
	Streams, UniStreams int
	// InitialStreamWindowBytes and MaxStreamWindowBytes are the initial and the largest receive
	// window of a QUIC stream.
	InitialStreamWindowBytes, MaxStreamWindowBytes int
	// InitialConnWindowBytes and MaxConnWindowBytes are the initial and the largest receive window
	// of a connection.
	InitialConnWindowBytes, MaxConnWindowBytes int
	// LogLinesPerMinute limits the log lines for each LogCause.
	LogLinesPerMinute int
}

func (c *Config) network() sockets.Network { return sockets.OrOS(c.Network) }

// listenerCount returns the number of listening cores, or an error if the settings conflict.
func (c *Config) listenerCount() (int, error) {
	cores := len(c.Group.Loops())
	n := cmp.Or(c.Listeners, cores)
	if n < 1 || n > cores {
		return 0, fmt.Errorf("listeners is %d; it must be from 1 to the number of cores (%d)", n, cores)
	}
	if ports := len(c.ListenerPorts); ports != 0 && ports != n {
		return 0, fmt.Errorf("listener_ports names %d ports for %d listeners; set one port per listener",
			ports, n)
	}
	return n, nil
}

// tlsConfig returns the TLS configuration of all sockets. It negotiates c.ALPN with clients that
// offer it, and fails the handshake of clients that offer only other protocols. Clients that offer
// no protocol, as the published clients do by default, are accepted unless RequireALPN is set.
func (c *Config) tlsConfig() *tls.Config {
	base := c.baseTLSConfig()
	withALPN := base.Clone()
	withALPN.NextProtos = []string{c.ALPN}
	withoutALPN := base.Clone()
	base.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		recordTCPHello(hello)
		switch {
		case slices.Contains(hello.SupportedProtos, c.ALPN):
			return withALPN, nil
		case len(hello.SupportedProtos) > 0:
			return withALPN, nil // crypto/tls responds with no_application_protocol
		case c.RequireALPN:
			return nil, fmt.Errorf("the client offers no application protocol and %s is required", c.ALPN)
		}
		return withoutALPN, nil
	}
	return base
}

// tlsConfigWithoutALPN returns the TLS configuration of the ports of Server.AddTCPPort.
func (c *Config) tlsConfigWithoutALPN(allowTLS12 bool) *tls.Config {
	config := c.baseTLSConfig()
	if allowTLS12 {
		config.MinVersion = tls.VersionTLS12
		config.CipherSuites = []uint16{ // the list does not affect TLS 1.3
			tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
			tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
			tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
		}
	}
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		recordTCPHello(hello)
		return nil, nil
	}
	return config
}

func (c *Config) baseTLSConfig() *tls.Config {
	config := c.TLS.Clone()
	config.MinVersion = tls.VersionTLS13
	config.NextProtos = nil
	config.DynamicRecordSizingDisabled = true // small TLS records only help browsers to render early
	return config
}

// recordTCPHello records the progress of a TCP connection. acceptQUIC records the same step for QUIC.
func recordTCPHello(hello *tls.ClientHelloInfo) {
	if reservation, ok := hello.Context().Value(reservationKey{}).(*connReservation); ok {
		reservation.pending.Advance(stageTCPHelloReceived)
	}
}
