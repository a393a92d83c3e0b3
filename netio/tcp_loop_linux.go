package netio

import "felix/netio/loopread"

// ReadOnLoop implements LoopReadable.
func (s tcpStream) ReadOnLoop(reader loopread.Reader) bool {
	return s.loopSocket.Lend(s.Conn, s.loop, reader)
}

// TryRead implements LoopReadable.
func (s tcpStream) TryRead(b []byte) (int, error) {
	n, err := s.Conn.TryRead(b)
	s.countTraffic(n)
	return n, err
}

// ResumeReading implements LoopReadable.
func (s tcpStream) ResumeReading() { s.loopSocket.Resume() }

// PrefersLoop implements LoopReadable.
func (s tcpStream) PrefersLoop() bool {
	return s.loopSocket.IsPolledByLoop() || s.server.tcpConns.Load() >= int64(s.server.config.MinConnsForLoopReads)
}
