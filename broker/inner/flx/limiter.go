package flx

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

// A connLimiter counts connections and refuses those beyond its limits before their handshake, so that a refused peer
// costs one packet. It may be used from any goroutine.
type connLimiter struct {
	limits *atomic.Pointer[Limits] // the server's
	memory *memory
	perIP  *xsync.MapOf[netip.Addr, ipCount] // an entry exists while it counts something

	connections     atomic.Int64 // those that Limits.Connections bounds: see client
	unauthenticated atomic.Int64

	mu     sync.Mutex
	joined map[string]*client // clients with TCP connections by their secrets; guarded by mu

	// refused, unless it is nil, is called for every refusal, from any goroutine.
	refused func(ip netip.Addr, why error)

	refusedLimit, refusedPerIP, refusedUnauthenticated, retries atomic.Uint64
}

// A coreLimiter is the limiter for the sockets of one listening core.
type coreLimiter struct {
	*connLimiter
	handshakes *handshakeRate
	computing  chan struct{} // a place for each TLS handshake over TCP that computes
	now        func() time.Duration
}

// A handshakeRate bounds the handshakes that begin at one listening core: Limits.HandshakesPerSecond, and a second's
// worth at once. It may be used from any goroutine.
type handshakeRate struct {
	step   time.Duration // in which one more may begin; 0 means no limit
	bucket flow.Bucket   // at most a second is missing, so that those who may begin all the same leave no debt
}

type ipCount struct{ connections, unauthenticated int }

// A connSlot is one connection's place among those that the limiter allows. Its transport gives it back when the
// connection has ended.
type connSlot struct {
	limiter       *connLimiter
	ip            netip.Addr
	clients       int      // 1 if the connection is a client of its own, else 0
	client        *client  // else that to which it belongs; nil until it has authenticated
	account       *account // that counts a QUIC connection; guarded by limiter.mu, as is ended
	ended         bool
	handshake     time.Duration // what of Limits.AuthTimeout it has taken
	authenticated atomic.Bool
	window        atomic.Int64 // the connection's receive window; leftWindow once it has ended
}

var (
	errMemoryUsed             = errors.New("the memory budget is used up")
	errTooMany                = errors.New("too many connections")
	errTooManyPerIP           = errors.New("too many connections from this address")
	errTooManyUnauthenticated = errors.New("too many connections that have not authenticated")
)

func newConnLimiter(limits *atomic.Pointer[Limits], m *memory) *connLimiter {
	return &connLimiter{limits: limits, memory: m, perIP: xsync.NewMapOf[netip.Addr, ipCount](),
		joined: make(map[string]*client)}
}

// forCore returns the limiter of a listening core, whose sockets share it. The clock may be read from any goroutine.
func (g *connLimiter) forCore(now func() time.Duration) *coreLimiter {
	h := &handshakeRate{}
	if n := g.limits.Load().HandshakesPerSecond; n > 0 {
		h.step = time.Second / time.Duration(n)
	}
	return &coreLimiter{connLimiter: g, handshakes: h, computing: make(chan struct{}, handshakesAtOnce), now: now}
}

// begin counts a handshake that begins.
func (h *handshakeRate) begin(now time.Duration) {
	h.bucket.Take(now, h.step, flow.NoLimit, time.Second)
}

// spent reports whether more handshakes have begun than the rate allows.
func (h *handshakeRate) spent(now time.Duration) bool {
	return h.step > 0 && h.bucket.Missing(now) > time.Second-h.step
}

// admit is connLimiter.admit for a QUIC connection.
func (c *coreLimiter) admit(remote net.Addr) (*connSlot, error) {
	c.handshakes.begin(c.now())
	return c.connLimiter.admit(remote, 1)
}

// admit gives a connection whose handshake begins its slot, or says why it is refused. It counts as so many clients.
func (c *connLimiter) admit(remote net.Addr, clients int) (*connSlot, error) {
	if c.memory.over() {
		c.memory.refused.Add(1)
		return nil, errMemoryUsed
	}
	t := &connSlot{limiter: c, clients: clients}
	if ip, ok := remote.(interface{ AddrPort() netip.AddrPort }); ok {
		t.ip = sourceOf(ip.AddrPort().Addr().Unmap())
	}
	if err := t.take(clients, 1); err != nil {
		return nil, err
	}
	t.grant(int64(c.limits.Load().InitialConnectionWindow))
	return t, nil
}

