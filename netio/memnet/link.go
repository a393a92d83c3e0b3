package memnet

import (
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"
)

const (
	// maxDatagramWait is the length of a link's queue. A datagram that would wait longer is dropped.
	maxDatagramWait = 200 * time.Millisecond
	// datagramHeaderBytes is the size of the IPv4 and UDP headers, which count against the MTU.
	datagramHeaderBytes = 28
	// unlimitedWindowBytes is the growth of a TCP send buffer on a link with a delay and an unlimited rate.
	unlimitedWindowBytes = 16 << 20
)

// A Shape describes one direction of a Link. The zero value does not affect the traffic.
type Shape struct {
	// Delay is the one-way delay.
	Delay time.Duration
	// BytesPerSecond limits the payload of all connections together. TCP connections get equal shares.
	BytesPerSecond int
	// BlackHole stops all traffic without an error. Datagrams are lost. TCP continues at most
	// RetransmitInterval after the black hole has ended.
	BlackHole bool
	// SendBufferBytes enlarges the send buffer of each TCP connection. The default is twice the
	// bandwidth-delay product, so that one connection can fill the link.
	SendBufferBytes int
	// MTU is the size of the largest IPv4 packet. A larger datagram is lost without an error.
	MTU int
	// DropEvery, if it is n, drops each nth datagram.
	DropEvery int
}

// extraSendBufferBytes returns SendBufferBytes or its default.
func (s Shape) extraSendBufferBytes() int {
	switch {
	case s.SendBufferBytes > 0:
		return s.SendBufferBytes
	case s.Delay > 0 && s.BytesPerSecond == 0:
		return unlimitedWindowBytes
	}
	return int(4 * s.Delay.Seconds() * float64(s.BytesPerSecond))
}

// A Link carries the TCP and UDP traffic between a set of server addresses and all of their clients.
type Link struct {
	servers              []netip.AddrPort // port 0 matches every port; an empty list matches every address
	toServer, fromServer path
}

// NewLink adds a link to the network of a test that Test has started. A server is "IP:port", or "IP" for
// all of its ports. Without servers, the link carries all traffic. If several links match an address, the
// newest one applies. The link also affects the connections that are already open.
func NewLink(t testing.TB, shape Shape, servers ...string) *Link {
	t.Helper()
	network, ok := For(t).(*Network)
	if !ok {
		t.Fatal("memnet: a link needs a test that memnet.Test has started")
	}
	link := new(Link)
	link.Set(shape)
	for _, server := range servers {
		if ip, err := netip.ParseAddr(server); err == nil {
			server = netip.AddrPortFrom(ip, 0).String()
		}
		addr, err := network.resolve(Context(t), server)
		if err != nil {
			t.Fatalf("memnet: add a link: %v", err)
		}
		link.servers = append(link.servers, addr)
	}
	network.linksMu.Lock()
	defer network.linksMu.Unlock()
	network.links = append(network.links, link)
	return link
}

// Set changes the shape of both directions. Data that is in flight keeps its time of arrival.
func (l *Link) Set(shape Shape) { l.SetEach(shape, shape) }

// SetEach is like Set with a separate shape for each direction.
func (l *Link) SetEach(toServer, fromServer Shape) {
	l.toServer.setShape(toServer)
	l.fromServer.setShape(fromServer)
}

// BytesToServer returns the payload that the link has carried to its servers, without lost datagrams.
func (l *Link) BytesToServer() int { return l.toServer.carriedBytes() }

// BytesFromServer is like BytesToServer for the other direction.
func (l *Link) BytesFromServer() int { return l.fromServer.carriedBytes() }

func (l *Link) matches(server netip.AddrPort) bool {
	return len(l.servers) == 0 || slices.ContainsFunc(l.servers, func(addr netip.AddrPort) bool {
		return addr.Addr() == server.Addr().Unmap() && (addr.Port() == 0 || addr.Port() == server.Port())
	})
}

// findPath returns the path between two addresses, or nil if no link matches the server.
func (n *Network) findPath(from, to netip.AddrPort, senderIsServer bool) *path {
	n.linksMu.RLock()
	defer n.linksMu.RUnlock()
	for _, link := range slices.Backward(n.links) {
		switch {
		case senderIsServer && link.matches(from):
			return &link.fromServer
		case !senderIsServer && link.matches(to):
			return &link.toServer
		}
	}
	return nil
}

// A path is one direction of a Link.
type path struct {
	mu        sync.Mutex
	shape     Shape
	busyUntil time.Time // when the last accepted byte will have been sent
	bytes     int
	datagrams int
}

func (p *path) setShape(shape Shape) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.shape = shape
}

// currentShape returns the zero Shape if p is nil.
func (p *path) currentShape() Shape {
	if p == nil {
		return Shape{}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.shape
}

func (p *path) carriedBytes() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.bytes
}

// send queues a number of bytes, and returns the time until the last one has been sent.
func (p *path) send(bytes int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.sendLocked(bytes)
}

func (p *path) sendLocked(bytes int) time.Duration {
	p.bytes += bytes
	if p.shape.BytesPerSecond == 0 {
		return 0
	}
	wait := max(0, time.Until(p.busyUntil))
	wait += time.Duration(bytes) * time.Second / time.Duration(p.shape.BytesPerSecond)
	p.busyUntil = time.Now().Add(wait)
	return wait
}

// sendDatagram returns the delay that p adds to a datagram, unless the datagram is lost. p may be nil.
func (p *path) sendDatagram(bytes int) (delay time.Duration, isLost bool) {
	if p == nil {
		return 0, false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.datagrams++
	switch {
	case p.shape.BlackHole,
		p.shape.MTU > 0 && bytes+datagramHeaderBytes > p.shape.MTU,
		p.shape.DropEvery > 0 && p.datagrams%p.shape.DropEvery == 0,
		p.shape.BytesPerSecond > 0 && time.Until(p.busyUntil) > maxDatagramWait:
		return 0, true
	}
	return p.sendLocked(bytes) + p.shape.Delay, false
}

// maxJitter limits the result of jitter.
const maxJitter = 1 << 10 * time.Nanosecond

// jitter returns a delay that is a Fibonacci hash of the current time.
func jitter() time.Duration {
	return time.Duration(uint64(time.Now().UnixNano())*0x9e3779b97f4a7c15>>32) % maxJitter
}
