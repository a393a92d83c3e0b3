package tcp

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/core/poison"
	"felix/netio/sockets"
	"felix/netio/traffic"
)

// A socket is the net.Conn that crypto/tls uses. It buffers writes and supports non-blocking reads.
type socket struct {
	sockets.TCPConn
	inMemory      sockets.InMemoryTCPConn // the same connection, or nil if it has a descriptor
	handshakeDone bool                    // set once, before the socket is shared

	currentKernel atomic.Pointer[kernelSocket] // see kernel
	kernelMu      sync.Mutex                   // orders Conn.Detach with Close and SetReadDeadline
	readDeadline  time.Time                    // guarded by kernelMu

	// The semaphore for server handshakes; see Server.
	handshakeSlots     chan struct{}
	holdsHandshakeSlot bool // this handshake holds a slot

	nonBlocking bool // Read returns errNoData instead of blocking; owned by the reader
	// overheadBytes is the ciphertext that the last Conn.readAvailable has read, minus the plaintext that
	// it has returned. For stoppedEarly, see Conn.StoppedEarly. The reader owns both.
	overheadBytes int
	stoppedEarly  bool

	trafficBytes atomic.Uint64 // read and sent after the handshake

	// For ExpectHeartbeats.
	readCount atomic.Uint64 // reads that returned data
	reading   atomic.Bool   // a read is in progress

	mu        sync.Mutex
	sendBuf   *[]byte // encrypted records that are not sent yet, or nil; guarded by mu
	sentBytes int     // bytes of sendBuf that are sent; guarded by mu
	err       error   // the error of the last system call; guarded by mu
	sender    sender

	totalSentBytes atomic.Int64 // accepted by the kernel since the handshake; changes only under mu

	onBlocked func(deltaBytes int64) // see Conn.OnBlockedSend; guarded by mu
	isBlocked bool                   // onBlocked has been called for sendBuf; guarded by mu
}

// A kernelSocket makes the system calls of a socket, and waits for it. It is a runtimeSocket or an
// inMemorySocket until Conn.Detach replaces it.
type kernelSocket interface {
	io.Closer
	CloseWrite() error
	Control(f func(fd uintptr)) error
	SetReadDeadline(time.Time) error
	// read blocks until data arrives, and tryRead returns errNoData instead.
	read(b []byte) (int, error)
	tryRead(b []byte) (int, error)
	// write calls try until it returns true, and waits for buffer space in between.
	write(try func(fd uintptr) (done bool)) error
}

// A runtimeSocket waits in the Go runtime's network poller.
type runtimeSocket struct {
	*net.TCPConn
	raw      syscall.RawConn
	receiver *receiver
}

func (r runtimeSocket) Control(f func(uintptr)) error      { return r.raw.Control(f) }
func (r runtimeSocket) tryRead([]byte) (int, error)        { return 0, errNoData }
func (r runtimeSocket) write(try func(uintptr) bool) error { return r.raw.Write(try) }

func (s *socket) kernel() kernelSocket     { return *s.currentKernel.Load() }
func (s *socket) setKernel(k kernelSocket) { s.currentKernel.Store(&k) }

func (s *socket) Close() error {
	s.kernelMu.Lock()
	defer s.kernelMu.Unlock()
	return s.kernel().Close()
}

func (s *socket) SetReadDeadline(t time.Time) error {
	s.kernelMu.Lock()
	defer s.kernelMu.Unlock()
	s.readDeadline = t
	return s.kernel().SetReadDeadline(t)
}

// A ciphertextReader reads a socket below TLS.
type ciphertextReader struct{ *socket }

func (r ciphertextReader) Read(b []byte) (int, error) { return r.kernel().read(b) }

// sendBufferBytes is the full size of the send buffer. It fits the records of one write and the control
// messages of crypto/tls.
const sendBufferBytes = maxWriteBytes + 4<<10

// maxOverheadBytes limits the ciphertext that a non-blocking read consumes without getting plaintext for
// it. Otherwise a peer could occupy an event loop with key updates or tiny records. The value is twice
// the largest TLS record, so an incomplete record does not reach it.
const maxOverheadBytes = 32 << 10

// sendBufferPool holds the buffers that a socket borrows from a write until the kernel has taken the data.
// A buffer starts with space for acks and heartbeats, and is replaced with one of sendBufferBytes when it is too small.
var sendBufferPool = sync.Pool{New: func() any {
	b := make([]byte, 0, 2<<10)
	return &b
}}

var errSendBufferFull = errors.New("tcp: the peer requests TLS key updates but does not read the responses")

// errNoData ends a non-blocking read. It is a temporary net.Error, so crypto/tls does not treat it
// as permanent.
var errNoData net.Error = noDataError{}

