package interop

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"
)

// This file implements a fault-injecting UDP proxy on loopback between clients and a broker.
//
// The proxy has one socket that all clients send to, and one upstream socket per client address. It
// treats datagrams as opaque bytes, except that it counts QUIC Initial packets.
//
//	client A --\                         /-- socket of A --\
//	client B ----- Addr   [ Faults ]  -----  socket of B ------ Upstream
//	             <- Down      Up ->      \-- ...
//
// # Fault pipeline
//
// Each datagram passes through these steps in order. Each step has a counter.
//
//	Block             drops the datagram
//	Faults.MaxBytes   drops it if it is too large, like a path with that MTU
//	Faults.Loss       drops it
//	Faults.Corrupt    flips one or three bits
//	Faults.Duplicate  sends it twice
//	Faults.Reorder    holds it until 1 to 5 others have passed, or for 20 ms
//	Faults.Delay      delays it, preserving order
//
// # Determinism
//
// ProxyConfig.Rand seeds one generator per client and direction, in the order in which clients
// appear. A generator yields the same number of values for every datagram, regardless of the
// current faults. With the same seed and faults, a client's n-th datagram in a direction is
// therefore treated identically in every run.
//
// # Threading
//
// All methods are safe for concurrent use. Faults are replaced atomically. After Block returns,
// datagrams received in that direction are dropped, but one datagram per socket may already have
// passed the check, and held or delayed datagrams are still delivered. One goroutine reads each
// socket. Close waits for these goroutines and disables all timers.
//
// # Invariants
//
//  1. In each direction, Datagrams + Duplicated = Blocked + TooLarge + Lost + Unsent + Sent + the
//     datagrams currently held. Close counts held datagrams as Unsent.
//  2. Datagrams of one client and direction leave in arrival order, unless Reorder holds them.
//  3. A client keeps its upstream port until Rebind assigns a different port.
//
// The numbers of clients and held datagrams are unlimited, because a proxy lives for only one test.

// A Direction is a direction of traffic through the proxy.
type Direction uint8

const (
	Up   Direction = iota // from clients to the broker
	Down                  // from the broker to clients
)

func (d Direction) String() string {
	switch d {
	case Up:
		return "up"
	case Down:
		return "down"
	}
	return fmt.Sprintf("Direction(%d)", uint8(d))
}

// Faults configures the faults of one direction. The zero value injects none. Loss, Duplicate,
// Reorder and Corrupt are probabilities from 0 to 1, applied to each datagram independently.
type Faults struct {
	// Loss drops a datagram.
	Loss float64
	// Duplicate sends a datagram twice.
	Duplicate float64
	// Reorder holds a datagram until 1 to 5 later datagrams of its client and direction have
	// passed, or for at most 20 ms.
	Reorder float64
	// Corrupt flips one or three bits of a datagram. The UDP checksum is recomputed, so the
	// receiver's kernel accepts it.
	Corrupt float64
	// MaxBytes is the largest UDP payload that is forwarded. It simulates an IPv4 path MTU of
	// MaxBytes+28. Zero means no limit.
	MaxBytes int
	// Delay is added to every datagram. Order is preserved, even when Delay is reduced.
	Delay time.Duration
}

// Counts are the cumulative counters of one direction. Invariant 1 above relates them.
type Counts struct {
	Datagrams, Bytes uint64 // received by the proxy; bytes of UDP payload
	Initials         uint64 // datagrams that start with a QUIC v1 Initial packet; upstream, a dial

	Blocked  uint64 // dropped by Block
	TooLarge uint64 // dropped by Faults.MaxBytes
	Lost     uint64 // dropped by Faults.Loss
	Unsent   uint64 // still held at Close, or rejected by the kernel

	Corrupted  uint64 // changed by Faults.Corrupt
	Duplicated uint64 // duplicates added by Faults.Duplicate
	Reordered  uint64 // held by Faults.Reorder
	Delayed    uint64 // delayed by Faults.Delay

	Sent, SentBytes uint64 // forwarded, including duplicates
}

// Stats is a snapshot of a proxy's counters. Held and Clients are gauges.
type Stats struct {
	Up, Down Counts
	Held     int    // datagrams currently delayed or held, in both directions
	Clients  int    // client addresses that have an upstream socket
	Sockets  uint64 // upstream sockets ever opened: one per client, plus one per rebind
}

