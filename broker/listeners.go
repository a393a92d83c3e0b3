package broker

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net/netip"
	"sync"

	"felix/broker/internal/admin"
	"felix/broker/internal/flx"
	"felix/broker/internal/kafka"
	"felix/broker/internal/service"
	"felix/netio"
)

// listeners holds the ports on which a broker accepts clients and administrators, and the servers of their protocols.
type listeners struct {
	*environment
	cores       *coreSet
	credentials *credentials
	auth        *authenticator

	clients *netio.Server // accepts the clients of all protocols
	flx     *flx.Server
	kafka   *kafka.Server // nil if the Kafka listener is disabled
	admin   *admin.Server // nil if there is neither an admin address nor a socket
	http    *admin.Server // nil without Config.HTTPListen
}

// openClients binds the ports of all client protocols, and connects them to the services of b. Clients are accepted
// only after start.
func (l *listeners) openClients(b *Broker) (err error) {
	c := &l.config
	l.flx = flx.New(flx.Config{
		Group:       l.cores.group,
		Service:     b.service,
		Node:        b.node,
		Network:     l.network,
		Advertise:   c.Advertise,
		NodeID:      l.identity.Name,
		ClusterID:   b.membership.ClusterID(),
		Now:         c.Now,
		DrainLinger: c.DrainLinger,
		Rand:        rand.Reader,
		Logger:      c.Logger,
	})
	l.clients, err = netio.Listen(l.clientConfig(b.service))
	if err != nil {
		return err
	}
	l.flx.SetListener(l.clients)
	if err := l.openHTTP(b.startup); err != nil {
		return err
	}
	return l.openKafka(b)
}

// start begins to accept clients.
func (l *listeners) start(tasks *taskGroup) {
	l.flx.Start()
	l.clients.Start()
	if l.kafka != nil {
		tasks.start(l.kafka.Run)
	}
}

// close closes the listeners that are open, and all their connections.
func (l *listeners) close() (err error) {
	if l.admin != nil {
		err = l.admin.Close()
	}
	if l.http != nil {
		err = errors.Join(err, l.http.Close())
	}
	if l.clients != nil {
		l.flx.Stop()
		err = errors.Join(err, l.clients.Close())
		l.flx.Wait()
	}
	return err
}

// checkPortsAvailable returns an error if a configured port cannot be bound. It runs before the
// data directory is created, because a new directory takes 257 MB.
func (l *listeners) checkPortsAvailable() error {
	c := l.config
	err := netio.CheckPorts(netio.Config{
		Group: l.cores.group, Network: l.network,
		Listen: c.listenAddr, Listeners: c.Listeners, ListenerPorts: c.ListenerPorts,
	})
	if err == nil && c.kafka.listenAddr.IsValid() {
		err = kafkaPortError(netio.CheckTCPPort(l.network, c.kafka.listenAddr))
	}
	if err != nil || !c.adminAddr.IsValid() {
		return err
	}
	trial, err := admin.Listen(admin.Config{Network: l.network, ListenAddr: c.adminAddr})
	if err != nil {
		return err
	}
	return trial.Close()
}

// clientConfig configures the client listener with the ports of FLX1. Other protocols add their own ports.
func (l *listeners) clientConfig(requests *service.Service) netio.Config {
	c := &l.config
	return netio.Config{
		Group:                l.cores.group,
		Handler:              l.flx,
		Network:              l.clientNetwork(),
		LocalGuard:           &l.auth.localGuard,
		Listen:               c.listenAddr,
		Listeners:            c.Listeners,
		ListenerPorts:        c.ListenerPorts,
		TLS:                  l.credentials.tlsConfig(),
		ALPN:                 flx.ALPN,
		RequireALPN:          c.RequireALPN,
		MinConnsForLoopReads: l.minConnsForLoopReads(),
		MaxPacketBytes:       c.MaxPacketBytes,
		QUICIdleTimeout:      l.flx.QUICIdleTimeout,
		ResetSecret:          l.identity.StatelessResetKey,
		TokenKey:             l.identity.RetryTokenKey,
		Limits:               requests.ListenerLimits(),
		Memory:               requests.NewListenerMemory(l.flx.WeighDeliveries),
		OnEvict:              func(addr netip.Addr) { requests.RecordEviction("client", addr) },
		Logger:               c.Logger,
	}
}

// connsPerCoreForLoopReads is the number of TCP connections per core from which unpinned loops read
// the sockets of publishers. That saves 10 to 35 % of the CPU time with 64 connections, but delays the
// ack of a single publisher by 10 to 20 % (2 vCPUs, 2026-12-26).
const connsPerCoreForLoopReads = 8

func (l *listeners) minConnsForLoopReads() int {
	if l.config.CoreShards > 0 {
		return 0
	}
	return len(l.cores.hosts) * connsPerCoreForLoopReads
}

// drainClients drains the connections of all client protocols at the same time. It returns the error of
// ctx if that ends first.
func (l *listeners) drainClients(ctx context.Context) error {
	var draining sync.WaitGroup
	if l.kafka != nil {
		draining.Go(func() { l.kafka.Drain(ctx) })
	}
	err := l.flx.Drain(ctx)
	draining.Wait()
	return cmp.Or(err, ctx.Err())
}
