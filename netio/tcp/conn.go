package tcp

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"felix/netio/sockets"
)

const (
	// maxWriteBytes is the most plaintext that is encrypted per system call, and the largest write
	// that TryWriteAll accepts.
	maxWriteBytes = 64 << 10

	// A connection is considered lost after its peer has not responded for deadPeerTimeout. The
	// peer is probed every keepAliveInterval.
	deadPeerTimeout   = 6 * time.Second
	keepAliveInterval = 2 * time.Second
)

var (
	// ErrWouldBlock is returned by TryWriteAll if the write cannot be accepted without blocking.
	ErrWouldBlock = errors.New("tcp: write would block")

	// ErrLost means that the peer closed the TCP connection without a TLS close_notify, for example
	// because it crashed.
	ErrLost             = errors.New("tcp: the connection was lost: the peer closed it unexpectedly")
	errPeerUnresponsive = errors.New("tcp: the connection was lost: the peer has not responded for 6 s")
	errClosed           = errors.New("tcp: the connection was closed")
	errReadCancelled    = errors.New("tcp: reading was cancelled")
	errWriteClosed      = errors.New("tcp: the connection is closed for writing")
)

// A Conn is a TCP connection, which uses TLS unless Plaintext has returned it. The caller must close it.
type Conn struct {
	stream io.ReadWriter // tls, or socket without TLS
	tls    *tls.Conn     // nil without TLS
	socket *socket
	ctx    context.Context
	cancel context.CancelCauseFunc

	peerCheckTimer *time.Timer // runs closeIfPeerDead
	peerCheckArmed atomic.Bool // peerCheckTimer is armed

	peeked        []byte // bytes that Peek has read; owned by the reader
	readCancelled atomic.Bool

	writeMu     sockets.Mutex
	writeClosed bool // set by CloseWrite; guarded by writeMu

	writtenBytes atomic.Int64 // see WrittenBytes
}

// Server performs the TLS handshake on an accepted connection. It blocks until the handshake ends
// or ctx is done. If it fails, the caller must close t.
//
// handshakeSlots is a semaphore that limits how many handshakes use the CPU at once. A handshake
// holds no slot while it waits for its peer. A nil channel means no limit.
func Server(ctx context.Context, t sockets.TCPConn, config *tls.Config, handshakeSlots chan struct{}) (*Conn, error) {
	s, err := newSocket(t)
	if err != nil {
		return nil, err
	}
	// Clients give up while they wait in a long accept queue. Their handshakes would keep that queue long.
	if s.inMemory == nil && s.peerHasClosed() {
		return nil, io.EOF
	}
	s.handshakeSlots = handshakeSlots
	return handshake(ctx, s, tls.Server(s, config))
}

// Dial connects to a host:port address and performs the TLS handshake. As with package tls, config
// must name the server.
func Dial(ctx context.Context, network sockets.Network, addr string, config *tls.Config) (*Conn, error) {
	t, err := network.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	s, err := newSocket(t.(sockets.TCPConn))
	var c *Conn
	if err == nil {
		c, err = handshake(ctx, s, tls.Client(s, config))
	}
	if err != nil {
		t.Close()
	}
	return c, err
}

func handshake(ctx context.Context, s *socket, t *tls.Conn) (*Conn, error) {
	err := t.HandshakeContext(ctx)
	s.releaseHandshakeSlot()
	if err != nil {
		return nil, err
	}
	c := newConn(s, t)
	c.tls = t
	return c, nil
}

// Plaintext returns a Conn without TLS for an accepted connection. If it fails, the caller must close t.
// Such a Conn reports every close by its peer as ErrLost.
func Plaintext(t sockets.TCPConn) (*Conn, error) {
	s, err := newSocket(t)
	if err != nil {
		return nil, err
	}
	return newConn(s, s), nil
}

