package netio

import (
	"math"
	"net/netip"
	"slices"

	"felix/netio/flow"
)

// MaxConnsPerClient limits the TCP connections that count as one client. A further connection
// becomes a new client.
const MaxConnsPerClient = 64

// A ClientQuota is an additional limit on clients that the handler imposes, such as a tenant's quota.
// Its methods are called with a lock held and must not block.
// Implementations must be comparable, and equal for the clients that share a quota.
type ClientQuota interface {
	// AcquireConnection counts one more client, or returns an error if the quota is exhausted or its
	// clients have their fair share of Limits.Clients or of Limits.ClientsPerIP.
	AcquireConnection(total, fromIP flow.LimitUse) error
	// ReleaseConnection reverses a successful AcquireConnection.
	ReleaseConnection()
	// CheckTCPShare returns an error if the quota's clients have their fair share of
	// MaxTCPConnections.
	CheckTCPShare(flow.LimitUse) error
}

// A quotaUsage counts the clients and the TCP connections of one ClientQuota.
type quotaUsage struct {
	clients, tcpConns int64
	clientsByIP       map[netip.Addr]int64
}

// freeBelow returns the part of a limit that is free. A negative limit is unlimited.
func freeBelow(limit int, used int64) int64 {
	if limit < 0 {
		return math.MaxInt64
	}
	return int64(limit) - used
}

// acquireQuota charges q for a client from ip, which addClient has already counted. The caller holds
// c.mu.
func (c *connLimiter) acquireQuota(q ClientQuota, ip netip.Addr) error {
	usage := c.usageByQuota[q]
	if usage == nil {
		usage = &quotaUsage{clientsByIP: make(map[netip.Addr]int64)}
	}
	limits := c.limits.Load()
	fromIP, _ := c.perIP.Load(ip)
	err := q.AcquireConnection(
		flow.LimitUse{Held: usage.clients, Free: freeBelow(limits.Clients, c.clients.Load()-1)},
		flow.LimitUse{Held: usage.clientsByIP[ip], Free: freeBelow(limits.ClientsPerIP, int64(fromIP.clients-1))})
	if err != nil {
		return err
	}
	usage.clients++
	usage.clientsByIP[ip]++
	c.usageByQuota[q] = usage
	return nil
}

// releaseQuota reverses a successful call of acquireQuota. The caller holds c.mu.
func (c *connLimiter) releaseQuota(q ClientQuota, ip netip.Addr) {
	q.ReleaseConnection()
	usage := c.usageByQuota[q]
	usage.clients--
	usage.clientsByIP[ip]--
	if usage.clientsByIP[ip] == 0 {
		delete(usage.clientsByIP, ip)
	}
	if usage.clients == 0 {
		delete(c.usageByQuota, q)
	}
}

// An Identity describes a client whose credentials the handler has verified.
type Identity struct {
	Tenant, Principal, ClientName string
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
// A QUIC connection is a client by itself. It is charged once to each quota that authenticates on
// it, and the returned secret is empty.
//
// A TCP connection joins the client that has the same tenant, principal and secret. If there is
// none, or it is full, the connection becomes a new client with a secret from newSecret. The
// handler sends the returned secret to the client. It may authenticate a TCP connection only once.
func (c *Conn) Authenticate(id Identity, newSecret func() string) (secret string, err error) {
	reservation, limiter := c.reservation, c.reservation.limiter
	limiter.mu.Lock()
	defer limiter.mu.Unlock()
	if reservation.isQUIC {
		err := reservation.authenticateQUIC(id.Quota)
		if err == nil {
			c.addLabel(id)
		}
		return "", err
	}
	// Unauthenticated connections count as free, because they are evicted at the limit.
	share := flow.LimitUse{Free: MaxTCPConnections() - limiter.authenticatedTCP}
	if usage := limiter.usageByQuota[id.Quota]; usage != nil {
		share.Held = usage.tcpConns
	}
	if err := id.Quota.CheckTCPShare(share); err != nil {
		return "", err
	}
	client := limiter.tcpClients[id.Secret]
	canJoin := client != nil && client.Tenant == id.Tenant && client.Principal == id.Principal &&
		client.conns < MaxConnsPerClient
	if !canJoin {
		if err := limiter.addClient(reservation.ip); err != nil {
			return "", err
		}
		if err := limiter.acquireQuota(id.Quota, reservation.ip); err != nil {
			limiter.removeClient(reservation.ip)
			return "", err
		}
		id.Secret = newSecret()
		client = &tcpClient{Identity: id, ip: reservation.ip}
		limiter.tcpClients[client.Secret] = client
	}
	c.addLabel(id)
	client.conns++
	limiter.authenticatedTCP++
	limiter.usageByQuota[client.Quota].tcpConns++
	reservation.tcpClient = client
	reservation.markAuthenticated()
	return client.Secret, nil
}

// authenticateQUIC implements Authenticate for a QUIC connection. The caller holds s.limiter.mu.
func (s *connReservation) authenticateQUIC(q ClientQuota) error {
	if s.released || slices.Contains(s.quotas, q) {
		return nil
	}
	isNewClient := len(s.quotas) == 0
	if isNewClient {
		if err := s.limiter.addClient(s.ip); err != nil {
			return err
		}
	}
	if err := s.limiter.acquireQuota(q, s.ip); err != nil {
		if isNewClient {
			s.limiter.removeClient(s.ip)
		}
		return err
	}
	s.quotas = append(s.quotas, q)
	s.markAuthenticated()
	return nil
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
	limiter.authenticatedTCP--
	limiter.usageByQuota[client.Quota].tcpConns--
	if client.conns == 0 {
		delete(limiter.tcpClients, client.Secret)
		limiter.releaseQuota(client.Quota, client.ip)
		limiter.removeClient(client.ip)
	}
}
