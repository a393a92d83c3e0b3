package memnet

import (
	"bytes"
	"cmp"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"time"

	"felix/netio/sockets"
	"felix/netio/udp"
)

// DatagramDelay is the time from the sending of a datagram to its arrival.
const DatagramDelay = 2 * time.Microsecond

// A udpPort is a bound UDP address. It stays bound until all of its sockets are closed.
type udpPort struct {
	network *Network
	addr    netip.AddrPort
	members []*udpConn

	state       *monitor // guards the fields below and the members
	openMembers int
	hasSent     bool
	isServer    bool // the port received a datagram before it sent one
}

// A datagram is a packet in the receive buffer of a socket.
type datagram struct {
	payload []byte
	from    netip.AddrPort
	arrival time.Time // the datagram cannot be read before this time
}

// A udpConn is a UDP socket. Its writes never block.
type udpConn struct {
	*udpPort
	remote netip.AddrPort // the only peer of a connected socket; otherwise invalid

	queue        []datagram
	queuedBytes  int
	stats        udp.Stats
	readDeadline time.Time
	wasRefused   bool // the socket is connected and has sent to a closed port; the next read reports it
	closed       bool
}

// ListenUDP binds a UDP port. Of the options, it uses only ReadBufferBytes.
func (n *Network) ListenUDP(addr netip.AddrPort, options udp.Options) (sockets.UDPConn, error) {
	conns, _, err := n.ListenSharedUDP(addr, 1, options)
	if err != nil {
		return nil, err
	}
	return conns[0], nil
}

// ListenSharedUDP binds a UDP port with count sockets, which receive datagrams by QUIC connection ID.
func (n *Network) ListenSharedUDP(
	addr netip.AddrPort, count int, options udp.Options,
) (conns []sockets.UDPConn, steered bool, err error) {
	port, err := n.bindUDP(addr, netip.AddrPort{}, count, options)
	if err != nil {
		return nil, false, udp.ListenError(addr, err)
	}
	for _, member := range port.members {
		conns = append(conns, member)
	}
	return conns, true, nil
}

func (n *Network) dialUDP(remote netip.AddrPort) (net.Conn, error) {
	port, err := n.bindUDP(netip.AddrPortFrom(remote.Addr(), 0), remote, 1, udp.Options{})
	if err != nil {
		return nil, err
	}
	return port.members[0], nil
}

func (n *Network) bindUDP(local, remote netip.AddrPort, count int, options udp.Options) (*udpPort, error) {
	return n.udpPorts.bind(local, func(bound netip.AddrPort) *udpPort {
		port := &udpPort{network: n, addr: bound, state: newMonitor(), openMembers: count}
		for range count {
			member := &udpConn{udpPort: port, remote: remote}
			member.stats.ReadBufferBytes = cmp.Or(options.ReadBufferBytes, udp.DefaultBufferBytes)
			port.members = append(port.members, member)
		}
		return port
	})
}

// deliver adds a copy of payload to the receive buffer of the member that owns it.
func (p *udpPort) deliver(payload []byte, from netip.AddrPort, delay time.Duration) {
	p.state.Lock()
	defer p.state.Unlock()
	p.isServer = p.isServer || !p.hasSent
	c := p.members[udp.MemberFor(payload, len(p.members))]
	switch {
	case c.closed || c.remote.IsValid() && c.remote != from:
	case c.queuedBytes+len(payload) > c.stats.ReadBufferBytes:
		c.stats.KernelDrops++
	default:
		arrival := time.Now().Add(delay)
		i := len(c.queue)
		for i > 0 && c.queue[i-1].arrival.Sub(arrival) > maxJitter { // Jitter does not reorder datagrams.
			i--
		}
		c.queue = slices.Insert(c.queue, i, datagram{bytes.Clone(payload), from, arrival})
		c.queuedBytes += len(payload)
		if i == 0 {
			p.state.changed.Broadcast()
		}
	}
}

func (c *udpConn) AddrPort() netip.AddrPort { return c.addr }
func (c *udpConn) LocalAddr() net.Addr      { return net.UDPAddrFromAddrPort(c.addr) }
func (c *udpConn) RemoteAddr() net.Addr     { return net.UDPAddrFromAddrPort(c.remote) }

func (c *udpConn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "udp", Source: c.LocalAddr(), Err: err}
}

func (c *udpConn) Read(b []byte) (int, error) {
	n, _, err := c.ReadFrom(b)
	return n, err
}

