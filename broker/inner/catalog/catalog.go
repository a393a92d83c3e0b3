package catalog

import (
	"context"
	"fmt"
	"hash/maphash"
	"maps"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/broker/inner/shard"
	"felix/fanout"
	"felix/replicate/placement"
	"felix/wal"
)

// Config is what a Catalog is given. It is copied by New.
type Config struct {
	// Hosts are the hosts of all cores, by core, with the lanes of State. Required.
	Hosts []*shard.Host
	// State is what the journal holds. Nil means an empty catalog.
	State *State
	// Journal keeps the changes. Nil means that the catalog is gone with the process.
	Journal Journal
	// Entropy distinguishes streams and caches from earlier ones of the same name.
	Entropy Entropy
	// AutoCreate lets Ensure create tenant, namespace and stream on first use.
	AutoCreate bool
	// AutoCreateShards is the number of shards of streams that Ensure creates. Zero means 1; at most replicate.MaxShards.
	AutoCreateShards uint32
	// AutoCreateDurable makes them durable where a host has a lane, with the rule catch_up.
	AutoCreateDurable bool
	// MemoryOnSlow is the rule for a full queue of streams in memory that name none.
	MemoryOnSlow fanout.Policy
	// DefaultFsync is what records of durable streams wait for that name no mode.
	DefaultFsync wal.Mode
	// OnAccessChange is called when something was changed of who may do what in a tenant, and when a tenant is gone; from any
	// goroutine, without a lock. Nil means nobody.
	OnAccessChange func(tenant string)
	// AuditEnabled reports whether there is an audit trail: not while anybody may do anything. Nil means never.
	AuditEnabled func() bool
	// MaxAutoStreams bounds the streams that Ensure has created and nobody has by name: then *LimitError. Zero means
	// 1,024.
	MaxAutoStreams int
	// MaxTenants, MaxNamespaces, MaxStreams and MaxTotalShards bound the whole catalog: then *LimitError. Zero means
	// 4,096, 16,384, 65,536 and 131,072.
	MaxTenants, MaxNamespaces, MaxStreams, MaxTotalShards int
}

// A Catalog is the State of a broker with its streams open, under a lock. Methods may be called from any goroutine,
// those with a context from any but a loop's.
type Catalog struct {
	*sharedState
	kind shard.Kind // KindCache: the methods about streams are about caches
}

// Caches returns the same catalog with the caches in the place of the streams: Stream finds a cache, and so on.
func (c *Catalog) Caches() *Catalog { return &Catalog{c.sharedState, shard.KindCache} }

// sharedState is the catalog itself.
type sharedState struct {
	// Orphans and Notices are what New found in the lanes: shards of no stream, and lines for the operator.
	Orphans []shard.Orphan
	Notices []string

	cfg           Config
	laneIDsByHost [][]uint64 // ids by host, of those that have any
	seed          maphash.Seed

	// directory finds streams by the hash of their names, those of equal hash in one slice, without a lock. Slices are
	// replaced, never changed. Written under mu.
	directory *xsync.MapOf[uint64, []*shard.Stream]

	mu    sync.Mutex
	state *State
	// stateMu is held, inside mu, while the state changes: what reads rights.Tenants takes it alone, and never waits for
	// the journal's disk.
	stateMu        sync.RWMutex
	pruneThreshold int // deleted streams in state at which those that are through are taken out

	descriptionMu sync.Mutex // taken before mu, so that the newest description of a stream is the last

	// In a cluster; see cluster.go.
	layout       atomic.Pointer[placement.Layout]
	applied      atomic.Pointer[appliedRevision]
	byID         *xsync.MapOf[uint64, *shard.Stream]
	proposalLock chan struct{} // capacity 1: a lock for proposal, which mu guards besides
	proposal     *proposal
}

