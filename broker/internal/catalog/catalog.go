package catalog

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/core/compat"
	"felix/fanout"
	"felix/replicate/placement"
	"felix/wal"
)

// Config configures a Catalog. New copies it.
type Config struct {
	// Hosts holds the shard host of each core, indexed by core. The lanes of State must already be
	// attached to the hosts. Hosts is required.
	Hosts []*shard.Host
	// Tenants is the table that the hosts use. The catalog sets the tenants' limits in it, and
	// whether the broker has more than one tenant. If it is nil, the catalog has a table of its own
	// without a memory budget.
	Tenants *quota.Table
	// State is the result of replaying the journal. Nil means an empty catalog.
	State *State
	// Journal stores changes durably. If it is nil, the catalog exists only in memory.
	Journal Journal
	// Build holds the supported cluster versions, which must include that of State. The zero value means ThisBuild.
	Build Build
	// RequireVersion, if not nil, is called before the journal receives an entry that raises compat.State.Required.
	// It may block on the disk. Its error rejects the entry.
	RequireVersion func(compat.Version) error
	// LacksObjectStore rejects the commands that enable tiering.
	LacksObjectStore bool
	// RecoveryProgress is passed to shard.Recover, and may be nil. If it returns an error, New stops
	// early and sets RecoveryErr.
	RecoveryProgress func(done, total int) error
	// Entropy supplies the values that distinguish a stream or cache from earlier ones with the
	// same name.
	Entropy Entropy
	// AutoCreate allows Directory.Ensure to create a missing tenant, namespace and stream on first use.
	AutoCreate bool
	// AutoCreateShards is the shard count of auto-created streams, at most model.MaxNarrowShards. Zero
	// means 1.
	AutoCreateShards uint32
	// AutoCreateDurable makes auto-created streams durable, with the slow-subscriber policy
	// catch_up. It has no effect if the broker has no lanes.
	AutoCreateDurable bool
	// InMemoryOverflowPolicy is the default slow-subscriber policy of in-memory streams.
	InMemoryOverflowPolicy fanout.Policy
	// DefaultFsync is the default fsync mode of durable streams.
	DefaultFsync wal.Mode
	// OnAccessChange, if not nil, is called after a tenant's access state has changed or the tenant
	// was deleted. It is called with an empty tenant after the cluster's signing secrets have
	// changed. It may run on any goroutine, and no catalog lock is held.
	OnAccessChange func(tenant string)
	// AuditEnabled reports whether events are recorded in the audit trail. The broker disables
	// auditing while it runs without access control. Nil disables auditing.
	AuditEnabled func() bool
	// BackupKey encrypts the passwords in backups. If it is nil, backups have no passwords.
	BackupKey []byte
	// NeedsBackupKey rejects the first password of a user, because the continuous backup could not keep it.
	NeedsBackupKey bool
	// MaxAutoCreatedStreams limits the number of auto-created streams that have not been created
	// explicitly since. At the limit, Directory.Ensure returns a *LimitError. Zero means 1,024.
	MaxAutoCreatedStreams int
	// MaxTenants, MaxNamespaces, MaxStreams and MaxTotalShards limit the size of the whole catalog.
	// A command that would exceed a limit returns a *LimitError. Zero means 4,096, 16,384, 65,536
	// and 131,072, respectively.
	MaxTenants, MaxNamespaces, MaxStreams, MaxTotalShards int
}

