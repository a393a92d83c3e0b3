package broker

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/inner/admin"
	"felix/broker/inner/auth"
	"felix/broker/inner/auth/jwks"
	"felix/broker/inner/catalog"
	"felix/broker/inner/cluster"
	"felix/broker/inner/datadir"
	"felix/broker/inner/flx"
	"felix/broker/inner/monitor"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio"
	"felix/replicate/placement"
)

// DefaultName is the name of the tenant and of the namespace that every broker starts with.
const DefaultName = "default"

// maxUnpinnedCores is the number of cores where nobody says another: beyond it more run loops gain nothing, since
// most of the work is done by the connections' own goroutines.
const maxUnpinnedCores = 8

// ErrClosed is returned by methods of a Broker that is closed.
var ErrClosed = errors.New("the broker is closed")

// lifecycle of a Broker. It only rises.
type lifecycle int32

const (
	starting lifecycle = iota
	serving
	draining
	closed
)

// A Broker is a running broker. Its methods may be called from any goroutine.
type Broker struct {
	config    checkedConfig // of the start; see inForce
	reloads   reloadState
	log       *slog.Logger
	startTime time.Time
	systemNow func() time.Time // the system's clock; config.Now is the broker's time
	state     atomic.Int32     // a state

	dir          *datadir.Dir
	identity     datadir.NodeIdentity
	credentials  credentials
	keyring      *datadir.Keyring
	member       membership
	cores        *core.Group
	coresStarted bool // group was started
	slabs        *fanout.SlabPool
	hosts        []*shard.Host
	store        *datadir.Store
	catalog      *catalog.Catalog
	service      *service.Service
	server       *flx.Server
	admin        *admin.Server
	metrics      *metrics.Set
	monitor      *monitor.Monitor

	authDisabled atomic.Bool // any token is accepted, until there is an identity
	sessions     *auth.Sessions
	providers    *jwks.Cache
	auditError   atomic.Pointer[string] // why events wait; nil when none do
	background   sync.WaitGroup         // goroutines that end with quit
	quit         chan struct{}

	memoryBudget int64
	drainMillis  atomic.Int64 // how long the drain took, 0 before
	closeOnce    sync.Once
	closeErr     error
}

// Start starts a broker. When it returns, clients can connect. The error names every problem of config, or the
// first thing that could not be had, each in a sentence with value and remedy. ctx bounds the start only. A broker
// that was started must be closed.
func Start(ctx context.Context, config Config) (*Broker, error) {
	checked, err := config.check()
	if err != nil {
		return nil, err
	}
	b := &Broker{config: checked, log: config.Logger, metrics: metrics.NewSet(), quit: make(chan struct{})}
	if b.log == nil {
		b.log = slog.New(slog.DiscardHandler)
	}
	b.startTime, b.member.b, b.member.invitations = time.Now(), b, map[string]*invitation{}
	b.member.removed, b.member.markRemoved = context.WithCancel(context.Background())
	if b.systemNow = b.config.Now; b.systemNow == nil {
		b.systemNow = time.Now
	}
	b.config.Now = newBrokerClock(b.systemNow, b.elapsed, b.log).now
	b.reloads.current.Store(new(b.config.Config))
	b.reloads.unapplied.Store(new(unappliedConfig))
	if err := b.start(ctx); err != nil {
		b.Close()
		return nil, err
	}
	b.state.Store(int32(serving))
	return b, nil
}

