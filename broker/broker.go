package broker

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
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

	"felix/affinity"
	"felix/affinity/machine"
	"felix/affinity/platform"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin"
	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/balancer"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/flx"
	"felix/broker/internal/kafka"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/queue"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/purge"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/transaction/coordinator"
	"felix/core"
	"felix/fanout"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/sockets"
	"felix/replicate/placement"
)

// DefaultName is the name of the tenant and of the namespace that every broker starts with.
const DefaultName = "default"

// ErrClosed is returned by methods of a Broker that is closed.
var ErrClosed = errors.New("the broker is closed")

// A lifecycleState is a stage in the life of a Broker. A broker passes through the stages in the
// order below and never goes back.
type lifecycleState int32

const (
	stateStarting lifecycleState = iota
	stateServing
	stateDraining
	stateClosed
)

// A Broker is a running broker. Its methods may be called from any goroutine.
type Broker struct {
	unstableHandle

	config    checkedConfig // the configuration at startup; see currentConfig
	reloads   reloadState
	log       *slog.Logger
	network   sockets.Network
	startTime time.Time
	systemNow func() time.Time // the system's wall clock; config.Now is the brokerClock
	clocks    *clocks.Table
	state     atomic.Int32 // holds a lifecycleState
	startup   *startupTracker

	dir          *datadir.Dir
	identity     datadir.NodeIdentity
	credentials  credentials
	keyring      *datadir.Keyring
	membership   membership
	cores        *core.Group
	coresStarted bool // cores.Start has been called
	slabs        *fanout.SlabPool
	pacers       []*fanout.Pacer
	scrubRate    flow.TokenBucket
	shardHosts   []*shard.Host
	store        *datadir.Store
	catalog      *catalog.Catalog
	service      *service.Service
	listener     *netio.Server // accepts the clients of all protocols
	flx          *flx.Server
	kafka        *kafka.Server // nil if the Kafka listener is disabled
	kafkaGroups  *groups.Coordinator
	transactions *coordinator.Coordinator
	admin        *admin.Server
	cuts         *cut.Service
	archiver     *continuous.Archiver // nil without an object store
	balancer     *balancer.Balancer
	monitor      *monitor.Monitor
	mover        *mover.Mover
	cleaner      *compaction.Cleaner
	offloader    *tiering.Offloader // nil without an object store
	tierCache    *tiercache.Cache   // nil without an object store
	storage      *purge.Manager
	sweeper      *sweeper.Sweeper // nil without an object store
	bucket       *bucket.Bucket   // nil without an object store

	authDisabled    atomic.Bool // any token is accepted until the first identity is created
	sessions        *auth.Sessions
	oidcKeys        *jwks.Cache
	auditError      atomic.Pointer[string] // why the last audit write failed; nil after a success
	backgroundTasks sync.WaitGroup         // goroutines that end when quit is closed
	quit            chan struct{}

	diskForTest atomic.Pointer[tiering.Disk] // replaces the measurement of the disk's pressure

	memoryBudget        int64
	tenants             *quota.Table
	drainDurationMillis atomic.Int64 // duration of Drain; 0 until it has finished
	closeOnce           sync.Once
	closeErr            error
}

// Start starts a broker and returns once clients can connect. The caller must close the broker.
//
// If config is invalid, the error lists every problem with its value and a remedy. ctx limits only
// the startup, which can take long while the broker recovers its data or waits for its cluster. If
// ctx ends first, Start returns an error that wraps context.Cause(ctx), and the next start recovers
// the data. Cancelling ctx later has no effect.
func Start(ctx context.Context, config Config) (*Broker, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	checked, err := config.check()
	if err != nil {
		return nil, err
	}
	b := &Broker{config: checked, log: config.Logger, network: sockets.FromContext(ctx), quit: make(chan struct{})}
	b.unstableHandle = b.newUnstableHandle()
	if b.log == nil {
		b.log = slog.New(slog.DiscardHandler)
	}
	b.startTime = time.Now()
	b.membership.broker = b
	b.membership.invitations = map[string]*invitation{}
	b.membership.removedCtx, b.membership.markRemoved = context.WithCancel(context.Background())
	b.systemNow = b.config.Now
	if b.systemNow == nil {
		b.systemNow = time.Now
	}
	b.config.Now = newBrokerClock(b.systemNow, b.uptime, b.log).now
	b.clocks = clocks.NewTable(newProcessID(), b.uptime)
	b.reloads.currentConfig.Store(new(b.config.Config))
	b.reloads.unappliedChanges.Store(new(unappliedConfig))
	b.startup = newStartupTracker(ctx, b.uptime, config.OnStartupProgress)
	stopLogging := b.startup.logPeriodically(b.log)
	err = b.start(ctx)
	stopLogging()
	err = cmp.Or(b.startup.finish(), err) // otherwise every lane would report the interruption
	if err != nil {
		b.Close()
		return nil, err
	}
	b.state.Store(int32(stateServing))
	b.logUnfinalizedUpgrade()
	if b.admin != nil {
		b.admin.Activate(b.adminConfig())
	}
	return b, nil
}

