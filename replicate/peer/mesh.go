package peer

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/netio/flow"
	"felix/netio/sockets"
	"felix/netio/tcp"
	"felix/replicate"
)

const (
	// alpnPeer and alpnJoin are the TLS ALPN protocol names for connections between members and for
	// join requests. The number in them is the oldest peer protocol version with the current
	// handshake format. It must stay the same across a rolling upgrade, during which
	// The cluster version selects the messages; see package compat.
	alpnPeer = "felix-peer/4"
	alpnJoin = "felix-join/4"

	// maxFrameBytes limits a frame from an authenticated peer: the largest commit group plus headroom.
	// A larger frame closes the connection.
	maxFrameBytes = 272 << 20
	// maxHandshakeBytes limits a frame from a peer that is not yet authenticated.
	maxHandshakeBytes = 8 << 10
	// maxPendingHandshakes limits the inbound connections that are not yet admitted as members. At the
	// limit, a new connection evicts an older connection; see flow.PendingConns.
	maxPendingHandshakes = 256
	// handshakeTimeout limits the TLS handshake plus the exchange of handshake frames.
	handshakeTimeout = 2 * time.Second
	// rejectionLogInterval is the minimum time between two log lines about rejected connections.
	rejectionLogInterval = 10 * time.Second
)

// The stages of an inbound connection that is not yet admitted as a member.
const (
	stageConnected flow.Stage = iota
	stageHelloReceived
	stageHandshakeDone
	stageJoinAuthenticated
)

// A Host is the cluster node that a Mesh serves. It decides which peers are members and consumes
// their frames. Its methods are called concurrently from the mesh's goroutines.
type Host interface {
	// Hello returns the local node's handshake message.
	Hello() Hello
	// Admit decides whether to accept a peer that holds a valid certificate for the key with the
	// given fingerprint. The text of an error is sent to the peer; see ErrUnknownPeer and ErrRemoved.
	Admit(h Hello, key string) error
	// Addrs returns the addresses at which a node may be listening, most likely first.
	Addrs(replicate.NodeID) []string
	// OnConnect reports that a shared outbound connection to a node has been established.
	OnConnect(replicate.NodeID)
	// OnDisconnect reports that a connection to or from a node has failed, so frames may have been
	// lost. dead is true if the node's process is known to have exited.
	OnDisconnect(node replicate.NodeID, dead bool)
	// Receive handles a frame and may retain it. more is true if further data has already arrived on
	// the same connection. An error closes the connection.
	Receive(from replicate.NodeID, frame []byte, more bool) error
	// LoopHost returns nil if only goroutines may read the connections. Otherwise OnSlowTransfer must not block.
	LoopHost() LoopHost
	// OnSlowTransfer reports that data from a node has just arrived on a connection that is limited by its link. It
	// is called at most once per TransferWindow for each connection, and also in the middle of a frame.
	OnSlowTransfer(from replicate.NodeID, channel int)
	// OnRejected reports that either side rejected the handshake of an outbound connection. cause
	// wraps ErrRemoved or ErrOutdated if an authenticated member reports that about the local node.
	OnRejected(node replicate.NodeID, cause error)
}

// Config configures a Mesh. All fields except Network and OnEvict are required.
type Config struct {
	Key         []byte // this broker's private key, from NewKey
	JoinHandler JoinHandler
	Network     sockets.Network  // nil selects sockets.OS
	Now         func() time.Time // the wall clock
	Log         *slog.Logger
	// OnEvict is called with the address of each unauthenticated connection that was closed to admit
	// another connection.
	OnEvict func(addr netip.Addr)
}

// A Mesh is a broker's peer port together with its connections to the other nodes. It is safe for
// concurrent use.
type Mesh struct {
	Config
	listener net.Listener
	identity atomic.Pointer[localIdentity]
	// remotes holds an immutable map, which is replaced under mu.
	remotes atomic.Pointer[map[replicate.NodeID]*remoteNode]
	// coreLinkIdleTimeout is the constant of the same name, except in tests.
	coreLinkIdleTimeout time.Duration
	// memberConns maps each authenticated *tcp.Conn, inbound or outbound, to its memberConn.
	memberConns sync.Map
	// unauthenticated enforces maxPendingHandshakes.
	unauthenticated flow.PendingConns
	// lastRejectionLogNanos is the Unix time at which a rejection was last logged.
	lastRejectionLogNanos atomic.Int64

	ctx    context.Context
	cancel context.CancelFunc
	mu     sync.Mutex // held to add links and to cancel ctx, so that no link starts after Close
	tasks  sync.WaitGroup
}

// A localIdentity is the identity that this broker presents to its peers. Before the broker has joined
// a cluster, Host is nil and cert is self-signed.
type localIdentity struct {
	Host
	trusted [][]byte // DER-encoded CA certificates; the first is the issuer of cert
	cert    *tls.Certificate
	issuer  Authority
}

// certRenewalMargin is how long before its expiry a peer certificate is replaced.
const certRenewalMargin = 365 * 24 * time.Hour