// start brings the parts up in the order in which they lean on each other. Close takes down what is there.
func (b *Broker) start(ctx context.Context) (err error) {
	c := b.config
	if b.memoryBudget, err = resolveMemoryBudget(c.MemoryBudget, c.Limits.IngressBytes); err != nil {
		return err
	}
	if err := b.createCores(); err != nil {
		return err
	}
	if err := b.checkPortsAvailable(); err != nil {
		return err
	}
	if b.dir, err = datadir.Open(c.DataDir); err != nil {
		return err
	}
	if b.identity, err = b.dir.NodeIdentity(); err != nil {
		return err
	}
	b.identity.Name = cmp.Or(b.config.Cluster.Name, b.identity.Name)
	files, err := readCredentials(&c.Config, c.Now())
	if err != nil {
		return err
	}
	b.credentials.update(files)
	outcome, err := b.member.joinIfNeeded(ctx)
	if err != nil {
		return err
	}
	b.store = datadir.NewStore(b.dir, datadir.StoreConfig{
		Hosts:          b.hosts,
		Backend:        c.Log.Backend,
		SegmentBytes:   c.Log.SegmentBytes,
		SyncInterval:   c.Log.SyncInterval,
		AcceptLostLane: c.Log.AcceptLostLane,
		Now:            c.Now,
		Elapsed:        b.elapsed,
		Logger:         b.log,
		Metrics:        b.metrics,
	})
	state, err := b.store.Open()
	if err != nil {
		return err
	}
	b.keyring, err = b.dir.OpenKeyring(auth.TokenLifetime, max(c.SessionMaxAge, 0)+time.Minute)
	if err != nil {
		return err
	}
	if err := b.member.resume(state.Layout()); err != nil {
		return err
	}
	if err := b.loadDevCertificate(); err != nil {
		return err
	}
	if err := b.openSessions(state); err != nil {
		return err
	}
	b.openCatalog(state)
	if err := b.store.AttachCatalog(b.catalog); err != nil {
		return err
	}
	b.service, err = service.New(service.Config{
		Group:    b.cores,
		Catalog:  b.catalog,
		Sessions: b.sessions,
		Now:      c.Now,
		Limits:   flx.ServiceLimits(b.currentLimits()),
		Quotas:   c.Quotas,
	})
	if err != nil {
		return err
	}
	b.server, err = flx.Listen(flx.Config{
		Group:          b.cores,
		Service:        b.service,
		Listen:         c.listen,
		Listeners:      c.Listeners,
		ListenerPorts:  c.ListenerPorts,
		Advertise:      c.Advertise,
		NodeID:         b.identity.Name,
		ClusterID:      cmp.Or(b.member.identity.ClusterID, b.identity.ClusterID),
		TLS:            b.credentials.tlsConfig(),
		RequireALPN:    c.RequireALPN,
		MaxPacketBytes: c.MaxPacketBytes,
		ResetSecret:    b.identity.StatelessResetKey,
		TokenKey:       b.identity.RetryTokenKey,
		Now:            c.Now,
		Limits:         b.currentLimits(),
		Memory:         netio.MemoryConfig{BudgetBytes: b.memoryBudget, FrameBytes: b.slabs.Budgeted},
		DrainLinger:    c.DrainLinger,
		Rand:           rand.Reader,
		Logger:         c.Logger,
	})
	if err != nil {
		return err
	}
	b.monitor = b.newMonitor()
	socket, problem := b.adminSocket()
	if problem != "" {
		b.log.Warn(problem)
	}
	if c.admin.IsValid() || socket != "" {
		var secure *tls.Config
		if !c.admin.Addr().IsLoopback() {
			secure = b.credentials.tlsConfig()
		}
		b.admin, err = admin.Listen(admin.Config{
			Listen:        c.admin,
			TLS:           secure,
			SocketPath:    socket,
			Catalog:       b.catalog,
			Sessions:      b.sessions,
			Now:           c.Now,
			Providers:     b.providers,
			TokenTTL:      c.TokenLifetime,
			Subscriptions: b.monitor.Subscriptions,
			Health:        b.monitor,
			Live:          b.Live,
			Service:       b.service,
			OnRejected:    b.service.RecordRejection,
			Readiness:     b.readiness,
			WriteMetrics:  b.WriteMetrics,
			RotateSecret:  b.rotateSecret,
			Quota:         b.service.Quota,
			Cluster:       &b.member,
			Configuration: b,
			Backup:        b.Backup,
			Node:          b.describeNode,
			Doctor:        b.newDoctor(),
			Logger:        c.Logger,
		})
		if err != nil {
			return err
		}
	}

	var node *cluster.Node
	if state.Layout() != nil {
		node = b.member.newNode()
	}
	b.addPollers()
	b.cores.Start()
	b.coresStarted = true
	if err := b.createDefaultNamespace(ctx); err != nil {
		return err
	}
	if err := b.member.start(ctx, node, outcome); err != nil {
		return err
	}
	b.providers.Refresh(b.catalog.Issuers())
	b.background.Go(b.maintenanceLoop)
	b.background.Go(b.auditLoop)
	b.monitor.Start()
	b.server.Start()
	if b.admin != nil {
		b.admin.Start()
	}
	return nil
}

