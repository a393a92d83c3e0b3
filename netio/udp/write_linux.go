package udp

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"felix/netio/traffic"
)

// ENOBUFS means that a device queue or kernel memory is full, and there is no event to wait for. A
// send therefore retries with exponential backoff, starting at 50 us, for 6.35 ms in total. After
// that it drops the packet and reports success, because QUIC recovers from packet loss but closes
// the connection on an error.
const (
	maxSendRetries     = 7
	initialSendBackoff = 50 * time.Microsecond
)

// A sendOp holds the state of one WriteMsgUDP call. It is pooled, so that the kernel structures and
// the poller callbacks are not allocated for each send.
type sendOp struct {
	hdr         unix.Msghdr
	iov         unix.Iovec
	destination unix.RawSockaddrInet6 // large enough for IPv4 and IPv6

	sentBytes int
	errno     syscall.Errno
	trySend   func(fd uintptr)      // calls sendmsg once and sets sentBytes and errno
	pollSend  func(fd uintptr) bool // trySend for RawConn.Write; returns false on EAGAIN
}

func newSendOp(c *Conn) *sendOp {
	s := &sendOp{}
	s.hdr.Name = (*byte)(unsafe.Pointer(&s.destination))
	s.hdr.Iov = &s.iov
	s.hdr.SetIovlen(1)
	s.trySend = func(fd uintptr) { s.sentBytes, s.errno = c.syscalls.sendmsg(fd, &s.hdr) }
	s.pollSend = func(fd uintptr) bool {
		s.trySend(fd)
		return s.errno != unix.EAGAIN
	}
	return s
}

// WriteMsgUDP sends b to addr with the control messages oob. If oob sets a GSO segment size, the
// kernel splits b into several datagrams. WriteMsgUDP blocks while the socket buffer is full, until
// the write deadline. It returns an error if the datagram exceeds the path MTU (EMSGSIZE) or the
// device rejects a GSO send (EIO). It does not retain b or oob.
func (c *Conn) WriteMsgUDP(b, oob []byte, addr *net.UDPAddr) (n, oobn int, err error) {
	if addr == nil {
		return 0, 0, c.opError("write", nil, errors.New("no address given"))
	}
	s := c.sendPool.Get().(*sendOp)
	defer c.releaseSendOp(s)
	if err := c.setDestination(s, addr); err != nil {
		return 0, 0, c.opError("write", addr, err)
	}
	s.iov.Base = unsafe.SliceData(b)
	s.iov.SetLen(len(b))
	s.hdr.Control = unsafe.SliceData(oob)
	s.hdr.SetControllen(len(oob))
	if len(oob) == 0 {
		s.hdr.Control = nil
	}

	// Control keeps the descriptor open without taking its write lock, so sends run in parallel.
	if err := c.raw.Control(s.trySend); err != nil {
		return 0, 0, c.opError("write", addr, err)
	}
	sawConnRefused := false
	for retries := 0; s.errno != 0; {
		switch {
		case s.errno == unix.EAGAIN:
			c.sendCounts.bufferFullWaits.Add(1)
			if err := c.raw.Write(s.pollSend); err != nil {
				return 0, 0, c.opError("write", addr, err)
			}
			continue
		case s.errno == unix.ENOBUFS && retries == maxSendRetries:
			c.sendCounts.dropped.Add(1)
			return len(b), len(oob), nil
		case s.errno == unix.ENOBUFS:
			c.sendCounts.enobufsRetries.Add(1)
			c.syscalls.sleep(initialSendBackoff << retries)
			retries++
		case s.errno == unix.ECONNREFUSED && !sawConnRefused:
			// The error belongs to an earlier send, so retry this send once.
			sawConnRefused = true
		default:
			if s.errno == unix.EIO {
				c.sendCounts.gsoErrors.Add(1)
			}
			// quic-go checks the error's type, system call name and errno.
			return 0, 0, c.opError("write", addr, os.NewSyscallError("sendmsg", s.errno))
		}
		if err := c.raw.Control(s.trySend); err != nil {
			return 0, 0, c.opError("write", addr, err)
		}
	}
	c.sendCounts.sendCalls.Add(1)
	c.sendCounts.packets.Add(uint64(countSegments(len(b), oob)))
	traffic.Count(&c.sendCounts.bytes, uint64(s.sentBytes))
	return s.sentBytes, len(oob), nil
}