// New opens the streams of a State. It is called before the loops run and waits for the disk, if there are lanes. It
// panics when cfg is not valid.
func New(cfg Config) *Catalog {
	if len(cfg.Hosts) == 0 || cfg.AutoCreateShards > shard.MaxShards {
		panic(fmt.Sprintf("BUG: catalog: %d hosts, DevShards %d", len(cfg.Hosts), cfg.AutoCreateShards))
	}
	setDefault(&cfg.AutoCreateShards, 1)
	setDefault(&cfg.MaxAutoStreams, 1024)
	setDefault(&cfg.MaxTenants, 4096)
	setDefault(&cfg.MaxNamespaces, 16384)
	setDefault(&cfg.MaxStreams, 65536)
	setDefault(&cfg.MaxTotalShards, 131072)
	// The seed decides only where entries lie in a table of this process.
	c := &Catalog{sharedState: &sharedState{cfg: cfg, state: cfg.State, seed: maphash.MakeSeed()}}
	c.directory = xsync.NewMapOf[uint64, []*shard.Stream]()
	c.byID, c.proposalLock = xsync.NewMapOf[uint64, *shard.Stream](), make(chan struct{}, 1)
	if c.state == nil {
		c.state = newState()
	}
	for _, h := range cfg.Hosts {
		if ids := h.LaneIDs(); len(ids) > 0 {
			c.laneIDsByHost = append(c.laneIDsByHost, ids)
		}
	}
	if c.state.layout == nil {
		c.state.renewInMemoryOrigins(cfg.Entropy)
	}
	for _, id := range slices.Sorted(maps.Keys(c.state.streams)) {
		c.openStream(c.state.streams[id])
	}
	if c.state.layout != nil {
		c.startClusterMode() // its lanes are opened while the loops run
		return c
	}
	c.Orphans, c.Notices = shard.Recover(cfg.Hosts, func(id uint64) *shard.Stream {
		if s := c.state.streams[id]; s != nil {
			return s.Stream
		}
		return c.state.deleted[id]
	})
	c.state.audit.discardFlushed(c.state.internal[auditStreamConfig.Name], c.state.revision)
	for _, o := range c.Orphans {
		c.state.revision = max(c.state.revision, o.Stream) // their ids are not used again
	}
	for _, s := range c.state.streams {
		if s.Config.Durable {
			s.RestoreDescription(s.createEntry().encode())
		}
	}
	return c
}

func setDefault[T int | uint32](field *T, value T) {
	if *field == 0 {
		*field = value
	}
}

// execute changes the catalog in three steps. decide checks a command against the present state and returns the entry that
// carries it out, or nil when all is as it should be; the journal takes the entry; State.apply makes it so. look sees
// the state after that. revision is that of the entry, 0 without one. do returns when the shards of deleted streams are
// closed.
func (c *Catalog) execute(ctx context.Context, plan func() (*entry, error), observe func()) (revision uint64, err error) {
	if err := ctx.Err(); err != nil {
		return 0, err
	}
	c.mu.Lock()
	if c.state.layout != nil {
		c.mu.Unlock()
		return c.executeInCluster(ctx, plan, observe)
	}
	var deleted []*shard.Stream
	e, err := c.prepareEntry(ctx, plan)
	if e != nil {
		deleted, err = c.writeAndApply(e)
	}
	if err == nil && observe != nil {
		observe()
	}
	c.mu.Unlock()
	if e == nil || err != nil {
		return 0, err
	}
	return e.Revision, c.afterApply(ctx, e, deleted)
}

// prepareEntry returns the whole entry of a command, nil when it has none or is refused. The mutex is held.
func (c *Catalog) prepareEntry(ctx context.Context, plan func() (*entry, error)) (*entry, error) {
	e, err := plan()
	if e == nil || err != nil {
		return nil, err
	}
	if layout, feature := c.state.layout, e.version2Feature(); layout != nil && layout.Version < 2 && feature != "" {
		return nil, fmt.Errorf("%w: a broker of the cluster does not know %s yet; finish the upgrade first",
			placement.ErrRejected, feature)
	}
	if err := c.state.checkSize(e); err != nil {
		return nil, err
	}
	e.Revision = c.state.revision + 1
	// The first identity is audited, too, although it is made while anybody may.
	if actor, ok := ctx.Value(actorKey{}).(Actor); ok && (c.auditEnabled() || e.Op == opAccess && e.AccessChange.Quota == nil) {
		e.Audit = c.state.newAuditEvent(e, actor)
	}
	return e, nil
}