// describeNode describes this broker for the admin API's cluster routes.
func (b *Broker) describeNode() (n api.Node) {
	addr := b.config.Advertise
	if _, _, err := net.SplitHostPort(addr); err != nil {
		addr = net.JoinHostPort(cmp.Or(addr, b.Addr().Addr().String()), strconv.Itoa(int(b.Addr().Port())))
	}
	n.NodeID, n.Spec.ClientAddr, n.Status.Lifecycle = b.identity.Name, addr, "active"
	if lifecycle(b.state.Load()) >= draining {
		n.Status.Lifecycle = "draining"
	}
	return n
}

// StallDir is where, in the data directory, felixd keeps the evidence of the last stall.
const StallDir = "stall"

func (b *Broker) newDoctor() admin.Doctor {
	inspector := machine.NewInspector("", b.dir.Path(), time.Now)
	inspect := func() *machine.Report {
		backend := ""
		for _, lane := range b.store.Stats() {
			backend = cmp.Or(backend, lane.Backend)
		}
		return inspector.Inspect(backend)
	}
	return admin.Doctor{CheckMachine: inspect, RecentLog: b.config.RecentLog, StallDir: filepath.Join(b.dir.Path(), StallDir)}
}

// checkPortsAvailable fails on a port that cannot be had, while nothing is made yet: a new data directory takes 257 MB.
func (b *Broker) checkPortsAvailable() error {
	c := b.config
	err := netio.CheckPorts(netio.Config{Group: b.cores, Listen: c.listen, Listeners: c.Listeners, ListenerPorts: c.ListenerPorts})
	if err != nil || !c.admin.IsValid() {
		return err
	}
	trial, err := admin.Listen(admin.Config{Listen: c.admin})
	if err != nil {
		return err
	}
	return trial.Close()
}

// createCores makes the run loops and the hosts of their shards.
func (b *Broker) createCores() (err error) {
	c := b.config
	cores, pinned := c.Cores, c.CoreShards > 0
	switch {
	case pinned:
		cores = c.CoreShards
	case cores == 0:
		cores = min(runtime.GOMAXPROCS(0), maxUnpinnedCores)
	}
	b.cores, err = core.NewGroup(core.Config{
		Cores:  cores,
		Pinned: pinned,
		CPUs:   c.CoreCPUs,
		Spin:   c.CoreSpin,
		Now:    b.elapsed,
		Logger: c.Logger,
	})
	if err != nil {
		return fmt.Errorf("core_shards is %d, core_cpus is %v: %w", c.CoreShards, c.CoreCPUs, err)
	}
	delivery := c.Delivery
	delivery.BudgetBytes = b.memoryBudget / 2 // the other half is for publishes, windows and what clients are sent
	b.slabs = fanout.NewSlabPool(fanout.SlabPoolConfig{})
	for _, loop := range b.cores.Loops() {
		b.hosts = append(b.hosts, shard.NewHost(loop, shard.HostConfig{
			Slabs:        b.slabs,
			Limits:       delivery,
			NowMicros:    func() int64 { return c.Now().UnixMicro() },
			LogRetention: c.Log.Retention,
			Groups:       c.Groups,
		}))
	}
	return nil
}

// addPollers gives each core's loop its agents, in the order of their work in a pass: what became durable is answered in the same
// pass, and answers leave before records are offered to subscribers.
func (b *Broker) addPollers() {
	for i, loop := range b.cores.Loops() {
		loop.AddPoller(b.hosts[i].LanePoller())
		loop.AddPoller(b.service.Dispatcher(loop.ID()))
		loop.AddPoller(b.server.Agent(loop.ID()))
		loop.AddPoller(b.hosts[i])
	}
}

// catalogEntropy returns the catalog's sources of randomness and wall-clock time.
func catalogEntropy(now func() time.Time) catalog.Entropy {
	return catalog.Entropy{
		Random: func() uint64 {
			var b [8]byte
			rand.Read(b[:]) // It never returns an error.
			return binary.LittleEndian.Uint64(b[:])
		},
		NowMicros: func() int64 { return now().UnixMicro() },
	}
}