// start creates and starts the components in dependency order. If it fails, Close releases the
// components that exist.
func (b *Broker) start(ctx context.Context) (err error) {
	c := b.config
	b.memoryBudget, err = resolveMemoryBudget(c.MemoryBudget, c.Limits.IngressBytes, c.Log.CleanerMemoryBytes)
	if err != nil {
		return err
	}
	b.tenants = quota.NewTable(b.memoryBudget)
	if err := b.openBucket(); err != nil {
		return err
	}
	if err := b.createCores(); err != nil {
		return err
	}
	if err := b.awaitKilledPredecessor(ctx); err != nil {
		return err
	}
	if err := b.checkPortsAvailable(); err != nil {
		return err
	}
	b.dir, err = datadir.Open(c.DataDir, c.effectiveBuild().Versions)
	if err != nil {
		return err
	}
	b.identity, err = b.dir.NodeIdentity()
	if err != nil {
		return err
	}
	b.identity.Name = cmp.Or(b.config.Cluster.Name, b.identity.Name)
	files, err := readCredentials(&c.Config, c.Now())
	if err != nil {
		return err
	}
	b.credentials.update(files)
	adminIsConfigured := c.Admin != "" || c.AdminSocket != ""
	if adminIsConfigured {
		if err := b.openAdminListener(); err != nil {
			return err
		}
	}
	outcome, err := b.membership.joinIfNeeded(ctx)
	if err != nil {
		return err
	}
	b.startup.expectLanes(b.dir.CountLanes())
	backend := c.Log.Backend
	writesOnLoop := c.CoreShards > 0 // unpinned, single syncs took 10 % longer this way
	if b.network.InMemory() {
		backend = StorageSync // waiting for io_uring would stop the clock of a synctest bubble
		writesOnLoop = false
	}
	b.store = datadir.NewStore(b.dir, datadir.StoreConfig{
		Hosts:                 b.shardHosts,
		WritesOnLoop:          writesOnLoop,
		FS:                    c.laneFS,
		Backend:               backend,
		SegmentBytes:          c.Log.SegmentBytes,
		SyncInterval:          c.Log.SyncInterval,
		PurgeAfter:            c.Log.purgeStage(),
		CompactionBytesPerSec: c.Log.CompactionBytesPerSec,
		IndexCacheBytes:       c.Log.IndexCacheBytes,
		ScrubInterval:         c.Log.ScrubInterval,
		ScrubPause:            b.scrubPause,
		AcceptLostLane:        c.Log.AcceptLostLane,
		RecoveryProgress:      b.startup.reportLane,
		Now:                   c.Now,
		Elapsed:               b.uptime,
		Logger:                b.log,
	})
	state, err := b.store.Open()
	if err != nil {
		return err
	}
	b.keyring, err = b.dir.OpenKeyring(auth.TokenLifetime, max(c.SessionMaxAge, 0)+time.Minute)
	if err != nil {
		return err
	}
	if err := b.membership.resumeAfterRestart(state.Layout()); err != nil {
		return err
	}
	if err := b.loadDevCertificate(); err != nil {
		return err
	}
	if err := b.initAuthentication(state); err != nil {
		return err
	}
	if !adminIsConfigured { // whether the default socket is needed depends on authentication
		if err := b.openAdminListener(); err != nil {
			return err
		}
	}
	if err := b.openCatalog(state); err != nil {
		return err
	}
	if b.bucket != nil {
		b.bucket.Attach(b.catalog)
	}
	if err := b.store.AttachCatalog(b.catalog); err != nil {
		return err
	}
	b.balancer = b.newBalancer()
	b.sweeper = b.newSweeper()
	b.service, err = service.New(service.Config{
		AutoCreateOnRead: b.config.AutoCreateOnRead,
		Cores:            b.cores,
		Catalog:          b.catalog,
		Tenants:          b.tenants,
		Sessions:         b.sessions,
		Now:              b.clusterNow,
		LocalNow:         c.Now,
		Limits:           b.currentLimits(),
		Quotas:           c.Quotas,
		FreeDiskBytes:    b.freeDiskBytes,
	})
	if err != nil {
		return err
	}
	b.transactions = b.newTransactionCoordinator()
	b.service.Transactions = b.transactions
	b.cuts = cut.New(cut.Config{
		Catalog: b.catalog, Hosts: b.shardHosts, Node: b.membership.Node, Random: bucket.Random, Elapsed: b.uptime,
	})
	b.archiver = b.newArchiver()
	b.flx = flx.New(flx.Config{
		Group:       b.cores,
		Service:     b.service,
		Network:     b.network,
		Advertise:   c.Advertise,
		NodeID:      b.identity.Name,
		ClusterID:   cmp.Or(b.membership.identity.ClusterID, b.identity.ClusterID),
		Now:         c.Now,
		DrainLinger: c.DrainLinger,
		Rand:        rand.Reader,
		Logger:      c.Logger,
	})
	b.listener, err = netio.Listen(b.listenerConfig())
	if err != nil {
		return err
	}
	b.flx.SetListener(b.listener)
	b.kafkaGroups = b.newKafkaCoordinator()
	if err := b.listenForKafka(); err != nil {
		return err
	}
	b.mover = mover.New(mover.Config{
		Catalog:     b.catalog,
		Hosts:       b.shardHosts,
		BytesPerSec: func() int64 { return b.currentConfig().Log.MoveBytesPerSec },
		Elapsed:     b.uptime,
		Log:         b.log,
	})
	b.offloader = b.newOffloader()
	diskPressure := b.newLanePressureGauge()
	b.cleaner = compaction.New(compaction.Config{
		Hosts: b.shardHosts,
		MemoryBytes: func() int64 {
			return cmp.Or(b.currentConfig().Log.CleanerMemoryBytes, defaultCleanerBytes(b.memoryBudget))
		},
		Log:              b.log,
		BytesPerSec:      func() int64 { return b.currentConfig().Log.CleanerBytesPerSec },
		IsAtStorageLimit: b.service.IsAtStorageLimit,
		MaxSegmentBytes: func(lane uint64) int64 {
			if diskPressure(lane) == 0 {
				return math.MaxInt64
			}
			return activeSegmentLimit(b.monitor.LatestStatus(), b.catalog.Layout(), lane)
		},
		Elapsed: b.uptime,
	})
	b.monitor = b.newMonitor()
	b.storage = b.newStorageManager()

	var node *cluster.Node
	if state.Layout() != nil {
		node = b.membership.newNode()
	}
	b.addPollers()
	b.cores.Start()
	b.coresStarted = true
	if err := b.createDefaultNamespace(ctx); err != nil {
		return err
	}
	if err := b.membership.start(ctx, node, outcome); err != nil {
		return err
	}
	b.oidcKeys.Refresh(b.catalog.Issuers())
	b.backgroundTasks.Go(b.maintenanceLoop)
	b.backgroundTasks.Go(b.auditLoop)
	b.backgroundTasks.Go(b.laneRemovalLoop)
	b.runUntilQuit(b.store.ScrubMetaFiles)
	if b.bucket != nil {
		b.runUntilQuit(b.bucket.Run)
		b.runUntilQuit(b.sweeper.Run)
	}
	if b.offloader != nil {
		b.runUntilQuit(b.offloader.Run)
	}
	b.runUntilQuit(b.mover.Run)
	b.runUntilQuit(b.cleaner.Run)
	b.runUntilQuit(b.kafkaGroups.Run)
	b.runUntilQuit(b.transactions.Run)
	if b.archiver != nil {
		b.runUntilQuit(b.archiver.Run)
	}
	b.monitor.Start()
	b.runUntilQuit(b.newDiskGuard().Run)
	b.runUntilQuit(b.service.Budgets().Run)
	b.flx.Start()
	b.listener.Start()
	if b.kafka != nil {
		b.runUntilQuit(b.kafka.Run)
	}
	b.runUntilQuit(b.balancer.Run)
	return nil
}

