package tcp

import (
	"errors"
	"io"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// readSocket returns errNoData if a read would block.
func readSocket(fd uintptr, b []byte) (int, error) {
	n, errno := transfer(syscall.SYS_READ, fd, b)
	switch {
	case errno == syscall.EAGAIN:
		return 0, errNoData
	case errno != 0:
		return 0, os.NewSyscallError("read", errno)
	case n == 0 && len(b) > 0:
		return 0, io.EOF
	}
	return n, nil
}

// A receiver holds the callback for syscall.RawConn with its argument and results, so that reading does not allocate.
type receiver struct {
	callback func(fd uintptr) bool
	buffer   []byte
	n        int
	err      error
}

func (r *receiver) tryRead(fd uintptr) (done bool) {
	r.n, r.err = readSocket(fd, r.buffer)
	return r.err != errNoData
}

func (s runtimeSocket) read(b []byte) (int, error) {
	r := s.receiver
	if r.callback == nil {
		r.callback = r.tryRead
	}
	r.buffer = b
	err := s.raw.Read(r.callback)
	r.buffer = nil
	if err != nil {
		return 0, err
	}
	return r.n, r.err
}

// A sender caches the callbacks for syscall.RawConn, so that sending does not allocate.
type sender struct{ tryOnce, untilSent func(fd uintptr) bool }

func (c *sender) init(s *socket) {
	c.tryOnce = func(fd uintptr) bool { s.trySend(fd); return true }
	c.untilSent = s.trySend
}

// sendToKernel implements send.
func (s *socket) sendToKernel(wait bool) (all bool, err error) {
	call := s.sender.tryOnce
	if wait {
		call = s.sender.untilSent
	}
	if err := s.kernel().write(call); err != nil {
		return false, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sendBuf == nil, s.err
}

// trySend makes one attempt to write the buffered records. It returns false if the send buffer is
// full and data remains.
func (s *socket) trySend(fd uintptr) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sendBuf == nil || s.err != nil {
		return true
	}
	n, err := transfer(syscall.SYS_WRITE, fd, (*s.sendBuf)[s.sentBytes:])
	if err == syscall.EAGAIN {
		s.setBlocked(true)
		return false
	}
	if err != 0 {
		s.err = os.NewSyscallError("write", err)
		return true
	}
	return s.recordSent(n)
}

// checkUnackedData reports whether any data is unsent or unacknowledged, and whether the peer is
// considered lost.
func (s *socket) checkUnackedData() (pending, isLost bool) {
	s.mu.Lock()
	unsent := s.sendBuf != nil // read before TCP_INFO, because data moves from here to the kernel
	s.mu.Unlock()
	var info *unix.TCPInfo
	s.kernel().Control(func(fd uintptr) { info, _ = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO) })
	if info == nil {
		return false, false // closed
	}
	return unsent || info.Unacked > 0 || info.Notsent_bytes > 0, peerIsLost(info)
}

// progress implements Conn.Progress.
func (s *socket) progress() (ackedBytes, unackedBytes int64) {
	s.kernel().Control(func(fd uintptr) {
		s.mu.Lock()
		defer s.mu.Unlock()
		queued, _ := unix.IoctlGetUint32(int(fd), unix.SIOCOUTQ) // 0 in a sandbox that lacks the call
		unackedBytes = int64(queued)
		ackedBytes = s.totalSentBytes.Load() - unackedBytes
	})
	return ackedBytes, unackedBytes
}

// peerHasClosed reports whether the connection has left the state ESTABLISHED.
func (s *socket) peerHasClosed() bool {
	var info *unix.TCPInfo
	s.kernel().Control(func(fd uintptr) { info, _ = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO) })
	return info == nil || info.State != unix.BPF_TCP_ESTABLISHED
}

func (s *socket) pathStats() (minRoundTrip time.Duration, receivedBytes, ackedBytes int64) {
	s.kernelMu.Lock() // Detach closes the previous descriptor.
	defer s.kernelMu.Unlock()
	var info *unix.TCPInfo
	s.kernel().Control(func(fd uintptr) { info, _ = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO) })
	if info == nil {
		return 0, 0, 0
	}
	return time.Duration(info.Min_rtt) * time.Microsecond, int64(info.Bytes_received), int64(info.Bytes_acked)
}

// setBuffers sets the sizes of the kernel's buffers. It also raises the receive window clamp. Otherwise
// the kernel may keep the window of the initial buffer: it stayed at 64 KiB, which delayed 256 KiB
// frames.
func (s *socket) setBuffers(read, write int) (err error) {
	failed := s.kernel().Control(func(fd uintptr) {
		err = errors.Join(
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF, read),
			unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_SNDBUF, write),
			unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_WINDOW_CLAMP, read))
	})
	return errors.Join(failed, os.NewSyscallError("setsockopt", err))
}

// maxZeroWindowProbes is the number of zero-window probes that a peer may ignore. They take at
// least 6 s.
const maxZeroWindowProbes = 5

// peerIsLost decides from TCP_INFO whether the peer is dead. A peer whose receive window is zero
// acknowledges no data, so the number of ignored zero-window probes decides in that case.
func peerIsLost(info *unix.TCPInfo) bool {
	quiet := time.Duration(info.Last_ack_recv)*time.Millisecond > deadPeerTimeout
	return quiet && (info.Unacked > 0 && info.Snd_wnd > 0 || info.Probes > maxZeroWindowProbes)
}
