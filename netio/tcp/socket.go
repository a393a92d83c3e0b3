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
	raw  syscall.RawConn
	open bool // set once, before the socket is shared

	// The semaphore for server handshakes; see Server.
	places  chan struct{}
	working bool // this handshake holds a slot

	hurry bool // Read returns errNoData instead of blocking; owned by the reader

	// For ExpectHeartbeats.
	reads   atomic.Uint64 // reads that returned data
	waiting atomic.Bool   // a read is in progress

	mu    sync.Mutex
	out   *[]byte // encrypted records that are not sent yet, or nil; guarded by mu
	sent  int     // bytes of out that are sent; guarded by mu
	err   error   // the error of the last system call; guarded by mu
	calls sender
}

// outBytes is the size of the send buffer. It fits the records of one write and the control
// messages of crypto/tls.
const outBytes = maxWriteBytes + 4<<10

var outBuffers = sync.Pool{New: func() any {
	b := make([]byte, 0, outBytes)
	return &b
}}

var errFlood = errors.New("tcp: the peer requests TLS key updates but does not read the responses")

// errNoData ends a non-blocking read. It is a temporary net.Error, so crypto/tls does not treat it
// as permanent.
var errNothing net.Error = nothing{}

type nothing struct{}

func (nothing) Error() string   { return "tcp: no data available" }
func (nothing) Timeout() bool   { return true }
func (nothing) Temporary() bool { return true }

func newSocket(t *net.TCPConn) (*socket, error) {
	raw, err := t.SyscallConn()
	if err != nil {
		return nil, err
	}
	s := &socket{TCPConn: t, raw: raw}
	s.calls.init(s)
	return s, t.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: keepAlive, Interval: keepAlive, Count: int(silence/keepAlive) - 1,
	})
}

// SetWriteDeadline does nothing; see invariant 3 in the package comment. crypto/tls calls it before
// sending close_notify.
func (s *socket) SetWriteDeadline(time.Time) error { return nil }

func (s *socket) Read(b []byte) (int, error) {
	switch {
	case s.hurry:
		return 0, errNothing
	case !s.open:
		s.leavePlace()
		n, err := s.TCPConn.Read(b)
		if s.places != nil {
			s.places <- struct{}{}
			s.working = true
		}
		return n, err
	}
	s.waiting.Store(true)
	n, err := s.TCPConn.Read(b)
	s.waiting.Store(false)
	if n > 0 {
		s.reads.Add(1)
	}
	if err == io.EOF {
		err = ErrLost // an orderly shutdown is signalled by TLS close_notify
	}
	return n, err
}

// releaseSlot releases the handshake slot, if the socket holds it.
func (s *socket) leavePlace() {
	if s.working {
		s.working = false
		<-s.places
	}
}

func (s *socket) Write(b []byte) (int, error) {
	if !s.open {
		return s.TCPConn.Write(b)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.out == nil {
		s.out, s.sent = outBuffers.Get().(*[]byte), 0
	}
	if len(*s.out)+len(b) > cap(*s.out) {
		return 0, errFlood
	}
	*s.out = append(*s.out, b...)
	return len(b), nil
}

// releaseBuffer returns the send buffer to the pool. The caller must hold mu.
func (s *socket) emptied() {
	*s.out = (*s.out)[:0]
	outBuffers.Put(s.out)
	s.out = nil
}
