package peer

import (
	"bufio"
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

	"felix/netio/tcp"
	"felix/replicate"
)

const (
	alpnPeer, alpnJoin = "felix-peer/4", "felix-join/4"

	maxFrameBytes        = 272 << 20 // the largest group, and room besides
	maxHandshakeBytes    = 8 << 10
	maxPendingHandshakes = 256
	handshakeTimeout     = 2 * time.Second
	// rejectionLogInterval is the least time between two lines about connections that were refused.
	rejectionLogInterval = 10 * time.Second
)

// A Host is the member of a cluster that a Mesh is for. cluster.Node explains its methods.
type Host interface {
	Hello() Hello
	Admit(h Hello, key string) error
	Addrs(replicate.NodeID) []string
	OnConnect(replicate.NodeID)
	OnDisconnect(node replicate.NodeID, dead bool)
	Receive(from replicate.NodeID, frame []byte, more bool) error
	OnRejected(node replicate.NodeID, why error)
}

// Config configures a Mesh.
type Config struct {
	Key         []byte // of this broker, as NewKey returns it
	JoinHandler JoinHandler
	Now         func() time.Time
	Log         *slog.Logger
}

// A Mesh is a broker's peer port and its connections to the others.
type Mesh struct {
	Config
	listener              *net.TCPListener
	identity              atomic.Pointer[localIdentity]
	links                 atomic.Pointer[[]*link] // replaced under mu
	handshakeSlots        chan struct{}           // a place for each connection that is not known yet
	lastRejectionLogNanos atomic.Int64            // when a refusal was, in Unix nanoseconds

	ctx    context.Context
	cancel context.CancelFunc
	mu     sync.Mutex // no goroutine starts once ctx has ended
	tasks  sync.WaitGroup
}

// A localIdentity is the broker's identity towards its peers. Before joining it has only a self-signed certificate.
type localIdentity struct {
	Host
	authority Authority
	cert      *tls.Certificate
}

// A handshake is the first frame each way.
type handshake struct {
	Hello
	To        replicate.NodeID `json:"to,omitempty"`
	Channel   int              `json:"channel,omitempty"`
	Rejection string           `json:"rejection,omitempty"`
	Removed   bool             `json:"removed,omitempty"`   // the refusal is ErrRemoved
	Transient bool             `json:"transient,omitempty"` // the refusal is likely to pass by itself
}

// Listen binds the peer port. Until Enter it only answers knocks.
func Listen(addr netip.AddrPort, c Config) (*Mesh, error) {
	m := &Mesh{Config: c, handshakeSlots: make(chan struct{}, maxPendingHandshakes)}
	m.links.Store(new([]*link))
	err := m.SetHost(nil, Authority{})
	if err == nil {
		m.listener, err = net.ListenTCP("tcp", net.TCPAddrFromAddrPort(addr))
	}
	if err != nil {
		return nil, err
	}
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.tasks.Go(m.acceptLoop)
	return m, nil
}

// SetHost makes the broker a member.
func (m *Mesh) SetHost(h Host, a Authority) error {
	cert, err := a.issuePeer(m.Key, m.Now())
	if err == nil {
		m.identity.Store(&localIdentity{h, a, cert})
	}
	return err
}

// Port returns the bound peer port.
func (m *Mesh) Port() uint16 { return m.listener.Addr().(*net.TCPAddr).AddrPort().Port() }

// Fingerprint returns the fingerprint of the broker's key.
func (m *Mesh) Fingerprint() string {
	return Fingerprint(m.identity.Load().cert.Leaf.RawSubjectPublicKeyInfo)
}

// Close ends every connection, and returns when the Host is called no more.
func (m *Mesh) Close() {
	m.listener.Close() // first: who dials again finds that the broker is gone
	m.mu.Lock()
	m.cancel()
	m.mu.Unlock()
	m.tasks.Wait()
}

// tlsConfig takes any certificate. It is verified behind the handshake, where the other side can be told what is wrong.
func (m *localIdentity) tlsConfig(protocols ...string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*m.cert}, NextProtos: protocols,
		ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true, SessionTicketsDisabled: true,
		DynamicRecordSizingDisabled: true,
	}
}

