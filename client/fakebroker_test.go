package client

import (
	"bufio"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"io"
	"maps"
	"math/big"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/tcp"
	"felix/netio/udp"
	"felix/netio/wire"
	"felix/wal/record"
)

// A fakeBroker implements the part of FLX1 that the client uses, over QUIC and TCP on the network
// of its test. Unlike a real broker, it can drop responses, reject selected requests, end streams and
// forget records. It keeps all state in memory under one lock.
type fakeBroker struct {
	eventFlags wire.Flags // added to every event frame; guarded by mu

	t             testing.TB
	transport     Transport // transport of the clients that dial returns
	cert          tls.Certificate
	pool          *x509.CertPool
	flags         wire.Flags
	features      wire.Features
	namedFeatures wire.NamedFeatures
	window        uint32

	mu                 sync.Mutex
	listeners          []*fakeListener
	streams            map[string]*fakeStream
	topology           []wire.Broker
	owners             bool // advertise the listeners as shard owners
	create             uint32
	lastID             uint64 // most recent subscription ID
	connsWithoutSecret int    // TCP connections that did not present the session secret

	// Hooks, guarded by mu while the broker runs. nil means the default.
	onAuth    func(token string) *wire.Error
	onPublish func(p *fakePublish) fakeVerdict
	// onRequest overrides the response to a request. A nil result keeps the default.
	onRequest func(m wire.Message) wire.Message

	// onWatch returns the response to cache_watch and the events that follow it.
	onWatch func(m *wire.CacheWatch) (response wire.Message, events []wire.Message)

	published    atomic.Int64 // records
	connections  atomic.Int64 // accepted
	subscribed   atomic.Int64 // subscriptions made
	finished     atomic.Int64 // publish streams that were ended by the client's FIN
	publishOpens atomic.Int64

	discard atomic.Bool // count records, keep none
}

type fakeListener struct {
	broker    *fakeBroker
	index     int
	addr      string
	socket    sockets.UDPConn
	transport *quic.Transport
	listener  *quic.Listener
	tcp       net.Listener // at the same port
	tls       *tls.Config
	wg        sync.WaitGroup
	peers     map[*fakePeer]struct{} // guarded by broker.mu
}

// A fakePeer is a connection of a client.
type fakePeer struct {
	ctx  context.Context
	drop func() // closes the connection abruptly
	tcp  bool
}

// A fakeFeed carries the events of the subscriptions that were made on a stream.
type fakeFeed struct {
	ctx     context.Context // ends with the stream
	st      transportStream
	deliver chan struct{} // closed when the client asks for events

	mu      sync.Mutex
	current uint64 // subscription of the most recent events; guarded by mu
}

