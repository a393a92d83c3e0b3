package udp

import (
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/quic-go/quic-go"
)

// A Conn is a UDP socket for a quic.Transport. It implements quic.OOBCapablePacketConn and does its
// own batched reads. The transport does not close the Conn, so close it after the transport.
//
// A Conn is safe for concurrent use. Reads are serialized; sends run in parallel.
type Conn struct {
	udp    *net.UDPConn    // owns the file descriptor, its poller registration and its deadlines
	raw    syscall.RawConn // raw access to udp
	local  *net.UDPAddr    // immutable, because it is shared with callers
	isIPv6 bool            // AF_INET6 socket; IPv4 peers have IPv4-mapped addresses

	gro, gso bool     // generic receive offload is enabled; segmentation offload is supported
	syscalls syscalls // tests may replace it before the first use

	portGroup      *portGroup // nil unless several sockets share the port
	portGroupIndex int        // position in portGroup.members
	closed         atomic.Bool

	reader     reader
	inbox      inbox
	sendPool   sync.Pool // holds *sendOp
	cachedZone atomic.Pointer[zoneCacheEntry]

	receiveCounts receiveCounts
	_             [64]byte // avoids false sharing between the reader and the senders
	sendCounts    sendCounts
	socketCounts  socketCounts
}

var _ quic.OOBCapablePacketConn = (*Conn)(nil)

// A portGroup is the set of sockets (members) that share one port through SO_REUSEPORT. It is fully
// built before ListenShared returns and never changes afterwards.
type portGroup struct {
	members       []*Conn
	kernelRouting bool // the kernel routes packets by connection ID
}

// receiveCounts holds the receive counters of Stats. The reading goroutine updates them.
type receiveCounts struct {
	packets, bytes, readCalls, coalescedMessages, forwardedOut, forwardDropped, forwardedIn, truncated, errs atomic.Uint64
}

// sendCounts holds the send counters of Stats. Senders update them concurrently, once per send.
type sendCounts struct {
	packets, bytes, sendCalls, bufferFullWaits, enobufsRetries, dropped, gsoErrors atomic.Uint64
}

// socketCounts caches the values last read from the kernel, so that Stats still works after Close.
type socketCounts struct {
	kernelDrops, readBufferBytes, writeBufferBytes atomic.Uint64
}

// Stats returns the socket's counters. It queries the kernel for the drop count and the buffer
// sizes, and does not block.
func (c *Conn) Stats() Stats {
	c.refreshSocketStats()
	return Stats{
		PacketsReceived:   c.receiveCounts.packets.Load(),
		BytesReceived:     c.receiveCounts.bytes.Load(),
		ReadCalls:         c.receiveCounts.readCalls.Load(),
		CoalescedMessages: c.receiveCounts.coalescedMessages.Load(),
		ForwardedOut:      c.receiveCounts.forwardedOut.Load(),
		ForwardDropped:    c.receiveCounts.forwardDropped.Load(),
		ForwardedIn:       c.receiveCounts.forwardedIn.Load(),
		Truncated:         c.receiveCounts.truncated.Load(),
		ReadErrors:        c.receiveCounts.errs.Load(),
		KernelDrops:       c.socketCounts.kernelDrops.Load(),
		PacketsSent:       c.sendCounts.packets.Load(),
		BytesSent:         c.sendCounts.bytes.Load(),
		SendCalls:         c.sendCounts.sendCalls.Load(),
		SendWaits:         c.sendCounts.bufferFullWaits.Load(),
		NoBuffers:         c.sendCounts.enobufsRetries.Load(),
		SendDropped:       c.sendCounts.dropped.Load(),
		GSOErrors:         c.sendCounts.gsoErrors.Load(),
		GRO:               c.gro,
		GSO:               c.gso,
		ReadBufferBytes:   int(c.socketCounts.readBufferBytes.Load()),
		WriteBufferBytes:  int(c.socketCounts.writeBufferBytes.Load()),
	}
}

// LocalAddr returns the bound address as a *net.UDPAddr, which the caller must not modify.
func (c *Conn) LocalAddr() net.Addr { return c.local }

// AddrPort returns the bound address.
func (c *Conn) AddrPort() netip.AddrPort {
	a := c.local.AddrPort()
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}

// Close closes the socket. Blocked reads and sends fail with net.ErrClosed. The other members of a
// shared port keep working and still receive their packets; only packets of this socket's
// connections are lost.
func (c *Conn) Close() error {
	c.refreshSocketStats()
	// Set the flag before closing the descriptor, so that other members stop forwarding while this
	// socket still has a reader.
	c.closed.Store(true)
	return c.udp.Close()
}

// SetDeadline sets the read and write deadlines.
func (c *Conn) SetDeadline(t time.Time) error {
	if err := c.SetWriteDeadline(t); err != nil {
		return err
	}
	return c.SetReadDeadline(t)
}

// SetReadDeadline makes reads fail with os.ErrDeadlineExceeded if they are still blocked at t or
// start later. A zero t means no deadline.
func (c *Conn) SetReadDeadline(t time.Time) error { return c.inbox.setDeadline(c.udp, t) }

// SetWriteDeadline limits how long sends wait for space in the socket buffer. A zero t means no
// deadline.
func (c *Conn) SetWriteDeadline(t time.Time) error { return c.udp.SetWriteDeadline(t) }

// SetReadBuffer sets the size of the kernel's receive buffer. quic-go calls it if the buffer is too
// small.
func (c *Conn) SetReadBuffer(bytes int) error { return c.udp.SetReadBuffer(bytes) }

// SetWriteBuffer sets the size of the kernel's send buffer. quic-go calls it if the buffer is too
// small.
func (c *Conn) SetWriteBuffer(bytes int) error { return c.udp.SetWriteBuffer(bytes) }

// SyscallConn returns the raw connection, for setting socket options. Do not read from it, because
// that would bypass the splitting of coalesced messages.
func (c *Conn) SyscallConn() (syscall.RawConn, error) { return c.udp.SyscallConn() }