// scrubPause implements wal.Options.ScrubPause with one rate for all lanes.
func (b *Broker) scrubPause(bytes int) time.Duration {
	now := b.uptime()
	return b.scrubRate.Charge(now, bytes, b.config.Log.ScrubBytesPerSec) - now
}

// listenerConfig configures the client listener with the ports of FLX1. Other protocols add their own ports.
func (b *Broker) listenerConfig() netio.Config {
	c := &b.config
	return netio.Config{
		Group:                b.cores,
		Handler:              b.flx,
		Network:              b.network,
		Listen:               c.listenAddr,
		Listeners:            c.Listeners,
		ListenerPorts:        c.ListenerPorts,
		TLS:                  b.credentials.tlsConfig(),
		ALPN:                 flx.ALPN,
		RequireALPN:          c.RequireALPN,
		MinConnsForLoopReads: b.minConnsForLoopReads(),
		MaxPacketBytes:       c.MaxPacketBytes,
		QUICIdleTimeout:      b.flx.QUICIdleTimeout,
		ResetSecret:          b.identity.StatelessResetKey,
		TokenKey:             b.identity.RetryTokenKey,
		Limits:               b.service.ListenerLimits(),
		Memory:               b.service.NewListenerMemory(b.flx.WeighDeliveries),
		OnEvict:              func(addr netip.Addr) { b.service.RecordEviction("client", addr) },
		Logger:               c.Logger,
	}
}

