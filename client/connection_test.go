package client

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/unstable"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/wire"
)

// A proxy forwards TCP connections to a broker. A frozen connection stays open and forwards nothing.
type proxy struct {
	addr     string
	listener net.Listener
	target   atomic.Pointer[string]
	accepted atomic.Int64 // connections so far
	frozen   atomic.Int64 // connections whose number is at most this are frozen
	closed   chan struct{}
	close    func()
}

func newProxy(t *testing.T, addr, target string) *proxy {
	t.Helper()
	network := memnet.For(t)
	listener, err := network.Listen("tcp4", netip.MustParseAddrPort(addr))
	check(t, err)
	p := &proxy{addr: listener.Addr().String(), listener: listener, closed: make(chan struct{})}
	p.target.Store(&target)
	var wg sync.WaitGroup
	p.close = sync.OnceFunc(func() {
		listener.Close()
		close(p.closed)
		wg.Wait()
	})
	t.Cleanup(p.close)
	wg.Go(func() {
		for {
			front, err := listener.Accept()
			if err != nil {
				return
			}
			number := p.accepted.Add(1)
			back, err := network.DialContext(context.Background(), "tcp4", *p.target.Load())
			if err != nil {
				front.Close()
				continue
			}
			wg.Go(func() { p.forward(number, front, back) })
			wg.Go(func() { p.forward(number, back, front) })
			wg.Go(func() {
				<-p.closed
				front.Close()
				back.Close()
			})
		}
	})
	return p
}

func (p *proxy) forward(number int64, from, to net.Conn) {
	buf := make([]byte, 32<<10)
	for {
		n, err := from.Read(buf)
		if number <= p.frozen.Load() {
			return
		}
		if _, writeErr := to.Write(buf[:n]); err != nil || writeErr != nil {
			to.(sockets.TCPConn).CloseWrite()
			return
		}
	}
}

func (p *proxy) freezeOpenConnections() { p.frozen.Store(p.accepted.Load()) }
func (p *proxy) freezeForever()         { p.frozen.Store(1 << 62) }

func startBroker(t *testing.T, config broker.Config) *broker.Broker {
	t.Helper()
	config.Cores = max(config.Cores, 1)
	config.AutoCreateOnRead = true // these tests are about connections and read from empty streams
	b, err := brokertest.Start(within(t), config)
	check(t, err)
	t.Cleanup(func() { b.Close() })
	return b
}

// startProxiedBroker starts a broker with one core. It advertises no addresses, so all traffic
// passes through the proxy.
func startProxiedBroker(t *testing.T) (*broker.Broker, *proxy) {
	t.Helper()
	b := startBroker(t, broker.Config{})
	return b, newProxy(t, "127.0.0.1:0", b.Addr().String())
}