func newConn(s *socket, stream io.ReadWriter) *Conn {
	s.handshakeDone = true
	c := &Conn{stream: stream, socket: s}
	c.writeMu.Init(s.inMemory != nil)
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	c.peerCheckTimer = time.AfterFunc(deadPeerTimeout, c.closeIfPeerDead)
	c.peerCheckTimer.Stop()
	return c
}

// schedulePeerCheck arms the check for a dead peer. It is called after each write.
func (c *Conn) schedulePeerCheck() {
	if !c.peerCheckArmed.Load() && !c.peerCheckArmed.Swap(true) {
		c.peerCheckTimer.Reset(keepAliveInterval)
	}
}

// closeIfPeerDead closes the connection if the peer is dead, and schedules another check while data
// is unacknowledged.
func (c *Conn) closeIfPeerDead() {
	// Clear the flag first, so that a concurrent write arms the timer again.
	c.peerCheckArmed.Store(false)
	switch pending, lost := c.socket.checkUnackedData(); {
	case lost:
		c.close(errPeerUnresponsive)
	case pending:
		c.schedulePeerCheck()
	}
}

// Context returns a context that is cancelled when the connection ends. context.Cause returns the
// reason.
func (c *Conn) Context() context.Context { return c.ctx }

// Traffic returns the bytes that were received and sent since the handshake, including the overhead of TLS. It is safe
// for concurrent use.
func (c *Conn) Traffic() (receivedBytes, sentBytes uint64) {
	sentBytes = uint64(c.socket.totalSentBytes.Load())
	return c.socket.trafficBytes.Load() - sentBytes, sentBytes
}

// RemoteAddr returns the peer's address, a *net.TCPAddr.
func (c *Conn) RemoteAddr() net.Addr { return c.socket.RemoteAddr() }

// Certificates returns the peer's certificate chain, leaf first.
func (c *Conn) Certificates() []*x509.Certificate { return c.State().PeerCertificates }

// State returns the state of the TLS handshake, or the zero value without TLS.
func (c *Conn) State() tls.ConnectionState {
	if c.tls == nil {
		return tls.ConnectionState{}
	}
	return c.tls.ConnectionState()
}

// PeerHasClosed reports whether the peer has closed or reset the connection, even if data is still
// unread. It makes one system call and does not block. It always returns false outside of Linux.
func (c *Conn) PeerHasClosed() bool {
	if c.socket.inMemory != nil {
		return c.socket.inMemory.PeerHasClosed()
	}
	return c.socket.peerHasClosed()
}

// SetBuffers sets the sizes of the kernel's receive and send buffers in bytes, which disables
// autotuning. The kernel may grant less.
func (c *Conn) SetBuffers(read, write int) error {
	if c.socket.inMemory != nil {
		return errors.Join(c.socket.SetReadBuffer(read), c.socket.SetWriteBuffer(write))
	}
	c.socket.kernelMu.Lock()
	defer c.socket.kernelMu.Unlock()
	return c.socket.setBuffers(read, write)
}

// PathStats returns the kernel's measurements: the shortest round trip, and the bytes that have arrived and that the
// peer has acknowledged. It makes one system call. The results are 0 except for an open socket of Linux.
func (c *Conn) PathStats() (minRoundTrip time.Duration, receivedBytes, ackedBytes int64) {
	return c.socket.pathStats()
}

// OnBlockedSend sets a function that is called with the size of the send buffer when that buffer has
// to wait for the peer, and with the negated size when it has been sent. There is no second call if
// the connection ends first. The function must not block or call c. Only Linux reports these events.
func (c *Conn) OnBlockedSend(f func(deltaBytes int64)) {
	c.socket.mu.Lock()
	defer c.socket.mu.Unlock()
	c.socket.onBlocked = f
}

// Peek blocks until len(b) bytes are available and copies them to b without consuming them.
func (c *Conn) Peek(b []byte) (int, error) {
	for len(c.peeked) < len(b) {
		have := len(c.peeked)
		c.peeked = slices.Grow(c.peeked, len(b)-have)
		n, err := c.stream.Read(c.peeked[have:len(b)])
		c.peeked = c.peeked[:have+n]
		if err != nil && have+n < len(b) {
			return copy(b, c.peeked), c.handleReadError(err)
		}
	}
	return copy(b, c.peeked), nil
}

