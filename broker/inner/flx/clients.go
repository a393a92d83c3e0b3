package flx

import "net/netip"

// maxJoined bounds the TCP connections that count as one client.
const maxJoined = 64

// A client is what a TCP connection belongs to once it has authenticated. The first one is given a secret; others that
// show it count as the same client against Limits.Connections and Limits.ConnectionsPerIP. It gives no rights, and is
// good as long as one of them lives. A QUIC connection is a client of its own.
type client struct {
	secret, tenant, principal string
	account                   *account   // of tenant, which counts it
	ip                        netip.Addr // where it is counted: that of its first connection
	connections               int        // guarded by connLimiter.mu
}

// join counts the connection as authenticated and returns the secret of its client, "" over QUIC. One that shows no
// secret, or that of somebody else or of a client with as many connections as it may have, is a new client, for which
// there may be no room. A QUIC connection counts for the tenant that authenticates first.
func (t *connSlot) join(of *account, tenant, principal, secret string, newSecret func() string) (string, error) {
	g := t.limiter
	g.mu.Lock()
	defer g.mu.Unlock()
	if t.clients > 0 {
		if t.account == nil && !t.ended {
			if err := of.connect(); err != nil {
				return "", err
			}
			t.account = of
		}
		t.authenticate()
		return "", nil
	}
	c := g.joined[secret]
	if c == nil || c.tenant != tenant || c.principal != principal || c.connections == maxJoined {
		if err := of.connect(); err != nil {
			return "", err
		}
		if err := t.take(1, 0); err != nil {
			of.connections.Add(-1)
			return "", err
		}
		c = &client{secret: newSecret(), tenant: tenant, account: of, principal: principal, ip: t.ip}
		g.joined[c.secret] = c
	}
	c.connections++
	t.client = c
	t.authenticate()
	return c.secret, nil
}

// leave takes the connection out of its client, which ends with its last one.
func (t *connSlot) leave() {
	g, c := t.limiter, t.client
	g.mu.Lock()
	defer g.mu.Unlock()
	c.connections--
	if c.connections == 0 {
		delete(g.joined, c.secret)
		c.account.connections.Add(-1)
		g.connections.Add(-1)
		g.update(c.ip, -1, 0)
	}
}
