package interop

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// An endpoint is a UDP socket that plays the client or the broker.
type endpoint struct {
	t    *testing.T
	conn *net.UDPConn
}

func newEndpoint(t *testing.T) endpoint {
	t.Helper()
	conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return endpoint{t, conn}
}

func (e endpoint) addr() netip.AddrPort { return e.conn.LocalAddr().(*net.UDPAddr).AddrPort() }

func (e endpoint) send(to netip.AddrPort, text string) {
	e.t.Helper()
	if _, err := e.conn.WriteToUDPAddrPort([]byte(text), to); err != nil {
		e.t.Fatal(err)
	}
}

func (e endpoint) receive() (text string, from netip.AddrPort) {
	e.t.Helper()
	e.conn.SetReadDeadline(time.Now().Add(waitTimeout))
	buf := make([]byte, 1<<16)
	n, from, err := e.conn.ReadFromUDPAddrPort(buf)
	if err != nil {
		e.t.Fatal(err)
	}
	return string(buf[:n]), from
}

// manualTimers implements ProxyConfig.AfterFunc with timers that the test fires explicitly.
type manualTimers struct {
	mu  sync.Mutex
	due []*timer
}

type timer struct {
	after   time.Duration
	f       func()
	stopped bool
}

func (c *manualTimers) afterFunc(d time.Duration, f func()) func() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	one := &timer{after: d, f: f}
	c.due = append(c.due, one)
	return func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		was := one.stopped
		one.stopped = true
		return !was
	}
}

// fire runs the oldest pending timer and returns its duration, or -1 if there is none.
func (c *manualTimers) fire() time.Duration {
	c.mu.Lock()
	for len(c.due) > 0 && c.due[0].stopped {
		c.due = c.due[1:]
	}
	if len(c.due) == 0 {
		c.mu.Unlock()
		return -1
	}
	one := c.due[0]
	one.stopped = true
	c.mu.Unlock()
	one.f()
	return one.after
}

// A proxyFixture is a proxy between a client endpoint and a broker endpoint.
type proxyFixture struct {
	*Proxy
	t              *testing.T
	client, broker endpoint
	timers         *manualTimers
	read           uint64 // number of datagrams that readUpstream has read
}

func newProxyFixture(t *testing.T, seed uint64, change ...func(*ProxyConfig)) *proxyFixture {
	t.Helper()
	b := &proxyFixture{t: t, client: newEndpoint(t), broker: newEndpoint(t), timers: &manualTimers{}}
	config := ProxyConfig{Upstream: b.broker.addr(), Rand: rand.NewPCG(seed, 0), AfterFunc: b.timers.afterFunc}
	for _, f := range change {
		f(&config)
	}
	p, err := newProxy(config)
	if err != nil {
		t.Fatal(err)
	}
	b.Proxy = p
	t.Cleanup(func() {
		if err := p.Close(); err != nil {
			t.Errorf("Close: %v", err)
		}
		b.assertBalanced()
		if s := p.Stats(); s.Held != 0 {
			t.Errorf("%d datagrams are held after Close", s.Held)
		}
	})
	return b
}

// port returns the source address from which the broker receives the only client's datagrams.
func (b *proxyFixture) port() netip.AddrPort {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.flows[b.client.addr()].socket.Load().LocalAddr().(*net.UDPAddr).AddrPort()
}

// sendUp sends datagrams from the client and waits until the proxy has processed them. They must
// fit in the socket buffers.
func (b *proxyFixture) sendUp(texts ...string) {
	b.t.Helper()
	before := b.Stats().Up.Datagrams
	for _, text := range texts {
		b.client.send(b.Addr(), text)
	}
	eventually(b.t, "the proxy to take the datagrams", func() bool { return b.Stats().Up.Datagrams == before+uint64(len(texts)) })
	b.awaitAccounted()
}

// readUpstream returns the datagrams that the broker has received since the previous call.
func (b *proxyFixture) readUpstream() []string {
	b.t.Helper()
	var texts []string
	for ; b.read < b.Stats().Up.Sent; b.read++ {
		text, _ := b.broker.receive()
		texts = append(texts, text)
	}
	return texts
}

// awaitAccounted waits until the proxy's counters account for every datagram.
func (b *proxyFixture) awaitAccounted() {
	b.t.Helper()
	eventually(b.t, "the counters to balance", func() bool { return b.missing() == 0 })
}

