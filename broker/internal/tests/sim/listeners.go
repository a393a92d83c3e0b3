package sim

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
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
	"felix/core/pace"
	"felix/netio"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

// This file lets the simulated brokers serve real clients over an in-memory network. Partitions do not affect that
// network, so clients can reach an isolated broker.

const (
	nativePort = 5000
	KafkaPort  = 9092
	serverName = "broker"
)

// A ClientNetwork connects clients to the brokers, which all have the same certificate.
type clientNetwork struct {
	memnet.Network
	certificate tls.Certificate
	roots       *x509.CertPool
}

// WithListeners gives each process the FLX1 and Kafka listeners and the coordinators.
func WithListeners(w *World) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	w.Must(err)
	template := &x509.Certificate{NotAfter: time.Now().AddDate(1, 0, 0), DNSNames: []string{serverName}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	w.Must(err)
	leaf, err := x509.ParseCertificate(der)
	w.Must(err)
	w.ClientNetwork = &clientNetwork{
		certificate: tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, roots: x509.NewCertPool(),
	}
	w.ClientNetwork.roots.AddCert(leaf)
}

// ClientAddr returns an address that stays the same across restarts. A clone has a longer name, and so another address.
func (m *Machine) ClientAddr(port uint16) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, byte(len(m.Name)), m.Name[0]}), port)
}

func (w *World) ClientContext() context.Context {
	return sockets.NewContext(context.Background(), w.ClientNetwork)
}

// Dial connects a Go client that retries for longer than any fault lasts.
func (w *World) Dial(m *Machine, options ...client.Option) *client.Client {
	return w.DialWithAttempts(m, 1000, options...)
}

func (w *World) DialWithAttempts(m *Machine, attempts int, options ...client.Option) *client.Client {
	options = append(options,
		client.WithRootCAs(w.ClientNetwork.roots), client.WithServerName(serverName), client.WithTransport(client.TCP),
		client.WithTenant("t"), client.WithNamespace("n"),
		client.WithTuning(client.Tuning{RetryTimeout: 2 * time.Minute, Attempts: attempts, PublishStreams: 1}))
	c, err := client.Dial(w.ClientContext(), m.ClientAddr(nativePort).String(), options...)
	w.Must(err)
	return c
}

// listeners holds the parts of a process that serve clients.
type listeners struct {
	service      *service.Service
	transactions *coordinator.Coordinator
	Resources    []txn.Resource
	ports        *netio.Server
	FLX          *flx.Server
	kafka        *kafka.Server
}

