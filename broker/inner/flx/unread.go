package flx

import (
	"cmp"
	"slices"
)

// This file closes connections whose unread data exceeds the memory budget. One write holds about a
// frame at most, but a connection can have thousands of subscriptions and watches that each hold a
// different frame.

const (
	// largeWriteBytes is the size from which a write is attributed to its connection.
	largeWriteBytes = 32 << 10
	// minUnreadBytes is how much a connection must have in large writes to be closed for them.
	minUnreadBytes = 1 << 20
)

// beginWrite attributes a write of n bytes to the connection until endWrite.
func (c *conn) beginWrite(n int) {
	if n < largeWriteBytes {
		return
	}
	unread := c.unread.Add(int64(n))
	if memory := c.server.memory; unread >= minUnreadBytes && memory.over() {
		memory.press()
	}
}

func (c *conn) endWrite(n int) {
	if n >= largeWriteBytes {
		c.unread.Add(-int64(n))
	}
}

// closeUnread closes the connections with the most bytes in unfinished writes, until those bytes
// cover the excess over the budget. It reports whether they do. The memory is released later, when
// the writers have noticed.
func (s *Server) closeUnread() bool {
	type holder struct {
		conn  *conn
		bytes int64
	}
	var holders []holder
	excess := s.memory.stats().Held() - s.memory.budget
	for _, c := range s.connections() {
		switch n := c.unread.Load(); {
		case c.session.Context().Err() != nil:
			excess -= n // about to be released
		case n >= minUnreadBytes:
			holders = append(holders, holder{c, n})
		}
	}
	slices.SortFunc(holders, func(a, b holder) int { return cmp.Compare(b.bytes, a.bytes) })
	for _, h := range holders {
		if excess <= 0 {
			break
		}
		s.memory.closed.Add(1)
		s.log.Warn("the memory budget is used up; closing the connection with the most unread data",
			"remote", h.conn.session.RemoteAddr().String(), "unread", h.bytes, "budget", s.memory.budget)
		h.conn.session.Close(closeOverloaded, "overloaded")
		excess -= h.bytes
	}
	return excess <= 0
}