// runUntilQuit runs a background task with a context that ends when the broker closes.
func (b *Broker) runUntilQuit(run func(context.Context)) {
	ctx, cancel := context.WithCancel(context.Background())
	b.backgroundTasks.Go(func() { run(ctx) })
	b.backgroundTasks.Go(func() {
		<-b.quit
		cancel()
	})
}

// freeDiskBytes implements service.Config.FreeDiskBytes. In a cluster, a broker also stores replicas of
// the shards that other brokers serve, so it divides the free space by the number of replicas.
func (b *Broker) freeDiskBytes() (int64, bool) {
	disk, err := platform.StatDisk(b.dir.Path())
	if err != nil || disk.TotalBytes() == 0 {
		return 0, false // the lanes report a failed disk
	}
	replicas := 1
	if layout := b.catalog.Layout(); layout != nil {
		for _, lane := range layout.DataLanes() {
			replicas = max(replicas, len(lane.Replicas))
		}
	}
	return disk.FreeBytes / int64(replicas), true
}

// adminConfig returns the dependencies of the admin API.
func (b *Broker) adminConfig() admin.Config {
	c := &b.config
	return admin.Config{
		Catalog:             b.catalog,
		Sessions:            b.sessions,
		Now:                 b.clusterNow,
		LocalNow:            c.Now,
		ProviderKeys:        b.oidcKeys,
		TokenTTL:            c.TokenLifetime,
		ListSubscriptions:   b.monitor.Subscriptions,
		Health:              b.monitor,
		KafkaGroups:         b.kafkaGroups,
		IsLive:              b.Live,
		Service:             b.service,
		OnAuthRejected:      b.service.RecordRejection,
		Readiness:           b.readiness,
		WriteMetrics:        b.WriteMetrics,
		UpgradeStatus:       b.UpgradeStatus,
		BeginFinalization:   b.beginFinalization,
		RotateSigningSecret: b.rotateSigningSecret,
		Quota:               b.service.Quota,
		Cluster:             &b.membership,
		Configuration:       b,
		Storage:             b.storage,
		Bucket:              bucketAdmin{b},
		WriteBackup:         b.writeBackup,
		StandaloneNode:      b.describeNode,
		Diagnostics:         b.newDoctorConfig(),
		Logger:              c.Logger,
	}
}