func (b *proxyFixture) missing() int64 {
	s := b.Stats()
	in, out := uint64(0), uint64(s.Held)
	for _, c := range []Counts{s.Up, s.Down} {
		in += c.Datagrams + c.Duplicated
		out += c.Blocked + c.TooLarge + c.Lost + c.Unsent + c.Sent
	}
	return int64(in - out)
}

func (b *proxyFixture) assertBalanced() {
	b.t.Helper()
	if n := b.missing(); n != 0 {
		b.t.Errorf("%d datagrams are not accounted for: %+v", n, b.Stats())
	}
}

func datagrams(n int) []string {
	texts := make([]string, n)
	for i := range texts {
		texts[i] = fmt.Sprintf("datagram %d", i)
	}
	return texts
}

func assertDatagrams(t *testing.T, got []string, want ...string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestProxyForwardsBothDirections(t *testing.T) {
	b := newProxyFixture(t, 1)
	others := []endpoint{b.client, newEndpoint(t)}
	var ports []netip.AddrPort
	for i, client := range others {
		client.send(b.Addr(), fmt.Sprint("from ", i))
		text, from := b.broker.receive()
		if text != fmt.Sprint("from ", i) || slices.Contains(ports, from) {
			t.Fatalf("client %d: %q from %v, the others come from %v", i, text, from, ports)
		}
		ports = append(ports, from)
	}
	for i, client := range others {
		b.broker.send(ports[i], fmt.Sprint("to ", i))
		if text, from := client.receive(); text != fmt.Sprint("to ", i) || from != b.Addr() {
			t.Errorf("client %d got %q from %v", i, text, from)
		}
	}
	b.awaitAccounted()
	s := b.Stats()
	if s.Clients != 2 || s.Sockets != 2 || s.Up.Sent != 2 || s.Up.Bytes != 12 || s.Down.Datagrams != 2 || s.Down.SentBytes != 8 {
		t.Errorf("stats %+v", s)
	}
}

func TestProxyIsDeterministic(t *testing.T) {
	all := Faults{Loss: 0.1, Duplicate: 0.1, Reorder: 0.1, Corrupt: 0.1}
	run := func(seed uint64, first Faults) []string {
		b := newProxyFixture(t, seed)
		b.Set(first, Up)
		b.sendUp(datagrams(100)...)
		got := b.readUpstream()
		b.Set(all, Up)
		for range 2 {
			b.sendUp(datagrams(100)...)
			got = append(got, b.readUpstream()...)
		}
		for _, n := range []uint64{b.Stats().Up.Lost, b.Stats().Up.Corrupted, b.Stats().Up.Duplicated, b.Stats().Up.Reordered} {
			if n == 0 || n > 50 {
				t.Errorf("a fault of 10 %% struck %d of 200 datagrams: %+v", n, b.Stats().Up)
			}
		}
		return got
	}
	one := run(1, Faults{})
	again := run(1, Faults{})
	assertDatagrams(t, again, one...)
	if other := run(2, Faults{}); slices.Equal(one, other) {
		t.Error("two seeds make the same faults")
	}
	// Earlier fault settings must not affect later datagrams.
	assertDatagrams(t, run(1, Faults{MaxBytes: 1}), one[100:]...)
}

func TestEachFault(t *testing.T) {
	three := datagrams(3)
	for _, tt := range []struct {
		name   string
		faults Faults
		send   []string
		want   []string
		count  func(c Counts) uint64
	}{
		{"none", Faults{}, three, three, func(c Counts) uint64 { return 3 }},
		{"loss", Faults{Loss: 1}, three, nil, func(c Counts) uint64 { return c.Lost }},
		{"duplicate", Faults{Duplicate: 1}, []string{"a", "b", "c"}, []string{"a", "a", "b", "b", "c", "c"}, func(c Counts) uint64 { return c.Duplicated }},
		{"cap", Faults{MaxBytes: 1200}, []string{strings.Repeat("x", 1201), strings.Repeat("y", 1452), "s", strings.Repeat("z", 1300), strings.Repeat("w", 1200)},
			[]string{"s", strings.Repeat("w", 1200)}, func(c Counts) uint64 { return c.TooLarge }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			b := newProxyFixture(t, 1)
			b.Set(tt.faults, Up)
			b.sendUp(tt.send...)
			assertDatagrams(t, b.readUpstream(), tt.want...)
			if n := tt.count(b.Stats().Up); n != 3 {
				t.Errorf("counted %d, want 3: %+v", n, b.Stats().Up)
			}
			// The other direction is unaffected.
			if len(tt.want) > 0 {
				b.broker.send(b.port(), strings.Repeat("down", 400))
				if text, _ := b.client.receive(); len(text) != 1600 {
					t.Errorf("%d bytes came down", len(text))
				}
			}
		})
	}
}