// releaseSendOp clears the references to the caller's buffers and returns s to the pool.
func (c *Conn) releaseSendOp(s *sendOp) {
	s.iov.Base = nil
	s.hdr.Control = nil
	c.sendPool.Put(s)
}

// WriteTo is WriteMsgUDP without control messages. addr must be a *net.UDPAddr.
func (c *Conn) WriteTo(b []byte, addr net.Addr) (int, error) {
	a, ok := addr.(*net.UDPAddr)
	if !ok {
		return 0, c.opError("write", addr, fmt.Errorf("the address is a %T, not a *net.UDPAddr", addr))
	}
	n, _, err := c.WriteMsgUDP(b, nil, a)
	return n, err
}

// setDestination encodes addr into s as a sockaddr of the socket's address family.
func (c *Conn) setDestination(s *sendOp, addr *net.UDPAddr) error {
	if addr.Port < 0 || addr.Port > 0xffff {
		return fmt.Errorf("port %d is out of range", addr.Port)
	}
	port := [2]byte{byte(addr.Port >> 8), byte(addr.Port)}
	s.destination = unix.RawSockaddrInet6{Port: binary.NativeEndian.Uint16(port[:])}
	v4 := addr.IP.To4()
	switch {
	case !c.isIPv6 && v4 != nil:
		// sockaddr_in stores the address at the offset of sockaddr_in6's flow label.
		s.destination.Family = unix.AF_INET
		s.destination.Flowinfo = binary.NativeEndian.Uint32(v4)
		s.hdr.Namelen = unix.SizeofSockaddrInet4
	case c.isIPv6 && (v4 != nil || len(addr.IP) == net.IPv6len):
		s.destination.Family = unix.AF_INET6
		if v4 != nil {
			s.destination.Addr = [16]byte{10: 0xff, 11: 0xff}
			copy(s.destination.Addr[12:], v4)
		} else {
			copy(s.destination.Addr[:], addr.IP)
		}
		if addr.Zone != "" {
			index, err := c.zoneIndex(addr.Zone)
			if err != nil {
				return err
			}
			s.destination.Scope_id = index
		}
		s.hdr.Namelen = unix.SizeofSockaddrInet6
	default:
		return fmt.Errorf("the socket on %s cannot send to %s", c.local, addr)
	}
	return nil
}

// A zoneCacheEntry caches the index of the network interface that was last looked up by name, for
// link-local IPv6 addresses.
type zoneCacheEntry struct {
	name  string
	index uint32
}

// zoneIndex returns the interface index for an IPv6 zone. Addresses of received packets have
// numeric zones. Only dialed addresses have interface names, and the last such lookup is cached.
func (c *Conn) zoneIndex(name string) (uint32, error) {
	if n, err := strconv.ParseUint(name, 10, 32); err == nil {
		return uint32(n), nil
	}
	if z := c.cachedZone.Load(); z != nil && z.name == name {
		return z.index, nil
	}
	ifi, err := net.InterfaceByName(name)
	if err != nil {
		return 0, fmt.Errorf("zone %q: %w", name, err)
	}
	c.cachedZone.Store(&zoneCacheEntry{name: name, index: uint32(ifi.Index)})
	return uint32(ifi.Index), nil
}

// opError wraps err in a *net.OpError, as package net does.
func (c *Conn) opError(op string, addr net.Addr, err error) error {
	if inner, ok := err.(*net.OpError); ok {
		err = inner.Err // Replace the poller's less specific OpError.
	}
	return &net.OpError{Op: op, Net: c.local.Network(), Source: c.local, Addr: addr, Err: err}
}
