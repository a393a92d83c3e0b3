package sockets

import (
	"cmp"
	"context"
	"net"
	"net/netip"

	"felix/netio/udp"
)

// A Network opens sockets. Its methods are safe for concurrent use. They take the network names of
// package net, such as "tcp4", and their errors wrap the same values of syscall.Errno.
type Network interface {
	// Listen binds a TCP port. The listener's address is a *net.TCPAddr, and it accepts TCPConns.
	Listen(network string, addr netip.AddrPort) (net.Listener, error)
	// DialContext returns a TCPConn or a connected UDP socket.
	DialContext(ctx context.Context, network, address string) (net.Conn, error)
	// ListenUDP is like udp.Listen.
	ListenUDP(addr netip.AddrPort, options udp.Options) (UDPConn, error)
	// ListenSharedUDP is like udp.ListenShared.
	ListenSharedUDP(addr netip.AddrPort, n int, options udp.Options) (conns []UDPConn, steered bool, err error)
	// LookupHost returns the addresses of a host name or of an IP address in text form.
	LookupHost(ctx context.Context, host string) ([]netip.Addr, error)
	// InMemory reports whether the sockets exist only in this process. Their users may then be in a
	// synctest bubble, whose clock stands still while any goroutine waits for a descriptor or a sync.Mutex.
	InMemory() bool
}

// A TCPConn is a *net.TCPConn, an InMemoryTCPConn or a ProxiedConn.
type TCPConn interface {
	net.Conn
	CloseWrite() error
	SetLinger(seconds int) error
	SetReadBuffer(bytes int) error
	SetWriteBuffer(bytes int) error
}

// A ProxiedConn is a connection from a load balancer that has named its client.
type ProxiedConn struct {
	TCPConn
	Client *net.TCPAddr
}

// RemoteAddr returns the address of the client.
func (c ProxiedConn) RemoteAddr() net.Addr { return c.Client }

// An InMemoryTCPConn is a TCPConn without a descriptor. Its additional methods replace the system calls
// that package tcp makes on a descriptor.
type InMemoryTCPConn interface {
	TCPConn
	// TryRead is like Read, but ignores the deadline and returns 0 and no error instead of blocking.
	TryRead(b []byte) (int, error)
	// TryWrite writes as much of b as the buffers can hold, without blocking.
	TryWrite(b []byte) (int, error)
	// AwaitWritable blocks until TryWrite would accept a byte or fail.
	AwaitWritable()
	// UnackedBytes returns the amount of data in the send buffer.
	UnackedBytes() int
	// InputEvents returns a channel that receives a value after data has arrived or either side has
	// closed the connection. Several events may result in one value.
	InputEvents() <-chan struct{}
	// PeerHasClosed reports whether the end of the peer's data or a reset has arrived, or Close was called.
	PeerHasClosed() bool
}

// A UDPConn is a socket for a quic.Transport. *udp.Conn implements it and documents the methods.
type UDPConn interface {
	net.PacketConn
	AddrPort() netip.AddrPort
	Stats() udp.Stats
	GrowReadBuffer(bytes int)
}

// OS is the network of the operating system.
var OS Network = osNetwork{}

// OrOS returns network, or OS if network is nil.
func OrOS(network Network) Network { return cmp.Or(network, OS) }

type contextKey struct{}

// NewContext returns a context that makes broker.Start and client.Dial use network. The broker or
// client keeps that network after the context has ended.
func NewContext(ctx context.Context, network Network) context.Context {
	return context.WithValue(ctx, contextKey{}, network)
}

// FromContext returns the network that NewContext has stored in ctx, or OS if there is none.
func FromContext(ctx context.Context) Network {
	network, _ := ctx.Value(contextKey{}).(Network)
	return OrOS(network)
}

type osNetwork struct{}

func (osNetwork) Listen(network string, addr netip.AddrPort) (net.Listener, error) {
	listener, err := net.ListenTCP(network, net.TCPAddrFromAddrPort(addr))
	if err != nil {
		return nil, err
	}
	return listener, nil
}

func (osNetwork) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, address)
}

func (osNetwork) ListenUDP(addr netip.AddrPort, options udp.Options) (UDPConn, error) {
	conn, err := udp.Listen(addr, options)
	if err != nil {
		return nil, err
	}
	return conn, nil
}

func (osNetwork) ListenSharedUDP(addr netip.AddrPort, n int, options udp.Options) ([]UDPConn, bool, error) {
	members, steered, err := udp.ListenShared(addr, n, options)
	var conns []UDPConn
	for _, member := range members {
		conns = append(conns, member)
	}
	return conns, steered, err
}

func (osNetwork) LookupHost(ctx context.Context, host string) ([]netip.Addr, error) {
	return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
}

func (osNetwork) InMemory() bool { return false }