func (m *Mesh) acceptLoop() {
	for {
		m.handshakeSlots <- struct{}{}
		raw, err := m.listener.AcceptTCP()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // the machine has nothing left for a connection
			<-m.handshakeSlots
			time.Sleep(100 * time.Millisecond)
			continue
		}
		m.tasks.Go(func() {
			defer raw.Close()
			defer context.AfterFunc(m.ctx, func() { raw.Close() })()
			m.logRejection(raw.RemoteAddr(), m.serve(raw))
		})
	}
}

// logRejection logs why a connection was refused.
func (m *Mesh) logRejection(from net.Addr, err error) {
	now, last := m.Now().UnixNano(), m.lastRejectionLogNanos.Load()
	if err != nil && m.ctx.Err() == nil && now-last > int64(rejectionLogInterval) && m.lastRejectionLogNanos.CompareAndSwap(last, now) {
		m.Log.Warn("cluster: the peer port has refused a connection: "+err.Error(), "from", from)
	}
}

// serve reads an accepted connection. The error is one that an operator should know.
func (m *Mesh) serve(raw *net.TCPConn) error {
	releaseSlot := sync.OnceFunc(func() { <-m.handshakeSlots })
	defer releaseSlot()
	timeout := time.AfterFunc(handshakeTimeout, func() { raw.Close() })
	defer timeout.Stop()
	self := m.identity.Load()
	c, err := tcp.Server(m.ctx, raw, self.tlsConfig(alpnPeer, alpnJoin), nil)
	if isHangup(err) {
		return nil // ports are probed
	} else if err != nil {
		return fmt.Errorf("%w; it is for brokers only: clients connect to the port of `listen`, and a firewall should keep "+
			"them from this one", err)
	}
	defer c.Close()
	if c.State().NegotiatedProtocol == alpnJoin {
		return m.serveJoin(c, func() { timeout.Reset(joinTimeout) })
	}

	var remote handshake
	if self.Host == nil || readJSON(c, maxHandshakeBytes, &remote) != nil {
		return nil
	}
	if err := m.authenticate(self, c, remote.Hello); err != nil {
		transient := errors.Is(err, ErrUnknownPeer)
		rejection := handshake{Rejection: err.Error(), Transient: transient, Removed: errors.Is(err, ErrRemoved)}
		if rejection.Removed {
			rejection.Hello = self.Hello() // only a member is believed
		}
		if _ = writeJSON(c, rejection); transient {
			return nil
		}
		return err
	}
	if writeJSON(c, handshake{Hello: self.Hello()}) != nil || remote.To != self.Hello().Node || !timeout.Stop() {
		return nil
	}
	releaseSlot()
	m.resetBackoff(remote.Node)
	defer self.OnDisconnect(remote.Node, false)
	for r := bufio.NewReaderSize(c, 32<<10); ; {
		frame, err := readFrame(r, maxFrameBytes)
		if err != nil {
			return nil
		}
		if err := self.Receive(remote.Node, frame, r.Buffered() > 0); err != nil {
			return err
		}
	}
}

func (m *Mesh) authenticate(self *localIdentity, c *tcp.Conn, h Hello) error {
	key, err := self.authority.verify(c.Certificates()[0], m.Now())
	if err != nil {
		return fmt.Errorf("the node at %.64q: %w", h.Addr, err)
	}
	return self.Admit(h, key)
}

// isHangup says that the other side has gone, or was never there.
func isHangup(err error) bool {
	return slices.ContainsFunc(
		[]error{io.EOF, io.ErrUnexpectedEOF, tcp.ErrLost, syscall.ECONNREFUSED, syscall.ECONNRESET, syscall.EPIPE},
		func(gone error) bool { return errors.Is(err, gone) })
}

func readFrame(r io.Reader, maxBytes uint32) ([]byte, error) {
	var head [4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	n := binary.LittleEndian.Uint32(head[:])
	if n > maxBytes {
		return nil, fmt.Errorf("a frame has %d bytes, and may have %d", n, maxBytes)
	}
	frame := make([]byte, n)
	_, err := io.ReadFull(r, frame)
	return frame, err
}

func readJSON(r io.Reader, maxBytes uint32, v any) error {
	frame, err := readFrame(r, maxBytes)
	if err != nil {
		return err
	}
	return json.Unmarshal(frame, v)
}

func writeJSON(w io.Writer, v any) error {
	text, err := json.Marshal(v)
	if err == nil {
		_, err = w.Write(append(binary.LittleEndian.AppendUint32(nil, uint32(len(text))), text...))
	}
	return err
}
