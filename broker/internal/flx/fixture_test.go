package flx

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"math/big"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/quic-go/quic-go"
	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/await"
	"felix/fanout"
	"felix/netio"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/tcp"
	"felix/netio/udp"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

func TestMain(m *testing.M) {
	// Parallel tests mostly wait for timeouts and flow control. The command line can override this value.
	flag.Set("test.parallel", fmt.Sprint(max(4, runtime.GOMAXPROCS(0))))
	goleak.VerifyTestMain(m)
}

// testTimeout limits every wait in these tests. It is far longer than a loaded machine needs.
const testTimeout = 30 * time.Second

// A fixture is a server with its cores and catalog, without package broker. It listens on the loopback
// interface, or on the in-memory network if the test runs in memnet.Test.
type fixture struct {
	token       string            // replaces the default token of clients if set
	clientCerts []tls.Certificate // presented by clients
	t           *testing.T
	network     sockets.Network
	server      *Server
	listener    *netio.Server
	closeServer func() error // stops the server and its listener, but not the loops
	service     *service.Service
	catalog     *catalog.Catalog
	group       *core.Group
	roots       *x509.CertPool
	hosts       []*shard.Host
	closed      bool
	tcp         bool // peers connect over TCP: see TestOverTCP
}

// testConfig holds the settings of the server and of its service that tests change.
type testConfig struct {
	Config
	Listener netio.Config
	Limits   service.Limits
	Sessions *auth.Sessions
	Quotas   service.QuotaConfig
}

type fixtureOptions struct {
	memoryBudgetBytes int64 // 0 means unlimited

	noLoopReads  bool // goroutines read all sockets, as in a broker without core_shards
	noOwnerCheck bool // omits core.Config.CheckLoopOwnership, which costs about 100 us per publish

	cores  int
	pinned bool
	auto   bool
	log    bool                          // enables durable streams
	disk   func(wal.Backend) wal.Backend // wraps the log's backend; may be nil
	ring   fanout.Limits                 // limits of the in-memory ring; zero fields are defaults
	now    func() time.Duration          // the clock of the loops; nil is the real one
	groups queue.Limits
	change func(*testConfig)
}

