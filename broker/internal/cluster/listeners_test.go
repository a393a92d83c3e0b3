package cluster_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net/netip"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cluster"
	"felix/broker/internal/flx"
	"felix/broker/internal/kafka"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/client"
	"felix/netio"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

// This file lets the simulated brokers serve real clients over an in-memory network. Partitions do not affect that
// network, so clients can reach an isolated broker.

const (
	nativePort = 5000
	kafkaPort  = 9092
	serverName = "broker"
)

// A clientNetwork connects clients to the brokers, which all have the same certificate.
type clientNetwork struct {
	memnet.Network
	certificate tls.Certificate
	roots       *x509.CertPool
}

// withListeners gives each process the FLX1 and Kafka listeners and the coordinators.
func withListeners(w *world) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	w.must(err)
	template := &x509.Certificate{NotAfter: time.Now().AddDate(1, 0, 0), DNSNames: []string{serverName}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	w.must(err)
	leaf, err := x509.ParseCertificate(der)
	w.must(err)
	w.clientNetwork = &clientNetwork{
		certificate: tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, roots: x509.NewCertPool(),
	}
	w.clientNetwork.roots.AddCert(leaf)
}

// clientAddr returns an address that stays the same across restarts. A clone has a longer name, and so another address.
func (m *machine) clientAddr(port uint16) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, byte(len(m.name)), m.name[0]}), port)
}

func (w *world) clientContext() context.Context {
	return sockets.NewContext(context.Background(), w.clientNetwork)
}

// dial connects a Go client that retries for longer than any fault lasts.
func (w *world) dial(m *machine, options ...client.Option) *client.Client {
	return w.dialWithAttempts(m, 1000, options...)
}

func (w *world) dialWithAttempts(m *machine, attempts int, options ...client.Option) *client.Client {
	options = append(options,
		client.WithRootCAs(w.clientNetwork.roots), client.WithServerName(serverName), client.WithTransport(client.TCP),
		client.WithTenant("t"), client.WithNamespace("n"),
		client.WithTuning(client.Tuning{RetryTimeout: 2 * time.Minute, Attempts: attempts, PublishStreams: 1}))
	c, err := client.Dial(w.clientContext(), m.clientAddr(nativePort).String(), options...)
	w.must(err)
	return c
}

// listeners holds the parts of a process that serve clients.
type listeners struct {
	service      *service.Service
	transactions *coordinator.Coordinator
	resources    []txn.Resource
	ports        *netio.Server
	flx          *flx.Server
	kafka        *kafka.Server
}

// listen creates the listeners as package broker does. The cores must not have started.
func (p *process) listen(tenants *quota.Table) {
	w, l := p.w, new(listeners)
	p.listeners = l
	log := slog.New(slog.NewTextHandler(w, nil)).With("at", p.m.name)
	l.transactions = coordinator.New(coordinator.Config{
		Settings: coordinator.DefaultSettings(),
		Catalog:  p.catalog, Hosts: p.hosts, Tenants: tenants, Now: p.now, Elapsed: p.group.NowOffCore, Log: log,
	})
	p.coordinator = groups.New(groups.Config{
		Catalog: p.catalog, Tenants: tenants, Now: p.now, Elapsed: p.group.NowOffCore, Log: log,
		Settings: groups.DefaultSettings(), Transactions: slowCoordinator{l.transactions, p},
	})
	register := func(kind txn.Kind, resource txn.Resource) {
		l.resources = append(l.resources, resource)
		l.transactions.Register(kind, unreliableMarkers{resource, p})
	}
	register(txn.Records, participant.New(p.catalog, p.hosts))
	register(txn.Offsets, p.coordinator)
	register(txn.Claims, queue.NewClaims(queue.ClaimsConfig{
		Hosts: p.hosts, Coordinator: slowCoordinator{l.transactions, p},
		FindShard: func(ctx context.Context, member txn.Participant) (*shard.Shard, error) {
			return participant.Find(ctx, p.catalog, member)
		},
	}))

	isAuthDisabled := func() bool { return true }
	var err error
	l.service, err = service.New(service.Config{
		Cores: p.group, Catalog: p.catalog, Tenants: tenants, Now: p.now,
		Sessions: auth.NewSessions(auth.Config{IsAuthDisabled: isAuthDisabled}, p.catalog.Access.View),
	})
	w.must(err)
	l.service.Transactions = l.transactions
	l.flx = flx.New(flx.Config{
		Group: p.group, Service: l.service, Network: w.clientNetwork, NodeID: p.m.name, ClusterID: "sim", Now: p.now,
	})
	w.eventually("the previous process has released its ports", func() bool {
		return netio.CheckTCPPort(w.clientNetwork, p.m.clientAddr(kafkaPort)) == nil
	})
	l.ports, err = netio.Listen(netio.Config{
		Group: p.group, Handler: l.flx, Network: w.clientNetwork, Listen: p.m.clientAddr(nativePort), ALPN: flx.ALPN,
		TLS:    &tls.Config{Certificates: []tls.Certificate{w.clientNetwork.certificate}},
		Limits: l.service.ListenerLimits(), Memory: l.service.NewListenerMemory(l.flx.WeighDeliveries),
	})
	w.must(err)
	l.flx.SetListener(l.ports)
	l.kafka, err = kafka.Listen(kafka.Config{
		Group: p.group, Service: l.service, Groups: p.coordinator, Listener: l.ports, Listen: p.m.clientAddr(kafkaPort),
		ClusterID: "sim", DefaultTenant: "t", DefaultNamespace: "n", IsAuthDisabled: isAuthDisabled,
		Transactions: l.transactions, Version: p.catalog.Version, Now: p.now, Catalog: p.catalog,
	})
	w.must(err)
	l.kafka.SetAdvertisedAddr(l.kafka.Addr().String())
	for _, loop := range p.group.Loops() {
		loop.AddPoller(l.service.Dispatcher(loop.ID()))
		loop.AddPoller(l.flx.Poller(loop.ID()))
	}
	p.movers.Go(p.serveClients)
}

// announce connects the listeners to the node, and publishes their addresses.
func (l *listeners) announce(node *cluster.Node) {
	l.flx.SetCluster(node)
	l.kafka.SetCluster(node)
	node.SetKafkaAddr(l.kafka.Addr().String())
	node.SetClientAddrs(l.flx.Addrs(l.ports.Addr().Addr().String()))
}

// serveClients runs the listeners from the start of the node until the process stops.
func (p *process) serveClients() {
	l := p.listeners
	select {
	case <-p.started:
		for _, run := range []func(context.Context){
			l.transactions.Run, p.coordinator.Run, l.service.Budgets().Run, l.kafka.Run,
		} {
			p.movers.Go(func() { run(p.ctx) })
		}
		l.flx.Start()
		l.ports.Start()
		<-p.ctx.Done()
	case <-p.ctx.Done():
	}
	l.flx.Stop()
	l.ports.Close()
	l.flx.Wait()
}