// A Catalog holds a broker's metadata (its State) and keeps the shards of its streams open. It is
// safe for concurrent use. Methods that take a context may block and must not be called on an event
// loop.
//
// The Catalog itself executes and replicates commands, and creates tenants, namespaces and streams. Each other subject
// has a part, which shares the Catalog's locks and its rules for concurrent use.
type Catalog struct {
	Streams, Caches Directory
	Access          Access
	Audit           AuditTrail
	Bucket          BucketOwnership
	Journal         JournalWriter
	Lanes           Lanes
	Moves           Moves
	Quotas          Quotas
	// Freshness reports whether requests may rely on this catalog. Package cluster runs it.
	Freshness Freshness

	// OrphanShards lists the shards that New found in the lanes but that belong to no known stream.
	// RecoveryWarnings holds messages for the operator from the recovery of the lanes.
	OrphanShards     []shard.OrphanShard
	RecoveryWarnings []string
	// RecoveryErr is the error of Config.RecoveryProgress. If it is set, the catalog must not be used.
	RecoveryErr error

	cfg     Config
	names   nameIndex                    // writers hold mu
	version atomic.Pointer[compat.State] // a copy of state.version

	// commandTurns admits one command at a time to mu. Tenants take turns, and revocations go first.
	// In a cluster, the command keeps its turn until its proposal has been applied.
	commandTurns *fair.Semaphore
	// listingMu is locked, after mu and before stateMu, while an entry is applied and its stream is
	// opened. Readers of tenants, namespaces and streams lock only listingMu, so they never wait for
	// the journal and never see a stream without shards.
	listingMu sync.RWMutex

	// mu guards state and serializes commands. It is held while the journal writes to disk.
	mu    sync.Mutex
	state *State
	// stateMu is locked, after mu, while an entry is applied to state. Readers that must not wait for
	// the disk, such as Access.Tenant, lock only stateMu.
	stateMu sync.RWMutex
	// deletedStreamsPruneThreshold is the size of state.deletedStreams above which
	// pruneDeletedStreams runs next.
	deletedStreamsPruneThreshold int
	recordings                   []*Recording // guarded by mu

	// descriptionMu serializes storeStreamDescription, so that an older description of a stream cannot
	// overwrite a newer one. It is locked before listingMu.
	descriptionMu sync.Mutex

	streamChanges streamChangeSignals // see StreamsChanged

	// The remaining fields are used only in a cluster; see cluster.go.
	layout          atomic.Pointer[placement.Layout]
	appliedRevision atomic.Pointer[appliedRevision]
	streamsByID     *xsync.MapOf[uint64, *shard.Stream]
	pendingProposal *proposal // guarded by mu
}

// New returns a Catalog for cfg.State and opens its streams. It must be called before the event
// loops start. On a standalone broker it recovers the shards from the lanes, which blocks on the
// disk. It panics if cfg is invalid.
func New(cfg Config) *Catalog {
	if len(cfg.Hosts) == 0 || cfg.AutoCreateShards > model.MaxNarrowShards {
		panic(fmt.Sprintf("BUG: catalog: invalid Config: %d hosts, AutoCreateShards %d", len(cfg.Hosts), cfg.AutoCreateShards))
	}
	cfg.AutoCreateShards = cmp.Or(cfg.AutoCreateShards, 1)
	cfg.MaxAutoCreatedStreams = cmp.Or(cfg.MaxAutoCreatedStreams, defaultMaxAutoCreatedStreams)
	cfg.MaxTenants = cmp.Or(cfg.MaxTenants, defaultMaxTenants)
	cfg.MaxNamespaces = cmp.Or(cfg.MaxNamespaces, defaultMaxNamespaces)
	cfg.MaxStreams = cmp.Or(cfg.MaxStreams, defaultMaxStreams)
	cfg.MaxTotalShards = cmp.Or(cfg.MaxTotalShards, defaultMaxTotalShards)
	c := &Catalog{cfg: cfg, state: cfg.State, names: newNameIndex()}
	c.Streams = Directory{catalog: c, kind: model.KindStream}
	c.Caches = Directory{catalog: c, kind: model.KindCache}
	c.Access = Access{catalog: c}
	c.Audit = AuditTrail{catalog: c}
	c.Bucket = BucketOwnership{catalog: c, changed: make(chan struct{}, 1)}
	c.Journal = JournalWriter{catalog: c}
	c.Lanes = Lanes{catalog: c}
	c.Moves = Moves{catalog: c, changed: make(chan struct{}, 1)}
	c.Quotas = Quotas{catalog: c, byTenant: make(map[string]*tenantQuota)}
	c.streamsByID = xsync.NewMapOf[uint64, *shard.Stream]()
	c.commandTurns = fair.NewSemaphore(fair.Limits{Slots: 1})
	if c.state == nil {
		c.state = newState()
	}
	if cfg.Build.Versions == (compat.Range{}) {
		c.cfg.Build = ThisBuild()
	}
	c.version.Store(new(c.state.version))
	c.setAppliedRevision(0)
	c.Bucket.publish()
	c.publishRetentionPause()
	c.state.accessIsShared = true
	c.state.moves.unannounced = nil // the shards are opened with the results of these moves
	if cfg.Tenants == nil {
		c.cfg.Tenants = quota.NewTable(0)
	}
	c.Quotas.init()
	if c.state.layout == nil {
		c.state.renewInMemoryOrigins(cfg.Entropy)
	}
	for _, id := range slices.Sorted(maps.Keys(c.state.streams)) {
		c.openStream(c.state.streams[id])
	}
	if c.state.layout != nil {
		c.startClusterMode() // A cluster opens its lanes later, while the event loops run.
		return c
	}
	c.OrphanShards, c.RecoveryWarnings, c.RecoveryErr = shard.Recover(cfg.Hosts, func(id uint64) *shard.Stream {
		if s := c.state.streams[id]; s != nil {
			return s.Stream
		}
		return c.state.deletedStreams[id]
	}, cfg.RecoveryProgress)
	if c.RecoveryErr != nil {
		return c
	}
	c.state.audit.discardFlushed(c.state.internalStreams[auditStreamConfig.Name], c.state.revision)
	for _, o := range c.OrphanShards {
		// Never reuse an orphan's stream ID.
		c.state.revision = max(c.state.revision, o.Stream)
	}
	for _, s := range c.state.streams {
		if s.Config.Durable {
			s.RestoreDescription(s.toCreateEntry().encode())
		}
	}
	return c
}