func startServer(t *testing.T, o fixtureOptions) *fixture {
	t.Helper()
	if o.cores == 0 {
		o.cores = 2
	}
	began := time.Now()
	if o.now == nil {
		o.now = func() time.Duration { return time.Since(began) }
	}
	network := memnet.For(t)
	group, err := core.NewGroup(core.Config{
		Cores: o.cores, Pinned: o.pinned || os.Getenv("FELIX_TEST_PINNED") == "1",
		WatchesDescriptors: !o.noLoopReads && !network.InMemory(), CheckLoopOwnership: !o.noOwnerCheck, Now: o.now,
	})
	if err != nil {
		t.Fatal(err)
	}
	f := &fixture{t: t, network: network, group: group, tcp: strings.HasPrefix(t.Name(), "TestOverTCP/")}
	var hosts []*shard.Host
	tenants := quota.NewTable(o.memoryBudgetBytes)
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{Limit: tenants.MemoryLimit})
	for _, l := range group.Loops() {
		pacer, err := fanout.NewPacer(group.NowOffCore)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = pacer.Close() })
		hosts = append(hosts, shard.NewHost(l, shard.HostConfig{Slabs: slabs, Pacer: pacer, Tenants: tenants, Limits: o.ring, NowMicros: func() int64 { return time.Now().UnixMicro() }}))
		cache.Register(hosts[l.ID()])
		queue.Register(hosts[l.ID()], o.groups)
		if o.log {
			f.addLane(hosts[l.ID()], l, o.disk)
		}
	}
	f.catalog = catalog.New(catalog.Config{Hosts: hosts, AutoCreate: o.auto, Tenants: tenants})
	cert, roots := testCertificate(t)
	f.roots = roots
	config := testConfig{Sessions: anonymousSessions()}
	config.Config = Config{Group: group, Network: network, Now: time.Now}
	config.Listener = netio.Config{
		Group:   group,
		Network: network,
		Listen:  netip.MustParseAddrPort("127.0.0.1:0"),
		TLS:     &tls.Config{Certificates: []tls.Certificate{cert}},
		ALPN:    ALPN,
	}
	config.Limits.AckWait = testTimeout // a slow disk must not fail a test
	if o.noLoopReads {
		config.Listener.MinConnsForLoopReads = math.MaxInt
	}
	rand.Read(config.Listener.ResetSecret[:])
	if o.change != nil {
		o.change(&config)
	}
	f.service, err = service.New(service.Config{
		Cores: group, Catalog: f.catalog, Sessions: config.Sessions, Now: config.Now,
		Limits: config.Limits, Quotas: config.Quotas, Tenants: tenants,
	})
	if err != nil {
		t.Fatal(err)
	}
	config.Service = f.service
	config.Node = cluster.NewLocalNode(cluster.LocalConfig{Catalog: f.catalog})
	f.server = New(config.Config)
	config.Listener.Handler = f.server
	config.Listener.QUICIdleTimeout = f.server.QUICIdleTimeout
	config.Listener.Limits = f.service.ListenerLimits()
	config.Listener.Memory = f.service.NewListenerMemory(f.server.WeighDeliveries)
	config.Listener.OnEvict = func(addr netip.Addr) { f.service.RecordEviction("client", addr) }
	config.Listener.Logger = config.Logger
	f.listener, err = netio.Listen(config.Listener)
	if err != nil {
		t.Fatal(err)
	}
	f.server.SetListener(f.listener)
	for i, l := range group.Loops() {
		l.AddPoller(f.service.Dispatcher(l.ID()))
		l.AddPoller(f.server.Poller(l.ID()))
		l.AddPoller(hosts[i])
	}
	f.hosts = hosts
	group.Start()
	f.server.Start()
	f.server.goroutines.Go(func() { f.service.Budgets().Run(f.server.ctx) })
	f.listener.Start()
	f.closeServer = func() error {
		defer f.server.Wait()
		f.server.Stop()
		return f.listener.Close()
	}
	t.Cleanup(f.close)
	return f
}

type (
	listenerStats = netio.Stats
	serviceStats  = service.Stats
)

// fixtureStats holds the statistics of a server, its listener and its service.
type fixtureStats struct {
	Stats
	listenerStats
	serviceStats
	Memory              netio.MemoryStats
	IngressBytes        int64
	ConnectionsAccepted uint64
}

func (f *fixture) stats() fixtureStats {
	s := fixtureStats{
		listenerStats: f.listener.Stats(), Stats: f.server.Stats(), IngressBytes: f.service.Budgets().IngressBytes(),
		serviceStats: f.service.Stats(), Memory: f.listener.Memory().Stats(),
	}
	for _, n := range s.AcceptedPerCore {
		s.ConnectionsAccepted += n
	}
	return s
}

// errDisk is the error that failing test disks return.
var errDisk = errors.New("the disk is broken")

// addLane gives a host a lane in a temporary directory.
func (f *fixture) addLane(host *shard.Host, l *core.Loop, disk func(wal.Backend) wal.Backend) {
	f.t.Helper()
	backend := wal.BackendAuto
	if f.network.InMemory() {
		backend = wal.BackendSync // waiting for io_uring would stop the clock of the bubble
	}
	lane, recovered, err := wal.Open(filepath.Join(f.t.TempDir(), "lane"), wal.Options{
		Lane: uint64(l.ID()), Now: time.Now, Notify: l.WakeOffCore, SegmentBytes: 8 << 20, ZeroAheadBytes: -1,
		Backend: backend, WrapBackend: disk,
	})
	if err != nil {
		f.t.Fatal(err)
	}
	host.AddLane(uint64(l.ID()), lane, recovered)
	l.AddPoller(host.LanePoller())
}