// counters is the atomic form of Counts.
type counters struct {
	datagrams, bytes, initials                                atomic.Uint64
	blocked, tooLarge, lost, unsent                           atomic.Uint64
	corrupted, duplicated, reordered, delayed, sent, sentSize atomic.Uint64
}

func (c *counters) snapshot() Counts {
	return Counts{
		Datagrams: c.datagrams.Load(), Bytes: c.bytes.Load(), Initials: c.initials.Load(),
		Blocked: c.blocked.Load(), TooLarge: c.tooLarge.Load(), Lost: c.lost.Load(), Unsent: c.unsent.Load(),
		Corrupted: c.corrupted.Load(), Duplicated: c.duplicated.Load(), Reordered: c.reordered.Load(), Delayed: c.delayed.Load(),
		Sent: c.sent.Load(), SentBytes: c.sentSize.Load(),
	}
}

// ProxyConfig configures a Proxy. newProxy copies it.
type ProxyConfig struct {
	// Upstream is the broker's address. Required.
	Upstream netip.AddrPort
	// Rand seeds the faults, so the same source and datagrams produce the same faults. Required. It
	// is used by newProxy and for each client's first datagram, never concurrently.
	Rand rand.Source
	// Listen is the address clients send to. The zero value means a free port of 127.0.0.1, or of ::1 for an IPv6 upstream.
	Listen netip.AddrPort
	// AfterFunc calls f in a goroutine of its own once d has passed, unless stop is called before and returns true. Nil means time.AfterFunc.
	AfterFunc func(d time.Duration, f func()) (stop func() bool)
}

const (
	// socketBufferBytes is the requested receive buffer size. It is large so that the proxy itself
	// drops nothing.
	socketBufferBytes = 4 << 20
	// maxDatagramBytes is the largest UDP payload.
	maxDatagramBytes = 1<<16 - 1
)

// A Proxy carries datagrams between clients and a broker. Its methods may be called from any goroutine.
type Proxy struct {
	config ProxyConfig
	front  *net.UDPConn
	addr   netip.AddrPort
	tasks  sync.WaitGroup // readers of sockets

	directions [2]directionState // by Direction
	held       atomic.Int64
	sockets    atomic.Uint64

	mu     sync.Mutex
	flows  map[netip.AddrPort]*flow // by the client's address; guarded by mu
	closed bool                     // guarded by mu
}

// A directionState holds the faults and counters that all clients share in one direction.
type directionState struct {
	faults  atomic.Pointer[Faults]
	blocked atomic.Bool
	counts  counters
}

// A flow is the proxy's state for one client: its upstream socket and a link per direction.
type flow struct {
	client   netip.AddrPort
	up, down *link
	socket   atomic.Pointer[net.UDPConn] // towards the broker; replaced by rebind
}

// newProxy starts a proxy. It fails when the configuration is not usable or the address cannot be bound.
func newProxy(config ProxyConfig) (*Proxy, error) {
	if !config.Upstream.IsValid() || config.Upstream.Port() == 0 {
		return nil, fmt.Errorf("proxy: upstream is %v; give the address and port of a broker", config.Upstream)
	}
	if config.Rand == nil {
		return nil, errors.New("proxy: Rand is nil; give a seeded source, as rand.NewPCG(1, 2)")
	}
	if !config.Listen.IsValid() {
		loopback := netip.AddrFrom4([4]byte{127, 0, 0, 1})
		if config.Upstream.Addr().Is6() {
			loopback = netip.IPv6Loopback()
		}
		config.Listen = netip.AddrPortFrom(loopback, 0)
	}
	if config.AfterFunc == nil {
		config.AfterFunc = func(d time.Duration, f func()) func() bool { return time.AfterFunc(d, f).Stop }
	}
	front, err := listen(config.Listen)
	if err != nil {
		return nil, fmt.Errorf("proxy: %w", err)
	}
	p := &Proxy{config: config, front: front, flows: make(map[netip.AddrPort]*flow)}
	p.addr = front.LocalAddr().(*net.UDPAddr).AddrPort()
	for i := range p.directions {
		p.directions[i].faults.Store(&Faults{})
	}
	p.tasks.Go(p.readClients)
	return p, nil
}

func listen(addr netip.AddrPort) (*net.UDPConn, error) {
	conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(addr))
	if err != nil {
		return nil, err
	}
	_ = conn.SetReadBuffer(socketBufferBytes) // best effort: the kernel grants what it allows
	_ = conn.SetWriteBuffer(socketBufferBytes)
	return conn, nil
}

// Addr returns the address that clients send to.
func (p *Proxy) Addr() netip.AddrPort { return p.addr }