func dialTCP(t *testing.T, addr, caFile string, opts ...Option) *Client {
	t.Helper()
	defaults := []Option{
		WithCAFile(caFile), WithTransport(TCP), WithTuning(Tuning{CloseTimeout: 100 * time.Millisecond}),
	}
	c, err := Dial(within(t), addr, append(defaults, opts...)...)
	check(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

func publishOne(t *testing.T, c *Client, stream string) {
	t.Helper()
	_, err := c.Publish(within(t), stream, []byte("record"))
	check(t, err)
}

// writeCertificate writes a self-signed certificate for 127.0.0.1 and for spiffe://test/NAME.
func writeCertificate(t *testing.T, name string) (certFile, keyFile string) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, URIs: []*url.URL{{Scheme: "spiffe", Host: "test", Path: name}},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	check(t, err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	check(t, err)
	dir := t.TempDir()
	certFile, keyFile = filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	check(t, os.WriteFile(certFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	check(t, os.WriteFile(keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600))
	return certFile, keyFile
}

func copyFile(t *testing.T, from, to string) {
	t.Helper()
	content, err := os.ReadFile(from)
	check(t, err)
	check(t, os.WriteFile(to, content, 0o600))
}

func TestDialTriesEveryListedAddress(t *testing.T) {
	b, first := startProxiedBroker(t)
	second := newProxy(t, "127.0.0.1:0", b.Addr().String())
	c := dialTCP(t, "127.0.0.1:1, "+first.addr+","+second.addr, b.CAFile())
	publishOne(t, c, "orders")
	first.close()
	publishOne(t, c, "orders")

	for _, list := range []string{"", second.addr + ",", second.addr + ",host"} {
		if _, err := Dial(within(t), list); err == nil || errors.Is(err, ErrUnavailable) {
			t.Errorf("Dial(%q): %v, want an error about the address", list, err)
		}
	}
}

func TestDialTriesEveryIPAddressOfAName(t *testing.T) {
	b, first := startProxiedBroker(t)
	_, port, _ := net.SplitHostPort(first.addr)
	newProxy(t, "127.0.0.3:"+port, b.Addr().String())
	lookup := optionFunc(func(c *config) error {
		c.lookupHost = func(context.Context, string) ([]netip.Addr, error) {
			return []netip.Addr{
				netip.MustParseAddr("127.0.0.2"), netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.3"),
			}, nil
		}
		return nil
	})
	c := dialTCP(t, "localhost:"+port, b.CAFile(), lookup)
	publishOne(t, c, "orders")
	first.close()
	publishOne(t, c, "orders")
}

func TestListedAddressOfAnotherClusterIsNotUsed(t *testing.T) {
	memnet.Test(t, testListedAddressOfAnotherClusterIsNotUsed)
}

func testListedAddressOfAnotherClusterIsNotUsed(t *testing.T) {
	cert, key := writeCertificate(t, "broker")
	config := broker.Config{TLSCert: cert, TLSKey: key}
	first, other := startBroker(t, config), startBroker(t, config)
	c := dialTCP(t, first.Addr().String(), cert)
	c.dialAddrs = append(c.dialAddrs, other.Addr().String()) // after Dial, so that the first broker is pinned
	if _, err := c.connect(within(t), other.Addr().String()); !errors.Is(err, errWrongBroker) {
		t.Errorf("connect to the other broker: %v", err)
	}
}

// The remote broker advertises a port of 127.0.0.1 at which the client finds a local broker.
func TestTunnelNeverReachesTheBrokerAtAnAdvertisedAddress(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"same certificate", "other certificate", "copied data directory"} {
		memnet.Run(t, name, func(t *testing.T) {
			cert, key := writeCertificate(t, "broker")
			config := broker.Config{
				TLSCert: cert, TLSKey: key, DataDir: t.TempDir(), Listen: "127.0.0.2:0", Advertise: "127.0.0.1",
				Cores: 2, // a broker with one core advertises no owners
			}
			remote := startBroker(t, config)
			tunnel := newProxy(t, "127.0.0.1:0", remote.Addr().String())
			c := dialTCP(t, tunnel.addr, cert)
			info, err := c.StreamInfo(within(t), "orders")
			check(t, err)

			if info.Owners[0].Addr == "" {
				t.Fatal("the remote broker advertises no owner")
			}
			localConfig := broker.Config{TLSCert: cert, TLSKey: key, DataDir: t.TempDir(), Listen: info.Owners[0].Addr}
			switch name {
			case "other certificate":
				localConfig.TLSCert, localConfig.TLSKey = writeCertificate(t, "local")
			case "copied data directory":
				check(t, os.Mkdir(filepath.Join(localConfig.DataDir, "meta"), 0o700))
				for _, file := range []string{"meta/secret", "meta/node-id"} {
					copyFile(t, filepath.Join(config.DataDir, file), filepath.Join(localConfig.DataDir, file))
				}
			}
			local := startBroker(t, localConfig)

			sub, err := c.Subscribe(within(t), "orders")
			check(t, err)
			publishOne(t, c, "orders")
			_, err = sub.Next(within(t))
			check(t, err)

			// After a reconnection the advertised address is tried first, as a seed.
			tunnel.close()
			newProxy(t, tunnel.addr, remote.Addr().String())
			publishOne(t, c, "orders")
			_, err = sub.Next(within(t))
			check(t, err)
			if n := unstable.ReadStats(local).PublishRecords; n != 0 {
				t.Errorf("the local broker has received %d records", n)
			}
		})
	}
}

func TestOwnerAddressMustLeadToTheAdvertisedNode(t *testing.T) {
	memnet.Test(t, testOwnerAddressMustLeadToTheAdvertisedNode)
}

func testOwnerAddressMustLeadToTheAdvertisedNode(t *testing.T) {
	b, tunnel := startProxiedBroker(t)
	c := dialTCP(t, tunnel.addr, b.CAFile())
	owner := c.assignPublishHolders(c.entryBroker.liveConn(), []ShardOwner{{NodeID: "another-node.0", Addr: b.Addr().String()}})[0].broker
	if _, err := owner.dial(); !errors.Is(err, errWrongBroker) {
		t.Errorf("dial: %v", err)
	}
}

func TestClientKeepsItsBrokerThatBootstrapsACluster(t *testing.T) {
	config := broker.Config{DataDir: t.TempDir()}
	config.Cluster.Listen = "127.0.0.1:0"
	b := startBroker(t, config)
	tunnel := newProxy(t, "127.0.0.1:0", b.Addr().String())
	c := dialTCP(t, tunnel.addr, b.CAFile())
	_, err := b.Invite()
	check(t, err)
	conn, err := c.connect(within(t), b.Addr().String())
	check(t, err)
	conn.close(errConnNotNeeded)
}

func TestEverythingRecoversBehindASilentProxy(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testEverythingRecoversBehindASilentProxy)
}

func testEverythingRecoversBehindASilentProxy(t *testing.T) {
	b, p := startProxiedBroker(t)
	direct := dialTCP(t, b.Addr().String(), b.CAFile())
	c := dialTCP(t, p.addr, b.CAFile(), WithTuning(Tuning{HeartbeatTimeout: time.Second}))
	ctx, cancel := context.WithCancel(within(t))
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()

	sub, err := c.Subscribe(ctx, "orders")
	check(t, err)
	group, err := c.Group("jobs", "workers", Visibility(time.Second))
	check(t, err)
	defer group.Close()
	changes := make(chan Change, 16)
	wg.Go(func() {
		for change := range c.Cache("settings").Watch(ctx, WatchOptions{Retained: true}) {
			changes <- change
		}
		close(changes)
	})
	<-changes // Synced
	epoch := func(value string) {
		check(t, direct.Cache("settings").Put(ctx, "key", []byte(value), 0))
		publishOne(t, direct, "jobs")
		var requests sync.WaitGroup
		defer requests.Wait()
		requests.Go(func() {
			if got, _, err := c.Cache("settings").Get(ctx, "key"); err != nil || string(got) != value {
				t.Errorf("Get: %q, %v", got, err)
			}
		})
		publishOne(t, c, "orders")
		_, err := sub.Next(ctx)
		check(t, err)
		if change := <-changes; string(change.Value) != value {
			t.Fatalf("watch: %+v", change)
		}
		for claim, err := range group.Messages(ctx) {
			check(t, err)
			if err := group.Ack(ctx, claim); !errors.Is(err, ErrStaleClaim) {
				check(t, err)
				break
			}
		}
	}
	epoch("before")
	p.freezeOpenConnections()
	epoch("after")
}

func TestBrokerClosesTheConnectionsOfASilentClient(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testBrokerClosesTheConnectionsOfASilentClient)
}

func testBrokerClosesTheConnectionsOfASilentClient(t *testing.T) {
	b, p := startProxiedBroker(t)
	c := dialTCP(t, p.addr, b.CAFile(), WithTuning(Tuning{HeartbeatTimeout: time.Second}))
	_, err := c.Subscribe(within(t), "orders")
	check(t, err)
	p.freezeForever()
	memnet.Advance(time.Second - time.Millisecond)
	if unstable.ReadStats(b).Subscriptions != 1 {
		t.Error("the subscription was released before the heartbeat timeout")
	}
	memnet.Advance(time.Second/4 + time.Millisecond)
	if unstable.ReadStats(b).Subscriptions != 0 {
		t.Error("the subscription has outlived the heartbeat timeout by more than a quarter")
	}
}

// A subscriber that does not read fills every buffer and blocks the publisher for several heartbeat
// timeouts, while a second subscription is idle. No connection is replaced.
func TestBackpressureIsNotSilence(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testBackpressureIsNotSilence)
}

