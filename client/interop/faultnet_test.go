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

// The bad network: a UDP proxy on loopback between clients and a broker.
//
// It owns one socket that clients send to, and one socket towards the broker for each client address. Datagrams are
// bytes to it, and it knows of a packet no more than whether it is the first of a dialling client.
//
//	client A --\                         /-- socket of A --\
//	client B ----- Addr   [ Faults ]  -----  socket of B ------ Upstream
//	             <- Down      Up ->      \-- ...
//
// # The way of a datagram
//
// In this order, each step with a counter:
//
//	blocked?    vanishes                                Block
//	too large?  vanishes, as on a path of that MTU      Faults.MaxBytes
//	lost?       vanishes                                Faults.Loss
//	corrupted?  one or three of its bits change         Faults.Corrupt
//	duplicated? a second copy goes behind the first     Faults.Duplicate
//	reordered?  waits until 1 to 5 others of its client and direction have passed, or 20 ms   Faults.Reorder
//	delayed?    waits its time, in order                Faults.Delay
//	sent
//
// # Determinism
//
// ProxyConfig.Rand seeds one generator for each client and direction, in the order in which clients appear, and a generator
// yields the same number of values for every datagram, whatever the faults of the moment are. So the n-th datagram of a
// client in one direction meets the same fate in each run with the same seed and the same faults.
//
// # Threads
//
// Everything may be called from any goroutine. Faults are replaced as a whole: a datagram sees those before or those
// after, never a mixture. Once Block has returned, what is received in that direction vanishes; one datagram of each
// socket may be past that check already, and what is set aside or delayed still arrives. One goroutine reads each
// socket. Close waits for the goroutines and leaves no timer that does anything.
//
// # Invariants
//
//  1. The books balance per direction: Datagrams + Duplicated = Blocked + TooLarge + Lost + Unsent + Sent + held now.
//     Close makes what is held Unsent.
//  2. Datagrams of one client and direction leave in the order they came in, but for those that Reorder set aside.
//  3. A client has the same port towards the broker until Rebind, then another one.
//
// Nothing bounds the clients and what is held: a proxy lives for one test.

// A Direction is one way through the proxy.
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

// Faults are what happens to the datagrams of one direction. The zero value lets everything pass. Loss, Duplicate, Reorder and Corrupt are
// probabilities, 0..1, drawn for each datagram independently.
type Faults struct {
	// Loss makes a datagram vanish.
	Loss float64
	// Duplicate sends a datagram twice.
	Duplicate float64
	// Reorder sets a datagram aside until 1 to 5 later ones of its client and direction have passed, or 20 ms.
	Reorder float64
	// Corrupt flips one or three bits of a datagram. Its UDP checksum is right again, so that the receiver sees it.
	Corrupt float64
	// MaxBytes is the largest UDP payload that passes, as on a path with an MTU of 28 bytes more under IPv4. Zero means no cap.
	MaxBytes int
	// Delay is what each datagram waits, without changing their order. When it shrinks, the ones that wait still go first. Zero means none.
	Delay time.Duration
}

// Counts are what happened to the datagrams of one direction. All of them rise only. See the first invariant above for how they add up.
type Counts struct {
	Datagrams, Bytes uint64 // received by the proxy; bytes of UDP payload
	Initials         uint64 // of them, those that begin with an Initial packet of QUIC version 1; up, that is a client that dials

	Blocked  uint64 // vanished under Block
	TooLarge uint64 // vanished because of Faults.MaxBytes
	Lost     uint64 // vanished because of Faults.Loss
	Unsent   uint64 // held when the proxy was closed, or not taken by the kernel

	Corrupted  uint64 // changed by Faults.Corrupt
	Duplicated uint64 // copies made by Faults.Duplicate
	Reordered  uint64 // set aside by Faults.Reorder
	Delayed    uint64 // made to wait by Faults.Delay

	Sent, SentBytes uint64 // sent on, copies included
}

// Stats is a snapshot of a proxy's counters. Held and Clients are gauges.
type Stats struct {
	Up, Down Counts
	Held     int    // datagrams delayed or set aside now, both directions
	Clients  int    // addresses with a socket towards the broker
	Sockets  uint64 // sockets towards the broker, ever: one for each client and one for each of its rebinds
}

// counters are Counts while they are counted.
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

// ProxyConfig is what a Proxy is built from. It is copied by newProxy and fixed from then on.
type ProxyConfig struct {
	// Upstream is the broker's address. Required.
	Upstream netip.AddrPort
	// Rand seeds the faults: the same source and the same datagrams give the same faults. Required. newProxy and the first datagram of each client
	// draw from it, one at a time.
	Rand rand.Source
	// Listen is the address clients send to. The zero value means a free port of 127.0.0.1, or of ::1 for an IPv6 upstream.
	Listen netip.AddrPort
	// AfterFunc calls f in a goroutine of its own once d has passed, unless stop is called before and returns true. Nil means time.AfterFunc.
	AfterFunc func(d time.Duration, f func()) (stop func() bool)
}

const (
	// socketBufferBytes is what each socket asks the kernel to hold, so that the proxy loses nothing by itself.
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

// A directionState is what all clients share in one direction.
type directionState struct {
	faults  atomic.Pointer[Faults]
	blocked atomic.Bool
	counts  counters
}

// A flow is one client's way to the broker and back.
type flow struct {
	client   netip.AddrPort
	up, down *link
	socket   atomic.Pointer[net.UDPConn] // towards the broker; replaced by rebind
}

// newProxy starts a proxy. It fails when the configuration is not usable or the address cannot be bound.
func newProxy(config ProxyConfig) (*Proxy, error) {
	if !config.Upstream.IsValid() || config.Upstream.Port() == 0 {
		return nil, fmt.Errorf("bad network: upstream is %v; give the address and port of a broker", config.Upstream)
	}
	if config.Rand == nil {
		return nil, errors.New("bad network: Rand is nil; give a seeded source, as rand.NewPCG(1, 2)")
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
		return nil, fmt.Errorf("bad network: %w", err)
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

// Addr is where clients send to.
func (p *Proxy) Addr() netip.AddrPort { return p.addr }

// Set replaces the faults of the given directions, of both when none is given.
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

// Block makes every datagram of the given directions vanish until Unblock, of both when none is given.
func (p *Proxy) Block(directions ...Direction) {
	for _, d := range orBoth(directions) {
		p.directions[d].blocked.Store(true)
	}
}

// Unblock ends Block in the given directions, in both when none is given.
func (p *Proxy) Unblock(directions ...Direction) {
	for _, d := range orBoth(directions) {
		p.directions[d].blocked.Store(false)
	}
}

// Rebind gives every client a new socket towards the broker, with a port of its own, as a NAT that forgot does. The old ones are closed, and
// what the broker sends there is lost. It returns how many were replaced; the error is that of the first one that could not be.
func (p *Proxy) Rebind() (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := 0
	for _, f := range p.flows {
		old := f.socket.Load()
		// The new one is opened before the old one is closed, so that the kernel cannot give the same port again.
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

// Close ends the proxy and waits for its goroutines. What is held is thrown away. Calls after the first do nothing.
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
	for _, f := range p.flows { // nobody adds to it any more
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
			continue // an ICMP error for what was sent before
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

// flow returns the way of a client, making it for the first datagram.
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
		return fmt.Errorf("bad network: socket for %v: %w", f.client, err)
	}
	f.socket.Store(socket)
	p.sockets.Add(1)
	p.tasks.Go(func() { p.readBroker(f, socket) })
	return nil
}
