package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/wire"
)

// A tcpLink is a TCP proxy between clients and a broker that can simulate network faults.
type tcpLink struct {
	t        *testing.T
	addr     string
	broker   string
	listener net.Listener
	network  sockets.Network
	wg       sync.WaitGroup

	trickling atomic.Bool // one byte at a time
	delayed   atomic.Bool // each read is forwarded after memnet.DatagramDelay
	muted     atomic.Bool // drop the data that the broker sends

	mu     sync.Mutex
	ends   [][2]sockets.TCPConn // client side and broker side; guarded by mu
	pauses []chan struct{}      // nothing is forwarded until all are closed; guarded by mu
}

func newTCPLink(t *testing.T, broker, addr string) *tcpLink {
	t.Helper()
	network := memnet.For(t)
	listener, err := network.Listen("tcp4", netip.MustParseAddrPort(addr))
	check(t, err)
	l := &tcpLink{t: t, network: network, addr: listener.Addr().String(), broker: broker, listener: listener}
	l.wg.Go(l.accept)
	t.Cleanup(func() {
		listener.Close()
		l.cut()
		l.wg.Wait()
	})
	return l
}

func (l *tcpLink) accept() {
	for {
		client, err := l.listener.Accept()
		if err != nil {
			return
		}
		broker, err := l.network.DialContext(context.Background(), "tcp4", l.broker)
		if err != nil {
			client.Close()
			continue
		}
		ends := [2]sockets.TCPConn{client.(sockets.TCPConn), broker.(sockets.TCPConn)}
		l.mu.Lock()
		l.ends = append(l.ends, ends)
		l.mu.Unlock()
		l.wg.Go(func() { l.pass(ends[0], ends[1]) })
		l.wg.Go(func() { l.pass(ends[1], ends[0]) })
	}
}

// pass copies data from one connection to the other.
func (l *tcpLink) pass(from, to sockets.TCPConn) {
	defer to.CloseWrite()
	buf := make([]byte, 32<<10)
	for {
		n, err := from.Read(buf)
		if l.delayed.Load() {
			<-time.After(memnet.DatagramDelay)
		}
		for b := buf[:n]; len(b) > 0; {
			l.awaitResume()
			if l.muted.Load() && from.RemoteAddr().String() == l.broker {
				break
			}
			size := len(b)
			if l.trickling.Load() {
				size = 1
			}
			if _, err := to.Write(b[:size]); err != nil {
				return
			}
			b = b[size:]
		}
		if err != nil {
			return
		}
	}
}

// each calls f for the connections that are open, and forgets them.
func (l *tcpLink) each(f func(client, broker sockets.TCPConn)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, ends := range l.ends {
		f(ends[0], ends[1])
	}
	l.ends = nil
}

// cut resets every connection.
func (l *tcpLink) cut() {
	l.each(func(client, broker sockets.TCPConn) {
		client.SetLinger(0)
		client.Close()
		broker.Close()
	})
}

// halfOpen closes the direction towards the client, but keeps accepting the client's data.
func (l *tcpLink) halfOpen() { l.each(func(client, broker sockets.TCPConn) { client.CloseWrite() }) }

// stall pauses forwarding for d.
func (l *tcpLink) stall(d time.Duration) {
	time.AfterFunc(d, l.pause())
}

// pause stops forwarding until resume is called.
func (l *tcpLink) pause() (resume func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	ended := make(chan struct{})
	l.pauses = append(l.pauses, ended)
	return func() { close(ended) }
}

// awaitResume blocks until the current pauses have ended.
func (l *tcpLink) awaitResume() {
	l.mu.Lock()
	pauses := l.pauses
	l.mu.Unlock()
	for _, ended := range pauses {
		<-ended
	}
}

func (l *tcpLink) dial(b *fakeBroker) *Client {
	l.t.Helper()
	c, err := Dial(within(l.t), l.addr, WithRootCAs(b.pool), WithTransport(TCP), WithTuning(Tuning{CloseTimeout: 100 * time.Millisecond}))
	check(l.t, err)
	l.t.Cleanup(func() { c.Close() })
	return c
}