// withFreshCert returns self, or a copy with a new certificate if the certificate is close to its expiry. The copy serves
// only one handshake, so a clock that was wrong leaves no certificate with a wrong date behind.
func (m *Mesh) withFreshCert(self *localIdentity) (*localIdentity, error) {
	if self.cert.Leaf.NotAfter.Sub(m.Now()) > certRenewalMargin {
		return self, nil
	}
	cert, err := self.issuer.issuePeerCert(m.Key, m.Now())
	if err != nil {
		return nil, fmt.Errorf("renew the peer certificate: %w", err)
	}
	renewed := *self
	renewed.cert = cert
	return &renewed, nil
}

// Listen binds the peer port and starts accepting connections. Until SetHost is called, the mesh
// serves only join requests.
func Listen(addr netip.AddrPort, c Config) (*Mesh, error) {
	m := &Mesh{Config: c, coreLinkIdleTimeout: coreLinkIdleTimeout}
	m.Network = sockets.OrOS(c.Network)
	m.unauthenticated.OnEvict = c.OnEvict
	m.remotes.Store(&map[replicate.NodeID]*remoteNode{})
	err := m.SetHost(nil, Authority{})
	if err == nil {
		m.listener, err = m.Network.Listen("tcp", addr)
	}
	if err != nil {
		return nil, err
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.tasks.Go(m.acceptLoop)
	return m, nil
}

// SetHost enables connections to and from the members of a cluster, on behalf of h. It issues this
// broker's peer certificate from the cluster's authority a. Peers may present certificates from a or
// from the DER-encoded CA certificates in alsoTrusted, whose nil elements are ignored. SetHost may be
// called again to change the authorities for new connections; see CloseRevoked.
func (m *Mesh) SetHost(h Host, a Authority, alsoTrusted ...[]byte) error {
	cert, err := a.issuePeerCert(m.Key, m.Now())
	if err != nil {
		return err
	}
	trusted := slices.DeleteFunc(append([][]byte{a.Cert}, alsoTrusted...), func(der []byte) bool { return der == nil })
	m.identity.Store(&localIdentity{h, trusted, cert, a})
	return nil
}

// Port returns the bound peer port.
func (m *Mesh) Port() uint16 { return m.listener.Addr().(*net.TCPAddr).AddrPort().Port() }

// Fingerprint returns the fingerprint of this broker's public key.
func (m *Mesh) Fingerprint() string {
	return Fingerprint(m.identity.Load().cert.Leaf.RawSubjectPublicKeyInfo)
}

// Close closes the peer port and all connections. It blocks until all calls to the Host have
// returned.
func (m *Mesh) Close() {
	// Close the listener first, so that a peer that redials learns that this process is gone.
	m.listener.Close()
	m.mu.Lock()
	m.cancel()
	m.mu.Unlock()
	m.tasks.Wait()
}

// tlsConfig returns a TLS configuration that requires a certificate from the other side but does
// not verify it. The mesh verifies the certificate after the TLS handshake, when it can send the
// reason for a rejection to the peer.
func (m *localIdentity) tlsConfig(protocols ...string) *tls.Config {
	return &tls.Config{
		MinVersion:                  tls.VersionTLS13,
		Certificates:                []tls.Certificate{*m.cert},
		NextProtos:                  protocols,
		ClientAuth:                  tls.RequireAnyClientCert,
		InsecureSkipVerify:          true,
		SessionTicketsDisabled:      true,
		DynamicRecordSizingDisabled: true,
	}
}

// acceptLoop serves each inbound connection on its own goroutine until the listener closes.
func (m *Mesh) acceptLoop() {
	start := m.Now()
	for {
		time.Sleep(m.unauthenticated.AcceptDelay(m.Now().Sub(start), maxPendingHandshakes))
		raw, err := m.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // probably out of file descriptors or memory
			time.Sleep(100 * time.Millisecond)
			continue
		}
		source := flow.SourceKey(raw.RemoteAddr().(*net.TCPAddr).AddrPort().Addr())
		pending, _ := m.unauthenticated.Add(source, stageConnected, m.Now().Sub(start),
			maxPendingHandshakes, maxPendingHandshakes)
		pending.SetCloser(func() { raw.Close() })
		m.tasks.Go(func() {
			defer pending.Remove()
			defer raw.Close()
			defer context.AfterFunc(m.ctx, func() { raw.Close() })()
			m.logRejection(raw.RemoteAddr(), m.serve(raw.(sockets.TCPConn), pending))
		})
	}
}

// logRejection logs the error that ended an inbound connection, at most once per
// rejectionLogInterval. It ignores a nil error.
func (m *Mesh) logRejection(from net.Addr, err error) {
	now, last := m.Now().UnixNano(), m.lastRejectionLogNanos.Load()
	if err == nil || m.ctx.Err() != nil || now-last <= int64(rejectionLogInterval) {
		return
	}
	if m.lastRejectionLogNanos.CompareAndSwap(last, now) {
		m.Log.Warn("cluster: peer port rejected a connection: "+err.Error(), "from", from)
	}
}

