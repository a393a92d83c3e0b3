package memnet

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"time"

	"felix/core/pace"
	"felix/netio/sockets"
)

const (
	// defaultBufferBytes is the initial size of the send buffer and of the receive buffer of a connection.
	defaultBufferBytes = 256 << 10
	// maxBacklog limits the connections that wait for Accept. It is the default of Linux.
	maxBacklog = 4096
)

// A listener is a bound TCP port.
type listener struct {
	network *Network
	addr    netip.AddrPort

	state   *monitor // guards the fields below
	backlog []*tcpConn
	closed  bool
}

// Listen binds a TCP port. It ignores the name of the network.
func (n *Network) Listen(network string, addr netip.AddrPort) (net.Listener, error) {
	l, err := n.listeners.bind(addr, func(bound netip.AddrPort) *listener {
		return &listener{network: n, addr: bound, state: newMonitor()}
	})
	if err != nil {
		return nil, &net.OpError{Op: "listen", Net: network, Addr: net.TCPAddrFromAddrPort(addr), Err: err}
	}
	return l, nil
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

func (l *listener) Accept() (net.Conn, error) {
	l.state.Lock()
	defer l.state.Unlock()
	for len(l.backlog) == 0 {
		if l.closed {
			return nil, &net.OpError{Op: "accept", Net: "tcp", Addr: l.Addr(), Err: net.ErrClosed}
		}
		l.state.changed.Wait()
	}
	conn := l.backlog[0]
	l.backlog = l.backlog[1:]
	l.state.changed.Broadcast()
	return conn, nil
}

// Close frees the port and resets the connections that have not been accepted.
func (l *listener) Close() error {
	l.state.Lock()
	defer l.state.Unlock()
	if l.closed {
		return &net.OpError{Op: "close", Net: "tcp", Addr: l.Addr(), Err: net.ErrClosed}
	}
	l.closed = true
	l.network.listeners.unbind(l.addr)
	for _, conn := range l.backlog {
		conn.SetLinger(0)
		conn.Close()
	}
	l.backlog = nil
	l.state.changed.Broadcast()
	return nil
}

var errConnectRefused = os.NewSyscallError("connect", syscall.ECONNREFUSED)

func (n *Network) dialTCP(ctx context.Context, remote netip.AddrPort) (net.Conn, error) {
	if err := n.awaitHandshake(ctx, remote); err != nil {
		return nil, err
	}
	l, ok := n.listeners.find(remote)
	if !ok {
		return nil, errConnectRefused
	}
	defer context.AfterFunc(ctx, func() { l.state.update(func() {}) })()
	l.state.Lock()
	defer l.state.Unlock()
	for len(l.backlog) == maxBacklog {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		l.state.changed.Wait()
	}
	if l.closed {
		return nil, errConnectRefused
	}
	state := newMonitor()
	client := n.newTCPConn(state, netip.AddrPortFrom(remote.Addr(), n.listeners.freePort()))
	server := n.newTCPConn(state, remote)
	server.isServer = true
	client.peer, server.peer = server, client
	l.backlog = append(l.backlog, server)
	l.state.changed.Broadcast()
	return client, nil
}

// A tcpConn is one end of a TCP connection.
type tcpConn struct {
	network     *Network
	isServer    bool
	addr        netip.AddrPort
	peer        *tcpConn
	inputEvents chan struct{} // capacity 1

	state *monitor // shared by both ends; guards the fields below
	// input holds the unread data. Its first readBufferBytes count as received, and the rest is still in
	// the peer's send buffer.
	input                             bytes.Buffer
	output                            transit
	readBufferBytes, writeBufferBytes int
	readDeadline, writeDeadline       time.Time
	resetsOnClose                     bool // SetLinger(0) was called
	isWriting                         bool // a Write is in progress, so that other calls of Write wait
	writeClosed                       bool // the peer reads io.EOF after its input
	closed                            bool
	wasReset                          bool // a reset has arrived
}

var _ sockets.InMemoryTCPConn = (*tcpConn)(nil)

func (n *Network) newTCPConn(state *monitor, addr netip.AddrPort) *tcpConn {
	return &tcpConn{
		network: n, addr: addr, state: state, inputEvents: make(chan struct{}, 1),
		readBufferBytes: defaultBufferBytes, writeBufferBytes: defaultBufferBytes,
	}
}

func (c *tcpConn) LocalAddr() net.Addr          { return net.TCPAddrFromAddrPort(c.addr) }
func (c *tcpConn) RemoteAddr() net.Addr         { return c.peer.LocalAddr() }
func (c *tcpConn) InputEvents() <-chan struct{} { return c.inputEvents }

func (c *tcpConn) opError(op string, err error) error {
	return &net.OpError{Op: op, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: err}
}

// notifyInput wakes the goroutines that wait for the input of c. The caller must hold the mutex.
func (c *tcpConn) notifyInput() {
	c.state.changed.Broadcast()
	pace.Wake(c.inputEvents)
}

func (c *tcpConn) Read(b []byte) (int, error) {
	c.state.Lock()
	defer c.state.Unlock()
	for {
		if !c.closed && hasPassed(c.readDeadline) {
			return 0, c.opError("read", os.ErrDeadlineExceeded)
		}
		if n, err := c.tryReadLocked(b); n > 0 || err != nil || len(b) == 0 {
			return n, err
		}
		c.state.wait(c.readDeadline)
	}
}

func (c *tcpConn) TryRead(b []byte) (int, error) {
	c.state.Lock()
	defer c.state.Unlock()
	return c.tryReadLocked(b)
}

func (c *tcpConn) tryReadLocked(b []byte) (int, error) {
	switch {
	case c.closed:
		return 0, c.opError("read", net.ErrClosed)
	case c.input.Len() > 0:
		c.state.changed.Broadcast()
		defer c.peer.transmit()
		return c.input.Read(b)
	case c.hasReceivedEnd():
		return 0, io.EOF
	case c.wasReset:
		return 0, c.opError("read", os.NewSyscallError("read", syscall.ECONNRESET))
	}
	return 0, nil
}

func (c *tcpConn) Write(b []byte) (written int, err error) {
	c.state.Lock()
	defer c.state.Unlock()
	for c.isWriting {
		c.state.changed.Wait()
	}
	c.isWriting = true
	defer func() {
		c.isWriting = false
		c.state.changed.Broadcast()
	}()
	for {
		if !c.closed && hasPassed(c.writeDeadline) {
			return written, c.opError("write", os.ErrDeadlineExceeded)
		}
		n, err := c.tryWriteLocked(b[written:])
		written += n
		if written == len(b) || err != nil {
			return written, err
		}
		c.state.wait(c.writeDeadline)
	}
}

func (c *tcpConn) TryWrite(b []byte) (int, error) {
	c.state.Lock()
	defer c.state.Unlock()
	return c.tryWriteLocked(b)
}

func (c *tcpConn) tryWriteLocked(b []byte) (int, error) {
	if err := c.writeError(); err != nil {
		return 0, c.opError("write", err)
	}
	n := min(len(b), c.freeBytes())
	switch {
	case n == 0:
	case c.path() != nil:
		c.output.unsent.Write(b[:n])
		c.transmit()
	case c.peer.closed:
		c.receiveReset() // as on a real socket, only the next write fails
	default:
		c.peer.input.Write(b[:n])
		c.peer.notifyInput()
	}
	return n, nil
}

// writeError returns the reason why c can no longer write, or nil.
func (c *tcpConn) writeError() error {
	switch {
	case c.closed:
		return net.ErrClosed
	case c.wasReset && !c.hasReceivedEnd():
		return os.NewSyscallError("write", syscall.ECONNRESET)
	case c.wasReset || c.writeClosed:
		return os.NewSyscallError("write", syscall.EPIPE)
	}
	return nil
}

// freeBytes returns how much c can write before it blocks.
func (c *tcpConn) freeBytes() int {
	if path := c.path(); path != nil {
		capacity := c.writeBufferBytes + path.currentShape().extraSendBufferBytes()
		return max(0, capacity-c.unackedBytesLocked())
	}
	return max(0, c.writeBufferBytes+c.peer.readBufferBytes-c.peer.input.Len())
}

func (c *tcpConn) UnackedBytes() int {
	c.state.Lock()
	defer c.state.Unlock()
	return c.unackedBytesLocked()
}

func (c *tcpConn) unackedBytesLocked() int {
	return c.output.unsent.Len() + c.output.inFlightBytes + max(0, c.peer.input.Len()-c.peer.readBufferBytes)
}

func (c *tcpConn) AwaitWritable() {
	c.state.Lock()
	defer c.state.Unlock()
	for c.freeBytes() == 0 && c.writeError() == nil {
		c.state.changed.Wait()
	}
}

// receiveReset ends the connection for c. The data that is still in the peer's send buffer is lost, and
// so is the end of the stream that follows it.
func (c *tcpConn) receiveReset() {
	c.wasReset = true
	c.discardUnsent()
	if c.input.Len() > c.readBufferBytes {
		c.input.Truncate(c.readBufferBytes)
		c.peer.writeClosed = false
	}
	c.notifyInput()
}

func (c *tcpConn) PeerHasClosed() bool {
	c.state.Lock()
	defer c.state.Unlock()
	return c.closed || c.wasReset || c.hasReceivedEnd() && c.input.Len() <= c.readBufferBytes
}

// change calls f with the mutex held and wakes all blocked calls. It fails if c is closed.
func (c *tcpConn) change(op string, f func()) (err error) {
	c.state.update(func() {
		if c.closed {
			err = c.opError(op, net.ErrClosed)
			return
		}
		f()
	})
	return err
}

func (c *tcpConn) CloseWrite() error {
	return c.change("close", c.sendEnd)
}

func (c *tcpConn) Close() error {
	return c.change("close", func() {
		c.closed = true
		if c.resetsOnClose || c.input.Len() > 0 {
			c.sendReset()
		} else {
			c.sendEnd()
		}
		c.input = bytes.Buffer{}
		c.notifyInput()
	})
}

func (c *tcpConn) SetLinger(seconds int) error {
	return c.change("set", func() { c.resetsOnClose = seconds == 0 })
}

// minBufferBytes is the smallest size of a buffer. The kernel also rounds small sizes up.
const minBufferBytes = 2 << 10

func (c *tcpConn) SetReadBuffer(bytes int) error {
	return c.change("set", func() { c.readBufferBytes = max(bytes, minBufferBytes) })
}

func (c *tcpConn) SetWriteBuffer(bytes int) error {
	return c.change("set", func() { c.writeBufferBytes = max(bytes, minBufferBytes) })
}

func (c *tcpConn) SetDeadline(t time.Time) error {
	return c.change("set", func() { c.readDeadline, c.writeDeadline = t, t })
}

func (c *tcpConn) SetReadDeadline(t time.Time) error {
	return c.change("set", func() { c.readDeadline = t })
}

func (c *tcpConn) SetWriteDeadline(t time.Time) error {
	return c.change("set", func() { c.writeDeadline = t })
}
