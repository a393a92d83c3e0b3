package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"syscall"
	"time"

	"github.com/quic-go/quic-go"

	"felix/netio/udp"
)

// This file is the transport over QUIC. No other one of the package knows quic-go.

const (
	// idleTimeout ends a connection whose broker is not heard any more; a third of it, 2 s, is the time after which a
	// living one is made to be heard (WIRE section 1.1).
	idleTimeout = 6 * time.Second

	// Receive windows: what the broker may send before it is read. Those of the streams grow with use. The connection's
	// is never used up: if it were, feeds that nobody reads would hold back the answers to everything else.
	initialStreamWindowBytes = 512 << 10
	maxStreamWindowBytes     = 16 << 20
	connWindowBytes          = 8192 * maxStreamWindowBytes
)

// A quicSession is one QUIC connection with its socket.
type quicSession struct {
	owner          *conn
	quic           *quic.Conn
	closeTransport func() // closes transport and socket
}

type quicStream struct{ *quic.Stream }

func (s quicStream) abort() {
	s.CancelRead(0)
	s.CancelWrite(0)
}

// dialQUIC makes the connection of c.
func (c *conn) dialQUIC(ctx context.Context, peer netip.AddrPort) error {
	config, err := c.client.tlsConfig(c.addr)
	if err != nil {
		return err
	}
	local := netip.IPv4Unspecified()
	switch to := peer.Addr(); {
	case to.IsLoopback() && to.Is4():
		local = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	case to.IsLoopback():
		local = netip.IPv6Loopback()
	case to.Is6():
		local = netip.IPv6Unspecified()
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	c.watchPortUnreachable(ctx, cancel)
	socket, err := udp.Listen(netip.AddrPortFrom(local, 0), udp.Options{Logger: c.client.config.logger})
	if err != nil {
		return err
	}
	transport := &quic.Transport{Conn: socket}
	free := func() {
		transport.Close()
		socket.Close()
	}
	q, err := transport.Dial(ctx, net.UDPAddrFromAddrPort(peer), config,
		c.client.quicConfig(peer.Addr().IsLoopback()))
	if err != nil {
		free()
		return err
	}
	s := &quicSession{owner: c, quic: q, closeTransport: free}
	c.session = s
	if !c.client.spawn(s.monitor) {
		s.close()
		return ErrClosed
	}
	return nil
}

func (c *Client) quicConfig(loopback bool) *quic.Config {
	q := &quic.Config{
		HandshakeIdleTimeout:           c.config.dialTimeout,
		MaxIdleTimeout:                 idleTimeout,
		KeepAlivePeriod:                idleTimeout / 3,
		InitialStreamReceiveWindow:     initialStreamWindowBytes,
		MaxStreamReceiveWindow:         maxStreamWindowBytes,
		InitialConnectionReceiveWindow: connWindowBytes,
		MaxConnectionReceiveWindow:     connWindowBytes,
		MaxIncomingStreams:             -1,
		MaxIncomingUniStreams:          -1,
	}
	q.InitialPacketSize, q.DisablePathMTUDiscovery = udp.PacketSizes(c.config.MaxPacketBytes, loopback)
	return q
}

// isFatalQUIC reports that a handshake failed for a reason that does not pass: a certificate that does not verify, a
// protocol that the peer does not speak.
func isFatalQUIC(err error) bool {
	var transport *quic.TransportError
	var version *quic.VersionNegotiationError
	return errors.As(err, &transport) && transport.ErrorCode.IsCryptoError() || errors.As(err, &version)
}

func (s *quicSession) close() {
	s.quic.CloseWithError(0, "")
	s.closeTransport()
}

func (s *quicSession) connections() int {
	if s.quic.Context().Err() != nil {
		return 0
	}
	return 1
}

func (s *quicSession) openStream(ctx context.Context) (transportStream, error) {
	st, err := s.quic.OpenStreamSync(ctx)
	if err != nil {
		return nil, err
	}
	return quicStream{st}, nil
}

const (
	quicCheckInterval = 400 * time.Millisecond
	// silentChecksBeforeProbe are a little more than the 2 s after which a living broker answers a keep-alive.
	silentChecksBeforeProbe = 6
)

// monitor notices the end of the connection, and within 3 s that a broker is gone to which nothing is sent. QUIC by itself takes 8 s: a broker that was
// started again resets connections that it does not know, but not for a packet as small as a keep-alive (RFC 9000,
// section 10.3.3), so a larger one is sent. Mere silence ends nothing before idleTimeout: a network may be slow.
func (s *quicSession) monitor() {
	ticker := time.NewTicker(quicCheckInterval)
	defer ticker.Stop()
	lastPackets, silent := uint64(0), 0
	for {
		select {
		case <-s.owner.closed:
			return
		case <-s.quic.Context().Done():
			s.owner.closeAsLost(context.Cause(s.quic.Context()))
			return
		case <-s.owner.client.ctx.Done():
			s.owner.close(ErrClosed)
			return
		case <-ticker.C:
		}
		if now := s.quic.ConnectionStats().PacketsReceived; now != lastPackets {
			lastPackets, silent = now, 0
			continue
		}
		if silent++; silent == silentChecksBeforeProbe {
			s.probe()
		}
	}
}

// probe makes the broker's machine say that the broker is gone, if it is. Otherwise it returns when the broker is heard
// again.
func (s *quicSession) probe() {
	c := s.owner
	ctx, cancel := context.WithTimeout(c.client.callCtx, idleTimeout)
	defer cancel()
	c.watchPortUnreachable(ctx, c.close)
	if st, err := c.openControl(ctx, 0); err == nil {
		st.abort()
	}
}

// watchPortUnreachable calls end when the broker's machine says that nobody listens on the port, before the context ends. The
// kernel tells that to connected sockets only, which those of QUIC are not. The datagram is empty; a broker skips it.
func (c *conn) watchPortUnreachable(ctx context.Context, onUnreachable func(error)) {
	c.client.spawn(func() {
		socket, err := net.Dial("udp", c.remote)
		if err != nil {
			return
		}
		defer socket.Close()
		stop := context.AfterFunc(ctx, func() { socket.Close() })
		defer stop()
		if _, err = socket.Write(nil); err == nil {
			_, err = socket.Read(make([]byte, 1))
		}
		if errors.Is(err, syscall.ECONNREFUSED) {
			onUnreachable(errConnRefused)
		}
	})
}