// Read blocks until at least one byte is available. It then returns all data that has already been
// received and fits into b, even across TLS records.
func (c *Conn) Read(b []byte) (n int, err error) {
	if c.readCancelled.Load() {
		return 0, errReadCancelled
	}
	if len(c.peeked) > 0 {
		n = copy(b, c.peeked)
		c.peeked = c.peeked[:copy(c.peeked, c.peeked[n:])]
	} else {
		n, err = c.stream.Read(b)
		if err != nil {
			return n, c.handleReadError(err)
		}
	}
	return c.readAvailable(b, n)
}

// TryRead is like Read, but returns 0 and no error instead of blocking. Before Detach, it returns only data
// that TLS has buffered. Afterwards, if it does not fill b, the socket is drained until the next event, unless
// StoppedEarly reports otherwise.
func (c *Conn) TryRead(b []byte) (n int, err error) {
	if c.readCancelled.Load() {
		return 0, errReadCancelled
	}
	n = copy(b, c.peeked)
	c.peeked = c.peeked[:copy(c.peeked, c.peeked[n:])]
	return c.readAvailable(b, n)
}

// IsInMemory reports whether the connection belongs to an in-memory network.
func (c *Conn) IsInMemory() bool { return c.socket.inMemory != nil }

// readAvailable fills b, which already has filled bytes, as far as that is possible without blocking.
func (c *Conn) readAvailable(b []byte, filled int) (n int, err error) {
	n = filled
	c.socket.nonBlocking = true
	c.socket.overheadBytes = 0
	c.socket.stoppedEarly = false
	for err == nil && n < len(b) {
		var more int
		more, err = c.stream.Read(b[n:])
		n += more
		c.socket.overheadBytes -= more
	}
	c.socket.nonBlocking = false
	if err == errNoData {
		return n, nil
	}
	// The caller must be able to handle the data before the connection's context ends.
	if n > 0 && (err == ErrLost || errors.Is(err, syscall.ECONNRESET)) {
		c.socket.stoppedEarly = true
		return n, nil
	}
	return n, c.handleReadError(err)
}

// handleReadError translates a read error for the caller. It closes the connection if the error is
// permanent.
func (c *Conn) handleReadError(err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	if c.readCancelled.Load() {
		return errReadCancelled
	}
	// An expired read deadline is not permanent. A kernel timeout, in contrast, means that the peer
	// is lost.
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return err
	}
	c.close(err)
	return context.Cause(c.ctx)
}

// SetReadDeadline sets the deadline for blocked and future calls to Read and Peek. No data is lost
// when it expires.
func (c *Conn) SetReadDeadline(t time.Time) error {
	err := c.socket.SetReadDeadline(t)
	if c.readCancelled.Load() {
		return c.socket.SetReadDeadline(pastDeadline)
	}
	return err
}

// pastDeadline is a deadline that has already expired.
var pastDeadline = time.Unix(1, 0)

// CancelRead makes blocked and future reads fail. Writing is unaffected, and the peer is not
// notified.
func (c *Conn) CancelRead() {
	c.readCancelled.Store(true)
	c.socket.SetReadDeadline(pastDeadline)
}

// Discard reads and drops up to max bytes, until the peer closes the connection. Call it after
// CancelRead and before Close: closing a socket with unread data sends a reset, which can make the
// peer lose responses that it has not read yet. Only Close interrupts it.
func (c *Conn) Discard(maxBytes int64) {
	rest := io.LimitReader(ciphertextReader{c.socket}, maxBytes)
	for err := os.ErrDeadlineExceeded; errors.Is(err, os.ErrDeadlineExceeded); {
		c.socket.SetReadDeadline(time.Time{})
		_, err = io.Copy(io.Discard, rest)
	}
}

