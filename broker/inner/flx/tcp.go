package flx

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"time"

	"felix/core"
	"felix/netio/tcp"
	"felix/netio/udp"
	"felix/netio/wire"
)

// This file is the transport over TLS on TCP, where a connection is one stream. No other one of the package knows
// netio/tcp.

const (
	// portTries bounds the search for a port number that is free for both UDP and TCP. It is from firstPort to
	// lastPort, below those that Linux gives to outgoing connections: a broker that comes back to its port finds none
	// there.
	portTries           = 64
	firstPort, lastPort = 20000, 32767
	// handshakesAtOnce may compute at a time at a listening core. The others wait, the latest in the kernel's queue.
	handshakesAtOnce = 4
	// acceptPause is the time until the next try when the machine has nothing left for a connection.
	acceptPause = 100 * time.Millisecond
	// leaveTimeout and leaveBytes bound how long a client that is told to go is read on.
	leaveTimeout = time.Second
	leaveBytes   = 16 << 20
	// busyBufferBytes is what a socket's buffers grow to once busyBytes have gone through them.
	busyBufferBytes = 1 << 20
	busyBytes       = 64 << 10
)

// A tcpPort is a listener and the cores that its connections go to in turn.
type tcpPort struct {
	*net.TCPListener
	cores []core.ID
}

// listenBoth binds a TCP port and, with listenUDP, the UDP port of the same number. For port 0 it looks for a number
// that is free for both.
func listenBoth(addr netip.AddrPort, listenUDP func(netip.AddrPort) error) (*net.TCPListener, error) {
	network := "tcp"
	if addr.Addr().Is4() {
		network = "tcp4"
	}
	for try := 1; ; try++ {
		at := addr
		if addr.Port() == 0 {
			at = netip.AddrPortFrom(addr.Addr(), firstPort+rand.N[uint16](lastPort-firstPort+1))
		}
		taken := "TCP"
		l, err := net.ListenTCP(network, net.TCPAddrFromAddrPort(at))
		if err != nil {
			err = udp.ListenError(addr, err)
		} else {
			taken = "UDP"
			if err = listenUDP(at); err == nil {
				return l, nil
			}
			l.Close()
		}
		switch {
		case !errors.Is(err, syscall.EADDRINUSE) || try == portTries:
			return nil, err
		case addr.Port() != 0:
			return nil, fmt.Errorf("listen on %s: %w for %s, and the broker needs the port for both UDP and TCP; "+
				"stop the process that holds it or choose another port", addr, syscall.EADDRINUSE, taken)
		}
	}
}

// mostTCP is how many TCP connections there may be: each is an open file, and logs need some, too.
func mostTCP() int64 {
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		return math.MaxInt64
	}
	return int64(min(files.Cur, math.MaxInt64) / 2)
}

// acceptTCP is the goroutine of a TCP port.
func (s *Server) acceptTCP(port tcpPort) {
	for turn := 0; ; turn++ {
		id := port.cores[turn%len(port.cores)]
		limiter := s.limiters[id]
		limiter.computing <- struct{}{} // not while as many handshakes compute as may
		<-limiter.computing
		raw, err := port.AcceptTCP()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			s.peers.say(logRefused, port.Addr(), "%v", err)
			select {
			case <-time.After(acceptPause):
			case <-s.ctx.Done():
			}
			continue
		}
		var slot *connSlot
		if s.openTCP.Load() < mostTCP() { // asked each time: prlimit can raise it
			slot, err = limiter.connLimiter.admit(raw.RemoteAddr(), 0)
		} else {
			err = errTooMany
			s.peers.say(logRefused, raw.RemoteAddr(), "%v: the process may open %d files, and the others are for the log",
				err, 2*mostTCP())
		}
		if err != nil {
			raw.SetLinger(0) // a reset: nothing of the connection is kept
			raw.Close()
			continue
		}
		s.openTCP.Add(1)
		s.goroutines.Go(func() { s.serveTCP(raw, slot, id) })
	}
}