// mustValidate reports whether a new peer must show with a Retry that it is where it says before it gets a slot. That
// is so once half the slots for unauthenticated connections are taken, so that forged packets do not take the rest, and
// while handshakes begin faster than the core's rate: a Retry is made without keeping or signing anything, so that
// forged packets cannot take the CPU either. It costs an honest peer a round trip.
func (c *coreLimiter) mustValidate() bool {
	must := c.unauthenticated.Load() >= int64(c.limits.Load().Unauthenticated+1)/2 || c.handshakes.spent(c.now())
	if must {
		c.retries.Add(1)
	}
	return must
}

// sourceOf is what counts as one source: an IPv4 address, or an IPv6 network of the size that one customer gets.
func sourceOf(ip netip.Addr) netip.Addr {
	if ip.Is4() || ip.IsLoopback() {
		return ip
	}
	return netip.PrefixFrom(ip, 64).Masked().Addr()
}

// take counts the connection as a client, as unauthenticated, or as both: each is 1 or 0. Or it counts nothing and says
// why the connection is refused.
func (t *connSlot) take(clients, unauthenticated int) error {
	g, limits := t.limiter, t.limiter.limits.Load()
	total, strangers := g.connections.Add(int64(clients)), g.unauthenticated.Add(int64(unauthenticated))
	var refusal error
	switch {
	case clients > 0 && limits.Connections >= 0 && total > int64(limits.Connections):
		refusal = errTooMany
	case unauthenticated > 0 && strangers > int64(limits.Unauthenticated):
		refusal = errTooManyUnauthenticated
	default:
		g.perIP.Compute(t.ip, func(c ipCount, _ bool) (ipCount, bool) {
			refusal = nil
			switch {
			case clients > 0 && limits.ConnectionsPerIP >= 0 && c.connections >= limits.ConnectionsPerIP:
				refusal = errTooManyPerIP
			case unauthenticated > 0 && c.unauthenticated >= limits.UnauthenticatedPerIP && !t.ip.IsLoopback():
				refusal = errTooManyUnauthenticated
			default:
				c.connections += clients
				c.unauthenticated += unauthenticated
			}
			return c, c == ipCount{}
		})
	}
	if refusal == nil {
		return nil
	}
	g.unauthenticated.Add(int64(-unauthenticated))
	g.connections.Add(int64(-clients))
	switch refusal {
	case errTooMany:
		g.refusedLimit.Add(1)
	case errTooManyPerIP:
		g.refusedPerIP.Add(1)
	default:
		g.refusedUnauthenticated.Add(1)
	}
	if g.refused != nil {
		g.refused(t.ip, refusal)
	}
	return refusal
}

// authenticate takes the connection out of the counts of unauthenticated ones. Calls after the first do nothing.
func (t *connSlot) authenticate() {
	if t.authenticated.CompareAndSwap(false, true) {
		t.limiter.unauthenticated.Add(-1)
		t.limiter.update(t.ip, 0, -1)
	}
}

// release gives the slot back. It is called once, when the connection has ended.
func (t *connSlot) release() {
	t.returnWindow()
	t.authenticate()
	if t.client != nil {
		t.leave()
	}
	t.limiter.mu.Lock()
	if t.ended = true; t.account != nil {
		t.account.connections.Add(-1)
	}
	t.limiter.mu.Unlock()
	t.limiter.connections.Add(int64(-t.clients))
	t.limiter.update(t.ip, -t.clients, 0)
}

func (c *connLimiter) update(ip netip.Addr, connections, unauthenticated int) {
	c.perIP.Compute(ip, func(c ipCount, _ bool) (ipCount, bool) {
		c.connections += connections
		c.unauthenticated += unauthenticated
		return c, c == ipCount{}
	})
}