func (f *fakeFeed) write(id uint64, b []byte) error {
	select {
	case <-f.deliver:
	case <-f.ctx.Done():
		return context.Cause(f.ctx)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.current != id {
		f.current = id
		b = append(wire.AppendMessage(nil, &wire.EventStreamHello{SubscriptionID: id}), b...)
	}
	_, err := f.st.Write(b)
	return err
}

// end writes the last message of a subscription.
func (f *fakeFeed) end(id uint64, last wire.Message) {
	f.write(id, wire.AppendMessage(wire.AppendMessage(nil, last), &wire.SubscriptionEnded{SubscriptionID: id}))
}

// A fakeTCP is a TCP connection.
type fakeTCP struct{ *tcp.Conn }

func (c fakeTCP) Close() error {
	c.CloseWrite()
	return nil
}

func (c fakeTCP) abort() { c.Conn.Close() }

type fakeStream struct {
	routing record.Routing
	shards  []*fakeShard
	deleted bool
}

type fakeShard struct {
	base    record.Offset // of records[0]
	records [][]byte
	changed chan struct{} // closed and replaced when records change
	seqs    map[uint64]*fakeProducer
	lagged  uint64 // subscriptions with a smaller id have lagged
}

type fakeProducer struct {
	next    uint64
	offsets map[uint64]record.Offset
}

type fakePublish struct {
	wire.Publish
	shard    uint32
	listener int
}

// A fakeVerdict determines how the fake broker handles a publish. The zero value stores and
// acknowledges it.
type fakeVerdict struct {
	code       wire.Code // if not 0, reject with this code
	retry      wire.Retry
	reason     string
	retryAfter uint64
	silent     bool // store it, but never respond
	dropConn   bool // store it, then drop the connection without responding
	reset      bool // end the stream at once, store nothing
	refused    *wire.RefusalReason
	wait       <-chan struct{} // respond after this channel is closed
}

const fakeFeatures = wire.FeatureTopology | wire.FeatureStreamShards | wire.FeatureIdempotentProducer | wire.FeatureErrorCodes |
	wire.FeatureUnsupported | wire.FeatureSequenceReused | wire.FeaturePublishPipeline | wire.FeatureStreamPublishWindow |
	wire.FeatureShardOwners | wire.FeatureAckOnCommit | wire.FeatureSubscribeQueue | wire.FeatureSecondWord | wire.FeatureStreamDeleted |
	wire.FeaturePublishWidth | wire.FeatureExplicitShard | requiredFeatures

func newFakeBroker(t testing.TB) *fakeBroker {
	t.Helper()
	b := &fakeBroker{t: t, flags: 0x177F, features: fakeFeatures, window: 256, streams: make(map[string]*fakeStream)}
	b.namedFeatures = requiredNamedFeatures
	b.cert, b.pool = fakeCertificate(t)
	b.listen()
	t.Cleanup(b.close)
	return b
}

func fakeCertificate(t testing.TB) (tls.Certificate, *x509.CertPool) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "fake"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		KeyUsage: x509.KeyUsageDigitalSignature,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	check(t, err)
	leaf, err := x509.ParseCertificate(der)
	check(t, err)
	pool := x509.NewCertPool()
	pool.AddCert(leaf)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, pool
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// listen adds a listener, which simulates another core.
func (b *fakeBroker) listen() *fakeListener { return b.listenOn("127.0.0.1:0") }

func (b *fakeBroker) listenOn(addr string) *fakeListener {
	b.t.Helper()
	config := &tls.Config{Certificates: []tls.Certificate{b.cert}, NextProtos: []string{"felix/1"}, MinVersion: tls.VersionTLS13}
	l := &fakeListener{broker: b, tls: config, peers: make(map[*fakePeer]struct{})}
	for try := 0; ; try++ {
		socket, err := memnet.For(b.t).ListenUDP(netip.MustParseAddrPort(addr), udp.Options{})
		check(b.t, err)
		l.socket, l.addr = socket, socket.LocalAddr().String()
		l.tcp, err = memnet.For(b.t).Listen("tcp", socket.AddrPort())
		if err == nil {
			break
		}
		socket.Close()
		if try == 10 {
			// Earlier failures may come from an outgoing connection that holds the port.
			b.t.Fatal(err)
		}
	}
	l.transport = &quic.Transport{Conn: l.socket}
	var err error
	l.listener, err = l.transport.Listen(config, &quic.Config{
		MaxIdleTimeout: quicIdleTimeout, MaxIncomingStreams: 1024, MaxIncomingUniStreams: 64, InitialPacketSize: 1452,
		DisablePathMTUDiscovery: true, MaxStreamReceiveWindow: 16 << 20, MaxConnectionReceiveWindow: 64 << 20,
	})
	check(b.t, err)
	b.mu.Lock()
	l.index = len(b.listeners)
	b.listeners = append(b.listeners, l)
	b.mu.Unlock()
	l.wg.Go(l.acceptQUIC)
	l.wg.Go(l.acceptTCP)
	return l
}

// set runs change under the broker's lock.
func (b *fakeBroker) set(change func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	change()
}

// setPublishHook makes f decide how each publish is handled.
func (b *fakeBroker) setPublishHook(f func(*fakePublish) fakeVerdict) {
	b.set(func() { b.onPublish = f })
}

// authenticate makes f decide whether each stream's token is accepted.
func (b *fakeBroker) authenticate(f func(token string) *wire.Error) { b.set(func() { b.onAuth = f }) }

func (b *fakeBroker) addr() string { return b.listeners[0].addr }

func (b *fakeBroker) close() {
	for _, l := range b.listeners {
		l.close()
	}
}

func (l *fakeListener) close() {
	l.listener.Close()
	l.tcp.Close()
	l.dropAll()
	l.transport.Close()
	l.socket.Close()
	l.wg.Wait()
}

// dropAll closes every connection, which clients see as a lost connection.
func (l *fakeListener) dropAll() {
	l.broker.mu.Lock()
	peers := slices.Collect(maps.Keys(l.peers))
	l.broker.mu.Unlock()
	for _, p := range peers {
		p.drop()
	}
}

func (b *fakeBroker) dropConnections() {
	for _, l := range b.listeners {
		l.dropAll()
	}
}

// stream returns the named stream, creating it if necessary.
func (b *fakeBroker) stream(name string, shards int) *fakeStream {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.streamLocked(name, shards)
}

func (b *fakeBroker) streamLocked(name string, shards int) *fakeStream {
	s := b.streams[name]
	if s == nil && shards > 0 {
		s = &fakeStream{}
		for range shards {
			s.shards = append(s.shards, &fakeShard{changed: make(chan struct{}), seqs: make(map[uint64]*fakeProducer)})
		}
		b.streams[name] = s
	}
	return s
}

// records returns the payloads stored in a shard.
func (b *fakeBroker) records(name string, shard int) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	var all []string
	for _, r := range b.streams[name].shards[shard].records {
		all = append(all, string(r))
	}
	return all
}

