package netio

import (
	"slices"
	"time"
)

// maxLabels limits the identities of a QUIC connection that are remembered, except for the first of each tenant.
const maxLabels = 16

// A Label names an identity that has authenticated on a connection.
type Label struct{ Tenant, Principal, ClientName string }

// A Description is a snapshot of a connection, for operators.
type Description struct {
	ID      uint64 // random
	Handler Handler
	IsQUIC  bool
	Age     time.Duration
	// Labels is empty until the connection has authenticated. The caller must not modify it.
	Labels                   []Label
	ReceivedBytes, SentBytes uint64
}

// Describe returns a snapshot of the connection.
func (c *Conn) Describe() Description {
	d := Description{ID: c.id, Handler: c.handler, Age: c.server.config.Group.NowOffCore() - c.openedAt}
	switch t := c.Transport.(type) {
	case *tcpTransport:
		d.ReceivedBytes, d.SentBytes = t.Traffic()
	case quicTransport:
		stats := t.ConnectionStats()
		d.IsQUIC = true
		d.ReceivedBytes, d.SentBytes = stats.BytesReceived, stats.BytesSent
	}
	c.reservation.limiter.mu.Lock()
	defer c.reservation.limiter.mu.Unlock()
	d.Labels = c.labels
	return d
}

// addLabel records an identity of the connection. The caller holds connLimiter.mu.
func (c *Conn) addLabel(id Identity) {
	isCovered := func(l Label) bool {
		return l.Tenant == id.Tenant && (l.Principal == id.Principal || len(c.labels) >= maxLabels)
	}
	if !slices.ContainsFunc(c.labels, isCovered) {
		c.labels = append(c.labels, Label{id.Tenant, id.Principal, id.ClientName})
	}
}