// describeNode describes this broker for the admin API's cluster routes.
func (b *Broker) describeNode() (n api.Node) {
	addr := b.config.Advertise
	if _, _, err := net.SplitHostPort(addr); err != nil {
		addr = net.JoinHostPort(cmp.Or(addr, b.Addr().Addr().String()), strconv.Itoa(int(b.Addr().Port())))
	}
	n.NodeID = b.identity.Name
	n.Spec.ClientAddr = addr
	n.Status.Lifecycle = "active"
	if lifecycleState(b.state.Load()) >= stateDraining {
		n.Status.Lifecycle = "draining"
	}
	return n
}

// cpuLayout describes the broker's use of the CPUs. It is empty on systems without CPU affinity.
func (b *Broker) cpuLayout() machine.CPULayout {
	allowed, err := affinity.AllowedCPUs()
	if err != nil {
		return machine.CPULayout{}
	}
	c := b.config
	return machine.CPULayout{
		AllowedCPUs: allowed,
		CoreCPUs:    affinity.NewLayout(allowed, c.CoreShards, c.CoreCPUs).CoreCPUs,
		Listeners:   cmp.Or(c.Listeners, c.CoreShards),
	}
}

// newDoctorConfig returns the data sources of `felix doctor` for the admin API.
func (b *Broker) newDoctorConfig() admin.Diagnostics {
	inspector := machine.NewInspector("", b.dir.Path(), time.Now)
	inspect := func() *machine.Report {
		backend := ""
		for _, lane := range b.store.Stats() {
			backend = cmp.Or(backend, lane.Backend)
		}
		return inspector.Inspect(backend, b.cpuLayout())
	}
	return admin.Diagnostics{
		CheckMachine: inspect,
		RecentLog:    b.config.RecentLog,
		StallDumpDir: filepath.Join(b.dir.Path(), health.StallDumpDir),
	}
}

// checkPortsAvailable returns an error if a configured port cannot be bound. It runs before the
// data directory is created, because a new directory takes 257 MB.
func (b *Broker) checkPortsAvailable() error {
	c := b.config
	err := netio.CheckPorts(netio.Config{
		Group: b.cores, Network: b.network,
		Listen: c.listenAddr, Listeners: c.Listeners, ListenerPorts: c.ListenerPorts,
	})
	if err == nil && c.kafka.listenAddr.IsValid() {
		err = kafkaPortError(netio.CheckTCPPort(b.network, c.kafka.listenAddr))
	}
	if err != nil || !c.adminAddr.IsValid() {
		return err
	}
	trial, err := admin.Listen(admin.Config{Network: b.network, ListenAddr: c.adminAddr})
	if err != nil {
		return err
	}
	return trial.Close()
}

// connsPerCoreForLoopReads is the number of TCP connections per core from which unpinned loops read
// the sockets of publishers. That saves 10 to 35 % of the CPU time with 64 connections, but delays the
// ack of a single publisher by 10 to 20 % (2 vCPUs, 2026-12-26).
const connsPerCoreForLoopReads = 8

func (b *Broker) minConnsForLoopReads() int {
	cores, pinned := b.Cores()
	if pinned {
		return 0
	}
	return cores * connsPerCoreForLoopReads
}

// createCores creates the event loops, and a shard host for each loop. It does not start them.
func (b *Broker) createCores() (err error) {
	c := b.config
	cores, pinned := c.Cores, c.CoreShards > 0
	switch {
	case pinned:
		cores = c.CoreShards
	case cores == 0:
		cores = min(runtime.GOMAXPROCS(0), core.MaxCores)
	}
	b.cores, err = core.NewGroup(core.Config{
		Cores:              cores,
		Pinned:             pinned,
		CPUs:               c.CoreCPUs,
		SpinDuration:       c.CoreSpin,
		WatchesDescriptors: !b.network.InMemory(), // epoll would stop the clock of a synctest bubble
		Now:                b.uptime,
		Logger:             c.Logger,
	})
	if err != nil {
		return fmt.Errorf("core_shards is %d, core_cpus is %v: %w", c.CoreShards, c.CoreCPUs, err)
	}
	delivery := c.Delivery.withBudget(b.memoryBudget / ringBudgetDivisor)
	b.slabs = fanout.NewSlabPool(fanout.SlabPoolConfig{
		PoolBytes: min(b.memoryBudget/8, maxSlabPoolBytes), Limit: b.tenants.MemoryLimit,
	})
	b.createTierCache()
	reads := logread.NewBudget(b.memoryBudget / readBudgetDivisor)
	for _, loop := range b.cores.Loops() {
		pacer, err := fanout.NewPacer(b.cores.NowOffCore)
		if err != nil {
			return err
		}
		if b.cores.SharesPinnedCPUs() {
			pacer.SetYield(core.YieldCPU)
		}
		b.pacers = append(b.pacers, pacer)
		b.shardHosts = append(b.shardHosts, shard.NewHost(loop, shard.HostConfig{
			Slabs:        b.slabs,
			Tenants:      b.tenants,
			Reads:        reads,
			Tier:         b.tierCache,
			Warn:         func(message string) { b.log.Warn(message) },
			Limits:       delivery,
			Pacer:        pacer,
			NowMicros:    func() int64 { return c.Now().UnixMicro() },
			Clocks:       b.clocks,
			LogRetention: model.Retention(c.Log.Retention),
			PurgeAfter:   c.Log.purgeStage(),
			GrowthWindow: c.Groups.HandoverWindow,
		}))
		b.shardHosts[loop.ID()].SetCommitDelay(c.Log.CommitDelay)
		cache.Register(b.shardHosts[loop.ID()])
		queue.Register(b.shardHosts[loop.ID()], queue.Limits(c.Groups))
	}
	return nil
}