// If the network blocks one transport, Dial falls back within half a second, and Stats reports the
// transport in use.
func TestBlockedTransport(t *testing.T) {
	for name, tt := range map[string]struct {
		tcp, udp string // passes, slow, refused or silent
		want     Transport
	}{
		"both":        {"passes", "passes", TCP},
		"TCP refused": {"refused", "passes", QUIC},
		"TCP silent":  {"silent", "passes", QUIC},
		"TCP slow":    {"slow", "passes", QUIC},
		"UDP slow":    {"passes", "slow", TCP},
		"UDP refused": {"passes", "refused", TCP},
		"UDP silent":  {"passes", "silent", TCP},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			b := newFakeBroker(t)
			udp := newLink(t, b.addr())
			switch tt.udp {
			case "refused":
				udp.front.Close()
			case "silent":
				udp.set(faultDrop)
			case "slow":
				udp.fail(faultStall, time.Second)
			}
			switch tt.tcp {
			case "passes":
				newTCPLink(t, b.addr(), udp.addr).delayed.Store(true) // so that the round trip is not 0
			case "slow":
				newTCPLink(t, b.addr(), udp.addr).stall(dialTimeout / 2)
			case "silent":
				// The network accepts connections, but no data is ever sent.
				silent, err := memnet.For(t).Listen("tcp4", netip.MustParseAddrPort(udp.addr))
				check(t, err)
				defer silent.Close()
			}
			start := time.Now()
			c, err := Dial(within(t), udp.addr, WithRootCAs(b.pool))
			check(t, err)
			defer c.Close()
			took := time.Since(start)
			if took > time.Second/2 {
				t.Errorf("connected after %v", took)
			}
			s := c.Stats()
			if len(s) != 1 || s[0].Addr != udp.addr || s[0].Transport != tt.want || s[0].Connections != 1 || s[0].RoundTrip <= 0 {
				t.Errorf("%+v, want %v", s, tt.want)
			}
			if first := c.preferredTransport[udp.addr]; (first == QUIC) != (tt.tcp == "silent" || tt.tcp == "slow") {
				t.Errorf("dialled first from now on: %v", first)
			}
		})
	}
}

// The shards of a subscription share one connection, also after a reconnect, and each subscription
// has its own. Later connections present the session secret of the first.
func TestSharedConnection(t *testing.T) { memnet.Test(t, testSharedConnection) }

