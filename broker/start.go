package broker

import (
	"context"
	"time"

	"felix/broker/internal/admin"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/service"
	"felix/netio/flow"
)

// start creates and starts the components in dependency order. If it fails, Close releases the
// components that exist.
func (b *Broker) start(ctx context.Context) error {
	if err := b.acquireResources(ctx); err != nil {
		return err
	}
	b.membership = b.newMembership()
	if err := b.membership.JoinIfNeeded(ctx); err != nil {
		return err
	}
	state, err := b.openStore()
	if err != nil {
		return err
	}
	if err := b.config.checkBackupKey(state); err != nil {
		return err
	}
	if err := b.restoreAccessControl(state); err != nil {
		return err
	}
	if err := b.openCatalog(state); err != nil {
		return err
	}
	if err := b.createServices(); err != nil {
		return err
	}
	if err := b.listeners.openClients(b); err != nil {
		return err
	}
	b.createWorkers()
	if err := b.startCores(ctx, state); err != nil {
		return err
	}
	b.startServing()
	return nil
}

// acquireResources creates the cores, locks the data directory and reads the credential files. It ends by opening a
// configured admin listener, so that probes get a response during the later phases.
func (b *Broker) acquireResources(ctx context.Context) error {
	if err := b.objects.open(); err != nil {
		return err
	}
	if err := b.cores.create(b.objects.tierCache); err != nil {
		return err
	}
	if err := b.awaitKilledPredecessor(ctx); err != nil {
		return err
	}
	if err := b.listeners.checkPortsAvailable(); err != nil {
		return err
	}
	if err := b.openDataDir(); err != nil {
		return err
	}
	files, err := readCredentials(&b.config.Config, b.config.Now())
	if err != nil {
		return err
	}
	b.credentials.update(files)
	if !b.listeners.isAdminConfigured() {
		return nil
	}
	return b.listeners.openAdmin(b.startup)
}

// openStore recovers the lanes of a standalone broker, and returns the replayed state of the catalog.
func (b *Broker) openStore() (*catalog.State, error) {
	c := &b.config
	b.startup.expectLanes(b.dir.CountLanes())
	backend := c.Log.Backend
	writesOnLoop := c.CoreShards > 0 // unpinned, single syncs took 10 % longer this way
	if b.network.InMemory() {
		backend = StorageSync // waiting for io_uring would stop the clock of a synctest bubble
		writesOnLoop = false
	}
	var scrubRate flow.TokenBucket // shared by all lanes
	scrubPause := func(bytes int) time.Duration {
		now := b.uptime()
		return scrubRate.Charge(now, bytes, c.Log.ScrubBytesPerSec) - now
	}
	b.store = datadir.NewStore(b.dir, datadir.StoreConfig{
		Hosts:             b.cores.hosts,
		WritesOnLoop:      writesOnLoop,
		FS:                c.laneFS,
		Backend:           backend,
		SegmentBytes:      c.Log.SegmentBytes,
		SyncInterval:      c.Log.SyncInterval,
		PurgeAfter:        c.Log.purgeStage(),
		DefragBytesPerSec: c.Log.DefragBytesPerSec,
		IndexCacheBytes:   c.Log.IndexCacheBytes,
		ScrubInterval:     c.Log.ScrubInterval,
		ScrubPause:        scrubPause,
		AcceptLostLane:    c.Log.AcceptLostLane,
		RecoveryProgress:  b.startup.reportLane,
		Now:               c.Now,
		Elapsed:           b.uptime,
		Logger:            b.log,
	})
	return b.store.Open()
}

// restoreAccessControl loads the signing secrets, the cluster identity and the certificate, and decides whether clients
// must authenticate.
func (b *Broker) restoreAccessControl(state *catalog.State) error {
	if err := b.auth.openKeyring(); err != nil {
		return err
	}
	if err := b.membership.Resume(state.Layout(), b.auth.keyring); err != nil {
		return err
	}
	b.identity.Name = b.membership.Name()
	if err := b.credentials.loadDevCertificate(); err != nil {
		return err
	}
	if err := b.auth.open(state); err != nil {
		return err
	}
	if b.listeners.isAdminConfigured() {
		return nil
	}
	return b.listeners.openAdmin(b.startup) // whether the default socket is needed depends on authentication
}