// trim forgets the records below offset.
func (b *fakeBroker) trim(name string, shard int, offset record.Offset) {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.streams[name].shards[shard]
	s.records = s.records[offset-s.base:]
	s.base = offset
}

func (b *fakeBroker) delete(name string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.streams[name]
	s.deleted = true
	delete(b.streams, name)
	for _, sh := range s.shards {
		sh.notify()
	}
}

// lag ends the subscriptions that a shard has as if they had fallen behind.
func (b *fakeBroker) lag(name string, shard int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := b.streams[name].shards[shard]
	s.lagged = b.lastID + 1
	s.notify()
}

func (s *fakeShard) notify() {
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *fakeShard) append(records []byte) record.Offset {
	first := s.base + record.Offset(len(s.records))
	for r := range record.All(records) {
		s.records = append(s.records, slices.Clone(r))
	}
	s.notify()
	return first
}

func (l *fakeListener) acceptQUIC() {
	for {
		q, err := l.listener.Accept(context.Background())
		if err != nil {
			return
		}
		p := &fakePeer{ctx: q.Context(), drop: func() { q.CloseWithError(0, "gone") }}
		l.serve(p, func() {
			for {
				st, err := q.AcceptStream(context.Background())
				if err != nil {
					return
				}
				l.wg.Go(func() {
					l.serveStream(p, quicStream{st})
					st.CancelRead(0)
				})
			}
		})
	}
}

func (l *fakeListener) acceptTCP() {
	for {
		raw, err := l.tcp.Accept()
		if err != nil {
			return
		}
		l.wg.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
			defer cancel()
			t, err := tcp.Server(ctx, raw.(sockets.TCPConn), l.tls, nil)
			if err != nil {
				return
			}
			c := fakeTCP{t}
			p := &fakePeer{ctx: c.Context(), drop: c.abort, tcp: true}
			l.serve(p, func() {
				l.serveStream(p, c)
				c.CancelRead()
				c.Discard(1 << 20)
				c.abort()
			})
		})
	}
}

// serve runs f for a new connection.
func (l *fakeListener) serve(p *fakePeer, f func()) {
	l.broker.connections.Add(1)
	l.broker.mu.Lock()
	l.peers[p] = struct{}{}
	l.broker.mu.Unlock()
	l.wg.Go(func() {
		f()
		l.broker.mu.Lock()
		defer l.broker.mu.Unlock()
		delete(l.peers, p)
	})
}

func readFrame(r *bufio.Reader) (wire.Header, []byte, error) {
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
	return h, body, err
}

