package udp

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// listenSettings extends Options with parameters that only tests and benchmarks change.
type listenSettings struct {
	Options
	batchSize int // messages per recvmmsg call; 0 selects the default

	noBPF       bool // simulate a kernel that rejects the routing program
	noReusePort bool // simulate a kernel without SO_REUSEPORT
}

func newSettings(o Options) listenSettings {
	return listenSettings{Options: o.withDefaults()}
}

// Listen opens a UDP socket on addr. Port 0 selects a free port, which is how clients and probes
// obtain a socket to dial from. As in package net, the address [::] accepts both IPv4 and IPv6.
func Listen(addr netip.AddrPort, o Options) (*Conn, error) {
	if err := o.validate(); err != nil {
		return nil, err
	}
	return listen(addr, false, newSettings(o))
}

// ListenShared opens n sockets on the same port, where n is 1 to MaxSharedSockets. The kernel
// delivers each packet to the socket that owns its connection, so the transport of socket i must
// use NewConnectionIDGenerator(i). New connections are spread evenly over the sockets.
//
// The boolean result reports whether the kernel routes by connection ID. If it cannot, ListenShared
// logs a warning, and the kernel distributes packets by a hash of addresses and ports. A new
// connection then stays on the socket where it arrived, and misdirected packets are forwarded in
// user space. Everything still works, but all connections from one source port share a socket. If
// the port cannot be shared at all, ListenShared logs a warning and returns a single Conn.
//
// ListenShared fails if any other socket is bound to the port, even a socket with SO_REUSEPORT.
func ListenShared(addr netip.AddrPort, n int, o Options) ([]*Conn, bool, error) {
	if err := o.validate(); err != nil {
		return nil, false, err
	}
	return listenShared(addr, n, newSettings(o))
}

func listenShared(addr netip.AddrPort, n int, s listenSettings) ([]*Conn, bool, error) {
	if n < 1 || n > MaxSharedSockets {
		return nil, false, fmt.Errorf("udp: invalid socket count %d: use 1 to %d", n, MaxSharedSockets)
	}
	// Bind the first member without SO_REUSEPORT, so that the bind fails if another process of the
	// same user holds the port with that option. Enable the option only afterwards.
	first, err := listen(addr, false, s)
	if err != nil {
		return nil, false, err
	}
	members := []*Conn{first}
	if n == 1 {
		return members, true, nil
	}
	closeAll := func() {
		for _, c := range members {
			c.Close()
		}
	}
	err = first.setOption(unix.SOL_SOCKET, unix.SO_REUSEPORT, 1)
	if s.noReusePort {
		err = unix.ENOPROTOOPT
	}
	if err != nil {
		s.Logger.Warn("udp: this kernel cannot share a port (SO_REUSEPORT), so a single socket serves it; "+
			"configure a separate port for each core",
			"addr", first.AddrPort(), "err", err)
		return members, false, nil
	}
	quiet := s
	// The first socket has already logged any warnings.
	quiet.Logger = slog.New(slog.DiscardHandler)
	addr = netip.AddrPortFrom(addr.Addr(), first.AddrPort().Port())
	for len(members) < n {
		c, err := listen(addr, true, quiet)
		if errors.Is(err, syscall.EADDRINUSE) && len(members) == 1 {
			s.Logger.Warn("udp: this kernel cannot bind a second socket to the port, so a single socket "+
				"serves it; configure a separate port for each core",
				"addr", addr, "err", err)
			return members, false, nil
		}
		if err != nil {
			closeAll()
			return nil, false, err
		}
		members = append(members, c)
	}
	g := &portGroup{members: members}
	if s.noBPF {
		err = unix.ENOPROTOOPT
	} else {
		err = first.withFD(func(fd uintptr) error { return attachRoutingProgram(fd, n) })
	}
	if err != nil {
		s.Logger.Warn("udp: this kernel cannot route packets by connection ID, so they are forwarded "+
			"between sockets, and all connections from one source port share a socket",
			"addr", addr, "sockets", n, "err", err)
	}
	g.kernelRouting = err == nil
	for i, c := range members {
		c.portGroup, c.portGroupIndex = g, i
	}
	return members, g.kernelRouting, nil
}

// listen opens one socket. If reusePort is set, the socket joins an existing shared port.
func listen(addr netip.AddrPort, reusePort bool, s listenSettings) (*Conn, error) {
	if !addr.IsValid() {
		return nil, errNoAddress
	}
	addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
	lc := net.ListenConfig{}
	if reusePort {
		lc.Control = func(_, _ string, raw syscall.RawConn) error {
			var err error
			if cerr := raw.Control(func(fd uintptr) {
				err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1)
			}); cerr != nil {
				return cerr
			}
			return err
		}
	}
	pc, err := lc.ListenPacket(context.Background(), network(addr), addr.String())
	if err != nil {
		return nil, ListenError(addr, err)
	}
	c, err := newConn(pc.(*net.UDPConn), s)
	if err != nil {
		pc.Close()
		return nil, fmt.Errorf("udp: set up the socket on %s: %w", addr, err)
	}
	return c, nil
}