// openCatalog creates the catalog from the replayed state, and logs a warning for each mismatch
// between the catalog and the write-ahead log. It fails if the recovery of the shards is interrupted.
func (b *Broker) openCatalog(state *catalog.State) error {
	c := b.config
	backupKey, err := readBackupKey(c.BackupKeyFile)
	if err != nil {
		return err
	}
	b.catalog = catalog.New(catalog.Config{
		OnAccessChange:         b.auth.onAccessChanged,
		AuditEnabled:           func() bool { return !b.auth.isDisabled.Load() },
		BackupKey:              backupKey,
		NeedsBackupKey:         c.needsBackupKey(),
		Hosts:                  b.cores.hosts,
		Tenants:                b.tenants,
		Entropy:                catalogEntropy(b.clusterNow),
		State:                  state,
		Journal:                b.store.Journal(),
		Build:                  c.effectiveBuild(),
		RequireVersion:         b.dir.RequireVersion,
		LacksObjectStore:       b.objects.bucket == nil,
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
	if err := b.catalog.RecoveryErr; err != nil {
		return err
	}
	b.objects.attach(b.catalog)
	return b.store.AttachCatalog(b.catalog)
}

// catalogEntropy returns the catalog's sources of randomness and wall-clock time.
func catalogEntropy(now func() time.Time) catalog.Entropy {
	return catalog.Entropy{
		Random:    randomUint64,
		NowMicros: func() int64 { return now().UnixMicro() },
	}
}

// createServices creates the components that execute requests, independently of their protocol.
func (b *Broker) createServices() (err error) {
	c := &b.config
	b.node = cluster.NewLocalNode(cluster.LocalConfig{
		Name: b.identity.Name, Catalog: b.catalog, Hosts: b.cores.hosts, Describe: b.reporter.describeNode,
	})
	b.membership.Attach(b.catalog, b.node)
	b.disk = &diskMeter{environment: b.environment, store: b.store, node: b.node}
	b.audit = &auditWriter{catalog: b.catalog, now: c.Now}
	b.service, err = service.New(service.Config{
		AutoCreateOnRead: b.config.AutoCreateOnRead,
		Cores:            b.cores.group,
		Catalog:          b.catalog,
		Tenants:          b.tenants,
		Sessions:         b.auth.sessions,
		Now:              b.clusterNow,
		LocalNow:         c.Now,
		Limits:           b.reloader.currentLimits(),
		Quotas:           c.Quotas,
		FreeDiskBytes:    b.disk.freeBytesPerReplica,
	})
	if err != nil {
		return err
	}
	b.transactions = b.newTransactionCoordinator()
	b.service.Transactions = b.transactions
	b.kafkaGroups = b.newKafkaCoordinator()
	b.cuts = cut.New(cut.Config{
		Catalog: b.catalog, Hosts: b.cores.hosts, Node: b.node, Random: bucket.Random, Elapsed: b.uptime,
	})
	return nil
}

// createWorkers creates the components that work in the background. It does not start them.
func (b *Broker) createWorkers() {
	b.balancer = b.newBalancer()
	b.mover = mover.New(mover.Config{
		Catalog:     b.catalog,
		Hosts:       b.cores.hosts,
		BytesPerSec: func() int64 { return b.reloader.currentConfig().Log.MoveBytesPerSec },
		Elapsed:     b.uptime,
		Log:         b.log,
	})
	b.cleaner = b.newCleaner()
	b.objects.createWorkers(b)
	b.monitor = b.newMonitor()
	b.objects.monitor = b.monitor
	b.storage = b.newStorageManager()
	b.node.SetHandlers(b.peerHandlers()...)
}

// startCores starts the event loops, and then the broker's part in its cluster.
func (b *Broker) startCores(ctx context.Context, state *catalog.State) error {
	var node *cluster.Node
	if state.Layout() != nil {
		node = b.membership.NewNode()
	}
	b.cores.start(b.service, b.listeners.flx)
	if err := b.createDefaultNamespace(ctx); err != nil {
		return err
	}
	if err := b.reloader.defaultRetention.acceptAtFirstStart(ctx); err != nil {
		return err
	}
	return b.membership.Start(ctx, node)
}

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

// startServing starts the background tasks, and lets the listeners accept clients.
func (b *Broker) startServing() {
	b.auth.oidcKeys.Refresh(b.catalog.Access.Issuers())
	b.tasks.start(b.maintenanceLoop)
	b.tasks.start(b.audit.run)
	b.tasks.start(b.removeRetiringLanes)
	b.tasks.start(b.store.ScrubMetaFiles)
	b.tasks.start(b.mover.Run)
	b.tasks.start(b.cleaner.Run)
	b.tasks.start(b.kafkaGroups.Run)
	b.tasks.start(b.transactions.Run)
	b.objects.start(b.tasks)
	b.monitor.Start()
	b.tasks.start(b.newDiskGuard().Run)
	b.tasks.start(b.service.Budgets().Run)
	b.listeners.start(b.tasks)
	b.tasks.start(b.balancer.Run)
	b.tasks.start(b.reloader.defaultRetention.run)
}

// maintenanceLoop runs the broker's periodic tasks until Close: it expires sessions, measures quota
// usage, maintains the cluster membership, and refreshes keys and certificates.
func (b *Broker) maintenanceLoop(ctx context.Context) {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	lastRefresh, lastLogged := b.uptime(), b.uptime()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		b.auth.sessions.SweepExpired(b.clusterNow())
		b.cores.endLeasesOfRemoved(b.auth.sessions.HasEnded)
		b.service.MeasureUsage()
		b.membership.RunMaintenance(b.reloader.currentConfig().Cluster.MaxStaleness)
		if n := b.membership.Node(); n != nil {
			b.service.ExchangeUsageWithPeers(n.ExchangeGossip)
		}
		b.auth.oidcKeys.Refresh(b.catalog.Access.Issuers())
		if b.uptime()-lastRefresh >= credentialRefreshInterval {
			lastRefresh = b.uptime()
			b.reloader.refreshCredentials()
		}
		if b.uptime()-lastLogged >= authWarningInterval {
			lastLogged = b.uptime()
			b.auth.logWarnings()
		}
	}
}

// adminConfig returns the dependencies of the admin API.
func (b *Broker) adminConfig() admin.Config {
	c := &b.config
	return admin.Config{
		FirstIdentityEnablesAuth: true,

		Catalog:             b.catalog,
		Sessions:            b.auth.sessions,
		Now:                 b.clusterNow,
		LocalNow:            c.Now,
		ProviderKeys:        b.auth.oidcKeys,
		TokenTTL:            c.TokenLifetime,
		ListSubscriptions:   b.monitor.Subscriptions,
		Health:              b.monitor,
		KafkaGroups:         b.kafkaGroups,
		IsLive:              b.Live,
		Service:             b.service,
		OnAuthRejected:      b.service.RecordRejection,
		Readiness:           b.reporter.readiness,
		WriteMetrics:        b.WriteMetrics,
		UpgradeStatus:       b.UpgradeStatus,
		BeginFinalization:   b.beginFinalization,
		RotateSigningSecret: b.auth.rotateSigningSecret,
		Quota:               b.service.Quota,
		Cluster:             b.membership,
		Configuration:       b,
		Storage:             b.storage,
		Connections:         b.connectionDirectory(),
		Bucket:              b.objects,
		WriteBackup:         b.writeBackup,
		Node:                b.node,
		Diagnostics:         b.reporter.newDoctorConfig(),
		Logger:              c.Logger,
	}
}