// ReadFrom blocks until a datagram has arrived. It discards the bytes that do not fit into b.
func (c *udpConn) ReadFrom(b []byte) (int, net.Addr, error) {
	c.state.Lock()
	defer c.state.Unlock()
	for {
		switch {
		case c.closed:
			return 0, nil, c.opError("read", net.ErrClosed)
		case hasPassed(c.readDeadline):
			return 0, nil, c.opError("read", os.ErrDeadlineExceeded)
		case c.wasRefused:
			c.wasRefused = false
			return 0, nil, c.opError("read", os.NewSyscallError("read", syscall.ECONNREFUSED))
		case len(c.queue) == 0, !c.readDeadline.IsZero() && c.queue[0].arrival.Sub(c.readDeadline) > 0:
			c.state.wait(c.readDeadline)
		case !hasPassed(c.queue[0].arrival):
			c.state.wait(c.queue[0].arrival)
		default:
			d := c.dequeue()
			return copy(b, d.payload), net.UDPAddrFromAddrPort(d.from), nil
		}
	}
}

func (c *udpConn) dequeue() datagram {
	d := c.queue[0]
	c.queue[0] = datagram{}
	c.queue = c.queue[1:]
	c.queuedBytes -= len(d.payload)
	c.stats.PacketsReceived++
	c.stats.BytesReceived += uint64(len(d.payload))
	return d
}

func (c *udpConn) Write(b []byte) (int, error) { return c.WriteTo(b, c.RemoteAddr()) }

// WriteTo sends a datagram to addr, which must be a *net.UDPAddr.
func (c *udpConn) WriteTo(b []byte, addr net.Addr) (int, error) {
	from := netip.AddrPortFrom(specifiedAddr(c.addr.Addr()), c.addr.Port())
	to := addr.(*net.UDPAddr).AddrPort()
	port, isBound := c.network.udpPorts.find(to)
	delay, isLost := c.network.findPath(from, to, c.sendsAsServer()).sendDatagram(len(b))
	if err := c.recordSend(len(b), !isBound && !isLost); err != nil {
		return 0, err
	}
	if from.Addr().IsGlobalUnicast() || to.Addr().IsGlobalUnicast() {
		delay += jitter()
	}
	if isBound && !isLost {
		port.deliver(b, from, DatagramDelay+delay)
	}
	return len(b), nil
}

// sendsAsServer records that the port sends a datagram, and reports whether the port is a server.
func (p *udpPort) sendsAsServer() bool {
	p.state.Lock()
	defer p.state.Unlock()
	p.hasSent = true
	return p.isServer
}

// recordSend counts a datagram of the given size. It fails if the socket is closed.
func (c *udpConn) recordSend(bytes int, reachedClosedPort bool) error {
	c.state.Lock()
	defer c.state.Unlock()
	if c.closed {
		return c.opError("write", net.ErrClosed)
	}
	c.stats.PacketsSent++
	c.stats.BytesSent += uint64(bytes)
	if reachedClosedPort && c.remote.IsValid() {
		c.wasRefused = true
		c.state.changed.Broadcast()
	}
	return nil
}

func (c *udpConn) Close() error {
	c.state.Lock()
	defer c.state.Unlock()
	if c.closed {
		return c.opError("close", net.ErrClosed)
	}
	c.closed = true
	c.queue = nil
	c.openMembers--
	if c.openMembers == 0 {
		c.network.udpPorts.unbind(c.addr)
	}
	c.state.changed.Broadcast()
	return nil
}

func (c *udpConn) Stats() udp.Stats {
	c.state.Lock()
	defer c.state.Unlock()
	return c.stats
}

func (c *udpConn) GrowReadBuffer(bytes int) {
	c.state.update(func() { c.stats.ReadBufferBytes = max(c.stats.ReadBufferBytes, bytes) })
}

// SetReadBuffer only enlarges the buffer. quic-go logs a warning for a socket that lacks this method or
// SetWriteBuffer.
func (c *udpConn) SetReadBuffer(bytes int) error {
	c.GrowReadBuffer(bytes)
	return nil
}

func (c *udpConn) SetWriteBuffer(int) error         { return nil }
func (c *udpConn) SetWriteDeadline(time.Time) error { return nil }
func (c *udpConn) SetDeadline(t time.Time) error    { return c.SetReadDeadline(t) }

func (c *udpConn) SetReadDeadline(t time.Time) error {
	c.state.update(func() { c.readDeadline = t })
	return nil
}