func testBackpressureIsNotSilence(t *testing.T) {
	var config broker.Config
	config.Delivery.MaxBlock = 20 * time.Second // so that no record is dropped while the test waits
	b := startBroker(t, config)
	check(t,
		b.CreateStream(within(t), broker.StreamConfig{Name: "orders", Shards: 1, OnSlow: broker.Block, InMemory: true}))
	const timeout = 2 * time.Second
	c := dialTCP(t, b.Addr().String(), b.CAFile(), WithTuning(Tuning{HeartbeatTimeout: timeout, Attempts: 1000}))
	_, err := c.Subscribe(within(t), "idle")
	check(t, err)
	slow, err := c.Subscribe(within(t), "orders", QueueCapacity(4))
	check(t, err)
	publisher, err := c.Publisher("orders")
	check(t, err)
	const records = 200
	published := make(chan error, 1)
	go func() {
		for range records {
			publisher.PublishAsync(within(t), make([]byte, 256<<10), nil)
		}
		published <- publisher.Flush(within(t))
	}()
	select {
	case err := <-published:
		t.Fatalf("the publisher was not blocked: %v", err)
	case <-time.After(2 * timeout):
	}
	for range records {
		_, err := slow.Next(within(t))
		check(t, err)
	}
	check(t, <-published)
	if stats := c.Stats()[0]; stats.Reconnects != 0 || c.entryBroker.liveConn() == nil {
		t.Errorf("a connection was lost: %+v", stats)
	}
}

