package tcp

import (
	"cmp"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"felix/core/pace"
	"felix/netio/sockets"
)

// A Detached is the socket of a Conn that has left the Go runtime's network poller. Its owner polls
// the descriptor in edge-triggered mode and reports each event with Notify. Blocking reads and writes
// of the Conn then wait for these calls. It is safe for concurrent use.
type Detached struct {
	mu sync.RWMutex // held for reading during system calls, none of which block
	fd int          // -1 after Close
	// inMemory replaces the descriptor if it is not nil. fd is then 0 until Close.
	inMemory sockets.InMemoryTCPConn

	mayHaveData atomic.Bool // no read has drained the socket since the last event
	hungUp      atomic.Bool // reads no longer block
	readExpired atomic.Bool // the read deadline has passed

	readWake, writeWake, interrupt chan struct{} // capacity 1
}

// Detach removes the connection from the runtime's poller. Only the reader may call it, and only
// until it has succeeded. It returns nil, and changes nothing, if a write is in progress or the
// descriptor cannot be duplicated.
//
// Afterwards, SetReadDeadline treats every deadline other than the zero time as expired.
func (c *Conn) Detach() *Detached {
	if !c.writeMu.TryLock() {
		return nil
	}
	defer c.writeMu.Unlock()
	s := c.socket
	s.kernelMu.Lock()
	defer s.kernelMu.Unlock()
	var fd int
	var dupErr error
	if s.inMemory == nil {
		err := s.kernel().Control(func(old uintptr) { fd, dupErr = unix.FcntlInt(old, unix.F_DUPFD_CLOEXEC, 0) })
		if err != nil || dupErr != nil {
			return nil
		}
		defer s.TCPConn.Close() // the only way to leave the runtime's poller
	}
	d := &Detached{
		fd: fd, inMemory: s.inMemory,
		readWake: make(chan struct{}, 1), writeWake: make(chan struct{}, 1), interrupt: make(chan struct{}, 1),
	}
	d.mayHaveData.Store(true)
	d.SetReadDeadline(s.readDeadline)
	s.setKernel(d)
	return d
}

// InMemory returns the connection if it has no descriptor, and otherwise nil. The owner must then poll
// its InputEvents instead of a descriptor.
func (d *Detached) InMemory() sockets.InMemoryTCPConn { return d.inMemory }

// Notify reports events of the descriptor. It never blocks.
func (d *Detached) Notify(readable, writable, hungUp bool) {
	if hungUp {
		d.hungUp.Store(true)
	}
	if readable || hungUp {
		d.mayHaveData.Store(true)
		pace.Wake(d.readWake)
	}
	if writable || hungUp {
		pace.Wake(d.writeWake)
	}
}

// Interrupt returns a channel that receives a value after IsInterrupted has become true.
func (d *Detached) Interrupt() <-chan struct{} { return d.interrupt }

// IsInterrupted reports whether the read deadline has passed, reading was cancelled, or the connection
// is closed.
func (d *Detached) IsInterrupted() bool {
	return d.readExpired.Load() || d.Control(func(uintptr) {}) != nil
}

// Control calls f with the descriptor, which stays open during the call. It returns net.ErrClosed if
// the connection is closed.
func (d *Detached) Control(f func(fd uintptr)) error {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if d.fd < 0 {
		return net.ErrClosed
	}
	f(uintptr(d.fd))
	return nil
}

func (d *Detached) write(try func(fd uintptr) (done bool)) error {
	for {
		done := false
		if err := d.Control(func(fd uintptr) { done = try(fd) }); err != nil || done {
			return err
		}
		<-d.writeWake
	}
}

func (d *Detached) read(b []byte) (int, error) {
	for {
		if d.readExpired.Load() {
			return 0, os.ErrDeadlineExceeded
		}
		if n, err := d.tryRead(b); err != errNoData {
			return n, err
		}
		<-d.readWake
	}
}

// tryRead returns errNoData instead of blocking. A short read has drained the socket, so no system
// call is needed until the next event.
func (d *Detached) tryRead(b []byte) (int, error) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	switch {
	case d.fd < 0:
		return 0, net.ErrClosed
	case len(b) == 0:
		return 0, nil
	case !d.mayHaveData.Swap(false) && !d.hungUp.Load():
		return 0, errNoData
	case d.inMemory != nil:
		return d.tryReadInMemory(b)
	}
	n, err := readSocket(uintptr(d.fd), b)
	if n == len(b) {
		d.mayHaveData.Store(true)
	}
	return n, err
}

// CloseWrite sends a FIN.
func (d *Detached) CloseWrite() (err error) {
	if d.inMemory != nil {
		return d.inMemory.CloseWrite()
	}
	closedErr := d.Control(func(fd uintptr) { err = unix.Shutdown(int(fd), unix.SHUT_WR) })
	return cmp.Or(closedErr, err)
}

func (d *Detached) tryReadInMemory(b []byte) (int, error) {
	n, err := d.inMemory.TryRead(b)
	if n == 0 && err == nil {
		return 0, errNoData
	}
	if n == len(b) {
		d.mayHaveData.Store(true)
	}
	return n, err
}

// SetReadDeadline makes reads fail with a timeout, unless t is zero.
func (d *Detached) SetReadDeadline(t time.Time) error {
	d.readExpired.Store(!t.IsZero())
	if !t.IsZero() {
		pace.Wake(d.readWake)
		pace.Wake(d.interrupt)
	}
	return nil
}

// Close closes the descriptor and unblocks all calls.
func (d *Detached) Close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.fd < 0 {
		return net.ErrClosed
	}
	var err error
	if d.inMemory != nil {
		err = d.inMemory.Close()
	} else {
		err = os.NewSyscallError("close", syscall.Close(d.fd))
	}
	d.fd = -1
	pace.Wake(d.readWake)
	pace.Wake(d.writeWake)
	pace.Wake(d.interrupt)
	return err
}

// StoppedEarly reports whether the last TryRead left input in the socket because it had spent its limit
// on TLS records with little or no data, or has postponed an error. No event announces that input. Only the reader may
// call it.
func (c *Conn) StoppedEarly() bool { return c.socket.stoppedEarly }

// SetAwaitingInput reports whether the reader is waiting for input without being blocked in Read. That
// time counts towards the timeout of ExpectHeartbeats.
func (c *Conn) SetAwaitingInput(waiting bool) { c.socket.reading.Store(waiting) }