// writeAndApply writes and applies an entry, and returns the streams that it has deleted. The mutex is held.
func (c *Catalog) writeAndApply(e *entry) (deleted []*shard.Stream, err error) {
	if err := c.appendToJournal(e); err != nil {
		if c.state.layout == nil {
			c.state.revision++ // the entry may be there after a restart
		}
		return nil, err
	}
	c.stateMu.Lock()
	created, deleted, err := c.state.apply(e)
	c.stateMu.Unlock()
	if err != nil {
		panic(fmt.Sprintf("BUG: catalog: %+v was decided: %v", e, err))
	}
	for _, s := range deleted {
		c.unregisterStream(s)
	}
	if created != nil {
		c.openStream(created)
	}
	c.compactJournal()
	return deleted, nil
}

// afterApply tells sessions and shards of an entry, outside the lock: a loop may be slow to take the post.
func (c *Catalog) afterApply(ctx context.Context, e *entry, deleted []*shard.Stream) (err error) {
	if (e.Op == opAccess || e.Op == opDeleteTenant || e.LayoutStep != nil && e.LayoutStep.Secrets != nil) && c.cfg.OnAccessChange != nil {
		c.cfg.OnAccessChange(e.Tenant)
	}
	for _, s := range deleted {
		if closeErr := s.Close(ctx); closeErr != nil {
			err = fmt.Errorf("%s is deleted; its shards are still closing: %w", quotedName(&s.Config), closeErr)
		}
	}
	return err
}

// storeDescription keeps in the log what Rebuild needs of a stream that was created or changed.
func (c *Catalog) storeDescription(target *shard.Stream) {
	if !target.Config.Durable {
		return
	}
	c.descriptionMu.Lock()
	defer c.descriptionMu.Unlock()
	c.mu.Lock()
	var text []byte
	if s := c.state.streams[target.ID]; s != nil {
		text = s.createEntry().encode()
	}
	c.mu.Unlock()
	if text != nil {
		target.Describe(text)
	}
}

// openStream makes the shards of a stream and has Resolve find it.
func (c *Catalog) openStream(s *stream) {
	if c.state.layout != nil {
		c.openInCluster(s)
	} else {
		s.Open(c.cfg.Hosts, s.lanes)
	}
	if isInternal(&s.Config) {
		return
	}
	h := c.hashName(&s.Config)
	list, _ := c.directory.Load(h)
	c.directory.Store(h, append(slices.Clone(list), s.Stream))
}

// unregisterStream takes a deleted stream out of the directory. Its shards are still to be closed.
func (c *Catalog) unregisterStream(s *shard.Stream) {
	if !s.Config.Durable {
		c.byID.Delete(s.ID)
	}
	h := c.hashName(&s.Config)
	list, _ := c.directory.Load(h)
	list = slices.DeleteFunc(slices.Clone(list), func(other *shard.Stream) bool { return other == s })
	if len(list) == 0 {
		c.directory.Delete(h)
	} else {
		c.directory.Store(h, list)
	}
	if len(c.state.deleted) > c.pruneThreshold {
		c.pruneDeleted()
		c.pruneThreshold = 2*len(c.state.deleted) + 64
	}
}

// pruneDeleted forgets the deleted streams that no lane has anything of.
func (c *Catalog) pruneDeleted() {
	if c.state.layout != nil {
		c.pruneOldestDeleted()
		return
	}
	maps.DeleteFunc(c.state.deleted, func(_ uint64, s *shard.Stream) bool { return s.Purged() })
}

// Resolve returns the stream of that name, nil when there is none. It neither locks nor allocates, and may be called on
// a loop. The names are not kept.
func (c *Catalog) Resolve(tenant, namespace, stream []byte) *shard.Stream {
	h := combineHashes(maphash.Bytes(c.seed, tenant), maphash.Bytes(c.seed, namespace), maphash.Bytes(c.seed, stream))
	list, _ := c.directory.Load(h)
	for _, s := range list {
		cfg := &s.Config
		if cfg.Name == string(stream) && cfg.Namespace == string(namespace) && cfg.Tenant == string(tenant) && c.matchesKind(s) {
			return s
		}
	}
	return nil
}

