package tcp

import (
	"errors"

	"felix/netio/sockets"
)

// This file adapts the connections of an in-memory network, which tests use. They have no descriptor, and
// their peer cannot vanish without a reset.

// An inMemorySocket is the kernelSocket of an in-memory connection.
type inMemorySocket struct{ sockets.InMemoryTCPConn }

func (m inMemorySocket) Control(func(uintptr)) error    { return errors.ErrUnsupported }
func (m inMemorySocket) write(func(uintptr) bool) error { return errors.ErrUnsupported }
func (m inMemorySocket) read(b []byte) (int, error)     { return m.Read(b) }
func (m inMemorySocket) tryRead([]byte) (int, error)    { return 0, errNoData }

// sendInMemory implements send.
func (s *socket) sendInMemory(wait bool) (all bool, err error) {
	for {
		all, err = s.trySendInMemory()
		if all || err != nil || !wait {
			return all, err
		}
		s.inMemory.AwaitWritable()
	}
}

// progressInMemory implements Conn.Progress.
func (s *socket) progressInMemory() (ackedBytes, unackedBytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	unackedBytes = int64(s.inMemory.UnackedBytes())
	return s.totalSentBytes.Load() - unackedBytes, unackedBytes
}

func (s *socket) trySendInMemory() (all bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sendBuf == nil {
		return true, nil
	}
	n, err := s.inMemory.TryWrite((*s.sendBuf)[s.sentBytes:])
	if err != nil {
		return false, err
	}
	return s.recordSent(n), nil
}
