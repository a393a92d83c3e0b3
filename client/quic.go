package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/quic-go/quic-go"

	"felix/netio/flow"
	"felix/netio/udp"
)

// This file implements the QUIC transport. It is the only file of the package that uses quic-go.

const (
	// quicIdleTimeout closes a connection that has received nothing for this long. Keep-alives are
	// sent after a third of this time.
	quicIdleTimeout = 6 * time.Second

	// Flow-control receive windows. A stream's window grows with use. The connection's window is so
	// large that it is never exhausted; otherwise subscription streams that are not being read
	// would block the responses on all other streams.
	initialStreamWindowBytes = 512 << 10
	maxStreamWindowBytes     = 16 << 20
	connWindowBytes          = 8192 * maxStreamWindowBytes
)

// A quicSession is one QUIC connection with its socket.
type quicSession struct {
	conn           *conn
	quic           *quic.Conn
	closeTransport func() // closes the quic.Transport and its socket
}

type quicStream struct{ *quic.Stream }

func (s quicStream) abort() {
	s.CancelRead(0)
	s.CancelWrite(0)
}

// A meteredQUICStream is a quicStream that implements sendMeter.
type meteredQUICStream struct {
	quicStream
	writtenBytes atomic.Int64 // passed to Write
	packedBytes  atomic.Int64 // put into packets
}

// Write counts the progress of a large write for each packet, and that of any other write at its end.
func (s *meteredQUICStream) Write(b []byte) (n int, err error) {
	s.writtenBytes.Add(int64(len(b)))
	if len(b) <= maxWriteBytes {
		n, err = s.Stream.Write(b)
		s.packedBytes.Add(int64(n))
		return n, err
	}
	return s.WriteWithLimit(b, func(packetBytes int) int {
		s.packedBytes.Add(int64(packetBytes))
		return packetBytes
	})
}

func (s *meteredQUICStream) sendProgress() flow.SendProgress {
	packed := s.packedBytes.Load()
	return flow.SendProgress{DeliveredBytes: packed, PendingBytes: s.writtenBytes.Load() - packed}
}

// dialQUIC performs the QUIC handshake with peer on a new socket and sets c.session.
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
	options := udp.Options{Logger: c.client.config.logger}
	socket, err := c.client.config.network.ListenUDP(netip.AddrPortFrom(local, 0), options)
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
	s := &quicSession{conn: c, quic: q, closeTransport: free}
	c.session = s
	udp.WatchBlackHole(q, c.client.config.network.InMemory(), func() { c.closeAsLost(udp.ErrBlackHole) })
	if !c.client.spawn(s.monitor) {
		s.close()
		return ErrClosed
	}
	return nil
}

func (c *Client) quicConfig(loopback bool) *quic.Config {
	q := &quic.Config{
		HandshakeIdleTimeout:           c.config.dialTimeout,
		MaxIdleTimeout:                 quicIdleTimeout,
		KeepAlivePeriod:                quicIdleTimeout / 3,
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

// isFatalQUIC reports whether a QUIC handshake failed for a reason that a retry cannot fix, such as
// an untrusted certificate or a protocol mismatch.
func isFatalQUIC(err error) bool {
	transport, ok := errors.AsType[*quic.TransportError](err)
	return ok && transport.ErrorCode.IsCryptoError() || errors.As(err, new(*quic.VersionNegotiationError))
}

func (s *quicSession) close() {
	s.quic.CloseWithError(0, "")
	s.closeTransport()
}

func (s *quicSession) connectionCount() int {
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
	return &meteredQUICStream{quicStream: quicStream{st}}, nil
}

const (
	quicCheckInterval = 400 * time.Millisecond
	// silentChecksBeforeProbe is the number of consecutive checks without a received packet after
	// which the client probes the broker. These checks take slightly longer than the 2 s within
	// which a live broker responds to a keep-alive.
	silentChecksBeforeProbe = 6
)

// monitor closes the conn when the QUIC connection ends. It also detects within 3 s that the broker
// of an idle connection has stopped or restarted, which takes QUIC itself 8 s.
//
// A restarted broker resets unknown connections, but not in response to a packet as small as a
// keep-alive (RFC 9000, section 10.3.3), so monitor sends a larger probe. Silence alone does not
// close the connection before quicIdleTimeout, because the network may be slow.
func (s *quicSession) monitor() {
	ticker := time.NewTicker(quicCheckInterval)
	defer ticker.Stop()
	lastPackets, silent := uint64(0), 0
	for {
		select {
		case <-s.conn.closed:
			return
		case <-s.quic.Context().Done():
			s.conn.closeAsLost(context.Cause(s.quic.Context()))
			return
		case <-s.conn.client.ctx.Done():
			s.conn.close(ErrClosed)
			return
		case <-ticker.C:
		}
		if now := s.quic.ConnectionStats().PacketsReceived; now != lastPackets {
			lastPackets, silent = now, 0
			continue
		}
		silent++
		if silent == silentChecksBeforeProbe {
			s.probe()
		}
	}
}

// probe sends packets that provoke a stateless reset or an ICMP error if the broker has restarted
// or stopped. It returns when the broker responds, the connection fails or quicIdleTimeout expires.
func (s *quicSession) probe() {
	c := s.conn
	ctx, cancel := context.WithTimeout(c.client.callCtx, quicIdleTimeout)
	defer cancel()
	c.watchPortUnreachable(ctx, c.close)
	if st, err := c.openControlStream(ctx, 0); err == nil {
		st.abort()
	}
}

// watchPortUnreachable sends an empty datagram, which brokers ignore, and calls onUnreachable if
// the peer responds with ICMP port unreachable before ctx ends. It does not block. It uses a
// separate socket, because the kernel reports that error only to connected sockets and the QUIC
// socket is not connected.
func (c *conn) watchPortUnreachable(ctx context.Context, onUnreachable func(error)) {
	c.client.spawn(func() {
		socket, err := c.client.config.network.DialContext(ctx, "udp", c.remoteAddr)
		if err != nil {
			return
		}
		defer socket.Close()
		stop := context.AfterFunc(ctx, func() { socket.Close() })
		defer stop()
		_, err = socket.Write(nil)
		if err == nil {
			_, err = socket.Read(make([]byte, 1))
		}
		if errors.Is(err, syscall.ECONNREFUSED) {
			onUnreachable(errConnRefused)
		}
	})
}