func (f *fixture) close() {
	if f.closed {
		return
	}
	f.closed = true
	if err := f.closeServer(); err != nil {
		f.t.Errorf("Close: %v", err)
	}
	for _, h := range f.hosts {
		if err := h.CloseOffCore(); err != nil && !errors.Is(err, errDisk) {
			f.t.Errorf("close the lanes: %v", err)
		}
	}
	f.group.Close()
	// A connection's slot is released asynchronously, after its context ends.
	waitFor(f.t, "all resources to be released after Close", func() bool {
		s := f.stats()
		return s.Clients == 0 && s.Unauthenticated == 0 && s.Streams == 0 && s.Subscriptions == 0 && f.server.SubscriptionStates()["live"] == 0 && s.IngressBytes == 0 && s.SlotsInUse == 0 && s.SlotsWaiting == 0 &&
			f.service.Budgets().Calls.Held() == 0 && f.callsInFlight() == 0
	})
}

func testCertificate(t *testing.T) (tls.Certificate, *x509.CertPool) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		NotBefore:    time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AddCert(leaf)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, pool
}

func (f *fixture) createStream(name string, shards uint32, policy fanout.Policy) *shard.Stream {
	f.t.Helper()
	if _, _, err := f.catalog.CreateTenant(f.t.Context(), "t1", ""); err != nil {
		f.t.Fatal(err)
	}
	if _, _, err := f.catalog.CreateNamespace(f.t.Context(), "t1", "default", ""); err != nil {
		f.t.Fatal(err)
	}
	s, _, err := f.catalog.CreateStream(f.t.Context(), model.StreamConfig{Tenant: "t1", Namespace: "default", Name: name, Shards: shards, OnSlow: policy})
	if err != nil {
		f.t.Fatal(err)
	}
	return s
}

// dialer is one client socket; several connections may share it, as those of a published client do.
type dialer struct {
	f         *fixture
	socket    sockets.UDPConn
	transport *quic.Transport
}

func (f *fixture) dialer() *dialer {
	f.t.Helper()
	socket, err := f.network.ListenUDP(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{})
	if err != nil {
		f.t.Fatal(err)
	}
	d := &dialer{f: f, socket: socket, transport: &quic.Transport{Conn: socket}}
	f.t.Cleanup(func() {
		d.transport.Close()
		d.socket.Close()
	})
	return d
}

func (d *dialer) dial(protos ...string) (*quic.Conn, error) {
	return d.dialTo(d.f.listener.Addr(), protos...)
}

func (d *dialer) dialTo(addr netip.AddrPort, protos ...string) (*quic.Conn, error) {
	ctx, cancel := context.WithTimeout(d.f.t.Context(), testTimeout)
	defer cancel()
	return d.transport.Dial(ctx, net.UDPAddrFromAddrPort(addr), &tls.Config{RootCAs: d.f.roots, ServerName: "localhost", NextProtos: protos, Certificates: d.f.clientCerts},
		&quic.Config{MaxIdleTimeout: 6 * time.Second, KeepAlivePeriod: 2 * time.Second, MaxIncomingUniStreams: 1024, InitialPacketSize: 1452, DisablePathMTUDiscovery: true})
}

// A peer is a client that writes raw frames, over QUIC or over TCP.
type peer struct {
	f    *fixture
	conn *quic.Conn // nil over TCP

	links          []tcpLink   // one for each stream
	secret         string      // identifies the TCP connections as one client
	lastSubscriber *testStream // the stream of the most recent subscription
}

func (f *fixture) connect() *peer {
	if f.tcp {
		return &peer{f: f}
	}
	return f.dialer().connect()
}

// close closes the peer's connections without a goodbye.
func (p *peer) close() {
	for _, l := range p.links {
		l.Conn.Close()
	}
	if p.conn != nil {
		p.conn.CloseWithError(0, "")
	}
}

// awaitEnd waits until the broker has closed the peer's connections. Over TCP, there must be no
// other peer.
func (p *peer) awaitEnd() {
	p.f.t.Helper()
	if p.conn != nil {
		<-p.conn.Context().Done()
		return
	}
	waitFor(p.f.t, "the connections to end", func() bool { return len(p.f.server.connections()) == 0 })
}

// tcpLink is a TCP connection that looks like a stream of QUIC.
type tcpLink struct{ *tcp.Conn }

func (l tcpLink) Close() error                     { l.CloseWrite(); return nil }
func (l tcpLink) SetWriteDeadline(time.Time) error { return nil }

