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
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxWriteBytes is what is sealed at a time, and the most that TryWriteAll takes.
	maxWriteBytes = 64 << 10

	// A peer that has answered nothing for silence is lost; it is asked every keepAlive.
	silence   = 6 * time.Second
	keepAlive = 2 * time.Second
)

var (
	// ErrWouldBlock is returned by TryWriteAll when there is no room now.
	ErrWouldBlock = errors.New("tcp: the write would wait")

	// ErrLost ends a connection that the peer has not ended properly.
	ErrLost      = errors.New("tcp: the connection was lost: the peer closed it without a word")
	errSilent    = errors.New("tcp: the connection was lost: the peer has not answered for 6 s")
	errClosed    = errors.New("tcp: the connection was closed")
	errCancelled = errors.New("tcp: nobody reads this connection any more")
	errFinished  = errors.New("tcp: this side of the connection was closed")
)

// A Conn is one TLS connection. Its user closes it.
type Conn struct {
	tls    *tls.Conn
	socket *socket
	ctx    context.Context
	end    context.CancelCauseFunc

	watch    *time.Timer // for check
	watching atomic.Bool // it runs

	peeked    []byte // read before its time; owned by the reader
	cancelled atomic.Bool

	writing  sync.Mutex
	finished bool // by CloseWrite; guarded by writing
}

// Server makes the handshake of an accepted connection, which stays the caller's if that fails. It waits for the peer
// until ctx ends. places has a place for each handshake that may compute at a time; one that waits for its peer needs
// none.
func Server(ctx context.Context, t *net.TCPConn, config *tls.Config, places chan struct{}) (*Conn, error) {
	s, err := newSocket(t)
	if err != nil {
		return nil, err
	}
	s.places = places
	return handshake(ctx, s, tls.Server(s, config))
}

// Dial makes a connection to a host and port. The config names the server, as package tls asks for it.
func Dial(ctx context.Context, addr string, config *tls.Config) (*Conn, error) {
	var d net.Dialer
	t, err := d.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	s, err := newSocket(t.(*net.TCPConn))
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
	s.leavePlace()
	if err != nil {
		return nil, err
	}
	s.open = true
	c := &Conn{tls: t, socket: s}
	c.ctx, c.end = context.WithCancelCause(context.Background())
	c.watch = time.AfterFunc(silence, c.check)
	c.watch.Stop()
	return c, nil
}

// written has the peer watched until it has acknowledged everything that was sealed.
func (c *Conn) written() {
	if !c.watching.Load() && !c.watching.Swap(true) {
		c.watch.Reset(keepAlive)
	}
}

// check ends the connection of a silent peer.
func (c *Conn) check() {
	c.watching.Store(false) // before it looks: what is written from now on is watched by its writer
	switch owes, lost := c.socket.unacknowledged(); {
	case lost:
		c.close(errSilent)
	case owes:
		c.written()
	}
}

// Context ends with the connection; its cause says why.
func (c *Conn) Context() context.Context { return c.ctx }

// RemoteAddr returns the peer's address, a *net.TCPAddr.
func (c *Conn) RemoteAddr() net.Addr { return c.socket.RemoteAddr() }

// Certificates are those that the peer has shown, its own first.
func (c *Conn) Certificates() []*x509.Certificate { return c.tls.ConnectionState().PeerCertificates }

// State returns the state of the TLS handshake.
func (c *Conn) State() tls.ConnectionState { return c.tls.ConnectionState() }

// SetBuffers sets how many bytes the kernel holds in each direction, which it otherwise decides by itself. It may grant
// less.
func (c *Conn) SetBuffers(read, write int) error {
	return errors.Join(c.socket.SetReadBuffer(read), c.socket.SetWriteBuffer(write), c.socket.openWindow(read))
}

// Peek waits for len(b) bytes, which the next Read returns again.
func (c *Conn) Peek(b []byte) (int, error) {
	for len(c.peeked) < len(b) {
		have := len(c.peeked)
		c.peeked = slices.Grow(c.peeked, len(b)-have)
		n, err := c.tls.Read(c.peeked[have:len(b)])
		c.peeked = c.peeked[:have+n]
		if err != nil && have+n < len(b) {
			return copy(b, c.peeked), c.readError(err)
		}
	}
	return copy(b, c.peeked), nil
}