// openCatalog makes the catalog over the hosts and their lanes.
func (b *Broker) openCatalog(state *catalog.State) {
	c := b.config
	b.catalog = catalog.New(catalog.Config{
		Changed:      b.onAccessChanged,
		Audits:       func() bool { return !b.authDisabled.Load() },
		Hosts:        b.hosts,
		Entropy:      catalogEntropy(c.Now),
		State:        state,
		Journal:      b.store.Journal(),
		AutoCreate:   c.autoCreate,
		DevShards:    uint32(c.DevShards),
		MemoryOnSlow: c.SubQueuePolicy,
		DevDurable:   !c.AutoCreateMemory,
		DefaultFsync: c.Log.FsyncMode,
	})
	for _, notice := range b.catalog.Notices {
		b.log.Warn(notice)
	}
	for _, o := range b.catalog.Orphans {
		b.log.Warn("log: a shard belongs to no stream of the catalog; it is kept and not served",
			"lane", o.Lane, "stream", o.Stream, "shard", o.Index, "start", o.Start, "end", o.End)
	}
}

// elapsed is the clock of the loops: time since the broker started, which never goes back.
func (b *Broker) elapsed() time.Duration { return time.Since(b.startTime) }

// createDefaultNamespace creates the tenant and namespace that clients use when they name none.
func (b *Broker) createDefaultNamespace(ctx context.Context) error {
	if b.catalog.Layout() != nil {
		return nil // the first node has, and a start needs no majority
	}
	if _, _, err := b.catalog.CreateTenant(ctx, DefaultName, ""); err != nil {
		return err
	}
	_, _, err := b.catalog.CreateNamespace(ctx, DefaultName, DefaultName, "")
	return err
}

// loadDevCertificate loads and exports the development certificate, where there is no other.
func (b *Broker) loadDevCertificate() error {
	c := b.config
	if b.credentials.cert.Load() != nil {
		return nil
	}
	hostName, err := os.Hostname()
	if err != nil {
		b.log.Warn("the host name is not known; the development certificate goes without it", "error", err)
	}
	names := certNamesFor(hostName, advertiseHost(c.Advertise))
	cert, err := loadOrCreateDevCertificate(filepath.Join(b.dir.Path(), "tls"), names, b.startTime)
	b.credentials.cert.Store(cert)
	if err != nil || c.TLSCertExport == "" {
		return err
	}
	return exportCertificate(c.TLSCertExport, cert.pem)
}

// livenessStallLimit is how long a core stands still before only a restart helps.
const livenessStallLimit = 10 * time.Second

// Live reports false where a restart helps: a core has stood still for 10 s. A full or slow disk, a lost majority and
// other brokers do not count. It does not wait.
func (b *Broker) Live() bool { return b.monitor.LongestCoreStall() < livenessStallLimit }

// readiness is what /ready answers. Its reasons are why clients should go to another broker now.
func (b *Broker) readiness() api.Readiness {
	r := api.Readiness{Problems: b.monitor.LatestStatus().Problems}
	switch lifecycle(b.state.Load()) {
	case starting:
		r.Reasons = append(r.Reasons, "starting")
	case draining:
		r.Reasons = append(r.Reasons, "draining: new streams are refused")
	case closed:
		r.Reasons = append(r.Reasons, "closed")
	}
	r.Reasons = slices.Concat(r.Reasons, b.monitor.UnreadyReasons(), b.store.LaneErrors(), b.member.unreadyReasons())
	if b.config.Now().After(b.credentials.cert.Load().pair.Leaf.NotAfter) {
		r.Reasons = append(r.Reasons, "its certificate has expired")
	}
	r.Ready = len(r.Reasons) == 0
	return r
}

// Drain hands the lanes of a cluster over to other brokers.
// Then it takes no new work, finishes and answers what was accepted, and closes every connection. It ends early when
// ctx does, or after DrainTimeout, with an error that says so. The admin listener goes on; Close must follow.
func (b *Broker) Drain(ctx context.Context) error {
	if !b.advanceState(draining) {
		return ErrClosed
	}
	limit := b.currentConfig().DrainTimeout
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	begun := b.elapsed()
	b.member.transferLeadership(ctx)
	err := b.server.Drain(ctx)
	b.drainMillis.Store(max(1, (b.elapsed() - begun).Milliseconds()))
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("draining did not finish within %v; what was still open is cut off (shutdown_drain_timeout_ms)", limit)
	}
	return err
}

// advanceState raises the state to s. It returns false when the broker is closed.
func (b *Broker) advanceState(s lifecycle) bool {
	for {
		old := b.state.Load()
		if lifecycle(old) == closed {
			return false
		}
		if old >= int32(s) || b.state.CompareAndSwap(old, int32(s)) {
			return true
		}
	}
}