func TestCorruptChangesBits(t *testing.T) {
	b := newProxyFixture(t, 1)
	b.Set(Faults{Corrupt: 1}, Up)
	sent := datagrams(100)
	b.sendUp(sent...)
	b.sendUp("")
	for i, got := range b.readUpstream()[:100] {
		bits := 0
		for j := range got {
			for x := got[j] ^ sent[i][j]; x != 0; x &= x - 1 {
				bits++
			}
		}
		if len(got) != len(sent[i]) || bits != 1 && bits != 3 {
			t.Errorf("%q became %q: %d bits differ", sent[i], got, bits)
		}
	}
	if n := b.Stats().Up.Corrupted; n != 100 {
		t.Errorf("%d corrupted, want 100; an empty datagram has nothing to corrupt", n)
	}
}

func TestReorder(t *testing.T) {
	b := newProxyFixture(t, 1)
	b.Set(Faults{Reorder: 1}, Up)
	b.sendUp("late")
	if s := b.Stats(); s.Held != 1 || s.Up.Sent != 0 || s.Up.Reordered != 1 {
		t.Fatalf("stats %+v", s)
	}
	b.Set(Faults{}, Up)
	b.sendUp(datagrams(maxReorderDepth)...)
	got := b.readUpstream()
	i := slices.Index(got, "late")
	if i < 1 {
		t.Fatalf("%q", got)
	}
	assertDatagrams(t, slices.Delete(got, i, i+1), datagrams(maxReorderDepth)...)

	// If no datagram follows, a timer releases the held datagram exactly once.
	b.Set(Faults{Reorder: 1}, Up)
	b.sendUp("last")
	if d := b.timers.fire(); d != reorderHold {
		t.Fatalf("the timer was set to %v", d)
	}
	assertDatagrams(t, b.readUpstream(), "last")
	if b.timers.fire() >= 0 {
		t.Error("a timer is left")
	}
}

func TestDelayKeepsOrder(t *testing.T) {
	b := newProxyFixture(t, 1)
	b.Set(Faults{Delay: time.Hour}, Up)
	b.sendUp("a", "b")
	b.Set(Faults{}, Up)
	b.sendUp("c") // queued after the delayed datagrams
	if s := b.Stats(); s.Held != 3 || s.Up.Sent != 0 || s.Up.Delayed != 3 {
		t.Fatalf("stats %+v", s)
	}
	for _, want := range []time.Duration{time.Hour, time.Hour, 0} {
		if d := b.timers.fire(); d != want {
			t.Errorf("a timer was set to %v, want %v", d, want)
		}
	}
	b.sendUp("d")
	assertDatagrams(t, b.readUpstream(), "a", "b", "c", "d")

	b.Set(Faults{Delay: time.Hour}, Up)
	b.sendUp("late")
	b.Set(Faults{Reorder: 1}, Up)
	b.sendUp("later")
	b.Close()
	if s := b.Stats(); s.Up.Unsent != 2 {
		t.Errorf("stats after Close %+v", s)
	}
}

func TestBlock(t *testing.T) {
	b := newProxyFixture(t, 1)
	b.sendUp("first")
	port := b.port()
	b.Block(Up)
	b.sendUp("lost")
	b.broker.send(port, "down")
	if text, _ := b.client.receive(); text != "down" {
		t.Fatalf("got %q", text)
	}
	b.Unblock(Up)
	b.Block(Down)
	b.broker.send(port, "lost too")
	eventually(t, "the datagram to vanish", func() bool { return b.Stats().Down.Blocked == 1 })
	b.sendUp("second")
	b.Block()
	b.sendUp("lost again")
	b.Unblock()
	b.broker.send(port, "back")
	if text, _ := b.client.receive(); text != "back" {
		t.Fatalf("got %q", text)
	}
	assertDatagrams(t, b.readUpstream(), "first", "second")
	if s := b.Stats(); s.Up.Blocked != 2 {
		t.Errorf("stats %+v", s)
	}
}