func (l *fakeListener) serveStream(peer *fakePeer, st transportStream) {
	b := l.broker
	r := bufio.NewReaderSize(st, 64<<10)
	h, body, err := readFrame(r)
	if err != nil || h.Flags != 0 {
		return
	}
	m, err := wire.ParseMessage(body)
	if err != nil {
		b.t.Errorf("fake broker: %v", err)
		return
	}
	auth, ok := m.(*wire.Auth)
	if !ok {
		b.t.Errorf("fake broker: a stream starts with %s", m.MessageType())
		return
	}
	b.mu.Lock()
	onAuth := b.onAuth
	response := &wire.AuthOK{ServerFlags: b.flags & auth.ClientFlags, ServerFeatures: b.features.AdvertisedTo(auth.ClientFeatures), HasServerFeatures: true}
	response.NamedFeatures = b.namedFeatures
	if b.features.Has(wire.FeaturePublishPipeline) {
		response.PublishWindow, response.HasPublishWindow = b.window, true
	}
	if peer.tcp {
		response.SessionSecret = "secret"
		if auth.SessionSecret != response.SessionSecret {
			b.connsWithoutSecret++
		}
	}
	b.mu.Unlock()
	if onAuth != nil {
		if rejected := onAuth(auth.Token); rejected != nil {
			st.Write(wire.AppendMessage(nil, rejected))
			st.Close()
			return
		}
	}
	if _, err := st.Write(withUnknownFields(response)); err != nil {
		return
	}
	defer st.Close()
	p := &fakePublisher{listener: l, peer: peer, st: st, r: r}
	ctx, cancel := context.WithCancel(peer.ctx)
	defer cancel()
	feed := &fakeFeed{ctx: ctx, st: st, deliver: make(chan struct{})}
	for {
		h, body, err := readFrame(r)
		if err != nil {
			if p.used && err == io.EOF {
				b.finished.Add(1)
			}
			p.flush()
			if p.silent {
				<-peer.ctx.Done() // responses are still pending
			}
			return
		}
		if h.Flags.Kind() == wire.FramePublish {
			if !p.binary(h.Flags, body) {
				return
			}
			continue
		}
		m, err := wire.ParseMessage(body)
		if err != nil {
			b.t.Errorf("fake broker: %v", err)
			return
		}
		if _, isRenewal := m.(*wire.Auth); isRenewal {
			continue
		}
		if _, ok := m.(*wire.Deliver); ok {
			close(feed.deliver)
			continue
		}
		if !l.writeResponse(feed, m) {
			return
		}
	}
}

// writeResponse responds to a JSON request, and reports whether the stream stays open. As in a real broker, the
// response to a subscribe precedes the events of its subscription.
func (l *fakeListener) writeResponse(f *fakeFeed, m wire.Message) bool {
	if _, isSubscribe := m.(*wire.Subscribe); isSubscribe {
		f.mu.Lock()
		defer f.mu.Unlock()
	}
	response := l.respond(f, m)
	if response == nil {
		return false
	}
	_, err := f.st.Write(withUnknownFields(response))
	return err == nil
}

// A fakePublisher serves one publish stream.
type fakePublisher struct {
	listener *fakeListener
	peer     *fakePeer
	st       transportStream
	r        *bufio.Reader
	out      []byte
	used     bool
	silent   bool
}

func (p *fakePublisher) flush() bool {
	if len(p.out) == 0 {
		return true
	}
	_, err := p.st.Write(p.out)
	p.out = p.out[:0]
	return err == nil
}

// binary returns false when the stream is to end.
func (p *fakePublisher) binary(flags wire.Flags, body []byte) bool {
	if !p.used {
		p.used = true
		p.listener.broker.publishOpens.Add(1)
	}
	f := &fakePublish{}
	if err := f.Parse(flags, body); err != nil || !f.HasShard() {
		p.listener.broker.t.Errorf("fake broker: flags %v: %v", flags, err)
		return false
	}
	if f.HasAttributes { // store only the payloads
		records := f.Records
		f.Records = nil
		for r := range record.All(records) {
			_, _, payload := record.SplitAttributes(r)
			f.Records = record.Append(f.Records, payload)
		}
	}
	b := p.listener.broker
	b.mu.Lock()
	stream := b.streamLocked(string(f.Stream), int(b.create))
	verdict := fakeVerdict{}
	f.listener = p.listener.index
	f.shard = f.Shard
	onPublish := b.onPublish
	b.mu.Unlock()
	if onPublish != nil {
		verdict = onPublish(f)
	}
	if verdict.wait != nil {
		p.flush()
		select {
		case <-verdict.wait:
		case <-p.peer.ctx.Done():
			return false
		}
	}
	if verdict.reset {
		p.st.abort()
		return false
	}
	offset := record.Offset(0)
	b.mu.Lock()
	switch {
	case verdict.code != 0 || verdict.refused != nil:
	case stream == nil:
		verdict.code, verdict.retry = wire.CodeNotFound, wire.RetryAfter
	case f.Shards != uint32(len(stream.shards)) || f.Routing != stream.routing:
		verdict.code, verdict.retry = wire.CodeStaleWidth, wire.RetryRetry
	case f.Idempotent():
		offset, verdict.refused = stream.shards[f.shard].idempotent(f)
		if verdict.refused == nil {
			b.published.Add(int64(f.Count))
		}
	default:
		if b.discard.Load() {
			stream.shards[f.shard].base += record.Offset(f.Count)
			offset = stream.shards[f.shard].base
		} else {
			offset = stream.shards[f.shard].append(f.Records)
		}
		b.published.Add(int64(f.Count))
	}
	b.mu.Unlock()
	if verdict.dropConn {
		p.peer.drop()
		return false
	}
	if verdict.silent {
		p.silent = true
	}
	if !p.silent && f.Acked() {
		p.respond(f, offset, verdict)
	}
	if p.r.Buffered() == 0 || len(p.out) > 32<<10 {
		return p.flush()
	}
	return true
}

