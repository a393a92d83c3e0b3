package netio

import (
	"errors"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/netio/flow"
)

var (
	errTooManyClients         = errors.New("too many connections")
	errTooManyClientsPerIP    = errors.New("too many connections from this address")
	errTooManyUnauthenticated = errors.New("too many unauthenticated connections")
)

// A connLimiter counts connections and rejects excess connections before their handshake, so that a
// rejection costs only one packet. It is safe for concurrent use.
type connLimiter struct {
	limits *atomic.Pointer[Limits] // the server's current limits
	memory *Memory
	perIP  *xsync.MapOf[netip.Addr, perIPCounts] // has no entries whose counts are all zero

	clients             atomic.Int64      // counted towards Limits.Clients
	unauthenticated     flow.PendingConns // counted towards Limits.Unauthenticated
	unauthenticatedQUIC atomic.Int64      // open QUIC connections that are not clients yet

	mu               sync.Mutex
	tcpClients       map[string]*tcpClient       // keyed by secret; guarded by mu
	usageByQuota     map[ClientQuota]*quotaUsage // of the quotas that have clients; guarded by mu
	authenticatedTCP int64                       // TCP connections that belong to a client; guarded by mu

	// onReject, if not nil, is called when a connection exceeds a count. Calls may be concurrent.
	onReject func(ip netip.Addr, err error)

	rejectedByClientLimit, rejectedPerIP, rejectedUnauthenticated, retryPacketsSent atomic.Uint64

	evictedUnauthenticated atomic.Uint64
}

// perIPCounts holds the counts for one source address.
type perIPCounts struct{ clients int }

// The stages of an unauthenticated connection; see flow.PendingConns.
const (
	stageTCPConnected flow.Stage = iota
	stageTCPHelloReceived
	stageTCPHandshakeDone
	stageQUICStarted
	stageQUICHelloReceived
	stageQUICHandshakeDone
)

// A connReservation records the connection counts and the memory that one connection has reserved.
// The transport releases it when the connection has ended.
type connReservation struct {
	limiter *connLimiter
	ip      netip.Addr // result of flow.SourceKey
	isQUIC  bool       // the connection becomes a client by itself when it authenticates
	pending *flow.PendingConn

	tcpClient *tcpClient    // the client of a TCP connection; nil until it authenticates
	quotas    []ClientQuota // the quotas that count a QUIC connection as a client; guarded by limiter.mu
	released  bool          // guarded by limiter.mu

	finishAccountCheck func() // of a QUIC connection; see localpeer.Guard.CheckQUIC

	handshakeTime time.Duration // the part of Limits.AuthTimeout that the handshake has used
	authenticated atomic.Bool
	memory        connMemory
}

func newConnLimiter(limits *atomic.Pointer[Limits], memory *Memory) *connLimiter {
	return &connLimiter{
		limits:       limits,
		memory:       memory,
		perIP:        xsync.NewMapOf[netip.Addr, perIPCounts](),
		tcpClients:   make(map[string]*tcpClient),
		usageByQuota: make(map[ClientQuota]*quotaUsage),
	}
}

// admit reserves capacity for a connection whose handshake is about to begin, or returns the reason
// for rejecting it. At a limit on unauthenticated connections, it evicts an older connection.
func (c *connLimiter) admit(remote net.Addr, isQUIC bool, now time.Duration) (*connReservation, error) {
	reservation := &connReservation{limiter: c, isQUIC: isQUIC}
	if addr, ok := remote.(interface{ AddrPort() netip.AddrPort }); ok {
		reservation.ip = flow.SourceKey(addr.AddrPort().Addr())
	}
	if err := c.addUnauthenticated(reservation, now); err != nil {
		return nil, err
	}
	reservation.memory.init(c.memory)
	return reservation, nil
}

// addUnauthenticated counts a new connection as unauthenticated. Such connections do not count
// towards the limits on clients, because they could then lock out clients that have credentials.
func (c *connLimiter) addUnauthenticated(s *connReservation, now time.Duration) error {
	limits := c.limits.Load()
	sourceLimit := limits.UnauthenticatedPerIP
	if s.ip.IsLoopback() {
		sourceLimit = limits.Unauthenticated
	}
	stage := stageTCPConnected
	if s.isQUIC {
		stage = stageQUICStarted
		// A TCP connection may join an existing client, but a QUIC connection is always a new client.
		if err := c.checkClientLimits(s.ip); err != nil {
			return err
		}
		// quic-go cannot close a connection whose ClientHello is incomplete. If such a connection is
		// evicted, it remains until its handshake times out, so their number needs a limit.
		closing, closingFromIP := c.unauthenticated.Closing(s.ip)
		if closing >= limits.Unauthenticated || closingFromIP >= sourceLimit {
			return c.reject(s.ip, errTooManyUnauthenticated, &c.rejectedUnauthenticated)
		}
		c.unauthenticatedQUIC.Add(1)
	}
	var evicted bool
	s.pending, evicted = c.unauthenticated.Add(s.ip, stage, now, limits.Unauthenticated, sourceLimit)
	if evicted {
		c.evictedUnauthenticated.Add(1)
	}
	return nil
}