func (d *dialer) connect() *peer {
	d.f.t.Helper()
	conn, err := d.dial("felix/1")
	if err != nil {
		d.f.t.Fatal(err)
	}
	d.f.t.Cleanup(func() { conn.CloseWithError(0, "") })
	return &peer{f: d.f, conn: conn}
}

// A testStream is a bidirectional stream of a peer.
type testStream struct {
	t *testing.T
	s interface {
		io.ReadWriteCloser
		SetReadDeadline(time.Time) error
		SetWriteDeadline(time.Time) error
	}
	p  *peer
	id uint64 // ID of the most recent subscription on this stream
}

func (p *peer) open() *testStream {
	p.f.t.Helper()
	ctx, cancel := context.WithTimeout(p.f.t.Context(), testTimeout)
	defer cancel()
	if p.conn == nil {
		c, err := tcp.Dial(ctx, p.f.network, p.f.listener.Addr().String(),
			&tls.Config{RootCAs: p.f.roots, ServerName: "localhost", NextProtos: []string{ALPN}, Certificates: p.f.clientCerts})
		if err != nil {
			p.f.t.Fatal(err)
		}
		p.f.t.Cleanup(func() { c.Close() })
		c.SetBuffers(64<<10, 64<<10) // small buffers fill quickly if the peer does not read
		p.links = append(p.links, tcpLink{c})
		return &testStream{t: p.f.t, s: tcpLink{c}, p: p}
	}
	s, err := p.conn.OpenStreamSync(ctx)
	if err != nil {
		p.f.t.Fatal(err)
	}
	return &testStream{t: p.f.t, s: s, p: p}
}

// allFeatures are the features that a published 0.6.2 client offers.
const allFeatures = wire.Features(0xF_FB77FFFF)

func authMessage() *wire.Auth {
	return &wire.Auth{
		TenantID: "t1", Token: "x",
		ClientFlags: wire.DefaultClientFlags, HasClientFlags: true,
		ClientFeatures: allFeatures, HasClientFeatures: true,
	}
}

// openAuthenticated opens a stream and authenticates it.
func (p *peer) openAuthenticated() *testStream { return p.openWithFeatures(0) }

// openWithFeatures is authed for a client that offers more features.
func (p *peer) openWithFeatures(more wire.Features) *testStream {
	p.f.t.Helper()
	k := p.open()
	hello := authMessage()
	hello.ClientFeatures |= more
	k.send(hello)
	if _, ok := k.readMessage().(*wire.AuthOK); !ok {
		p.f.t.Fatal("no auth_ok")
	}
	return k
}

func (k *testStream) send(m wire.Message) {
	k.t.Helper()
	if m, ok := m.(*wire.Auth); ok {
		if k.p.f.token != "" && m.Token == authMessage().Token {
			m.Token = k.p.f.token
		}
		m.SessionSecret = k.p.secret
	}
	k.writeRaw(wire.AppendMessage(nil, m))
}

func (k *testStream) writeRaw(b []byte) {
	k.t.Helper()
	k.s.SetWriteDeadline(time.Now().Add(testTimeout))
	if _, err := k.s.Write(b); err != nil {
		k.t.Fatalf("write: %v", err)
	}
}

func (k *testStream) publish(p *wire.Publish) {
	k.t.Helper()
	k.writeRaw(wire.AppendPublish(nil, p))
}

type deadlineReader interface {
	io.Reader
	SetReadDeadline(time.Time) error
}

// readFrame reads one frame; io.EOF at a clean end.
func readFrame(r deadlineReader) (wire.Header, []byte, error) {
	r.SetReadDeadline(time.Now().Add(testTimeout))
	var head [wire.HeaderBytes]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return wire.Header{}, nil, err
	}
	h, err := wire.ParseHeader(head[:])
	if err != nil {
		return h, nil, err
	}
	body := make([]byte, h.Length)
	_, err = io.ReadFull(r, body)
	// TCP needs frames for events that QUIC signals itself
	if _, ok := r.(tcpLink); ok && h.Flags == 0 && err == nil {
		switch m, _ := wire.ParseMessage(body); m.(type) {
		case *wire.EventStreamHello, *wire.Goodbye:
			return readFrame(r)
		case *wire.SubscriptionEnded:
			return h, nil, io.EOF
		}
	}
	return h, body, err
}