func (s *fakeShard) idempotent(f *fakePublish) (record.Offset, *wire.RefusalReason) {
	p := s.seqs[f.ProducerID]
	if p == nil {
		if f.Sequence != 0 {
			return 0, &wire.RefusalReason{Kind: wire.RefusalUnknownProducer}
		}
		p = &fakeProducer{offsets: make(map[uint64]record.Offset)}
		s.seqs[f.ProducerID] = p
	}
	switch {
	case f.Sequence < p.next:
		return p.offsets[f.Sequence], nil
	case f.Sequence > p.next:
		return 0, &wire.RefusalReason{Kind: wire.RefusalSequenceGap, ExpectedSequence: p.next}
	}
	p.next++
	p.offsets[f.Sequence] = s.append(f.Records)
	return p.offsets[f.Sequence], nil
}

func (p *fakePublisher) respond(f *fakePublish, offset record.Offset, v fakeVerdict) {
	switch {
	case v.refused != nil:
		p.out = wire.AppendMessage(p.out, &wire.PublishRefused{RequestID: f.RequestID, Reason: *v.refused, Message: "refused"})
	case v.code != 0:
		p.out = wire.AppendAck(p.out, &wire.Ack{RequestID: f.RequestID, Failed: true, Message: "no", Code: v.code, Retry: v.retry, HasCode: true,
			Reason: v.reason, RetryAfterMillis: v.retryAfter, HasDetail: v.reason != "" || v.retryAfter > 0})
	default:
		p.out = wire.AppendAckOK(p.out, f.RequestID, offset, true)
	}
}