// checkClientLimits returns an error if another client from ip would exceed a limit.
func (c *connLimiter) checkClientLimits(ip netip.Addr) error {
	limits := c.limits.Load()
	count, _ := c.perIP.Load(ip)
	switch {
	case limits.Clients >= 0 && c.clients.Load() >= int64(limits.Clients):
		return c.reject(ip, errTooManyClients, &c.rejectedByClientLimit)
	case limits.ClientsPerIP >= 0 && count.clients >= limits.ClientsPerIP:
		return c.reject(ip, errTooManyClientsPerIP, &c.rejectedPerIP)
	}
	return nil
}

// reject counts and reports the rejection of a connection, and returns err.
func (c *connLimiter) reject(ip netip.Addr, err error, counter *atomic.Uint64) error {
	counter.Add(1)
	if c.onReject != nil {
		c.onReject(ip, err)
	}
	return err
}

// addClient counts a client from ip, or returns an error if that would exceed a limit. The caller
// holds c.mu.
func (c *connLimiter) addClient(ip netip.Addr) error {
	if err := c.checkClientLimits(ip); err != nil {
		return err
	}
	c.adjustClients(ip, 1)
	return nil
}

// removeClient reverses a successful call of addClient. The caller holds c.mu.
func (c *connLimiter) removeClient(ip netip.Addr) { c.adjustClients(ip, -1) }

func (c *connLimiter) adjustClients(ip netip.Addr, delta int) {
	c.clients.Add(int64(delta))
	c.perIP.Compute(ip, func(count perIPCounts, _ bool) (perIPCounts, bool) {
		count.clients += delta
		return count, count == perIPCounts{}
	})
}

// markAuthenticated stops counting the connection as unauthenticated. It is idempotent.
func (s *connReservation) markAuthenticated() {
	if s.authenticated.CompareAndSwap(false, true) {
		s.pending.Remove()
		if s.isQUIC {
			s.limiter.unauthenticatedQUIC.Add(-1)
		}
	}
}

// release returns all reserved counts and memory. It is called once, after the connection has
// ended.
func (s *connReservation) release() {
	s.memory.release()
	s.markAuthenticated()
	if s.tcpClient != nil {
		s.leaveTCPClient()
	}
	s.limiter.mu.Lock()
	s.released = true
	for _, q := range s.quotas {
		s.limiter.releaseQuota(q, s.ip)
	}
	if len(s.quotas) > 0 {
		s.limiter.removeClient(s.ip)
	}
	s.limiter.mu.Unlock()
}

// A coreLimiter adds the handshake limits of one listening core to the shared connLimiter.
type coreLimiter struct {
	*connLimiter
	quicHandshakes handshakeRate
	handshakeSlots chan struct{} // semaphore for TLS handshakes over TCP that are computing
	now            func() time.Duration
}

// forCore returns a limiter for the sockets of one listening core. now must be safe for concurrent
// use.
func (c *connLimiter) forCore(now func() time.Duration) *coreLimiter {
	limiter := &coreLimiter{
		connLimiter:    c,
		handshakeSlots: make(chan struct{}, maxConcurrentHandshakes),
		now:            now,
	}
	if perSecond := c.limits.Load().HandshakesPerSecond; perSecond > 0 {
		limiter.quicHandshakes.interval = time.Second / time.Duration(perSecond)
	}
	return limiter
}

// admitQUIC counts a QUIC handshake and returns the reservation for its connection.
func (c *coreLimiter) admitQUIC(remote net.Addr) (*connReservation, error) {
	c.quicHandshakes.record(c.now())
	return c.admit(remote, true, c.now())
}

// requireRetry reports whether a new QUIC client must prove its address with a Retry packet before
// it is admitted, and counts the Retry. A Retry costs an honest client one round trip.
//
// A Retry is required once half of Limits.Unauthenticated is in use, so that spoofed packets cannot
// use up the rest. It is also required above the handshake rate, so that spoofed packets cannot
// exhaust the CPU: sending a Retry needs no state and no signature.
func (c *coreLimiter) requireRetry() bool {
	halfFull := c.unauthenticated.Len() >= (c.limits.Load().Unauthenticated+1)/2
	required := halfFull || c.quicHandshakes.exceeded(c.now())
	if required {
		c.retryPacketsSent.Add(1)
	}
	return required
}

// A handshakeRate is a token bucket for Limits.HandshakesPerSecond with a burst of one second. It
// is safe for concurrent use.
type handshakeRate struct {
	interval time.Duration // time per handshake; 0 means no limit
	bucket   flow.TokenBucket
}

// record counts a handshake. The bucket's deficit is capped at one second, so that clients that
// were admitted after a Retry do not build up debt.
func (h *handshakeRate) record(now time.Duration) {
	h.bucket.Take(now, h.interval, flow.NoLimit, time.Second)
}

// exceeded reports whether another handshake would exceed the rate.
func (h *handshakeRate) exceeded(now time.Duration) bool {
	return h.interval > 0 && h.bucket.Deficit(now) > time.Second-h.interval
}