// Set replaces the faults of the given directions, or of both if none is given.
func (p *Proxy) Set(f Faults, directions ...Direction) {
	for _, d := range orBoth(directions) {
		p.directions[d].faults.Store(&f)
	}
}

func orBoth(directions []Direction) []Direction {
	if len(directions) == 0 {
		return []Direction{Up, Down}
	}
	return directions
}

// Block drops all datagrams in the given directions, or in both if none is given, until Unblock is
// called.
func (p *Proxy) Block(directions ...Direction) {
	for _, d := range orBoth(directions) {
		p.directions[d].blocked.Store(true)
	}
}

// Unblock resumes forwarding in the given directions, or in both if none is given.
func (p *Proxy) Unblock(directions ...Direction) {
	for _, d := range orBoth(directions) {
		p.directions[d].blocked.Store(false)
	}
}

// Rebind simulates a NAT rebinding by giving every client a new upstream socket with a different
// port. The old sockets are closed, so datagrams sent to them are lost. It returns the number of
// replaced sockets and the first error.
func (p *Proxy) Rebind() (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := 0
	for _, f := range p.flows {
		old := f.socket.Load()
		// Open the new socket before closing the old socket, so that the kernel cannot reuse the
		// port.
		if err := p.open(f); err != nil {
			return n, err
		}
		old.Close()
		n++
	}
	return n, nil
}

// Stats is a snapshot of the counters.
func (p *Proxy) Stats() Stats {
	p.mu.Lock()
	clients := len(p.flows)
	p.mu.Unlock()
	return Stats{
		Up: p.directions[Up].counts.snapshot(), Down: p.directions[Down].counts.snapshot(),
		Held: int(p.held.Load()), Clients: clients, Sockets: p.sockets.Load(),
	}
}

// Close stops the proxy, discards held datagrams and waits for its goroutines. Further calls do
// nothing.
func (p *Proxy) Close() error {
	p.mu.Lock()
	if p.closed {
		p.mu.Unlock()
		return nil
	}
	p.closed = true
	err := p.front.Close()
	for _, f := range p.flows {
		f.socket.Load().Close()
	}
	p.mu.Unlock()
	p.tasks.Wait()
	for _, f := range p.flows { // No flows are added once the proxy is closed.
		f.up.close()
		f.down.close()
	}
	return err
}

// readClients carries datagrams from clients until the proxy is closed.
func (p *Proxy) readClients() {
	buf := make([]byte, maxDatagramBytes)
	for {
		n, client, err := p.front.ReadFromUDPAddrPort(buf)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			continue // an ICMP error for an earlier datagram
		}
		f, err := p.flow(netip.AddrPortFrom(client.Addr().Unmap(), client.Port()))
		if err != nil {
			c := &p.directions[Up].counts
			c.countReceived(buf[:n])
			c.unsent.Add(1)
			continue
		}
		f.up.receive(buf[:n])
	}
}

// readBroker carries datagrams for one client until the socket is closed.
func (p *Proxy) readBroker(f *flow, socket *net.UDPConn) {
	buf := make([]byte, maxDatagramBytes)
	for {
		n, _, err := socket.ReadFromUDPAddrPort(buf)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err == nil {
			f.down.receive(buf[:n])
		}
	}
}

// flow returns a client's flow, creating it on the client's first datagram.
func (p *Proxy) flow(client netip.AddrPort) (*flow, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if f := p.flows[client]; f != nil {
		return f, nil
	}
	f := &flow{client: client}
	f.up = newLink(p, Up, func(b []byte) error {
		_, err := f.socket.Load().WriteToUDPAddrPort(b, p.config.Upstream)
		return err
	})
	f.down = newLink(p, Down, func(b []byte) error {
		_, err := p.front.WriteToUDPAddrPort(b, client)
		return err
	})
	if err := p.open(f); err != nil {
		return nil, err
	}
	p.flows[client] = f
	return f, nil
}

// open gives a flow a new socket towards the broker. The caller holds mu.
func (p *Proxy) open(f *flow) error {
	if p.closed {
		return net.ErrClosed
	}
	socket, err := listen(netip.AddrPortFrom(p.config.Listen.Addr(), 0))
	if err != nil {
		return fmt.Errorf("proxy: socket for %v: %w", f.client, err)
	}
	f.socket.Store(socket)
	p.sockets.Add(1)
	p.tasks.Go(func() { p.readBroker(f, socket) })
	return nil
}