func combineHashes(tenant, namespace, stream uint64) uint64 {
	h := bits.RotateLeft64(tenant*0x9e3779b97f4a7c15, 29) ^ namespace
	return bits.RotateLeft64(h*0x9e3779b97f4a7c15, 29) ^ stream
}

func (c *Catalog) hashName(cfg *shard.StreamConfig) uint64 {
	return combineHashes(maphash.String(c.seed, cfg.Tenant), maphash.String(c.seed, cfg.Namespace),
		maphash.String(c.seed, cfg.Name))
}

// matchesKind reports whether s is of the kind that the methods of c are about.
func (c *Catalog) matchesKind(s *shard.Stream) bool {
	return (s.Config.Kind == shard.KindCache) == (c.kind == shard.KindCache)
}

// EachStream calls f with every stream, in no order, until f returns false. It does not lock: streams created or
// deleted meanwhile may be missed. It may be called on a loop.
func (c *Catalog) EachStream(f func(*shard.Stream) bool) {
	c.directory.Range(func(_ uint64, list []*shard.Stream) bool {
		for _, s := range list {
			if c.matchesKind(s) && !f(s) {
				return false
			}
		}
		return true
	})
}

// Counts is the size of a catalog.
type Counts struct{ Tenants, Namespaces, Streams, Caches, AutoStreams, Shards int }

// Metrics calls emit for each figure of c, with the name that users see.
func (c Counts) Metrics(emit func(name string, value float64)) {
	emit("felix_tenants", float64(c.Tenants))
	emit("felix_namespaces", float64(c.Namespaces))
	emit("felix_streams", float64(c.Streams))
	emit("felix_caches", float64(c.Caches))
	emit("felix_shards", float64(c.Shards))
}

// Counts returns the size.
func (c *Catalog) Counts() Counts {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.state
	streams := len(st.streams) - st.caches - len(st.internal)
	return Counts{len(st.tenants.names), st.namespaces, streams, st.caches, st.autoCreated, st.shards}
}

// Tenant returns a tenant, or an error that wraps ErrNotFound.
func (c *Catalog) Tenant(name string) (Tenant, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	t, err := c.state.findTenant(name)
	if err != nil {
		return Tenant{}, err
	}
	return t.Tenant, nil
}

// Tenants lists tenants; next is the cursor of the page that follows, "" at the end.
func (c *Catalog) Tenants(p Page) (list []Tenant, next string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	found, next := c.state.tenants.page(p)
	for _, t := range found {
		list = append(list, t.Tenant)
	}
	return list, next, nil
}

// Namespace returns a namespace, or an error that wraps ErrNotFound.
func (c *Catalog) Namespace(tenant, name string) (Namespace, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, err := c.state.findNamespace(tenant, name)
	if err != nil {
		return Namespace{}, err
	}
	return n.Namespace, nil
}

// Namespaces lists the namespaces of a tenant; next is the cursor of the page that follows, "" at the end.
func (c *Catalog) Namespaces(tenant string, p Page) (list []Namespace, next string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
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

// Stream returns a stream, or an error that wraps ErrNotFound.
func (c *Catalog) Stream(tenant, namespace, name string) (*shard.Stream, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s, err := c.state.findStream(c.kind, tenant, namespace, name)
	if err != nil {
		return nil, err
	}
	return s.Stream, nil
}

// Streams lists the streams of a namespace; next is the cursor of the page that follows, "" at the end.
func (c *Catalog) Streams(tenant, namespace string, p Page) (list []*shard.Stream, next string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n, err := c.state.findNamespace(tenant, namespace)
	if err != nil {
		return nil, "", err
	}
	found, next := n.tableFor(c.kind).page(p)
	for _, s := range found {
		list = append(list, s.Stream)
	}
	return list, next, nil
}

// Shards returns those of all streams and caches, by tenant, namespace, kind, name and number.
func (c *Catalog) Shards() (list []*shard.Shard) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, tenant := range c.state.tenants.names {
		namespaces := &c.state.tenants.byName[tenant].namespaces
		for _, namespace := range namespaces.names {
			for _, kind := range []shard.Kind{shard.KindCache, shard.KindStream} {
				names := namespaces.byName[namespace].tableFor(kind)
				for _, name := range names.names {
					list = append(list, names.byName[name].Shards...)
				}
			}
		}
	}
	return list
}
