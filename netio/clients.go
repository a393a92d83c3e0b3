package netio

import (
	"net/netip"

	"felix/netio/flow"
)

// MaxConnsPerClient limits the TCP connections that count as one client. A further connection
// becomes a new client.
const MaxConnsPerClient = 64

// A ClientQuota is an additional limit on clients that the handler imposes, such as a tenant's quota.
// Its methods are called with a lock held and must not block.
type ClientQuota interface {
	// AcquireConnection counts one more client, or returns an error if the quota is exhausted.
	AcquireConnection() error
	// ReleaseConnection reverses a successful AcquireConnection.
	ReleaseConnection()
}

// An Identity describes a client whose credentials the handler has verified.
type Identity struct {
	Tenant, Principal string
	// Secret is the client secret that the connection presented, or empty.
	Secret string
	// Quota counts the client for as long as it is connected.
	Quota ClientQuota
}

// A tcpClient is a group of TCP connections that count as one client, as the streams of one QUIC
// connection do. The first connection receives a secret, and later connections present it to join.
// The secret grants no permissions and is valid while any of the connections is open.
type tcpClient struct {
	Identity            // Secret is the secret that was issued
	ip       netip.Addr // source address of the first connection, which the client is counted under
	conns    int        // guarded by connLimiter.mu
}

// Authenticate records that a stream of the connection has authenticated as id. This lifts
// Limits.AuthTimeout and allows the receive window to grow. It returns an error if the connection
// is a new client that exceeds Limits or id.Quota.
//
// A QUIC connection is a client by itself. It is charged to the quota of the first identity that
// authenticates on it, and the returned secret is empty.
//
// A TCP connection joins the client that has the same tenant, principal and secret. If there is
// none, or it is full, the connection becomes a new client with a secret from newSecret. The
// handler sends the returned secret to the client. It may authenticate a TCP connection only once.
func (c *Conn) Authenticate(id Identity, newSecret func() string) (secret string, err error) {
	reservation, limiter := c.reservation, c.reservation.limiter
	limiter.mu.Lock()
	defer limiter.mu.Unlock()
	if reservation.isQUIC {
		if !reservation.isClient && !reservation.released {
			if err := limiter.addClient(reservation.ip); err != nil {
				return "", err
			}
			reservation.isClient = true
		}
		if reservation.quota == nil && !reservation.released {
			if err := id.Quota.AcquireConnection(); err != nil {
				limiter.removeClient(reservation.ip)
				reservation.isClient = false
				return "", err
			}
			reservation.quota = id.Quota
		}
		reservation.markAuthenticated()
		return "", nil
	}
	client := limiter.tcpClients[id.Secret]
	canJoin := client != nil && client.Tenant == id.Tenant && client.Principal == id.Principal &&
		client.conns < MaxConnsPerClient
	if !canJoin {
		if err := id.Quota.AcquireConnection(); err != nil {
			return "", err
		}
		if err := limiter.addClient(reservation.ip); err != nil {
			id.Quota.ReleaseConnection()
			return "", err
		}
		id.Secret = newSecret()
		client = &tcpClient{Identity: id, ip: reservation.ip}
		limiter.tcpClients[client.Secret] = client
	}
	client.conns++
	reservation.tcpClient = client
	reservation.markAuthenticated()
	return client.Secret, nil
}

// Authenticated reports whether Authenticate has succeeded. It is also true after the connection
// has been released.
func (c *Conn) Authenticated() bool { return c.reservation.authenticated.Load() }

// ClientSecret returns the secret that the TCP connections of one client share. It is empty for
// QUIC. It must not be called concurrently with Authenticate on a TCP connection.
func (c *Conn) ClientSecret() string {
	if c.reservation.tcpClient == nil {
		return ""
	}
	return c.reservation.tcpClient.Secret
}

// leaveTCPClient removes a TCP connection from its client, and releases the client with its last
// connection.
func (s *connReservation) leaveTCPClient() {
	limiter, client := s.limiter, s.tcpClient
	limiter.mu.Lock()
	defer limiter.mu.Unlock()
	client.conns--
	if client.conns == 0 {
		delete(limiter.tcpClients, client.Secret)
		client.Quota.ReleaseConnection()
		limiter.removeClient(client.ip)
	}
}

// Meter returns the meter for the memory that the connection holds on behalf of one tenant, whose
// meter is the argument. The streams of a QUIC connection can belong to different tenants.
func (c *Conn) Meter(tenant *flow.Meter) *flow.Meter {
	c.metersMu.Lock()
	defer c.metersMu.Unlock()
	if c.meters == nil {
		c.meters = make(map[*flow.Meter]*flow.Meter)
	}
	if c.meters[tenant] == nil {
		c.meters[tenant] = tenant.NewChild()
	}
	return c.meters[tenant]
}