// execute runs a command that changes the catalog.
//
// plan validates the command against the current state and returns the entry that implements it, or
// nil if nothing needs to change. execute writes the entry to the journal and applies it. If the
// command succeeds and onApplied is not nil, onApplied is then called to read the resulting state.
// Both callbacks run with c.mu held.
//
// execute returns the entry's revision, or 0 if there was no entry. It blocks until the shards of
// any deleted streams are closed.
func (c *Catalog) execute(ctx context.Context, plan func() (*entry, error), onApplied func()) (revision uint64, err error) {
	if err := ctx.Err(); err != nil {
		return 0, err
	}
	if c.Layout() != nil {
		return c.executeInCluster(ctx, plan, onApplied)
	}
	endTurn, err := c.commandTurns.Acquire(ctx, commandOwner(ctx))
	if err != nil {
		return 0, err
	}
	c.mu.Lock()
	if c.state.layout != nil { // the broker has bootstrapped a cluster in the meantime
		c.mu.Unlock()
		endTurn()
		return c.executeInCluster(ctx, plan, onApplied)
	}
	var deleted []*shard.Stream
	e, err := c.prepareEntry(ctx, plan)
	if e != nil {
		deleted, err = c.writeAndApply(e)
	}
	if err == nil && onApplied != nil {
		onApplied()
	}
	snapshotDue := c.Journal.isSnapshotDue()
	c.mu.Unlock()
	endTurn()
	if e == nil || err != nil {
		return 0, err
	}
	err = c.afterApply(ctx, e, deleted)
	if snapshotDue {
		c.Journal.Snapshot()
	}
	return e.Revision, err
}

// commandOwnerContextKey is the context key for a fair.Owner that overrides commandOwner's default.
type commandOwnerContextKey struct{}

// commandOwner returns the owner in whose turn a command runs. By default, that is the tenant of the
// context's actor. The broker's own commands and those of the admin socket have the empty name.
func commandOwner(ctx context.Context) fair.Owner {
	if owner, ok := ctx.Value(commandOwnerContextKey{}).(fair.Owner); ok {
		return owner
	}
	actor, _ := ctx.Value(actorContextKey{}).(Actor)
	return fair.Owner{Name: actor.PrincipalTenant}
}

// prepareEntry calls plan, checks the resulting entry against the cluster version and the size
// limits, and adds its revision and audit event. It returns a nil entry if the command is rejected
// or changes nothing. The caller holds c.mu.
func (c *Catalog) prepareEntry(ctx context.Context, plan func() (*entry, error)) (*entry, error) {
	e, err := plan()
	if e == nil || err != nil {
		return nil, err
	}
	e.UsedEpochs = c.state.usedEpochs(e)
	if err := c.checkGates(e); err != nil {
		return nil, err
	}
	if err := c.Quotas.checkSizeLimits(e); err != nil {
		return nil, err
	}
	e.Revision = c.state.revision + 1
	// Access changes other than quotas are always audited. This covers the change that enables
	// access control, which is made while auditing is still disabled.
	actor, hasActor := ctx.Value(actorContextKey{}).(Actor)
	if hasActor && (c.Audit.isEnabled() || e.Op == opChangeAccess && !e.AccessChange.IsQuota()) {
		e.Audit = c.state.newAuditEvent(e, actor)
	}
	return e, nil
}