// Read waits for a byte and returns what has come.
func (c *Conn) Read(b []byte) (n int, err error) {
	if c.cancelled.Load() {
		return 0, errCancelled
	}
	if len(c.peeked) > 0 {
		n = copy(b, c.peeked)
		c.peeked = c.peeked[:copy(c.peeked, c.peeked[n:])]
	} else if n, err = c.tls.Read(b); err != nil {
		return n, c.readError(err)
	}
	c.socket.hurry = true
	for err == nil && n < len(b) {
		var more int
		more, err = c.tls.Read(b[n:])
		n += more
	}
	c.socket.hurry = false
	if err == errNothing {
		return n, nil
	}
	return n, c.readError(err)
}

// readError returns err as the reader's user is to see it. The connection ends with any that lasts.
func (c *Conn) readError(err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	if c.cancelled.Load() {
		return errCancelled
	}
	if errors.Is(err, os.ErrDeadlineExceeded) { // not any timeout: the kernel has one for a lost peer
		return err
	}
	c.close(err)
	return context.Cause(c.ctx)
}

// SetReadDeadline ends a Read or Peek that waits. What has arrived stays readable.
func (c *Conn) SetReadDeadline(t time.Time) error {
	err := c.socket.SetReadDeadline(t)
	if c.cancelled.Load() {
		return c.socket.SetReadDeadline(past)
	}
	return err
}

// past is a deadline that has passed.
var past = time.Unix(1, 0)

// CancelRead ends the reading for good. Writing goes on; the peer is not told.
func (c *Conn) CancelRead() {
	c.cancelled.Store(true)
	c.socket.SetReadDeadline(past)
}

// Discard throws away what the peer still sends, until it has closed the connection or max bytes have come. It follows
// CancelRead: a connection that is closed with bytes unread is reset, which takes away what the peer has not read
// either. So another CancelRead does not end it; Close does.
func (c *Conn) Discard(max int64) {
	rest := io.LimitReader(c.socket.TCPConn, max)
	for err := os.ErrDeadlineExceeded; errors.Is(err, os.ErrDeadlineExceeded); {
		c.socket.SetReadDeadline(time.Time{})
		_, err = io.Copy(io.Discard, rest)
	}
}

// Write waits until the kernel has taken all of b.
func (c *Conn) Write(b []byte) (n int, err error) {
	c.writing.Lock()
	defer c.writing.Unlock()
	if c.finished {
		return 0, errFinished
	}
	for n < len(b) {
		m, err := c.tls.Write(b[n:min(len(b), n+maxWriteBytes)])
		n += m
		if err == nil {
			c.written()
			_, err = c.socket.send(true)
		}
		if err != nil {
			return n, c.writeError(err)
		}
	}
	return n, nil
}

// TryWriteAll takes all of b without waiting, or nothing and returns ErrWouldBlock. It does so as long as the kernel
// has no room for what was written before.
func (c *Conn) TryWriteAll(b []byte) error {
	if len(b) > maxWriteBytes || !c.writing.TryLock() {
		return ErrWouldBlock
	}
	if c.finished {
		c.writing.Unlock()
		return errFinished
	}
	if _, err := c.tls.Write(b); err != nil {
		c.writing.Unlock()
		return c.writeError(err)
	}
	return c.sendAndUnlock()
}

// sendAndUnlock sends what was sealed, without waiting. The lock passes to a goroutine if the kernel has no room.
func (c *Conn) sendAndUnlock() error {
	c.written()
	all, err := c.socket.send(false)
	if all || err != nil {
		c.writing.Unlock()
		return c.writeError(err)
	}
	go func() {
		defer c.writing.Unlock()
		_, err := c.socket.send(true)
		c.writeError(err)
	}()
	return nil
}

// writeError ends the connection with an error that is not nil and returns it.
func (c *Conn) writeError(err error) error {
	if err != nil {
		c.close(err)
	}
	return err
}

// CloseWrite tells the peer that nothing follows what was written. It does not wait.
func (c *Conn) CloseWrite() {
	finish := func() {
		c.finished = true
		c.tls.CloseWrite()
		c.sendAndUnlock()
	}
	if c.writing.TryLock() {
		finish()
		return
	}
	go func() {
		c.writing.Lock()
		finish()
	}()
}

// Close ends the connection at once, and every call that waits.
func (c *Conn) Close() error {
	c.close(errClosed)
	return nil
}

func (c *Conn) close(cause error) {
	c.end(cause) // the first cause stays
	c.watch.Stop()
	c.socket.Close()
}
