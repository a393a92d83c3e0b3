package netio

import (
	"cmp"
	"slices"
	"time"
)

const (
	// largeWriteBytes is the minimum size of a write that BeginWrite counts for its connection.
	largeWriteBytes = 32 << 10
	// minPendingBytesToEvict is the minimum number of bytes in blocked writes at which a connection
	// can be closed as a slow reader.
	minPendingBytesToEvict = 1 << 20
	// evictionPause is how long the evictor waits for memory to be released before it checks again.
	evictionPause = 100 * time.Millisecond
)

// BeginWrite attributes a blocking write of n bytes to the connection until EndWrite(n). A single
// write is small, but a client that does not read can block thousands of them. When the memory
// budget is exceeded, the connections with the most bytes in such writes are closed first.
func (c *Conn) BeginWrite(n int) {
	if n < largeWriteBytes {
		return
	}
	unread := c.pendingWriteBytes.Add(int64(n))
	if unread >= minPendingBytesToEvict {
		c.server.memory.CheckBudget()
	}
}

// EndWrite reverses BeginWrite(n).
func (c *Conn) EndWrite(n int) {
	if n >= largeWriteBytes {
		c.pendingWriteBytes.Add(-int64(n))
	}
}

// runEvictor closes connections whenever Memory.CheckBudget finds the budget exceeded, until the
// server closes. It evicts connections with unread data first, and then those with large windows.
func (s *Server) runEvictor() {
	for {
		select {
		case <-s.ctx.Done():
			return
		case <-s.memory.wakeEvictor:
		}
		for s.memory.overBudget() {
			if s.evictSlowReaders() || !s.evictLargestWindow() {
				select {
				case <-time.After(evictionPause):
				case <-s.ctx.Done():
				}
				break
			}
		}
	}
}

// evictSlowReaders closes the connections with the most bytes in blocked writes, until those bytes
// cover the excess over the budget. It reports whether they do. The memory is released later, when
// the writes have failed.
func (s *Server) evictSlowReaders() bool {
	type candidate struct {
		conn        *Conn
		unreadBytes int64
	}
	var candidates []candidate
	stats := s.memory.Stats()
	excess := stats.Held() - stats.Budget
	for _, c := range s.connections() {
		unread := c.pendingWriteBytes.Load()
		switch {
		case c.Context().Err() != nil:
			excess -= unread // about to be released
		case unread >= minPendingBytesToEvict:
			candidates = append(candidates, candidate{c, unread})
		}
	}
	slices.SortFunc(candidates, func(a, b candidate) int { return cmp.Compare(b.unreadBytes, a.unreadBytes) })
	for _, victim := range candidates {
		if excess <= 0 {
			break
		}
		s.memory.connsClosed.Add(1)
		s.log.Warn("memory budget exceeded; closing the connection with the most unread data",
			"remote", victim.conn.RemoteAddr().String(), "unread", victim.unreadBytes, "budget", stats.Budget)
		victim.conn.Close(CloseOverloaded, "overloaded")
		excess -= victim.unreadBytes
	}
	return excess <= 0
}

// evictLargestWindow closes the connection with the largest receive window, and reports whether it
// found one. It spares connections whose window never grew, because closing them frees very little.
func (s *Server) evictLargestWindow() bool {
	var victim *Conn
	largest := int64(s.limits.Load().InitialConnWindowBytes)
	for _, c := range s.connections() {
		if window := c.reservation.windowBytes.Load(); window > largest {
			victim, largest = c, window
		}
	}
	if victim == nil {
		return false
	}
	stats := s.memory.Stats()
	s.memory.connsClosed.Add(1)
	s.log.Warn("memory budget exceeded; closing the connection with the largest receive window",
		"remote", victim.RemoteAddr().String(), "window", largest, "held", stats.Held(), "budget", stats.Budget)
	victim.Close(CloseOverloaded, "overloaded")
	victim.reservation.releaseWindow()
	return true
}