// respond returns the response to a JSON request.
func (l *fakeListener) respond(f *fakeFeed, m wire.Message) wire.Message {
	b := l.broker
	b.mu.Lock()
	onAsk := b.onRequest
	b.mu.Unlock()
	if onAsk != nil {
		if response := onAsk(m); response != nil {
			return response
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	switch m := m.(type) {
	case *wire.StreamShards:
		view := &wire.StreamShardsView{RequestID: m.RequestID}
		if s := b.streamLocked(m.Stream, int(b.create)); s != nil {
			view.Shards, view.Routing = uint32(len(s.shards)), s.routing
		}
		return view
	case *wire.ShardOwners:
		view := &wire.ShardOwnersView{RequestID: m.RequestID}
		if s := b.streamLocked(m.Name, int(b.create)); s != nil {
			for i := range s.shards {
				o := wire.ShardOwner{Shard: uint32(i)}
				if b.owners {
					o.NodeID, o.Addr, o.Generation = "fake", b.listeners[1+i%(len(b.listeners)-1)].addr, 1
				}
				view.Owners = append(view.Owners, o)
			}
		}
		return view
	case *wire.Topology:
		return &wire.TopologyView{Brokers: b.topology}
	case *wire.Subscribe:
		return l.subscribe(f, m)
	case *wire.CacheWatch:
		response, events := b.onWatch(m)
		if started, ok := response.(*wire.CacheWatchStarted); ok {
			b.lastID++
			started.SubscriptionID = b.lastID
			l.wg.Go(func() {
				for _, m := range events {
					f.write(started.SubscriptionID, wire.AppendMessage(nil, m))
				}
			})
		}
		return response
	case *wire.Unknown:
		return m.Unsupported()
	}
	b.t.Errorf("fake broker: unexpected %s", m.MessageType())
	return nil
}

// newErrorResponse returns an error with the code's default class.
func newErrorResponse(code wire.Code, message string) *wire.Error {
	return &wire.Error{Message: message, Code: code, Retry: code.DefaultRetry(), HasCode: true}
}

// subscribe is called with the lock held.
func (l *fakeListener) subscribe(f *fakeFeed, m *wire.Subscribe) wire.Message {
	b := l.broker
	s := b.streamLocked(m.Stream, int(b.create))
	if s == nil {
		return newErrorResponse(wire.CodeNotFound, "stream not found: "+m.Stream)
	}
	if int(m.Shard) >= len(s.shards) {
		return newErrorResponse(wire.CodeInvalidRequest, "no such shard")
	}
	sh := s.shards[m.Shard]
	tail := sh.base + record.Offset(len(sh.records))
	start := tail
	switch m.Start.Kind {
	case record.StartEarliest:
		start = sh.base
	case record.StartOffset:
		start = m.Start.Offset
		if start < sh.base {
			return &wire.SubscribeCursorError{Reason: record.CursorTooOld, RequestedOffset: start, AvailableOffset: sh.base}
		}
		if start > tail {
			return &wire.SubscribeCursorError{Reason: record.CursorInFuture, RequestedOffset: start, AvailableOffset: tail}
		}
	}
	b.lastID++
	id := b.lastID
	b.subscribed.Add(1)
	l.wg.Go(func() { b.deliver(f, id, s, sh, start) })
	response := &wire.Subscribed{SubscriptionID: id, StartOffset: start, HasStartOffset: true, LiveOffset: wire.LiveOffsetBias + tail, HasLiveOffset: true}
	response.Shards = uint32(len(s.shards))
	if m.HasQueueCapacity {
		response.QueueCapacity, response.HasQueueCapacity = min(m.QueueCapacity, 4096), true
	}
	return response
}

// fakeTime is the timestamp of each shard's first record, in Unix microseconds; each later record
// is one microsecond newer. fakePublisherName is the publisher of all records.
const (
	fakeTime          = 1_800_000_000_000_000
	fakePublisherName = "ann"
)

func (b *fakeBroker) deliver(f *fakeFeed, id uint64, s *fakeStream, sh *fakeShard, next record.Offset) {
	for {
		var out []byte
		for len(out) == 0 {
			b.mu.Lock()
			if s.deleted {
				b.mu.Unlock()
				f.end(id, &wire.StreamDeleted{SubscriptionID: id})
				return
			}
			if id < sh.lagged {
				b.mu.Unlock()
				f.end(id, &wire.SubscriptionLagged{SubscriptionID: id})
				return
			}
			changed := sh.changed
			next = max(next, sh.base) // trimmed records become a gap
			e := wire.Events{
				Flags: wire.FlagEventBatchShared | wire.FlagEventOffsets | b.flags&wire.FlagEventPublisher, BaseOffset: next,
				Publisher: []byte(fakePublisherName),
			}
			e.Flags |= b.eventFlags
			for i := int(next - sh.base); i < len(sh.records) && e.Count < 64; i++ {
				if b.flags.Has(wire.FlagEventTimestamps) {
					e.Flags |= wire.FlagEventTimestamps
					e.Records = wire.AppendTimedRecord(e.Records, fakeTime+uint64(i), sh.records[i])
				} else {
					e.Records = record.Append(e.Records, sh.records[i])
				}
				e.Count++
			}
			b.mu.Unlock()
			if e.Count > 0 {
				next += record.Offset(e.Count)
				out = wire.AppendEvents(out, &e)
				break
			}
			select {
			case <-changed:
			case <-f.ctx.Done():
				return
			}
		}
		if f.write(id, out) != nil {
			return
		}
	}
}

// dial connects a client to the fake broker and closes it with the test.
func (b *fakeBroker) dial(opts ...Option) *Client {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(memnet.Context(b.t), testTimeout)
	defer cancel()
	isLocal := optionFunc(func(c *config) error {
		c.maxLocalRoundTrip = forever // A busy machine must not change the streams that requests use.
		return nil
	})
	c, err := Dial(ctx, b.addr(), append([]Option{WithRootCAs(b.pool), WithTransport(b.transport), isLocal}, opts...)...)
	check(b.t, err)
	b.t.Cleanup(func() {
		if err := c.Close(); err != nil && !errors.Is(err, ErrOutcomeUnknown) {
			b.t.Errorf("close: %v", err)
		}
	})
	return c
}

// forEachTransport runs a test over each transport, with a new fake broker each time.
func forEachTransport(t *testing.T, test func(t *testing.T, b *fakeBroker)) {
	for _, transport := range []Transport{TCP, QUIC} {
		t.Run(transport.String(), func(t *testing.T) {
			b := newFakeBroker(t)
			b.transport = transport
			test(t, b)
		})
	}
}

// forEachTransportInBubble is like forEachTransport, but runs each subtest with memnet.Test.
func forEachTransportInBubble(t *testing.T, test func(t *testing.T, b *fakeBroker)) {
	for _, transport := range []Transport{TCP, QUIC} {
		memnet.Run(t, transport.String(), func(t *testing.T) {
			b := newFakeBroker(t)
			b.transport = transport
			test(t, b)
		})
	}
}

// testTimeout limits every wait in a test.
const testTimeout = 30 * time.Second