// serveTCP is the goroutine of a connection, from its handshake on.
func (s *Server) serveTCP(raw *net.TCPConn, slot *connSlot, id core.ID) {
	defer s.openTCP.Add(-1)
	defer slot.release()
	defer raw.Close()
	began := s.group.NowOffCore()
	ctx, cancel := s.ctx, func() {}
	if timeout := s.limits.Load().AuthTimeout; timeout > 0 {
		ctx, cancel = context.WithTimeout(s.ctx, timeout)
	}
	defer cancel()
	size := s.limits.Load().InitialConnectionWindow
	raw.SetReadBuffer(size)
	raw.SetWriteBuffer(size)
	c, err := tcp.Server(ctx, raw, s.tls, s.limiters[id].computing)
	if err != nil {
		s.handshakeFailed(raw, err)
		return
	}
	slot.handshake = s.group.NowOffCore() - began
	s.counts.accepted[id].Add(1)
	t := &tcpSession{Conn: c, server: s, slot: slot}
	t.ctx, t.cancel = context.WithCancel(c.Context())
	s.serve(t, slot, id)
	t.leave()
}

// handshakeFailed logs what was wrong with a client. One that just went is none: ports are probed.
func (s *Server) handshakeFailed(raw *net.TCPConn, err error) {
	client := raw.RemoteAddr()
	var noTLS tls.RecordHeaderError
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		s.counts.authTimeouts.Add(1)
		s.peers.say(logAuthTimeout, client, "no TLS handshake within %s", s.limits.Load().AuthTimeout)
	case errors.As(err, &noTLS):
		s.peers.say(logHandshake, client, "it does not speak TLS; HTTP and plain text have no place on this port")
		io.WriteString(raw, "HTTP/1.0 400 Bad Request\r\n\r\nfelix: clients of the broker connect to this port, with TLS\n")
	case !errors.Is(err, io.EOF) && !errors.Is(err, syscall.ECONNRESET) && s.ctx.Err() == nil:
		s.peers.say(logHandshake, client, "%v", err)
	}
}

// A tcpSession is a connection with its stream.
type tcpSession struct {
	*tcp.Conn
	server  *Server
	slot    *connSlot
	ctx     context.Context // ends with the connection, and as soon as Close is called
	cancel  context.CancelFunc
	goodbye atomic.Pointer[wire.Goodbye] // what Close was called with
	used    atomic.Int64                 // bytes read and written, but for what TryWriteAll takes, until the buffers have grown
}

func (t *tcpSession) Context() context.Context { return t.ctx }

// AcceptStreams returns at once; the stream's own goroutines keep the connection.
func (t *tcpSession) AcceptStreams(serve func(receiver, sender) bool) {
	serve(tcpStream{t}, tcpStream{t})
}

// Close makes everybody leave the connection; the rest is done by leave. Whoever waits for a client that does not read
// gets leaveTimeout.
func (t *tcpSession) Close(code closeCode, reason string) {
	if t.goodbye.CompareAndSwap(nil, &wire.Goodbye{CloseCode: uint64(code), Message: reason}) {
		t.cancel()
		t.CancelRead()
		time.AfterFunc(leaveTimeout, func() { t.Conn.Close() })
	}
}

// leave ends a connection that nobody uses any more. The client may still send, and would lose what it has not read if
// the socket were closed meanwhile.
func (t *tcpSession) leave() {
	late := time.AfterFunc(leaveTimeout, func() { t.Conn.Close() })
	defer late.Stop()
	t.cancel()
	if why := t.goodbye.Load(); why != nil {
		t.Conn.Write(wire.AppendMessage(nil, why))
	}
	t.CloseWrite()
	t.CancelRead()
	t.Discard(leaveBytes)
	t.Conn.Close()
}

// use counts n bytes. A connection that is used gets larger buffers, if there is memory for them.
func (t *tcpSession) use(n int) {
	if t.used.Load() >= busyBytes || t.used.Add(int64(n)) < busyBytes {
		return
	}
	l := t.server.limits.Load()
	size := max(min(busyBufferBytes, l.MaxConnectionWindow), l.InitialConnectionWindow)
	if t.server.memory.mayGrow(t.slot, uint64(2*size-l.InitialConnectionWindow)) { // the first one is charged already
		t.SetBuffers(size, size)
	} else {
		t.used.Store(0)
	}
}

// A tcpStream is both halves of the connection's stream.
type tcpStream struct{ *tcpSession }

func (s tcpStream) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	s.use(n)
	return n, err
}

func (s tcpStream) TryWriteAll(b []byte) error {
	err := s.Conn.TryWriteAll(b)
	if err == tcp.ErrWouldBlock {
		return errWouldBlock
	}
	return err
}

func (s tcpStream) Write(b []byte) (int, error) {
	s.use(len(b))
	return s.Conn.Write(b)
}

// Close ends the answers, and with them the connection.
func (s tcpStream) Close() error {
	if s.goodbye.Load() == nil { // else it follows
		s.CloseWrite()
	}
	return nil
}

func (s tcpStream) CancelWrite() { s.Conn.Close() }