func testSharedConnection(t *testing.T) {
	const shards = 40
	b := newFakeBroker(t)
	b.transport = TCP
	b.stream("orders", shards)
	c := b.dial(WithTuning(Tuning{Backoff: time.Millisecond}))
	var subs []*Subscription
	for range 2 {
		sub, err := c.Subscribe(within(t), "orders", FromEarliest())
		check(t, err)
		subs = append(subs, sub)
	}
	publisher := b.dial(WithTuning(Tuning{PublishStreams: 1}))
	epoch := func(n int) {
		t.Helper()
		for shard := range uint32(shards) {
			_, err := publisher.Publish(within(t), "orders", fmt.Append(nil, n), ToShard(shard), AtLeastOnce())
			check(t, err)
		}
		for _, sub := range subs {
			seen := make(map[uint32]bool)
			for range shards {
				m, err := sub.Next(within(t))
				check(t, err)
				if m.Offset != Offset(n) || seen[m.Shard] {
					t.Fatalf("round %d: offset %d of shard %d", n, m.Offset, m.Shard)
				}
				seen[m.Shard] = true
			}
		}
	}
	epoch(0)
	if n := c.Stats()[0].Connections; n != 3 {
		t.Errorf("%d connections for questions and two subscriptions", n)
	}
	b.dropConnections()
	epoch(1)
	// Allow one extra connection for concurrent queries.
	if s := c.Stats()[0]; s.Connections > 4 || s.Reconnects != 1 {
		t.Errorf("behind a loss: %+v", s)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.connsWithoutSecret != 2 { // the first connection of each client
		t.Errorf("%d connections did not present a session secret", b.connsWithoutSecret)
	}
}

// A shard whose subscription the broker ends resubscribes on the feed of the other shards.
func TestShardResumesOnItsConnection(t *testing.T) {
	b := newFakeBroker(t)
	b.transport = TCP
	b.stream("orders", 2)
	c := b.dial()
	fill(t, c, "orders", 3)
	sub, err := c.Subscribe(within(t), "orders", FromEarliest())
	check(t, err)
	take(t, sub, 0, 3)
	connections := b.connections.Load()
	b.lag("orders", 0)
	_, err = c.Publish(within(t), "orders", []byte("r3"), Ordered())
	check(t, err)
	take(t, sub, 3, 1)
	if n := b.connections.Load(); n != connections {
		t.Errorf("it took %d connections more", n-connections)
	}
	if n := b.subscribed.Load(); n != 3 {
		t.Errorf("%d subscriptions were made for two shards, of which one lagged", n)
	}
}

// The client fails over from a broker that accepts no new connections, even though its existing
// connections are open.
func TestFailoverFromSilentBroker(t *testing.T) { memnet.Test(t, testFailoverFromSilentBroker) }

func testFailoverFromSilentBroker(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	other := b.listen()
	b.set(func() { b.topology = []wire.Broker{{NodeID: "other", Addr: other.addr}} })
	l := newTCPLink(t, b.addr(), "127.0.0.1:0")
	c := l.dial(b)
	c.config.dialTimeout = 200 * time.Millisecond
	_, err := c.routeWithRetry(within(t), c.getStreamState("default", "orders"), "publish")
	check(t, err)
	resume := l.pause()
	defer resume()
	_, err = c.Publish(within(t), "orders", []byte("x"))
	check(t, err)
	if got := c.entryBroker.liveConn().addr; got != other.addr {
		t.Errorf("connected to %s", got)
	}
}

// A request gets its reply although another connection of its client was lost. Its stream is closed
// after the reply.
func TestRequestOutlivesOtherConnections(t *testing.T) {
	embedded, err := brokertest.Start(within(t), broker.Config{DataDir: t.TempDir(), Listeners: 1})
	check(t, err)
	defer embedded.Close()
	check(t, embedded.CreateStream(within(t), broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "prices", Shards: 1, InMemory: true,
	}))
	dial := func() *Client {
		c, err := Dial(within(t), embedded.Addr().String(), WithCAFile(embedded.CAFile()), WithTransport(TCP))
		check(t, err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	server, c := dial(), dial()
	arrived, release := make(chan struct{}), make(chan struct{})
	ctx, stop := context.WithCancel(t.Context())
	served := make(chan error, 1)
	go func() {
		served <- server.Serve(ctx, "prices", func(_ context.Context, request Envelope) (Envelope, error) {
			if len(request.Data) > 0 {
				close(arrived)
				<-release
			}
			return request, nil
		})
	}()
	ask := func(data string) error {
		_, err := c.Request(within(t), "prices", Envelope{Data: []byte(data)})
		return err
	}
	eventually(t, "a server is registered", func() bool { return ask("") == nil })
	slow := make(chan error, 1)
	go func() { slow <- ask("slow") }()
	<-arrived
	first := []*conn{c.entryBroker.liveConn(), server.entryBroker.liveConn()}
	for _, conn := range first {
		conn.closeAsLost(errors.New("one of its connections was"))
	}
	check(t, ask("")) // on a new stream
	close(release)
	check(t, <-slow)
	eventually(t, "the first connection to end", func() bool { return first[0].session.connectionCount() == 0 })
	stop()
	check(t, <-served)
}

// A QUIC connection, which has no session secret, does not clear the secret of the TCP connections.
func TestQUICKeepsTCPSessionSecret(t *testing.T) {
	b := newFakeBroker(t)
	b.transport = TCP
	c := b.dial()
	c.config.transport = QUIC
	conn, err := c.connect(within(t), b.addr())
	check(t, err)
	conn.close(errConnNotNeeded)
	if c.sessionSecret != "secret" {
		t.Errorf("%q", c.sessionSecret)
	}
}
