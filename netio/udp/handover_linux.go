package udp

import (
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/ipv4"
)

const (
	// inboxSlots bounds the datagrams that wait for a member after another one has received them.
	// Beyond it they are dropped and counted there; to QUIC they are lost packets. It is the bound
	// that quic-go puts on the packets waiting for one connection.
	inboxSlots = 256

	// inboxSlotBytes is what a slot keeps for its next datagram. Longer ones get memory of their own, so
	// an inbox holds 512 KiB when idle and 4 MiB at most.
	inboxSlotBytes = 2048
)

// expiredDeadline is a deadline that has gone by.
var expiredDeadline = time.Unix(1, 0)

// An inbox takes datagrams that belong to its Conn and came in at another member of the shared port. Any
// member's reader fills it, the Conn's own reader empties it.
//
// That reader may be blocked in the runtime's poller on its own socket. A read deadline in the past gets it out:
//
// Invariant: the socket's read deadline is past while slots are filled, and is deadline otherwise. Both change
// together under mu. So a timeout with the inbox empty is the caller's, any other one is ours.
type inbox struct {
	count atomic.Int32 // filled slots, written under mu; lets the reader look without the lock

	mu       sync.Mutex
	slots    []inboxSlot // a ring, made when first used
	head     int
	deadline time.Time // what the caller asked for
}

type inboxSlot struct {
	data   []byte
	oob    [maxOOBBytes]byte
	oobLen int
	from   *net.UDPAddr // immutable, so the finder's address serves
}

// ownerOf returns the member that datagram p, which came in at c, belongs to. It is c for what names no member,
// for a member that has been closed, and for new connections where the kernel does not steer.
func (g *portGroup) ownerOf(c *Conn, p []byte) *Conn {
	i, established, ok := routePacket(p, len(g.members))
	if !ok || i == c.index || !established && !g.kernelRouting {
		return c
	}
	if o := g.members[i]; !o.closed.Load() {
		return o
	}
	return c
}

// push copies a datagram in and wakes the reader. It reports false when there is no room.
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
	s.from = from
	in.count.Store(int32(n + 1))
	if n == 0 {
		// It fails only on a closed socket, and then nobody reads.
		_ = udp.SetReadDeadline(expiredDeadline)
	}
	return true
}

// drainInbox moves datagrams that other members received to ms.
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
		fillMessage(&ms[i], s.data, s.oob[:s.oobLen], s.from)
		bytes += len(s.data)
		s.from = nil
		if cap(s.data) > inboxSlotBytes {
			s.data = nil
		}
		in.head = (in.head + 1) % inboxSlots
	}
	in.count.Store(int32(queued - n))
	if queued == n {
		_ = c.udp.SetReadDeadline(in.deadline) // as in offer
	}
	c.received.forwardedIn.Add(uint64(n))
	c.received.packets.Add(uint64(n))
	c.received.bytes.Add(uint64(bytes))
	return n
}

// hasDatagrams tells whether there is anything to take over.
func (in *inbox) hasDatagrams() bool { return in.count.Load() > 0 }

// setDeadline is the caller's SetReadDeadline. With datagrams waiting it takes effect after them.
func (in *inbox) setDeadline(udp *net.UDPConn, t time.Time) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.deadline = t
	if in.hasDatagrams() {
		return nil
	}
	return udp.SetReadDeadline(t)
}
