package broker

import (
	"net"
	"net/netip"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/admin"
	"felix/broker/internal/admin/connections"
	"felix/netio"
	"felix/netio/proxied"
)

// clientNetwork returns the network of the listeners that a load balancer may serve.
func (l *listeners) clientNetwork() proxied.Network {
	return proxied.Network{
		Network: l.network,
		Trusted: l.config.trustedProxies,
		OnRejected: func(balancer net.Addr, err error) {
			l.clients.PeerLog().Warn(netio.LogRejected, balancer, "read the PROXY header: %v; enable the PROXY "+
				"protocol in the load balancer, or remove this address from proxy_protocol_from", err)
		},
	}
}

// openHTTP binds the HTTP listener for applications, if it is configured. It serves requests only after
// Broker.serveHTTP.
func (l *listeners) openHTTP(startup *startupTracker) (err error) {
	addr := l.config.httpAddr
	if !addr.IsValid() {
		return nil
	}
	config := admin.Config{
		Network: l.clientNetwork(), ListenAddr: addr, IsForApplications: true, LocalGuard: &l.auth.localGuard,
		StartupProgress: startup.progress, LocalNow: l.config.Now, Logger: l.config.Logger,
	}
	if !addr.Addr().IsLoopback() {
		config.TLS = l.credentials.tlsConfig()
	}
	l.http, err = admin.Listen(config)
	return err
}

// serveHTTP makes the HTTP listeners serve their routes.
func (b *Broker) serveHTTP() {
	l := b.listeners
	if l.admin != nil {
		l.admin.Activate(b.adminConfig())
	}
	if l.http != nil {
		l.http.Activate(b.adminConfig())
		l.http.Start()
	}
}

// HTTPAddr returns the address of the HTTP listener for applications, or the zero AddrPort if it is disabled.
func (b *Broker) HTTPAddr() netip.AddrPort {
	if b.listeners.http == nil {
		return netip.AddrPort{}
	}
	return netip.AddrPortFrom(b.config.httpAddr.Addr(), b.listeners.http.Addr().Port())
}

func (b *Broker) connectionDirectory() *connections.Directory {
	return &connections.Directory{
		Name: b.identity.Name, Node: b.node,
		Local: func() []connections.Entry {
			if b.lifecycle.state() < stateServing { // A peer may ask before the listeners exist.
				return nil
			}
			return b.listeners.connections()
		},
	}
}

// connections returns a snapshot of the connections of all listeners.
func (l *listeners) connections() (entries []connections.Entry) {
	for _, server := range []*admin.Server{l.admin, l.http} {
		if server != nil {
			entries = append(entries, server.Connections()...)
		}
	}
	for _, c := range l.clients.Connections() {
		if c.Context().Err() != nil {
			continue
		}
		d := c.Describe()
		entry := connections.Entry{
			Connection: api.Connection{
				ID: connections.FormatID(d.ID), Protocol: "kafka", Address: c.RemoteAddr().String(),
				AgeSeconds: int64(d.Age.Seconds()), ReceivedBytes: d.ReceivedBytes, SentBytes: d.SentBytes,
			},
			IsShared: slices.ContainsFunc(d.Labels, func(l netio.Label) bool { return l.Tenant != d.Labels[0].Tenant }),
			Close:    func() { c.Close(netio.CloseShutdown, "an administrator has closed the connection") },
		}
		if d.IsQUIC {
			entry.Protocol = "flx1-quic"
		} else if d.Handler == l.flx {
			entry.Protocol = "flx1-tcp"
		}
		if len(d.Labels) == 0 {
			entries = append(entries, entry)
		}
		for _, label := range d.Labels {
			entry.TenantID, entry.Principal, entry.ClientName = label.Tenant, label.Principal, label.ClientName
			entries = append(entries, entry)
		}
	}
	return entries
}