// addPollers registers each core's pollers in the order in which they run. The order ensures that a
// write is acknowledged in the loop iteration in which it becomes durable, and before its records
// are offered to subscribers.
func (b *Broker) addPollers() {
	for i, loop := range b.cores.Loops() {
		loop.AddPoller(b.shardHosts[i].LanePoller())
		loop.AddPoller(b.service.Dispatcher(loop.ID()))
		loop.AddPoller(b.flx.Poller(loop.ID()))
		loop.AddPoller(b.shardHosts[i])
	}
}

// catalogEntropy returns the catalog's sources of randomness and wall-clock time.
func catalogEntropy(now func() time.Time) catalog.Entropy {
	return catalog.Entropy{
		Random: func() uint64 {
			var b [8]byte
			rand.Read(b[:]) // never returns an error
			return binary.LittleEndian.Uint64(b[:])
		},
		NowMicros: func() int64 { return now().UnixMicro() },
	}
}

// openCatalog creates the catalog from the replayed state, and logs a warning for each mismatch
// between the catalog and the write-ahead log. It fails if the recovery of the shards is interrupted.
func (b *Broker) openCatalog(state *catalog.State) error {
	c := b.config
	b.catalog = catalog.New(catalog.Config{
		OnAccessChange:         b.onAccessChanged,
		AuditEnabled:           func() bool { return !b.authDisabled.Load() },
		Hosts:                  b.shardHosts,
		Tenants:                b.tenants,
		Entropy:                catalogEntropy(b.clusterNow),
		State:                  state,
		Journal:                b.store.Journal(),
		Build:                  c.effectiveBuild(),
		RequireVersion:         b.dir.RequireVersion,
		LacksObjectStore:       b.bucket == nil,
		RecoveryProgress:       b.startup.reportShards,
		AutoCreate:             c.autoCreate,
		AutoCreateShards:       uint32(c.DevShards),
		InMemoryOverflowPolicy: c.SubQueuePolicy,
		AutoCreateDurable:      !c.AutoCreateMemory,
		DefaultFsync:           c.Log.FsyncMode,
	})
	for _, notice := range b.catalog.RecoveryWarnings {
		b.log.Warn(notice)
	}
	for _, o := range b.catalog.OrphanShards {
		b.log.Warn("log: found a shard whose stream is not in the catalog; its records are kept but not served",
			"lane", o.Lane, "stream", o.Stream, "shard", o.ShardIndex, "start", o.Start, "end", o.End)
	}
	return b.catalog.RecoveryErr
}

// uptime returns the monotonic time since the broker started. It is the clock of the event loops.
func (b *Broker) uptime() time.Duration { return time.Since(b.startTime) }

// createDefaultNamespace creates the tenant and namespace that clients use by default.
func (b *Broker) createDefaultNamespace(ctx context.Context) error {
	if b.catalog.Layout() != nil {
		return nil // the cluster's first node created them, and startup must not need a quorum
	}
	if _, _, err := b.catalog.CreateTenant(ctx, DefaultName, ""); err != nil {
		return err
	}
	_, _, err := b.catalog.CreateNamespace(ctx, DefaultName, DefaultName, "")
	return err
}