// newConn wraps u in a Conn, sizes its socket buffers, and enables the offloads that the kernel
// supports.
func newConn(u *net.UDPConn, s listenSettings) (*Conn, error) {
	raw, err := u.SyscallConn()
	if err != nil {
		return nil, err
	}
	c := &Conn{
		udp:      u,
		raw:      raw,
		local:    u.LocalAddr().(*net.UDPAddr),
		syscalls: realSyscalls,
	}
	err = c.withFD(func(fd uintptr) error {
		domain, err := unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_DOMAIN)
		c.isIPv6 = domain == unix.AF_INET6
		return err
	})
	if err != nil {
		return nil, err
	}
	c.growBuffer("receive", "rmem_max", unix.SO_RCVBUFFORCE, unix.SO_RCVBUF, s.ReadBufferBytes, s.Logger)
	c.growBuffer("send", "wmem_max", unix.SO_SNDBUFFORCE, unix.SO_SNDBUF, s.WriteBufferBytes, s.Logger)
	if !s.DisableGRO {
		if err := c.setOption(unix.IPPROTO_UDP, unix.UDP_GRO, 1); err != nil {
			s.Logger.Warn("udp: this kernel does not support receive offload (UDP_GRO), so reads use more CPU",
				"addr", c.local, "err", err)
		} else {
			c.gro = true
		}
	}
	// Detect GSO support in the same way as quic-go.
	c.gso = c.withFD(func(fd uintptr) error {
		_, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_UDP, unix.UDP_SEGMENT)
		return err
	}) == nil
	batch, bufferBytes := groBatchSize, groBufferBytes
	if !c.gro {
		batch, bufferBytes = nonGROBatchSize, nonGROBufferBytes
	}
	if s.batchSize > 0 {
		batch = s.batchSize
	}
	c.reader.init(c, batch, bufferBytes)
	c.sendPool.New = func() any { return newSendOp(c) }
	return c, nil
}

// growBuffer sets the size of a socket buffer, and logs a warning if the kernel grants less than
// wantBytes. It first tries forceOption, which requires CAP_NET_ADMIN, and then plainOption.
func (c *Conn) growBuffer(
	direction, sysctl string, forceOption, plainOption, wantBytes int, log *slog.Logger,
) {
	got := 0
	err := c.withFD(func(fd uintptr) error {
		if unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, forceOption, wantBytes) != nil {
			// The unprivileged option silently caps the size at the sysctl limit.
			if err := unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, plainOption, wantBytes); err != nil {
				return err
			}
		}
		var err error
		got, err = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, plainOption)
		return err
	})
	// The kernel reports twice the requested size, to allow for its own overhead.
	if err != nil || got/2 < wantBytes {
		log.Warn(fmt.Sprintf("udp: the %s buffer is smaller than requested, so bursts may be dropped; "+
			"raise the limit with sysctl -w net.core.%s=%d", direction, sysctl, wantBytes),
			"addr", c.local, "asked_bytes", wantBytes, "granted_bytes", got/2, "err", err)
	}
}

// GrowReadBuffer requests a larger receive buffer from the kernel. It does not log or report
// failure; Stats shows the size that was granted.
func (c *Conn) GrowReadBuffer(bytes int) {
	c.growBuffer("receive", "rmem_max", unix.SO_RCVBUFFORCE, unix.SO_RCVBUF, bytes, slog.New(slog.DiscardHandler))
}

// withFD calls f with the socket's file descriptor, which stays open during the call.
func (c *Conn) withFD(f func(fd uintptr) error) error {
	var err error
	if cerr := c.raw.Control(func(fd uintptr) { err = f(fd) }); cerr != nil {
		return cerr
	}
	return err
}

// setOption sets an integer socket option.
func (c *Conn) setOption(level, name, value int) error {
	return c.withFD(func(fd uintptr) error { return unix.SetsockoptInt(int(fd), level, name, value) })
}

// refreshSocketStats reads the socket's drop count and buffer sizes from the kernel. A value that
// is unavailable keeps its previous reading; this applies to all values after Close, and to the
// drop count before Linux 4.12.
func (c *Conn) refreshSocketStats() {
	const dropsField = 8 // SK_MEMINFO_DROPS of linux/sock_diag.h
	var info [dropsField + 1]uint32
	size := uint32(unsafe.Sizeof(info))
	_ = c.withFD(func(fd uintptr) error {
		_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, fd, unix.SOL_SOCKET, unix.SO_MEMINFO,
			uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
		if errno == 0 && size == uint32(unsafe.Sizeof(info)) {
			c.socketCounts.kernelDrops.Store(uint64(info[dropsField]))
		}
		if n, err := unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF); err == nil {
			c.socketCounts.readBufferBytes.Store(uint64(n))
		}
		if n, err := unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_SNDBUF); err == nil {
			c.socketCounts.writeBufferBytes.Store(uint64(n))
		}
		return nil
	})
}