func TestCAFileIsReadForEachConnection(t *testing.T) {
	for _, transport := range []Transport{TCP, QUIC} {
		memnet.Run(t, transport.String(), func(t *testing.T) {
			config := broker.Config{DataDir: t.TempDir()}
			config.TLSCert, config.TLSKey = writeCertificate(t, "old")
			b := startBroker(t, config)
			caFile := filepath.Join(t.TempDir(), "ca.pem")
			copyFile(t, config.TLSCert, caFile)
			c := dialTCP(t, b.Addr().String(), caFile, WithTransport(transport))
			publishOne(t, c, "orders")

			config.Listen = b.Addr().String()
			check(t, b.Close())
			config.TLSCert, config.TLSKey = writeCertificate(t, "new")
			copyFile(t, config.TLSCert, caFile)
			startBroker(t, config)
			publishOne(t, c, "orders")
		})
	}
}

// A resumed TLS session would keep the identity of the old certificate.
func TestReplacedClientCertificateIsUsedForTheNextConnection(t *testing.T) {
	cert, key := writeCertificate(t, "old")
	b := newFakeBroker(t)
	c := b.dial(WithTransport(TCP), WithCertificate(cert, key))
	resumed := func() bool {
		st, err := c.entryBroker.liveConn().openControlStream(within(t), 0)
		check(t, err)
		defer st.abort()
		return st.transportStream.(*tcpStream).State().DidResume
	}
	if !resumed() {
		t.Error("the session was not resumed although the certificate is unchanged")
	}
	newCert, newKey := writeCertificate(t, "new")
	copyFile(t, newCert, cert)
	copyFile(t, newKey, key)
	if resumed() {
		t.Error("the session of the old certificate was resumed")
	}
}

func TestBlockingCallsObeyCancellationWhileTheBrokerIsFrozen(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testBlockingCallsObeyCancellationWhileTheBrokerIsFrozen)
}

func testBlockingCallsObeyCancellationWhileTheBrokerIsFrozen(t *testing.T) {
	b, p := startProxiedBroker(t)
	c := dialTCP(t, p.addr, b.CAFile(), WithTuning(Tuning{HeartbeatTimeout: time.Hour, RetryTimeout: time.Hour}))
	c.config.dialTimeout = time.Hour
	ctx, cancel := context.WithCancel(memnet.Context(t))
	defer cancel()
	returned := make(chan string, 64)
	pending := make(map[string]bool)
	start := func(name string, call func()) {
		pending[name] = true
		go func() {
			call()
			returned <- name
		}()
	}
	for _, n := range []int{1, 2} {
		stream := "service" + strconv.Itoa(n)
		echo := func(_ context.Context, request Envelope) (Envelope, error) {
			return request, nil
		}
		start("Serve "+stream, func() { c.Serve(ctx, stream, echo, Concurrency(n)) })
		eventually(t, "the stream is served", func() bool {
			_, err := c.Request(within(t), stream, Envelope{})
			return err == nil
		})
	}
	cache := c.Cache("settings")
	for range 2 * responsesBeforeParking { // so that callers read their own responses
		publishOne(t, c, "orders")
		check(t, cache.Put(within(t), "key", nil, 0))
	}
	sub, err := c.Subscribe(within(t), "orders")
	check(t, err)
	group, err := c.Group("orders", "workers")
	check(t, err)
	var claim Claim
	for claim, err = range group.Messages(within(t)) {
		break
	}
	check(t, err)
	publisher, err := c.Publisher("orders")
	check(t, err)

	p.freezeForever()
	large := make([]byte, wire.MaxCallBytes)
	for name, call := range map[string]func(){
		"Dial":          func() { Dial(ctx, p.addr, WithCAFile(b.CAFile()), WithTransport(TCP)) },
		"As":            func() { c.As(ctx, WithToken("token")) },
		"Publish":       func() { c.Publish(ctx, "orders", nil) },
		"large Publish": func() { c.Publish(ctx, "orders", make([]byte, 15<<20)) },
		"Flush": func() {
			publisher.PublishAsync(ctx, nil, nil)
			publisher.Flush(ctx)
		},
		"Subscribe": func() { c.Subscribe(ctx, "orders") },
		"Next": func() {
			sub.Next(ctx)
			sub.Close()
		},
		"Get":     func() { cache.Get(ctx, "key") },
		"Put":     func() { cache.Put(ctx, "key", large, 0) },
		"Request": func() { c.Request(ctx, "service2", Envelope{Data: large}) },
		"Watch": func() {
			for range cache.Watch(ctx, WatchOptions{}) {
			}
		},
		"Ack": func() {
			group.Ack(ctx, claim)
			group.Close()
		},
		"ReadPage":     func() { c.ReadPage(ctx, "orders", 0, 0, ReadOptions{}) },
		"CreateStream": func() { c.CreateStream(ctx, "new", StreamOptions{}) },
		"StreamInfo":   func() { c.StreamInfo(ctx, "orders") },
	} {
		start(name, call)
	}
	memnet.Advance(500 * time.Millisecond)
	cancel()
	cancelled := time.Now()
	// These calls first try to tell the broker that they are leaving.
	limits := map[string]time.Duration{
		"Ack": c.config.CloseTimeout, "Serve service1": time.Second, "Serve service2": time.Second,
	}
	for len(pending) > 0 {
		select {
		case name := <-returned:
			delete(pending, name)
			if took, limit := memnet.Since(cancelled), cmp.Or(limits[name], parkedPollInterval); took > limit {
				t.Errorf("%s returned %v after the cancellation, want at most %v", name, took, limit)
			}
		case <-time.After(testTimeout):
			t.Fatalf("calls that have not returned: %v", pending)
		}
	}
	c.Shutdown(ctx)
}