// loadDevCertificate loads or creates the development certificate and exports it, unless the broker
// already has a certificate.
func (b *Broker) loadDevCertificate() error {
	c := b.config
	if b.credentials.cert.Load() != nil {
		return nil
	}
	hostName, err := os.Hostname()
	if err != nil {
		b.log.Warn("cannot determine the host name; the development certificate will not include it", "error", err)
	}
	names := certNamesFor(hostName, stripPort(c.Advertise), stripPort(c.Kafka.Advertise))
	names.addListenIP(c.listenAddr.Addr())
	names.addListenIP(c.kafka.listenAddr.Addr())
	cert, err := loadOrCreateDevCertificate(filepath.Join(b.dir.Path(), "tls"), names, b.startTime)
	b.credentials.cert.Store(cert)
	if err != nil || c.TLSCertExport == "" {
		return err
	}
	return exportCertificate(c.TLSCertExport, cert.trustPEM)
}

// livenessStallLimit is how long a core may be stalled before Live returns false.
const livenessStallLimit = 10 * time.Second

// Live is a liveness check. It returns false if a core has been stalled for 10 s, in which case the
// broker should be restarted. Conditions that a restart cannot fix, such as a full or slow disk or
// a lost quorum, do not affect it. It does not block.
func (b *Broker) Live() bool { return b.monitor.LongestCoreStall() < livenessStallLimit }

// readiness returns the response of /ready, with the reasons why clients should currently use
// another broker.
func (b *Broker) readiness() api.Readiness {
	r := api.Readiness{Problems: b.monitor.LatestStatus().Problems}
	switch lifecycleState(b.state.Load()) {
	case stateStarting:
		r.Reasons = append(r.Reasons, "starting")
	case stateDraining:
		r.Reasons = append(r.Reasons, "draining: new streams are rejected")
	case stateClosed:
		r.Reasons = append(r.Reasons, "closed")
	}
	r.Reasons = slices.Concat(r.Reasons, b.monitor.UnreadyReasons(), b.store.LaneErrors(), b.membership.unreadyReasons())
	if b.listener.Memory().IsExhausted() {
		r.Reasons = append(r.Reasons, "memory_budget is used up, and closing connections cannot free it")
	}
	if b.config.Now().After(b.credentials.cert.Load().keyPair.Leaf.NotAfter) {
		r.Reasons = append(r.Reasons, "the TLS certificate has expired")
	}
	r.Ready = len(r.Reasons) == 0
	return r
}

// Drain shuts the broker down gracefully. In a cluster it first transfers the leadership of its
// lanes to other brokers. It then rejects new requests, completes those already accepted, and
// closes all client connections. It returns an error if ctx ends or Config.DrainTimeout expires
// first. The admin listener keeps running, and the caller must still call Close.
//
// With an object store, Drain ends with a backup, for which it reserves a quarter of the time. It
// returns an error if that backup fails.
func (b *Broker) Drain(ctx context.Context) error {
	if !b.advanceState(stateDraining) {
		return ErrClosed
	}
	start := b.uptime()
	err := b.drainAndBackUp(ctx, b.currentConfig().DrainTimeout)
	b.drainDurationMillis.Store(max(1, (b.uptime() - start).Milliseconds()))
	return err
}

// drainWithin transfers the leadership and drains the clients.
func (b *Broker) drainWithin(ctx context.Context, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	start := b.uptime()
	b.membership.transferLeadership(ctx)
	b.forwardKafkaBatches(ctx, limit/2-(b.uptime()-start))
	err := b.drainClients(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("draining did not finish within %v (shutdown_drain_timeout_ms); "+
			"the remaining connections are closed", limit)
	}
	return err
}

// advanceState moves the lifecycle forward to s, unless it is already there or further. It returns
// false if the broker is closed.
func (b *Broker) advanceState(s lifecycleState) bool {
	for {
		old := b.state.Load()
		if lifecycleState(old) == stateClosed {
			return false
		}
		if old >= int32(s) || b.state.CompareAndSwap(old, int32(s)) {
			return true
		}
	}
}