// Write blocks until the kernel has accepted all of b.
func (c *Conn) Write(b []byte) (n int, err error) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	return lockedConn{c}.Write(b)
}

// WriteParts calls write, and returns its error. The bytes that write passes to its argument are
// contiguous on the connection: other writes wait until it returns, and heartbeats are skipped.
func (c *Conn) WriteParts(write func(io.Writer) error) error {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	return write(lockedConn{c})
}

// A lockedConn writes to a connection whose writeMu is held.
type lockedConn struct{ *Conn }

func (c lockedConn) Write(b []byte) (n int, err error) {
	if c.writeClosed {
		return 0, errWriteClosed
	}
	for n < len(b) {
		m, err := c.stream.Write(b[n:min(len(b), n+maxWriteBytes)])
		n += m
		if err == nil {
			c.schedulePeerCheck()
			_, err = c.socket.send(true)
		}
		if err != nil {
			return n, c.closeOnWriteError(err)
		}
		c.writtenBytes.Add(int64(m))
	}
	return n, nil
}

// WrittenBytes returns the total that the kernel has accepted from Write, including a Write that is
// still in progress. It does not block.
func (c *Conn) WrittenBytes() int64 { return c.writtenBytes.Load() }

// Progress returns the total ciphertext that the peer's kernel has acknowledged, and the amount that is still in the
// send buffer. That buffer can hold many seconds of a slow link. Progress makes one system call and does not block.
// Outside of Linux, all data in the buffer counts as acknowledged. The result is undefined after Close.
func (c *Conn) Progress() (ackedBytes, unackedBytes int64) {
	if c.socket.inMemory != nil {
		return c.socket.progressInMemory()
	}
	return c.socket.progress()
}

// TryWriteAll accepts all of b without blocking, or accepts nothing and returns ErrWouldBlock. It
// returns that error if b exceeds 64 KiB or an earlier write is still in progress.
func (c *Conn) TryWriteAll(b []byte) error {
	if len(b) > maxWriteBytes || !c.writeMu.TryLock() {
		return ErrWouldBlock
	}
	if c.writeClosed {
		c.writeMu.Unlock()
		return errWriteClosed
	}
	if _, err := c.stream.Write(b); err != nil {
		c.writeMu.Unlock()
		return c.closeOnWriteError(err)
	}
	return c.sendAndUnlock()
}

// sendAndUnlock sends the encrypted records without blocking and releases writeMu. If the send
// buffer is full, a new goroutine finishes the send and releases the mutex.
func (c *Conn) sendAndUnlock() error {
	c.schedulePeerCheck()
	all, err := c.socket.send(false)
	if all || err != nil {
		c.writeMu.Unlock()
		return c.closeOnWriteError(err)
	}
	go func() {
		defer c.writeMu.Unlock()
		_, err := c.socket.send(true)
		c.closeOnWriteError(err)
	}()
	return nil
}

// closeOnWriteError closes the connection if err is not nil, and returns err.
func (c *Conn) closeOnWriteError(err error) error {
	if err != nil {
		c.close(err)
	}
	return err
}

// CloseWrite sends a TLS close_notify, or a FIN without TLS, after all earlier writes. It does not block.
func (c *Conn) CloseWrite() {
	finish := func() {
		c.writeClosed = true
		if c.tls != nil {
			c.tls.CloseWrite()
		} else {
			c.socket.kernel().CloseWrite() // the kernel has all earlier data, because writeMu is held
		}
		c.sendAndUnlock()
	}
	if c.writeMu.TryLock() {
		finish()
		return
	}
	go func() {
		c.writeMu.Lock()
		finish()
	}()
}

// Close closes the connection immediately and unblocks all calls.
func (c *Conn) Close() error {
	c.close(errClosed)
	return nil
}

func (c *Conn) close(cause error) {
	c.cancel(cause) // only the first cause is kept
	c.peerCheckTimer.Stop()
	c.socket.Close()
}