// writeAndApply writes e to the journal, applies it, updates the name index, and returns the
// streams that e deleted. The caller holds c.mu.
func (c *Catalog) writeAndApply(e *entry) (deleted []*shard.Stream, err error) {
	if err := c.prepareVersion(e); err != nil {
		return nil, err
	}
	if err := c.Journal.append(e); err != nil {
		if c.state.layout == nil {
			// The entry may have reached the disk, so its revision must not be reused.
			c.state.revision++
		}
		return nil, err
	}
	for _, r := range c.recordings {
		r.add(e)
	}
	c.listingMu.Lock()
	c.stateMu.Lock()
	wasShared := c.state.isShared()
	created, deleted, err := c.state.apply(e)
	c.version.Store(new(c.state.version))
	c.Bucket.publish()
	c.publishRetentionPause()
	c.Quotas.apply(e, deleted, wasShared)
	c.stateMu.Unlock()
	if err != nil {
		panic(fmt.Sprintf("BUG: catalog: apply validated entry %+v: %v", e, err))
	}
	for _, s := range deleted {
		c.unregisterStream(s)
	}
	if created != nil {
		c.openStream(created)
	}
	c.openAddedShards(e)
	c.Moves.announce(e)
	c.announceStreamChanges(e, created, deleted)
	c.listingMu.Unlock()
	if c.state.layout != nil {
		// A cluster applies its entries one at a time, so releasing c.mu would let no other entry pass.
		c.Journal.snapshot(func(work func()) { work() })
	}
	return deleted, nil
}

// afterApply calls Config.OnAccessChange if e affects access, and closes the shards of the deleted
// streams. It runs without c.mu, because posting to a busy event loop can block.
func (c *Catalog) afterApply(ctx context.Context, e *entry, deleted []*shard.Stream) (err error) {
	secretsChanged := e.LayoutStep != nil && e.LayoutStep.TokenSecrets != nil
	if (e.Op == opChangeAccess || e.Op == opDeleteTenant || secretsChanged) && c.cfg.OnAccessChange != nil {
		c.cfg.OnAccessChange(e.Tenant)
	}
	if e.Op == opFinishMove && c.Layout() == nil {
		c.storeStreamDescription(e.Move.Stream)
	}
	for _, s := range deleted {
		if closeErr := s.Close(ctx); closeErr != nil {
			err = fmt.Errorf("%s is deleted; its shards are still closing: %w", quotedName(&s.Config), closeErr)
		}
	}
	return err
}

// storeStreamDescription stores the current definition of a durable stream in the lane of its first
// shard, so that Rebuild can recreate the stream if the journal is lost. It does nothing for an
// in-memory stream.
func (c *Catalog) storeStreamDescription(target *shard.Stream) {
	if !target.Config.Durable {
		return
	}
	c.descriptionMu.Lock()
	defer c.descriptionMu.Unlock()
	c.listingMu.RLock()
	var text []byte
	if s := c.state.streams[target.ID]; s != nil {
		text = s.toCreateEntry().encode()
	}
	c.listingMu.RUnlock()
	if text != nil {
		target.StoreDescription(text)
	}
}

// openStream creates the shards of s and, unless s is internal, adds s to the name index for
// Resolve.
func (c *Catalog) openStream(s *stream) {
	s.SetPlacements(s.placements)
	if c.state.layout != nil {
		c.openStreamInCluster(s)
	} else {
		s.Open(c.cfg.Hosts, s.shardLaneIDs)
	}
	if !isInternal(&s.Config) {
		c.names.add(s.Stream)
	}
}

// unregisterStream removes a deleted stream from the name index. The caller must still close its
// shards.
func (c *Catalog) unregisterStream(s *shard.Stream) {
	if !s.Config.Durable {
		c.streamsByID.Delete(s.ID)
	} else if c.state.layout != nil {
		// A cluster remembers thousands of deleted streams, which must not keep their shards in memory.
		c.stateMu.Lock()
		placeholder := c.state.addDeletedStream(s.ID)
		c.stateMu.Unlock()
		placeholder.SetOrigin(s.Origin())
		c.streamsByID.Store(s.ID, placeholder)
	}
	c.names.remove(s)
	c.deletedStreamsPruneThreshold -= len(s.Shards()) - 1 // Each shard holds memory until its stream is pruned.
	if len(c.state.deletedStreams) > c.deletedStreamsPruneThreshold {
		c.pruneDeletedStreams()
		c.deletedStreamsPruneThreshold = 2*len(c.state.deletedStreams) + 64
	}
}

