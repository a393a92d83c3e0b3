package tcp

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// A socket is the net.Conn that crypto/tls uses. It buffers writes and supports non-blocking reads.
type socket struct {
	*net.TCPConn
	raw           syscall.RawConn
	handshakeDone bool // set once, before the socket is shared

	// The semaphore for server handshakes; see Server.
	handshakeSlots     chan struct{}
	holdsHandshakeSlot bool // this handshake holds a slot

	nonBlocking bool // Read returns errNoData instead of blocking; owned by the reader

	// For ExpectHeartbeats.
	readCount atomic.Uint64 // reads that returned data
	reading   atomic.Bool   // a read is in progress

	mu        sync.Mutex
	sendBuf   *[]byte // encrypted records that are not sent yet, or nil; guarded by mu
	sentBytes int     // bytes of sendBuf that are sent; guarded by mu
	err       error   // the error of the last system call; guarded by mu
	sender    sender

	onBlocked func(deltaBytes int64) // see Conn.OnBlockedSend; guarded by mu
	isBlocked bool                   // onBlocked has been called for sendBuf; guarded by mu
}

// sendBufferBytes is the size of the send buffer. It fits the records of one write and the control
// messages of crypto/tls.
const sendBufferBytes = maxWriteBytes + 4<<10

var sendBufferPool = sync.Pool{New: func() any {
	b := make([]byte, 0, sendBufferBytes)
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

func newSocket(t *net.TCPConn) (*socket, error) {
	raw, err := t.SyscallConn()
	if err != nil {
		return nil, err
	}
	s := &socket{TCPConn: t, raw: raw}
	s.sender.init(s)
	return s, t.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: keepAliveInterval, Interval: keepAliveInterval, Count: int(deadPeerTimeout/keepAliveInterval) - 1,
	})
}

// SetWriteDeadline does nothing; see invariant 3 in the package comment. crypto/tls calls it before
// sending close_notify.
func (s *socket) SetWriteDeadline(time.Time) error { return nil }

func (s *socket) Read(b []byte) (int, error) {
	switch {
	case s.nonBlocking:
		return 0, errNoData
	case !s.handshakeDone:
		s.releaseHandshakeSlot()
		n, err := s.TCPConn.Read(b)
		if s.handshakeSlots != nil {
			s.handshakeSlots <- struct{}{}
			s.holdsHandshakeSlot = true
		}
		return n, err
	}
	s.reading.Store(true)
	n, err := s.TCPConn.Read(b)
	s.reading.Store(false)
	if n > 0 {
		s.readCount.Add(1)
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
	if len(*s.sendBuf)+len(b) > cap(*s.sendBuf) {
		return 0, errSendBufferFull
	}
	*s.sendBuf = append(*s.sendBuf, b...)
	return len(b), nil
}

// releaseBuffer returns the send buffer to the pool. The caller must hold mu.
func (s *socket) releaseBuffer() {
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