func (k *testStream) readMessage() wire.Message {
	k.t.Helper()
	h, body, err := readFrame(k.s)
	if err != nil {
		k.t.Fatalf("reading a message: %v", err)
	}
	if h.Flags != 0 {
		k.t.Fatalf("frame with flags %s where a message was expected", h.Flags)
	}
	m, err := wire.ParseMessage(body)
	if err != nil {
		k.t.Fatal(err)
	}
	switch m := m.(type) {
	case *wire.AuthOK:
		k.p.secret = m.SessionSecret
	case *wire.Subscribed:
		k.p.lastSubscriber, k.id = k, m.SubscriptionID
	case *wire.CacheWatchStarted:
		k.p.lastSubscriber, k.id = k, m.SubscriptionID
	}
	return m
}

func (k *testStream) readAck() wire.Ack {
	k.t.Helper()
	h, body, err := readFrame(k.s)
	if err != nil {
		k.t.Fatalf("reading an ack: %v", err)
	}
	if h.Flags == 0 {
		k.t.Fatalf("message %s where an ack was expected", body)
	}
	var a wire.Ack
	if err := a.Parse(h.Flags, body); err != nil {
		k.t.Fatal(err)
	}
	return a
}

func (k *testStream) mustEnd() {
	k.t.Helper()
	if h, body, err := readFrame(k.s); !errors.Is(err, io.EOF) {
		k.t.Fatalf("frame %v %s, %v where the stream should have ended", h, body, err)
	}
	if l, ok := k.s.(tcpLink); ok {
		l.Conn.Close()
	}
}

func batch(requestID uint64, stream, key string, payloads ...string) *wire.Publish {
	p := &wire.Publish{
		Flags: wire.FlagPublishBatch | wire.FlagPublishAcked, RequestID: requestID, AckMode: wire.AckPerBatch,
		Tenant: []byte("t1"), Namespace: []byte("default"), Stream: []byte(stream), Count: uint32(len(payloads)),
	}
	if key != "" {
		p.Flags |= wire.FlagPublishKeyed
		p.Key = []byte(key)
	}
	for _, payload := range payloads {
		p.Records = record.Append(p.Records, []byte(payload))
	}
	return p
}

// events reads one event stream.
type events struct {
	t  *testing.T
	s  deadlineReader
	id uint64
}

func (p *peer) acceptEvents() *events {
	p.f.t.Helper()
	if p.conn == nil { // over TCP, events are inline
		p.lastSubscriber.send(&wire.Deliver{})
		return &events{p.f.t, p.lastSubscriber.s, p.lastSubscriber.id}
	}
	ctx, cancel := context.WithTimeout(p.f.t.Context(), testTimeout)
	defer cancel()
	s, err := p.conn.AcceptUniStream(ctx)
	if err != nil {
		p.f.t.Fatal(err)
	}
	_, body, err := readFrame(s)
	if err != nil {
		p.f.t.Fatal(err)
	}
	m, err := wire.ParseMessage(body)
	hello, ok := m.(*wire.EventStreamHello)
	if err != nil || !ok {
		p.f.t.Fatalf("first frame of an event stream is %T, %v", m, err)
	}
	return &events{p.f.t, s, hello.SubscriptionID}
}

func (e *events) next() wire.Events {
	e.t.Helper()
	h, body, err := readFrame(e.s)
	if err != nil {
		e.t.Fatalf("reading an event frame: %v", err)
	}
	var ev wire.Events
	if err := ev.Parse(h.Flags, body); err != nil {
		e.t.Fatalf("event frame %s: %v", body, err)
	}
	return ev
}

func subscribeTo(stream string, shard uint32, start record.Start) *wire.Subscribe {
	return &wire.Subscribe{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: stream}, Shard: shard, HasShard: true, Start: start}
}

// waitFor polls a condition until it holds, and ends the test at the timeout.
var waitFor = await.Poller{Interval: time.Millisecond, Timeout: testTimeout}.Until