// IsDeletedStream reports whether id belongs to a deleted durable stream whose shards the lanes may
// still have to remove.
func (c *Catalog) IsDeletedStream(id uint64) bool {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.deletedStreams[id] != nil
}

// pruneDeletedStreams removes from state.deletedStreams the streams whose data every lane has
// purged. No node of a cluster knows that, so a cluster keeps the maxDeletedStreams streams with the highest IDs.
func (c *Catalog) pruneDeletedStreams() {
	c.stateMu.Lock() // for IsDeletedStream
	defer c.stateMu.Unlock()
	if c.state.layout == nil {
		maps.DeleteFunc(c.state.deletedStreams, func(_ uint64, s *shard.Stream) bool { return s.Purged() })
		return
	}
	ids := slices.Sorted(maps.Keys(c.state.deletedStreams))
	for _, id := range ids[:max(len(ids)-maxDeletedStreams, 0)] {
		delete(c.state.deletedStreams, id)
		c.streamsByID.Delete(id)
	}
}

// Counts holds the number of objects of each type in a catalog. Streams excludes caches and
// internal streams. AutoCreatedStreams counts auto-created streams and caches.
type Counts struct{ Tenants, Namespaces, Streams, Caches, AutoCreatedStreams, Shards int }

// EmitMetrics calls emit with the name and value of each metric derived from c.
func (c Counts) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_tenants", float64(c.Tenants))
	emit("felix_namespaces", float64(c.Namespaces))
	emit("felix_streams", float64(c.Streams))
	emit("felix_caches", float64(c.Caches))
	emit("felix_shards", float64(c.Shards))
}

// StandaloneRevision is like Revision for a standalone broker. It does not wait for the journal.
func (c *Catalog) StandaloneRevision() uint64 {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.revision
}

// Counts returns the current number of objects in the catalog.
func (c *Catalog) Counts() Counts {
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	st := c.state
	streams := len(st.streams) - st.cacheCount - len(st.internalStreams)
	return Counts{len(st.tenants.names), st.namespaceCount, streams, st.cacheCount, st.autoCreatedCount, st.shardCount}
}

// Tenant returns the named tenant, or an error that wraps ErrNotFound or ErrInvalid.
func (c *Catalog) Tenant(name string) (Tenant, error) {
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	t, err := c.state.findTenant(name)
	if err != nil {
		return Tenant{}, err
	}
	return t.Tenant, nil
}

// Tenants returns one page of tenants, sorted by name. next is the cursor of the following page, or
// "" on the last page.
func (c *Catalog) Tenants(p Page) (list []Tenant, next string, err error) {
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	found, next := c.state.tenants.page(p)
	for _, t := range found {
		list = append(list, t.Tenant)
	}
	return list, next, nil
}

// Namespace returns the named namespace, or an error that wraps ErrNotFound or ErrInvalid.
func (c *Catalog) Namespace(tenant, name string) (Namespace, error) {
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	n, err := c.state.findNamespace(tenant, name)
	if err != nil {
		return Namespace{}, err
	}
	return n.Namespace, nil
}

// Namespaces returns one page of a tenant's namespaces, sorted by name. next is the cursor of the
// following page, or "" on the last page.
func (c *Catalog) Namespaces(tenant string, p Page) (list []Namespace, next string, err error) {
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	t, err := c.state.findTenant(tenant)
	if err != nil {
		return nil, "", err
	}
	found, next := t.namespaces.page(p)
	for _, n := range found {
		list = append(list, n.Namespace)
	}
	return list, next, nil
}

// Shards returns the shards of all caches and streams except internal streams, ordered by tenant,
// namespace, kind (caches first), name and shard index.
func (c *Catalog) Shards() (list []*shard.Shard) {
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	for _, tenant := range c.state.tenants.names {
		namespaces := &c.state.tenants.byName[tenant].namespaces
		for _, namespace := range namespaces.names {
			for _, kind := range []model.Kind{model.KindCache, model.KindStream} {
				names := namespaces.byName[namespace].tableFor(kind)
				for _, name := range names.names {
					list = append(list, names.byName[name].Shards()...)
				}
			}
		}
	}
	return list
}