// Close stops the broker without waiting for its clients. It returns after all of the broker's
// goroutines have ended and a temporary data directory has been removed. Further calls wait for the
// first call and return the same error.
func (b *Broker) Close() error {
	b.closeOnce.Do(func() {
		b.state.Store(int32(stateClosed))
		// Stop in reverse order of start, so that nothing posts to an event loop that has stopped.
		if b.admin != nil {
			b.closeErr = errors.Join(b.closeErr, b.admin.Close())
		}
		if b.listener != nil {
			b.flx.Stop()
			b.closeErr = errors.Join(b.closeErr, b.listener.Close())
			b.flx.Wait()
		}
		if b.monitor != nil {
			b.monitor.Close()
		}
		if b.storage != nil {
			b.storage.Close()
		}
		close(b.quit)
		b.backgroundTasks.Wait()
		b.closeErr = errors.Join(b.closeErr, b.membership.close())
		if b.oidcKeys != nil {
			b.oidcKeys.Close()
		}
		if b.cores != nil {
			if !b.coresStarted {
				b.cores.Start() // closing the lanes needs running event loops
			}
			if b.store != nil {
				b.closeErr = errors.Join(b.closeErr, b.store.Close())
			}
			b.cores.Close()
		}
		if b.tierCache != nil {
			b.tierCache.Close()
		}
		if b.bucket != nil {
			b.bucket.Store().Close()
		}
		for _, pacer := range b.pacers {
			b.closeErr = errors.Join(b.closeErr, pacer.Close())
		}
		if b.dir != nil {
			b.closeErr = errors.Join(b.closeErr, b.dir.Close())
		}
	})
	return b.closeErr
}

// Addr returns the address that clients connect to, over QUIC or TCP. All listening cores share
// this port.
func (b *Broker) Addr() netip.AddrPort { return b.listener.Addr() }

// Ports returns the dedicated port of each listening core, in core order. It is empty if the broker
// listens only on the shared port.
func (b *Broker) Ports() []uint16 { return b.listener.DedicatedPorts() }

// AdminAddr returns the address of the admin listener, or the zero AddrPort if it is disabled.
func (b *Broker) AdminAddr() netip.AddrPort {
	if b.admin == nil {
		return netip.AddrPort{}
	}
	addr := b.admin.Addr()
	// A listener on 0.0.0.0 also accepts IPv6 and reports [::]. Return the address as it was configured.
	if configured := b.config.adminAddr.Addr(); configured.IsUnspecified() {
		return netip.AddrPortFrom(configured, addr.Port())
	}
	return addr
}

// CertificatePEM returns a copy of the broker's certificate chain in PEM form. For a development
// certificate or a cluster's own CA, a client can use it as its trusted root.
func (b *Broker) CertificatePEM() []byte {
	return append([]byte(nil), b.credentials.cert.Load().trustPEM...)
}

// CAFile returns the path of a file that contains CertificatePEM.
func (b *Broker) CAFile() string { return b.credentials.cert.Load().file }

// DataDir returns the absolute path of the data directory.
func (b *Broker) DataDir() string { return b.dir.Path() }

// MemoryBudget returns the effective memory budget in bytes.
func (b *Broker) MemoryBudget() int64 { return b.memoryBudget }

// Cores returns the number of cores, and whether they are pinned to CPUs.
func (b *Broker) Cores() (n int, pinned bool) { return len(b.shardHosts), b.config.CoreShards > 0 }

// durabilitySummary returns a short, human-readable statement of what an acknowledgement guarantees
// for durable streams with the default fsync mode. It also mentions if auto-created streams are in
// memory.
func (b *Broker) durabilitySummary() string {
	if b.membership.Node() != nil && len(b.catalog.Layout().CurrentNodes()) >= placement.MinReplicationFactor {
		return "an ack means on disk on a quorum of replicas"
	}
	text := ""
	switch b.config.Log.FsyncMode {
	case Periodic:
		text = fmt.Sprintf("periodic: an ack means written; a power cut loses at most the last %v",
			b.config.Log.SyncInterval)
	case NoSync:
		text = "none: an ack means written; a power cut loses data that the OS has not flushed"
	default:
		text = "on_commit: an ack means on disk"
	}
	if b.config.AutoCreateMemory {
		text += "; auto-created streams are in memory"
	}
	return text
}