// Close ends the broker without waiting for its clients and returns when everything it started is gone, the temporary
// data directory included. Further calls wait for the first and return the same.
func (b *Broker) Close() error {
	b.closeOnce.Do(func() {
		b.state.Store(int32(closed))
		// In the opposite order of start: whoever posts to the loops ends before them.
		if b.admin != nil {
			b.closeErr = errors.Join(b.closeErr, b.admin.Close())
		}
		if b.server != nil {
			b.closeErr = errors.Join(b.closeErr, b.server.Close())
		}
		if b.monitor != nil {
			b.monitor.Close()
		}
		close(b.quit)
		b.background.Wait()
		b.closeErr = errors.Join(b.closeErr, b.member.close())
		if b.providers != nil {
			b.providers.Close()
		}
		if b.cores != nil {
			if !b.coresStarted {
				b.cores.Start() // the lanes are closed on the loops
			}
			if b.store != nil {
				b.closeErr = errors.Join(b.closeErr, b.store.Close())
			}
			b.cores.Close()
		}
		if b.dir != nil {
			b.closeErr = errors.Join(b.closeErr, b.dir.Close())
		}
	})
	return b.closeErr
}

// Addr is the address of the shared port.
func (b *Broker) Addr() netip.AddrPort { return b.server.Addr() }

// Ports are the own ports of the listening cores, in order; empty when there is only the shared port.
func (b *Broker) Ports() []uint16 { return b.server.Ports() }

// AdminAddr is the address of the admin listener; it is not valid when there is none.
func (b *Broker) AdminAddr() netip.AddrPort {
	if b.admin == nil {
		return netip.AddrPort{}
	}
	return b.admin.Addr()
}

// CertificatePEM is the certificate chain that the broker presents. A client that lists a development certificate as
// its root trusts the broker.
func (b *Broker) CertificatePEM() []byte {
	return append([]byte(nil), b.credentials.cert.Load().pem...)
}

// CAFile is the path of a file with CertificatePEM.
func (b *Broker) CAFile() string { return b.credentials.cert.Load().file }

// DataDir is the absolute path of the data directory.
func (b *Broker) DataDir() string { return b.dir.Path() }

// MemoryBudget is the budget in force, in bytes.
func (b *Broker) MemoryBudget() int64 { return b.memoryBudget }

// Cores is the number of cores, and whether each has a CPU of its own.
func (b *Broker) Cores() (n int, pinned bool) { return len(b.hosts), b.config.CoreShards > 0 }

// DurabilitySummary says in a few words what an ack of a durable stream that names no mode means, and where streams of first use are.
func (b *Broker) DurabilitySummary() string {
	if b.member.Node() != nil && len(b.catalog.Layout().CurrentNodes()) >= placement.ReplicationFactor {
		return "an ack means on the disks of a majority"
	}
	text := ""
	switch b.config.Log.FsyncMode {
	case Periodic:
		text = fmt.Sprintf("periodic: an ack means written; a power cut loses at most the last %v", b.config.Log.SyncInterval)
	case NoSync:
		text = "none: an ack means written; a power cut loses what the system had not saved by itself"
	default:
		text = "on_commit: an ack means on disk"
	}
	if b.config.AutoCreateMemory {
		text += "; streams of first use are in memory"
	}
	return text
}

// CertificateSummary says in a few words which certificate the broker presents.
func (b *Broker) CertificateSummary() string { return b.credentials.cert.Load().summary }

// Catalog is the tenants, namespaces and streams.
func (b *Broker) Catalog() *Catalog { return b.catalog }

// CreateStream creates a stream, and its tenant and namespace when they are missing. Empty names of these mean
// "default". It is no error when the stream exists just so.
func (b *Broker) CreateStream(ctx context.Context, config StreamConfig) error {
	config.Tenant = cmp.Or(config.Tenant, DefaultName)
	config.Namespace = cmp.Or(config.Namespace, DefaultName)
	return b.catalog.CreateWhole(ctx, config)
}

// ReadyInfo is what the broker tells about itself once clients can connect.
func (b *Broker) ReadyInfo() ReadyInfo {
	r := ReadyInfo{Listen: b.Addr().String(), Ports: b.Ports(), CAFile: b.CAFile(), PID: os.Getpid()}
	if r.Ports == nil {
		r.Ports = []uint16{}
	}
	if addr := b.AdminAddr(); addr.IsValid() {
		r.Admin = addr.String()
	}
	r.AdminSocket, _ = b.adminSocket()
	return r
}
