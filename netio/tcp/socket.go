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

// A socket is what crypto/tls takes for the network.
type socket struct {
	*net.TCPConn
	raw  syscall.RawConn
	open bool // the handshake is over; it is written before anybody else has the socket

	// For the handshake of a server: Server says what for.
	places  chan struct{}
	working bool // has a place

	hurry bool // Read returns errNothing instead of waiting; owned by the reader

	// For ExpectHeartbeats.
	reads   atomic.Uint64 // reads that returned data
	waiting atomic.Bool   // a read is in progress

	mu    sync.Mutex
	out   *[]byte // sealed records, nil when the kernel has them all; guarded by mu
	sent  int     // of out; guarded by mu
	err   error   // of the last system call; guarded by mu
	calls sender
}

// outBytes holds the records of one write, and what crypto/tls says by itself meanwhile.
const outBytes = maxWriteBytes + 4<<10

var outBuffers = sync.Pool{New: func() any {
	b := make([]byte, 0, outBytes)
	return &b
}}

var errFlood = errors.New("tcp: the peer asks for new keys and does not read them")

// errNothing ends a read that shall not wait. crypto/tls forgets an error that calls itself temporary.
var errNothing net.Error = nothing{}

type nothing struct{}

func (nothing) Error() string   { return "tcp: nothing has come" }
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

// SetWriteDeadline does nothing: see doc.go. crypto/tls sets one to say that it closes.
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
		err = ErrLost // the end that a peer means is a message of TLS
	}
	return n, err
}

// leavePlace gives the place among the handshakes back.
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

// emptied gives the buffer back. The caller holds mu.
func (s *socket) emptied() {
	*s.out = (*s.out)[:0]
	outBuffers.Put(s.out)
	s.out = nil
}