// serve authenticates an inbound connection and passes its frames to the Host until it ends. It
// returns only errors that an operator should see; an ordinary disconnect yields nil.
func (m *Mesh) serve(raw sockets.TCPConn, pending *flow.PendingConn) error {
	timeout := time.AfterFunc(handshakeTimeout, func() { raw.Close() })
	defer timeout.Stop()
	self, err := m.withFreshCert(m.identity.Load())
	if err != nil {
		return err
	}
	config := self.tlsConfig(alpnPeer, alpnJoin)
	config.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		pending.Advance(stageHelloReceived)
		return nil, nil
	}
	c, err := tcp.Server(m.ctx, raw, config, nil)
	if isHangup(err) || errors.Is(err, net.ErrClosed) {
		return nil // a port scan or health check, or a connection that was evicted or has timed out
	}
	if err != nil {
		return fmt.Errorf("%w; this port is only for brokers: "+
			"clients must connect to the `listen` port, and a firewall should block them from this port", err)
	}
	defer c.Close()
	pending.Advance(stageHandshakeDone)
	if c.State().NegotiatedProtocol == alpnJoin {
		return m.serveJoin(c, timeout, func() {
			pending.Advance(stageJoinAuthenticated)
			timeout.Reset(joinTimeout)
		})
	}

	var remote handshake
	if self.Host == nil || readJSON(c, maxHandshakeBytes, &remote) != nil {
		return nil
	}
	if err := m.authenticate(self, c, remote.Hello); err != nil {
		transient := errors.Is(err, ErrUnknownPeer)
		rejection := handshake{
			RejectionReason: err.Error(), Retryable: transient, NodeRemoved: errors.Is(err, ErrRemoved),
			NodeOutdated: errors.Is(err, ErrOutdated),
		}
		if rejection.NodeRemoved || rejection.NodeOutdated {
			// The peer believes these reasons only if it can authenticate this node.
			rejection.Hello = self.Hello()
		}
		_ = writeJSON(c, rejection) // the connection is closed in any case
		if transient {
			return nil
		}
		return err
	}
	if err := writeJSON(c, handshake{Hello: self.Hello()}); err != nil {
		return nil
	}
	if remote.To != self.Hello().Node {
		return nil // the peer dialled a stale address of another node
	}
	if !timeout.Stop() {
		return nil
	}
	pending.Remove()
	defer m.trackConn(self, c, remote.Node)()
	m.resetBackoff(remote.Node)
	r := &receiver{host: self.Host, loopHost: self.LoopHost(), from: remote.Node, conn: c}
	r.meter = transferMeter{now: m.Now, onSlow: func() { self.OnSlowTransfer(remote.Node, remote.Channel) }}
	defer context.AfterFunc(m.ctx, func() { c.Close() })() // A socket that a loop polls no longer uses raw.
	closedIdle, err := r.run()
	if !closedIdle {
		self.OnDisconnect(remote.Node, false)
	}
	c.Close()
	return errors.Join(err, r.socket.Release())
}

// authenticate verifies the peer's certificate and then asks the Host to admit the peer.
func (m *Mesh) authenticate(self *localIdentity, c *tcp.Conn, h Hello) error {
	leaf := c.Certificates()[0]
	if _, err := self.verify(leaf, m.Now()); err != nil {
		return fmt.Errorf("node at %.64q: %w", h.Addr, err)
	}
	return self.Admit(h, Fingerprint(leaf.RawSubjectPublicKeyInfo))
}

// isHangup reports whether err means that the remote process closed the connection or is not
// listening.
func isHangup(err error) bool {
	return slices.ContainsFunc(
		[]error{io.EOF, io.ErrUnexpectedEOF, tcp.ErrLost, syscall.ECONNREFUSED, syscall.ECONNRESET, syscall.EPIPE},
		func(target error) bool { return errors.Is(err, target) })
}

// readFrame reads one length-prefixed frame into a new slice. It rejects a frame that is longer
// than maxBytes before it allocates any memory.
func readFrame(r io.Reader, maxBytes uint32) ([]byte, error) {
	var head [frameHeaderBytes]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	n := binary.LittleEndian.Uint32(head[:])
	if n > maxBytes {
		return nil, fmt.Errorf("read frame: size of %d bytes exceeds the limit of %d", n, maxBytes)
	}
	frame := make([]byte, n)
	_, err := io.ReadFull(r, frame)
	return frame, err
}

// readJSON reads one frame of at most maxBytes and decodes it into v.
func readJSON(r io.Reader, maxBytes uint32, v any) error {
	frame, err := readFrame(r, maxBytes)
	if err != nil {
		return err
	}
	return json.Unmarshal(frame, v)
}

// writeJSON writes the JSON encoding of v as one frame.
func writeJSON(w io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err == nil {
		_, err = w.Write(append(binary.LittleEndian.AppendUint32(nil, uint32(len(text))), text...))
	}
	return err
}
