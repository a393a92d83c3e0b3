//go:build !linux

package tcp

import (
	"errors"
	"time"
)

type receiver struct{}

func (r runtimeSocket) read(b []byte) (int, error) { return r.Read(b) }

type sender struct{}

func (sender) init(*socket) {}

// sendToKernel implements send. It always blocks on this operating system.
func (s *socket) sendToKernel(bool) (all bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sendBuf == nil {
		return true, nil
	}
	n, err := s.TCPConn.Write(*s.sendBuf)
	s.totalSentBytes.Add(int64(n))
	s.releaseBuffer()
	return true, err
}

func (s *socket) checkUnackedData() (pending, lost bool) { return false, false }

// progress implements Conn.Progress. A write that holds mu stands for a full send buffer.
func (s *socket) progress() (ackedBytes, unackedBytes int64) {
	if !s.mu.TryLock() {
		return s.totalSentBytes.Load(), maxWriteBytes
	}
	defer s.mu.Unlock()
	return s.totalSentBytes.Load(), 0
}

func (s *socket) pathStats() (time.Duration, int64, int64) { return 0, 0, 0 }

func (s *socket) setBuffers(read, write int) error {
	return errors.Join(s.SetReadBuffer(read), s.SetWriteBuffer(write))
}

func (s *socket) peerHasClosed() bool { return false }