type noDataError struct{}

func (noDataError) Error() string   { return "tcp: no data available" }
func (noDataError) Timeout() bool   { return true }
func (noDataError) Temporary() bool { return true }

func newSocket(conn sockets.TCPConn) (*socket, error) {
	direct := conn
	if proxied, ok := conn.(sockets.ProxiedConn); ok {
		direct = proxied.TCPConn
	}
	if inMemory, ok := direct.(sockets.InMemoryTCPConn); ok {
		s := &socket{TCPConn: conn, inMemory: inMemory}
		s.setKernel(inMemorySocket{inMemory})
		return s, nil
	}
	t := direct.(*net.TCPConn)
	raw, err := t.SyscallConn()
	if err != nil {
		return nil, err
	}
	s := &socket{TCPConn: conn}
	s.setKernel(runtimeSocket{t, raw, new(receiver)})
	s.sender.init(s)
	return s, t.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: keepAliveInterval, Interval: keepAliveInterval, Count: int(deadPeerTimeout/keepAliveInterval) - 1,
	})
}

// SetWriteDeadline does nothing; see invariant 3 in the package comment. crypto/tls calls it before
// sending close_notify.
func (s *socket) SetWriteDeadline(time.Time) error { return nil }

func (s *socket) Read(b []byte) (n int, err error) {
	switch {
	case s.nonBlocking && s.overheadBytes > maxOverheadBytes:
		s.stoppedEarly = true
		return 0, errNoData
	case s.nonBlocking:
		n, err = s.kernel().tryRead(b)
		s.overheadBytes += n
	case !s.handshakeDone:
		s.releaseHandshakeSlot()
		n, err = s.TCPConn.Read(b)
		if s.handshakeSlots != nil {
			s.handshakeSlots <- struct{}{}
			s.holdsHandshakeSlot = true
		}
		return n, err
	default:
		s.reading.Store(true)
		n, err = s.kernel().read(b)
		s.reading.Store(false)
	}
	if n > 0 {
		s.readCount.Add(1)
		traffic.Count(&s.trafficBytes, uint64(n))
	}
	if err == io.EOF {
		err = ErrLost // an orderly shutdown is signalled by TLS close_notify
	}
	return n, err
}

// releaseHandshakeSlot releases the handshake slot, if the socket holds it.
func (s *socket) releaseHandshakeSlot() {
	if s.holdsHandshakeSlot {
		s.holdsHandshakeSlot = false
		<-s.handshakeSlots
	}
}

func (s *socket) Write(b []byte) (int, error) {
	if !s.handshakeDone {
		return s.TCPConn.Write(b)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sendBuf == nil {
		s.sendBuf, s.sentBytes = sendBufferPool.Get().(*[]byte), 0
	}
	switch size := len(*s.sendBuf) + len(b); {
	case size > sendBufferBytes:
		return 0, errSendBufferFull
	case size > cap(*s.sendBuf):
		*s.sendBuf = append(make([]byte, 0, sendBufferBytes), *s.sendBuf...)
	}
	*s.sendBuf = append(*s.sendBuf, b...)
	return len(b), nil
}

// send writes the buffered records and reports whether the network accepted all of them. If wait is set,
// it blocks while the send buffer is full.
func (s *socket) send(wait bool) (all bool, err error) {
	if s.inMemory != nil {
		return s.sendInMemory(wait)
	}
	return s.sendToKernel(wait)
}

// recordSent records that n more bytes of the buffered records were sent, and reports whether they were
// the last bytes. The caller must hold mu.
func (s *socket) recordSent(n int) (all bool) {
	traffic.Count(&s.trafficBytes, uint64(n))
	s.sentBytes += n
	s.totalSentBytes.Add(int64(n))
	if s.sentBytes < len(*s.sendBuf) {
		s.setBlocked(true)
		return false
	}
	s.releaseBuffer()
	return true
}

// releaseBuffer returns the send buffer to the pool. The caller must hold mu.
func (s *socket) releaseBuffer() {
	poison.Fill(*s.sendBuf)
	*s.sendBuf = (*s.sendBuf)[:0]
	sendBufferPool.Put(s.sendBuf)
	s.sendBuf = nil
	s.setBlocked(false)
}

// setBlocked records whether the send buffer waits for the peer, and reports a change to onBlocked.
// The caller must hold mu.
func (s *socket) setBlocked(isBlocked bool) {
	if s.onBlocked == nil || isBlocked == s.isBlocked {
		return
	}
	s.isBlocked = isBlocked
	if isBlocked {
		s.onBlocked(sendBufferBytes)
	} else {
		s.onBlocked(-sendBufferBytes)
	}
}