// listen creates the listeners as package broker does. The cores must not have started.
func (p *Process) listen(tenants *quota.Table) {
	w, l := p.World, new(listeners)
	p.Listeners = l
	log := slog.New(slog.NewTextHandler(w, nil)).With("at", p.Machine.Name)
	l.transactions = coordinator.New(coordinator.Config{
		Settings: coordinator.DefaultSettings(),
		Catalog:  p.Catalog, Hosts: p.Hosts, Tenants: tenants, Now: p.Now, Elapsed: p.Group.NowOffCore, Log: log,
	})
	p.Coordinator = groups.New(groups.Config{
		Catalog: p.Catalog, Tenants: tenants, Now: p.Now, Elapsed: p.Group.NowOffCore, Log: log,
		Settings: groups.DefaultSettings(), Transactions: slowCoordinator{l.transactions, p},
	})
	register := func(kind txn.Kind, resource txn.Resource) {
		l.Resources = append(l.Resources, resource)
		l.transactions.Register(kind, unreliableMarkers{resource, p})
	}
	register(txn.Records, participant.New(p.Catalog, p.Hosts))
	register(txn.Offsets, p.Coordinator)
	register(txn.Claims, queue.NewClaims(queue.ClaimsConfig{
		Hosts: p.Hosts, Coordinator: slowCoordinator{l.transactions, p},
		FindShard: func(ctx context.Context, member txn.Participant) (*shard.Shard, error) {
			return participant.Find(ctx, p.Catalog, member)
		},
	}))

	isAuthDisabled := func() bool { return true }
	var err error
	l.service, err = service.New(service.Config{
		Cores: p.Group, Catalog: p.Catalog, Tenants: tenants, Now: p.Now,
		Sessions: auth.NewSessions(auth.Config{IsAuthDisabled: isAuthDisabled}, p.Catalog.Access.View),
	})
	w.Must(err)
	l.service.Transactions = l.transactions
	l.FLX = flx.New(flx.Config{
		Group: p.Group, Service: l.service, Network: w.ClientNetwork, NodeID: p.Machine.Name, ClusterID: "sim",
		Now:  p.Now,
		Node: p.local,
	})
	w.Eventually("the previous process has released its ports", func() bool {
		return netio.CheckTCPPort(w.ClientNetwork, p.Machine.ClientAddr(KafkaPort)) == nil
	})
	l.ports, err = netio.Listen(netio.Config{
		Group: p.Group, Handler: l.FLX, Network: w.ClientNetwork, Listen: p.Machine.ClientAddr(nativePort),
		ALPN:   flx.ALPN,
		TLS:    &tls.Config{Certificates: []tls.Certificate{w.ClientNetwork.certificate}},
		Limits: l.service.ListenerLimits(), Memory: l.service.NewListenerMemory(l.FLX.WeighDeliveries),
	})
	w.Must(err)
	l.FLX.SetListener(l.ports)
	l.kafka, err = kafka.Listen(kafka.Config{
		Group: p.Group, Service: l.service, Groups: p.Coordinator, Listener: l.ports,
		Listen:    p.Machine.ClientAddr(KafkaPort),
		ClusterID: "sim", DefaultTenant: "t", DefaultNamespace: "n", IsAuthDisabled: isAuthDisabled,
		Transactions: l.transactions, Now: p.Now, Catalog: p.Catalog, Node: p.local,
	})
	w.Must(err)
	p.local.SetKafkaAddr(l.kafka.Addr().String())
	for _, loop := range p.Group.Loops() {
		loop.AddPoller(l.service.Dispatcher(loop.ID()))
		loop.AddPoller(l.FLX.Poller(loop.ID()))
	}
	p.Movers.Go(p.serveClients)
}

// announce publishes the addresses of the listeners.
func (l *listeners) announce(node *cluster.Node) {
	node.SetKafkaAddr(l.kafka.Addr().String())
	node.SetClientAddrs(l.FLX.Addrs(l.ports.Addr().Addr().String()))
}

// serveClients runs the listeners from the start of the node until the process stops.
func (p *Process) serveClients() {
	l := p.Listeners
	select {
	case <-p.Started:
		for _, run := range []func(context.Context){
			l.transactions.Run, p.Coordinator.Run, l.service.Budgets().Run, l.kafka.Run,
		} {
			p.Movers.Go(func() { run(p.Ctx) })
		}
		l.FLX.Start()
		l.ports.Start()
		<-p.Ctx.Done()
	case <-p.Ctx.Done():
	}
	l.FLX.Stop()
	l.ports.Close()
	l.FLX.Wait()
}

// delaySometimes sleeps for up to 200 ms in one of eight calls.
func (p *Process) delaySometimes(subject string) {
	if p.World.Jitter("whether "+subject, 8) == 0 {
		pace.Sleep(p.Ctx, p.World.Jitter(subject, 200*time.Millisecond))
	}
}

// A slowCoordinator lets markers overtake the responses to Enlist.
type slowCoordinator struct {
	txn.Coordinator
	p *Process
}

func (c slowCoordinator) Enlist(ctx context.Context, e txn.Enlistment) (txn.ID, error) {
	defer c.p.delaySometimes(e.Key.Name)
	return c.Coordinator.Enlist(ctx, e)
}

// unreliableMarkers delays some markers, and repeats others during later transactions.
type unreliableMarkers struct {
	txn.Resource
	p *Process
}

func (r unreliableMarkers) End(ctx context.Context, key txn.Key, participant txn.Participant, m txn.Marker) error {
	p, subject := r.p, fmt.Sprint(participant, m)
	select {
	case p.World.SendingMarker <- struct{}{}:
	default:
	}
	p.delaySometimes(subject)
	if p.World.Jitter("repeat "+subject, 4) == 0 {
		p.Movers.Go(func() {
			pace.Sleep(p.Ctx, p.World.Jitter(subject, time.Second))
			_ = r.Resource.End(p.Ctx, key, participant, m) // the coordinator does not wait for this copy
		})
	}
	return r.Resource.End(ctx, key, participant, m)
}