func TestRebind(t *testing.T) {
	b := newProxyFixture(t, 1)
	b.sendUp("before")
	_, old := b.broker.receive()
	if n, err := b.Rebind(); n != 1 || err != nil {
		t.Fatalf("Rebind: %d, %v", n, err)
	}
	b.broker.send(old, "to a port that is gone")
	b.sendUp("after")
	text, from := b.broker.receive()
	if text != "after" || from == old || b.port() != from {
		t.Fatalf("%q from %v, before it was %v", text, from, old)
	}
	b.broker.send(from, "back")
	if text, _ := b.client.receive(); text != "back" {
		t.Fatalf("got %q", text)
	}
	if s := b.Stats(); s.Sockets != 2 || s.Clients != 1 || s.Down.Datagrams != 1 {
		t.Errorf("stats %+v", s)
	}
	b.Close()
	if _, err := b.Rebind(); err == nil {
		t.Error("a closed proxy was rebound")
	}
}

// The counters balance even if the faults change while datagrams flow in both directions.
func TestFaultsChangeUnderLoad(t *testing.T) {
	b := newProxyFixture(t, 1, func(c *ProxyConfig) { c.AfterFunc = nil })
	stop := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() { // echo server
		buf := make([]byte, 1<<16)
		for {
			n, from, err := b.broker.conn.ReadFromUDPAddrPort(buf)
			if err != nil {
				return
			}
			b.broker.conn.WriteToUDPAddrPort(buf[:n], from)
		}
	})
	for range 3 {
		client := newEndpoint(t)
		wg.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				default:
					client.conn.WriteToUDPAddrPort(make([]byte, i%1500), b.Addr())
				}
			}
		})
	}
	r := rand.New(rand.NewPCG(1, 1))
	for i := range 40 {
		b.Set(Faults{
			Loss: r.Float64(), Duplicate: r.Float64(), Reorder: r.Float64(), Corrupt: r.Float64(),
			MaxBytes: 1000 + r.IntN(1000), Delay: time.Duration(r.IntN(int(time.Millisecond))),
		}, Direction(i%2))
		if i%4 == 0 {
			if _, err := b.Rebind(); err != nil {
				t.Error(err)
			}
			b.Block(Direction(i / 4 % 2))
			b.Unblock()
		}
		taken := b.Stats().Up.Datagrams
		eventually(t, "datagrams to pass", func() bool { return b.Stats().Up.Datagrams > taken+20 })
	}
	close(stop)
	b.broker.conn.Close()
	wg.Wait()
	s := b.Stats()
	if s.Up.Delayed == 0 || s.Up.Sent == 0 || s.Down.Sent == 0 || s.Down.Reordered == 0 || s.Sockets < 11 {
		t.Errorf("stats %+v", s)
	}
}

func TestProxyRejectsInvalidConfig(t *testing.T) {
	broker := netip.MustParseAddrPort("127.0.0.1:5000")
	for _, config := range []ProxyConfig{
		{}, {Upstream: broker}, {Rand: rand.NewPCG(1, 1)},
		{Upstream: broker, Rand: rand.NewPCG(1, 1), Listen: netip.MustParseAddrPort("192.0.2.1:1")},
	} {
		if p, err := newProxy(config); err == nil {
			p.Close()
			t.Errorf("%+v was accepted", config)
		}
	}
}

func TestProxyCountsInitialPackets(t *testing.T) {
	b := newProxyFixture(t, 1)
	b.sendUp("\xc3\x00\x00\x00\x01\x08", // an Initial
		"\xe3\x00\x00\x00\x01\x08", // Handshake
		"\xc3\x00\x00\x00\x00\x08", // Version Negotiation
		"\x43\x00\x00\x00\x01\x08", // short header
		"\xc3\x00\x00", "")
	if n := b.Stats().Up.Initials; n != 1 {
		t.Errorf("%d Initials counted, want 1", n)
	}
}
