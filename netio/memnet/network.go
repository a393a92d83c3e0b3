package memnet

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strconv"
	"sync"
	"syscall"
	"time"

	"felix/netio/sockets"
)

// firstEphemeralPort and lastEphemeralPort are the range from which port 0 selects, as on Linux.
const firstEphemeralPort, lastEphemeralPort = 32768, 60999

var loopback = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// A Network is an in-memory implementation of sockets.Network. The zero value has no sockets and is
// ready for use.
type Network struct {
	listeners portTable[*listener]
	udpPorts  portTable[*udpPort]

	linksMu sync.RWMutex
	links   []*Link // oldest first
}

var _ sockets.Network = (*Network)(nil)

// InMemory returns true.
func (n *Network) InMemory() bool { return true }

// LookupHost resolves localhost and IP addresses. Other names do not exist.
func (n *Network) LookupHost(_ context.Context, host string) ([]netip.Addr, error) {
	if host == "localhost" {
		return []netip.Addr{loopback}, nil
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
	}
	return []netip.Addr{ip.Unmap()}, nil
}

// DialContext connects to a host:port address over TCP or UDP. The local IP address is the same as the
// remote IP address.
func (n *Network) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	remote, err := n.resolve(ctx, address)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}
	var conn net.Conn
	switch network {
	case "tcp", "tcp4", "tcp6":
		conn, err = n.dialTCP(ctx, remote)
	case "udp", "udp4", "udp6":
		conn, err = n.dialUDP(remote)
	default:
		err = net.UnknownNetworkError(network)
	}
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Addr: net.TCPAddrFromAddrPort(remote), Err: err}
	}
	return conn, nil
}

func (n *Network) resolve(ctx context.Context, address string) (netip.AddrPort, error) {
	host, portText, err := net.SplitHostPort(address)
	if err != nil {
		return netip.AddrPort{}, err
	}
	port, err := strconv.ParseUint(portText, 10, 16)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("parse the port of %s: %w", address, err)
	}
	ips, err := n.LookupHost(ctx, host)
	if err != nil {
		return netip.AddrPort{}, err
	}
	return netip.AddrPortFrom(specifiedAddr(ips[0]), uint16(port)), ctx.Err()
}

// specifiedAddr returns ip, or the loopback address in place of a wildcard.
func specifiedAddr(ip netip.Addr) netip.Addr {
	if ip.IsUnspecified() {
		return loopback
	}
	return ip.Unmap()
}

// A portTable holds the bound addresses of one protocol.
type portTable[T any] struct {
	mu            sync.Mutex
	byPort        map[uint16]map[netip.Addr]T
	nextEphemeral int // offset from firstEphemeralPort
}

// bind stores the socket that create returns for the bound address. Port 0 selects a free port.
func (t *portTable[T]) bind(addr netip.AddrPort, create func(bound netip.AddrPort) T) (socket T, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	ip, port := addr.Addr().Unmap(), addr.Port()
	if port == 0 {
		port = t.freePortLocked()
	}
	_, inUse := t.findLocked(netip.AddrPortFrom(ip, port))
	if port == 0 || inUse || ip.IsUnspecified() && len(t.byPort[port]) > 0 {
		return socket, os.NewSyscallError("bind", syscall.EADDRINUSE)
	}
	if t.byPort == nil {
		t.byPort = make(map[uint16]map[netip.Addr]T)
	}
	if t.byPort[port] == nil {
		t.byPort[port] = make(map[netip.Addr]T)
	}
	socket = create(netip.AddrPortFrom(ip, port))
	t.byPort[port][ip] = socket
	return socket, nil
}

func (t *portTable[T]) unbind(addr netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.byPort[addr.Port()], addr.Addr())
}

// find returns the socket that receives the traffic to addr.
func (t *portTable[T]) find(addr netip.AddrPort) (socket T, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.findLocked(addr)
}

func (t *portTable[T]) findLocked(addr netip.AddrPort) (socket T, ok bool) {
	for ip, socket := range t.byPort[addr.Port()] {
		if ip.IsUnspecified() || ip == addr.Addr().Unmap() {
			return socket, true
		}
	}
	return socket, false
}

// freePort returns the next ephemeral port that is not bound, or 0 if all are bound.
func (t *portTable[T]) freePort() uint16 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.freePortLocked()
}

func (t *portTable[T]) freePortLocked() uint16 {
	const count = lastEphemeralPort - firstEphemeralPort + 1
	for range count {
		port := uint16(firstEphemeralPort + t.nextEphemeral)
		t.nextEphemeral = (t.nextEphemeral + 1) % count
		if len(t.byPort[port]) == 0 {
			return port
		}
	}
	return 0
}

// A monitor is a mutex with a condition variable whose waits can have a deadline.
type monitor struct {
	sync.Mutex
	changed sync.Cond
}

func newMonitor() *monitor {
	m := new(monitor)
	m.changed.L = &m.Mutex
	return m
}

// wait releases the mutex until the next broadcast or until the deadline, unless that is zero.
func (m *monitor) wait(deadline time.Time) {
	if !deadline.IsZero() {
		timer := time.AfterFunc(time.Until(deadline), func() { m.update(func() {}) })
		defer timer.Stop()
	}
	m.changed.Wait()
}

// update calls change with the mutex held, and wakes all waiting goroutines.
func (m *monitor) update(change func()) {
	m.Lock()
	defer m.Unlock()
	change()
	m.changed.Broadcast()
}

// hasPassed reports whether a deadline is set and has been reached.
func hasPassed(deadline time.Time) bool { return !deadline.IsZero() && time.Until(deadline) <= 0 }