// A gatedStream passes each write to a channel, and then blocks until the test resumes it.
type gatedStream struct {
	transportStream
	writes chan string
	resume chan struct{}
}

func (s *gatedStream) Write(b []byte) (int, error) {
	s.writes <- string(b)
	<-s.resume
	return len(b), nil
}

// A write does not end with a context, so a caller must not write the requests that others add after its own.
func TestCallerWritesOnlyItsOwnRequest(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b, p := startProxiedBroker(t)
		c := dialTCP(t, p.addr, b.CAFile())
		stream := &gatedStream{writes: make(chan string), resume: make(chan struct{})}
		defer close(stream.resume)
		s := &outbox{transport: &frameStream{transportStream: stream}}
		send := func(request string, mayBlock bool) {
			s.mu.Lock()
			s.buf = append(s.buf, request...)
			s.unlockAndWrite(c, mayBlock)
		}
		var hasReturned atomic.Bool
		go func() {
			send("small", true)
			hasReturned.Store(true)
		}()
		first := <-stream.writes
		send("large", false)
		stream.resume <- struct{}{}
		if second := <-stream.writes; first != "small" || second != "large" {
			t.Errorf("the writes are %q and %q", first, second)
		}
		eventually(t, "the first caller returns", hasReturned.Load)
	})
}

func TestCallerLeavesALargePublishToTheWriter(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b, p := startProxiedBroker(t)
		c := dialTCP(t, p.addr, b.CAFile(), WithTuning(Tuning{HeartbeatTimeout: time.Hour, RetryTimeout: time.Hour}))
		ctx, cancel := context.WithCancel(memnet.Context(t))
		defer cancel()
		enqueue := func(bytes int) *pendingPublish {
			m, pending := &publishInput{records: Records(make([]byte, bytes))}, c.newPendingPublish()
			target, err := c.resolvePublishTarget[PublishOption]("orders", &m.publishOptions, nil)
			check(t, err)
			_, err = target.enqueuePublish(ctx, m, pending)
			check(t, err)
			return pending
		}
		for range 2 * responsesBeforeParking {
			publishOne(t, c, "orders")
		}
		p.freezeForever()
		stream := enqueue(1).inlineStream
		if stream == nil {
			t.Fatal("the caller has not acquired the stream")
		}
		enqueue(11 << 20)
		cancel()
		var hasReturned atomic.Bool
		go func() {
			stream.roundTripInline()
			hasReturned.Store(true)
		}()
		memnet.Advance(2 * parkedPollInterval)
		if !hasReturned.Load() {
			t.Error("the caller is still blocked after its cancellation")
		}
		c.Shutdown(ctx)
	})
}
