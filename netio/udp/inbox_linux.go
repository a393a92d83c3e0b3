package udp

import (
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/ipv4"

	"felix/netio/traffic"
)

const (
	// inboxSlots limits the number of forwarded datagrams that can wait for a member. Further
	// datagrams are dropped and counted by the forwarding member, and QUIC treats them as lost. The
	// value equals quic-go's limit on queued packets per connection.
	inboxSlots = 256

	// inboxSlotBytes is the size of the buffer that a slot retains for reuse. A longer datagram
	// gets a temporary buffer, so an inbox uses 512 KiB when idle and at most 4 MiB.
	inboxSlotBytes = 2048
)

// expiredDeadline is a time in the past. Setting it as the read deadline wakes a blocked reader.
var expiredDeadline = time.Unix(1, 0)

// An inbox queues datagrams that belong to its Conn but arrived at another member of the shared
// port. The readers of other members fill it, and the Conn's own reader drains it.
//
// That reader may be blocked in the runtime's poller on its own socket, so push wakes it with an
// expired read deadline.
//
// Invariant: the socket's read deadline is expiredDeadline while the inbox is not empty, and equals
// the deadline field otherwise. Both change together under mu. A read timeout is therefore the
// caller's own deadline if the inbox is empty, and a wake-up otherwise.
type inbox struct {
	count atomic.Int32 // number of filled slots; written under mu, read without it

	mu       sync.Mutex
	slots    []inboxSlot // ring buffer, allocated on first use
	head     int
	deadline time.Time // read deadline set by the caller
}

// An inboxSlot holds one forwarded datagram with its control messages and its sender.
type inboxSlot struct {
	data   []byte
	oob    [maxOOBBytes]byte
	oobLen int
	sender *net.UDPAddr // immutable, so it can be shared with the forwarding member
}

// ownerOf returns the member that should process the datagram p, which arrived at c. It returns c
// if p identifies no member, if the owner is closed, or if p starts a new connection and kernel
// routing is unavailable.
func (g *portGroup) ownerOf(c *Conn, p []byte) *Conn {
	i, established, ok := routePacket(p, len(g.members))
	if !ok || i == c.portGroupIndex || !established && !g.kernelRouting {
		return c
	}
	if o := g.members[i]; !o.closed.Load() {
		return o
	}
	return c
}

// push copies a datagram into the inbox and wakes the reader of the socket udp. It returns false if
// the inbox is full.
func (in *inbox) push(udp *net.UDPConn, p, oob []byte, from *net.UDPAddr) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	n := int(in.count.Load())
	if n == inboxSlots {
		return false
	}
	if in.slots == nil {
		in.slots = make([]inboxSlot, inboxSlots)
	}
	s := &in.slots[(in.head+n)%inboxSlots]
	if cap(s.data) < len(p) {
		s.data = make([]byte, 0, max(len(p), inboxSlotBytes))
	}
	s.data = append(s.data[:0], p...)
	s.oobLen = copy(s.oob[:], oob)
	s.sender = from
	in.count.Store(int32(n + 1))
	if n == 0 {
		// This fails only if the socket is closed, and then there is no reader to wake.
		_ = udp.SetReadDeadline(expiredDeadline)
	}
	return true
}

// drainInbox moves up to len(ms) forwarded datagrams into ms and returns their number.
func (c *Conn) drainInbox(ms []ipv4.Message) int {
	in := &c.inbox
	if !in.hasDatagrams() {
		return 0
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	queued := int(in.count.Load())
	n, bytes := min(queued, len(ms)), 0
	for i := range n {
		s := &in.slots[in.head]
		fillMessage(&ms[i], s.data, s.oob[:s.oobLen], s.sender)
		bytes += len(s.data)
		s.sender = nil
		if cap(s.data) > inboxSlotBytes {
			s.data = nil
		}
		in.head = (in.head + 1) % inboxSlots
	}
	in.count.Store(int32(queued - n))
	if queued == n {
		_ = c.udp.SetReadDeadline(in.deadline) // fails only if the socket is closed
	}
	c.receiveCounts.forwardedIn.Add(uint64(n))
	c.receiveCounts.packets.Add(uint64(n))
	traffic.Count(&c.receiveCounts.bytes, uint64(bytes))
	return n
}

// hasDatagrams reports whether the inbox is not empty. It takes no lock.
func (in *inbox) hasDatagrams() bool { return in.count.Load() > 0 }

// setDeadline implements Conn.SetReadDeadline. If datagrams are queued, the deadline takes effect
// once they have been read.
func (in *inbox) setDeadline(udp *net.UDPConn, t time.Time) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.deadline = t
	if in.hasDatagrams() {
		return nil
	}
	return udp.SetReadDeadline(t)
}
