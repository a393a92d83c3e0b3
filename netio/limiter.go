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
	errMemoryExhausted        = errors.New("memory budget exhausted")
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

	clients         atomic.Int64 // counted towards Limits.Clients
	unauthenticated atomic.Int64 // counted towards Limits.Unauthenticated

	mu         sync.Mutex
	tcpClients map[string]*tcpClient // keyed by secret; guarded by mu

	// onReject, if not nil, is called when a connection exceeds a count. Calls may be concurrent.
	onReject func(ip netip.Addr, err error)

	rejectedByClientLimit, rejectedPerIP, rejectedUnauthenticated, retryPacketsSent atomic.Uint64
}

// perIPCounts holds the counts for one source address.
type perIPCounts struct{ clients, unauthenticated int }

// A connReservation records the connection counts and the memory that one connection has reserved.
// The transport releases it when the connection has ended.
type connReservation struct {
	limiter     *connLimiter
	ip          netip.Addr // result of perIPLimitKey
	clientCount int        // 1 for QUIC, where each connection is a client, and 0 for TCP

	tcpClient *tcpClient  // the client of a TCP connection; nil until it authenticates
	quota     ClientQuota // the quota that counts a QUIC connection; guarded by limiter.mu
	released  bool        // guarded by limiter.mu

	handshakeTime time.Duration // the part of Limits.AuthTimeout that the handshake has used
	authenticated atomic.Bool
	windowBytes   atomic.Int64 // granted receive window, or windowReleasedSentinel
}

func newConnLimiter(limits *atomic.Pointer[Limits], memory *Memory) *connLimiter {
	return &connLimiter{
		limits:     limits,
		memory:     memory,
		perIP:      xsync.NewMapOf[netip.Addr, perIPCounts](),
		tcpClients: make(map[string]*tcpClient),
	}
}

// admit reserves capacity for a connection whose handshake is about to begin, or returns the reason
// for rejecting it. clients is 1 if the connection counts as a client immediately (QUIC), and
// otherwise 0.
func (c *connLimiter) admit(remote net.Addr, clients int) (*connReservation, error) {
	if c.memory.overBudget() {
		c.memory.connsRejected.Add(1)
		return nil, errMemoryExhausted
	}
	reservation := &connReservation{limiter: c, clientCount: clients}
	if addr, ok := remote.(interface{ AddrPort() netip.AddrPort }); ok {
		reservation.ip = perIPLimitKey(addr.AddrPort().Addr().Unmap())
	}
	if err := c.reserve(reservation.ip, clients, 1); err != nil {
		return nil, err
	}
	reservation.growWindow(int64(c.limits.Load().InitialConnWindowBytes))
	return reservation, nil
}

// perIPLimitKey returns the key for the per-address limits: an IPv4 address, or the /64 network of an
// IPv6 address, because a single customer usually controls a whole /64.
func perIPLimitKey(ip netip.Addr) netip.Addr {
	if ip.Is4() || ip.IsLoopback() {
		return ip
	}
	return netip.PrefixFrom(ip, 64).Masked().Addr()
}

// reserve adds clients and unauthenticated, each 0 or 1, to the total counts and the counts of ip.
// If that would exceed a limit, it changes no count and returns an error.
func (c *connLimiter) reserve(ip netip.Addr, clients, unauthenticated int) error {
	limits := c.limits.Load()
	totalClients := c.clients.Add(int64(clients))
	totalUnauthenticated := c.unauthenticated.Add(int64(unauthenticated))
	var err error
	switch {
	case clients > 0 && limits.Clients >= 0 && totalClients > int64(limits.Clients):
		err = errTooManyClients
	case unauthenticated > 0 && totalUnauthenticated > int64(limits.Unauthenticated):
		err = errTooManyUnauthenticated
	default:
		c.perIP.Compute(ip, func(count perIPCounts, _ bool) (perIPCounts, bool) {
			err = nil
			switch {
			case clients > 0 && limits.ClientsPerIP >= 0 && count.clients >= limits.ClientsPerIP:
				err = errTooManyClientsPerIP
			case unauthenticated > 0 && count.unauthenticated >= limits.UnauthenticatedPerIP && !ip.IsLoopback():
				err = errTooManyUnauthenticated
			default:
				count.clients += clients
				count.unauthenticated += unauthenticated
			}
			return count, count == perIPCounts{}
		})
	}
	if err == nil {
		return nil
	}
	c.unauthenticated.Add(int64(-unauthenticated))
	c.clients.Add(int64(-clients))
	switch err {
	case errTooManyClients:
		c.rejectedByClientLimit.Add(1)
	case errTooManyClientsPerIP:
		c.rejectedPerIP.Add(1)
	default:
		c.rejectedUnauthenticated.Add(1)
	}
	if c.onReject != nil {
		c.onReject(ip, err)
	}
	return err
}

// unreserve reverses a successful call of reserve.
func (c *connLimiter) unreserve(ip netip.Addr, clients, unauthenticated int) {
	c.clients.Add(int64(-clients))
	c.unauthenticated.Add(int64(-unauthenticated))
	c.perIP.Compute(ip, func(count perIPCounts, _ bool) (perIPCounts, bool) {
		count.clients -= clients
		count.unauthenticated -= unauthenticated
		return count, count == perIPCounts{}
	})
}

// markAuthenticated stops counting the connection as unauthenticated. It is idempotent.
func (s *connReservation) markAuthenticated() {
	if s.authenticated.CompareAndSwap(false, true) {
		s.limiter.unreserve(s.ip, 0, 1)
	}
}

// release returns all reserved counts and memory. It is called once, after the connection has
// ended.
func (s *connReservation) release() {
	s.releaseWindow()
	s.markAuthenticated()
	if s.tcpClient != nil {
		s.leaveTCPClient()
	}
	s.limiter.mu.Lock()
	s.released = true
	if s.quota != nil {
		s.quota.ReleaseConnection()
	}
	s.limiter.mu.Unlock()
	s.limiter.unreserve(s.ip, s.clientCount, 0)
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
	return c.admit(remote, 1)
}

// requireRetry reports whether a new QUIC client must prove its address with a Retry packet before
// it is admitted, and counts the Retry. A Retry costs an honest client one round trip.
//
// A Retry is required once half of Limits.Unauthenticated is in use, so that spoofed packets cannot
// use up the rest. It is also required above the handshake rate, so that spoofed packets cannot
// exhaust the CPU: sending a Retry needs no state and no signature.
func (c *coreLimiter) requireRetry() bool {
	halfFull := c.unauthenticated.Load() >= int64(c.limits.Load().Unauthenticated+1)/2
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
