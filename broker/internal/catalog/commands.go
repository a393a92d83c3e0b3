package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/wal"
)

// This file contains the commands. Each command passes a plan function to execute. That function
// checks all limits and naming rules, and only reads the state.

// SetLanes records the lanes of a standalone broker. Every later startup requires exactly these
// lanes.
func (c *Catalog) SetLanes(ctx context.Context, lanes []Lane) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		return &entry{Op: opSetLanes, LaneSet: lanes, Version: c.state.storedVersion()}, nil
	}, nil)
	return err
}

// CreateTenant creates a tenant. If the tenant already exists, created is false, and the error is a
// *ConflictError if displayName is neither empty nor equal to the existing display name.
func (c *Catalog) CreateTenant(ctx context.Context, name, displayName string) (t Tenant, created bool, err error) {
	if err := checkDisplayName(displayName); err != nil {
		return t, false, err
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		e := &entry{Op: opCreateTenant, Tenant: name, DisplayName: displayName}
		if existing := c.state.tenants.byName[name]; existing != nil {
			err := checkSameDisplayName("tenant", name, existing.DisplayName, displayName)
			return e.keepIfAutoCreated(existing.autoCreated), err
		}
		if err := checkName("tenant", name); err != nil {
			return nil, err
		}
		return e, c.checkTenantLimit()
	}, func() { t = c.state.tenants.byName[name].Tenant })
	return t, revision > 0 && t.Revision == revision, err
}

// CreateNamespace creates a namespace in an existing tenant. If the namespace already exists,
// created is false, and the error is a *ConflictError if displayName is neither empty nor equal to
// the existing display name.
func (c *Catalog) CreateNamespace(
	ctx context.Context, tenant, name, displayName string,
) (n Namespace, created bool, err error) {
	if err := checkDisplayName(displayName); err != nil {
		return n, false, err
	}
	if err := c.admitChange(ctx, tenant, 0, false); err != nil {
		return n, false, err
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		t, err := c.state.findTenant(tenant)
		if err != nil {
			return nil, err
		}
		e := &entry{Op: opCreateNamespace, Tenant: tenant, Namespace: name, DisplayName: displayName}
		if existing := t.namespaces.byName[name]; existing != nil {
			err := checkSameDisplayName("namespace", joinPath(tenant, name), existing.DisplayName, displayName)
			return e.keepIfAutoCreated(existing.autoCreated), err
		}
		if err := checkName("namespace", name); err != nil {
			return nil, err
		}
		return e, c.checkNamespaceLimit(tenant)
	}, func() { n = c.state.tenants.byName[tenant].namespaces.byName[name].Namespace })
	return n, revision > 0 && n.Revision == revision, err
}

// keepIfAutoCreated returns the entry for an explicit create of an object that already exists. If the
// object was auto-created, it returns e, which makes the object permanent. Otherwise nothing needs
// to change, and it returns nil.
func (e *entry) keepIfAutoCreated(auto bool) *entry {
	if auto {
		return e
	}
	return nil
}

// checkSameDisplayName returns a *ConflictError if a request to create an existing object specifies
// a display name that is neither empty nor equal to the existing display name.
func checkSameDisplayName(noun, name, have, want string) error {
	if want == "" || want == have {
		return nil
	}
	return &ConflictError{
		Object: fmt.Sprintf("%s %q", noun, name), Field: "display name",
		Existing: fmt.Sprintf("%q", have), Requested: fmt.Sprintf("%q", want),
	}
}

// CreateStream creates a stream, or a cache if cfg.Kind is KindCache, in an existing namespace. If
// it already exists with the same configuration, created is false. If it exists with a different
// configuration, the error is a *ConflictError. Other rejections wrap ErrInvalid or ErrNotFound, or
// are a *LimitError.
func (c *Catalog) CreateStream(
	ctx context.Context, cfg model.StreamConfig,
) (s *shard.Stream, created bool, err error) {
	if err := c.admitChange(ctx, cfg.Tenant, int(cfg.Shards)*bytesPerChange/shardsPerChange, false); err != nil {
		return nil, false, err
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		if err := c.normalizeStreamConfig(&cfg); err != nil {
			return nil, err
		}
		n, err := c.state.findNamespace(cfg.Tenant, cfg.Namespace)
		if err != nil {
			return nil, err
		}
		if existing := n.tableFor(cfg.Kind).byName[cfg.Name]; existing != nil {
			existing.adoptGrowth(&cfg)
			e := &entry{Op: opCreateStream, StreamID: existing.ID, Config: &cfg, ShardLanes: existing.shardLaneIDs}
			err := checkConfigConflict(quotedName(&cfg), existing.currentConfig(), cfg)
			return e.keepIfAutoCreated(existing.autoCreated), err
		}
		return c.newCreateStreamEntry(&cfg), c.checkStreamLimits(&cfg)
	}, func() {
		n := c.state.tenants.byName[cfg.Tenant].namespaces.byName[cfg.Namespace]
		s = n.tableFor(cfg.Kind).byName[cfg.Name].Stream
	})
	if revision > 0 {
		c.storeStreamDescription(s)
	}
	return s, revision > 0 && s.ID == revision, err
}

// CreateStreamWithParents is like CreateStream, but first creates the tenant and the namespace if
// they do not exist.
func (c *Catalog) CreateStreamWithParents(ctx context.Context, cfg model.StreamConfig) error {
	if _, _, err := c.CreateTenant(ctx, cfg.Tenant, ""); err != nil {
		return err
	}
	if _, _, err := c.CreateNamespace(ctx, cfg.Tenant, cfg.Namespace, ""); err != nil {
		return err
	}
	_, _, err := c.CreateStream(ctx, cfg)
	return err
}

// newCreateStreamEntry returns the entry that creates a new stream, with its origin and lanes
// chosen.
func (c *Catalog) newCreateStreamEntry(cfg *model.StreamConfig) *entry {
	e := &entry{Op: opCreateStream, Config: cfg, Origin: c.newOrigin(cfg)}
	if c.state.layout != nil {
		c.assignClusterLanes(e)
	} else if cfg.Durable {
		e.ShardLanes = c.assignStandaloneLanes(c.state.revision+1, 0, cfg.Shards)
	}
	return e
}

// assignStandaloneLanes chooses lanes for new shards of a durable stream, from index first. It distributes the
// shards with shard.AssignRoundRobin over the hosts that have lanes, and picks the lane with the
// fewest shards on each host.
func (c *Catalog) assignStandaloneLanes(streamID uint64, first, shards uint32) []uint64 {
	idsByHost := c.laneIDsForNewShards()
	lanes, added := make([]uint64, shards), make(map[uint64]int)
	for i := range lanes {
		ids := idsByHost[shard.AssignRoundRobin(streamID, int(first)+i, len(idsByHost))]
		best := ids[0]
		for _, id := range ids[1:] {
			if c.state.shardCountByLane[id]+added[id] < c.state.shardCountByLane[best]+added[best] {
				best = id
			}
		}
		added[best]++
		lanes[i] = best
	}
	return lanes
}

// hasWAL reports whether the broker has a write-ahead log, which durable streams require.
func (c *Catalog) hasWAL() bool { return c.state.layout != nil || len(c.laneIDsForNewShards()) > 0 }

// AutoCreateEnabled reports whether EnsureStream creates missing streams.
func (c *Catalog) AutoCreateEnabled() bool { return c.cfg.AutoCreate }

// EnsureStream returns the named stream. If the stream does not exist and Config.AutoCreate is set,
// it creates the stream, along with a missing tenant or namespace, as Config.AutoCreateShards and
// Config.AutoCreateDurable specify. It never recreates a deleted tenant, namespace or stream.
// Rejections wrap ErrNotFound or ErrInvalid, or are a *LimitError.
func (c *Catalog) EnsureStream(ctx context.Context, tenant, namespace, name string) (*shard.Stream, error) {
	return c.ensureStream(ctx, tenant, namespace, name, false)
}

// ensureStream implements EnsureStream and, with mayRecreate, EnsureTopic.
func (c *Catalog) ensureStream(
	ctx context.Context, tenant, namespace, name string, mayRecreate bool,
) (s *shard.Stream, err error) {
	if c.cfg.AutoCreate {
		if err := c.admitChange(ctx, tenant, 0, false); err != nil {
			return nil, err
		}
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		return c.planAutoCreate(tenant, namespace, name, mayRecreate)
	}, func() {
		s = c.state.tenants.byName[tenant].namespaces.byName[namespace].tableFor(c.kind).byName[name].Stream
	})
	if revision > 0 {
		c.storeStreamDescription(s)
	}
	return s, err
}

// PreviewStream is EnsureStream without the creation. It returns the stream if it exists. Otherwise
// it returns the shard count with which EnsureStream would create the stream, or EnsureStream's
// error. Unlike Resolve, it sees a stream that another broker has just created.
func (c *Catalog) PreviewStream(ctx context.Context, tenant, namespace, name string) (*shard.Stream, uint32, error) {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.planAutoCreate(tenant, namespace, name, false)
		return nil, err
	}, func() {})
	if err != nil {
		return nil, 0, err
	}
	return c.Resolve([]byte(tenant), []byte(namespace), []byte(name)), c.cfg.AutoCreateShards, nil
}

// planAutoCreate returns the entry that auto-creates the named stream, or nil if the stream exists.
// mayRecreate allows the name of a deleted stream.
func (c *Catalog) planAutoCreate(tenant, namespace, name string, mayRecreate bool) (*entry, error) {
	_, err := c.state.findStream(c.kind, tenant, namespace, name)
	if err == nil || !c.cfg.AutoCreate {
		return nil, err
	}
	cfg := model.StreamConfig{Tenant: tenant, Namespace: namespace, Name: name, Shards: c.cfg.AutoCreateShards,
		Kind: c.kind, Durable: c.cfg.AutoCreateDurable && c.hasWAL()}
	if err := c.normalizeStreamConfig(&cfg); err != nil {
		return nil, err
	}
	keys := []string{tenant, joinPath(tenant, namespace)}
	if !mayRecreate {
		keys = append(keys, tombstoneKey(c.kind, joinPath(tenant, namespace, name)))
	}
	for _, p := range keys {
		if c.state.tombstones.has(p) {
			return nil, fmt.Errorf("%s %w: %q was deleted; create it again to use it", c.kind.Noun(), ErrNotFound, p)
		}
	}
	err = c.checkCount(tenant, 1, countLimit{
		resource: quota.AutoCreatedStreams, used: c.state.autoCreatedCount, max: c.cfg.MaxAutoCreatedStreams,
		totalNoun: "streams created on first use", tenantNoun: "auto-created streams",
		hint: "create this stream explicitly, or delete an auto-created stream",
	})
	if err != nil {
		return nil, err
	}
	if _, err := c.state.findTenant(tenant); err != nil {
		if err := c.checkTenantLimit(); err != nil {
			return nil, err
		}
	}
	if _, err := c.state.findNamespace(tenant, namespace); err != nil {
		if err := c.checkNamespaceLimit(tenant); err != nil {
			return nil, err
		}
	}
	e := c.newCreateStreamEntry(&cfg)
	e.AutoCreated = true
	e.skipJournal = !cfg.Durable
	return e, c.checkStreamLimits(&cfg)
}

func (c *Catalog) checkTenantLimit() error {
	if len(c.state.tenants.names) < c.cfg.MaxTenants {
		return nil
	}
	return &LimitError{Resource: "tenants", Limit: c.cfg.MaxTenants, Hint: "delete a tenant"}
}

func (c *Catalog) checkNamespaceLimit(tenant string) error {
	return c.checkCount(tenant, 1, countLimit{
		resource: quota.Namespaces, used: c.state.namespaceCount, max: c.cfg.MaxNamespaces,
		totalNoun: "namespaces", tenantNoun: "namespaces", hint: "delete a namespace",
	})
}

// checkStreamLimits returns a *LimitError if a new stream with cfg would exceed its tenant's quota,
// a limit of the catalog or the memory for state.
func (c *Catalog) checkStreamLimits(cfg *model.StreamConfig) error {
	if err := checkStorageIDs(cfg, c.state.revision+1, cfg.Shards); err != nil {
		return err
	}
	err := c.checkCount(cfg.Tenant, 1, countLimit{
		resource: quota.Streams, used: len(c.state.streams), max: c.cfg.MaxStreams,
		totalNoun: "streams", tenantNoun: "streams and caches", hint: "delete a stream or cache",
	})
	if err != nil {
		return err
	}
	return c.checkShardLimits(cfg)
}

// checkShardLimits returns a *LimitError if cfg.Shards more shards would exceed a limit on their number or memory.
func (c *Catalog) checkShardLimits(cfg *model.StreamConfig) error {
	err := c.checkCount(cfg.Tenant, int(cfg.Shards), countLimit{
		resource: quota.Shards, used: c.state.shardCount, max: c.cfg.MaxTotalShards,
		totalNoun: "shards of all streams", tenantNoun: "shards", hint: "delete a stream or cache, or request fewer shards",
	})
	if err != nil {
		return err
	}
	return c.checkShardMemory(cfg)
}

// Limits returns the current usage and the maximum of the broker-wide limits on the catalog and on
// the memory for state, for health reports.
func (c *Catalog) Limits() []health.ResourceLimit {
	n := c.Counts()
	c.stateMu.RLock()
	textBytes, accessBytes := c.state.totalTextBytes, c.state.measuredAccessStateBytes()
	c.stateMu.RUnlock()
	return []health.ResourceLimit{
		{Resource: "tenants", Used: int64(n.Tenants), Max: int64(c.cfg.MaxTenants)},
		{Resource: "namespaces", Used: int64(n.Namespaces), Max: int64(c.cfg.MaxNamespaces)},
		{Resource: "streams and caches", Used: int64(n.Streams + n.Caches), Max: int64(c.cfg.MaxStreams)},
		{Resource: "auto-created streams", Used: int64(n.AutoCreatedStreams), Max: int64(c.cfg.MaxAutoCreatedStreams)},
		{Resource: "shards", Used: int64(n.Shards), Max: int64(c.cfg.MaxTotalShards)},
		{Resource: "bytes of display names and other text", Used: int64(textBytes), Max: maxTotalTextBytes},
		{Resource: "bytes of rules, keys and issuers", Used: int64(accessBytes), Max: maxAccessControlBytesAllTenants},
		{Resource: "bytes of shards, groups and keys", Setting: health.MemoryBudgetSetting,
			Used: c.cfg.Tenants.Memory.StateBytes(), Max: c.cfg.Tenants.StateLimitBytes()},
	}
}

// A Patch lists changes to the settings of a stream or cache. A nil field leaves its setting
// unchanged.
type Patch struct {
	Shards      *uint32 // may only grow, and only for a stream without keyed state
	OnSlow      *fanout.Policy
	FsyncMode   *wal.Mode // only for durable streams
	Retention   *model.Retention
	MaxLag      *time.Duration
	DedupWindow *time.Duration
	Compression *model.Compression
	DisplayName *string // only for caches
	// Consistency and Delivery are stored and reported, but do not affect the broker's behavior.
	Consistency *model.Consistency
	Delivery    *model.Delivery
	// LogAppendTime affects only later appends.
	LogAppendTime *bool
	// Update, if not nil, changes the current settings after the other fields, atomically. It runs under the
	// catalog's mutex, possibly several times. Its error rejects the patch.
	Update func(*model.Settings) error
	// Target, if not nil, makes the patch fail with ErrNotFound if another stream has taken the name.
	Target *shard.Stream
	// ValidateOnly checks the patch without applying it.
	ValidateOnly bool
}

// PatchStream changes a stream's settings and blocks until its shards have applied the new
// retention. Existing subscriptions keep their slow-subscriber policy. Rejections wrap ErrInvalid
// or ErrNotFound, or are a *LimitError. If ctx ends while PatchStream waits for the shards, it returns the context's
// error, and the change still takes effect.
func (c *Catalog) PatchStream(ctx context.Context, tenant, namespace, name string, p Patch) (*shard.Stream, error) {
	if err := c.admitChange(ctx, tenant, 0, false); err != nil {
		return nil, err
	}
	if p.Shards != nil {
		if err := c.admitGrowth(ctx, tenant, namespace, name, *p.Shards); err != nil {
			return nil, err
		}
	}
	var s *stream
	var admitted *shard.Stream // has passed admitTiering
	plan := func() (e *entry, err error) {
		s, err = c.state.findStream(c.kind, tenant, namespace, name)
		if err != nil {
			return nil, err
		}
		if p.Target != nil && p.Target.ID != s.ID {
			return nil, fmt.Errorf("stream %w: %q was deleted and created again", ErrNotFound, name)
		}
		settings := s.Settings()
		if p.OnSlow != nil {
			settings.OnSlow = *p.OnSlow
		}
		if p.FsyncMode != nil {
			settings.FsyncMode = *p.FsyncMode
		}
		if p.Retention != nil {
			settings.Retention = *p.Retention
		}
		if p.MaxLag != nil {
			settings.MaxLag = *p.MaxLag
		}
		if p.LogAppendTime != nil {
			settings.LogAppendTime = *p.LogAppendTime
		}
		if p.DedupWindow != nil {
			settings.DedupWindow = *p.DedupWindow
		}
		if p.Compression != nil {
			settings.Compression = *p.Compression
		}
		if p.DisplayName != nil {
			settings.DisplayName = *p.DisplayName
		}
		if p.Consistency != nil {
			settings.Consistency = p.Consistency.String()
		}
		if p.Delivery != nil {
			settings.Delivery = p.Delivery.String()
		}
		if p.Update != nil {
			if err := p.Update(&settings); err != nil {
				return nil, err
			}
		}
		if settings.Compaction != s.Compaction() {
			settings.TopicConfig = withoutStaleValues(settings.TopicConfig, settings.Compaction)
		}
		settings.Tiering.WasEnabled = s.Tiering().IsUsed() && !settings.Tiering.IsEnabled
		changesShards := p.Shards != nil && *p.Shards != s.ShardCount()
		if settings == s.Settings() && !changesShards {
			return nil, nil
		}
		e = &entry{Op: opPatchStream, StreamID: s.ID, Settings: &settings, skipJournal: s.isVolatile()}
		if changesShards {
			if err := c.planGrowth(e, s, *p.Shards); err != nil {
				return nil, err
			}
		}
		if err := checkSettings(&s.Config, settings); err != nil {
			return nil, err
		}
		if settings.Tiering.IsEnabled && !s.Tiering().IsEnabled && s.Stream != admitted {
			return nil, cmp.Or(c.checkObjectStore(&s.Config), c.checkGates(e), errTieringNotAdmitted)
		}
		if p.ValidateOnly {
			return nil, c.checkGates(e)
		}
		return e, nil
	}
	revision, err := c.execute(ctx, plan, nil)
	if errors.Is(err, errTieringNotAdmitted) {
		if err := admitTiering(ctx, s.Stream); err != nil {
			return nil, err
		}
		admitted = s.Stream
		revision, err = c.execute(ctx, plan, nil)
	}
	switch {
	case err != nil:
		return nil, err
	case revision == 0:
		return s.Stream, nil
	}
	c.storeStreamDescription(s.Stream)
	return s.Stream, s.ApplyRetention(ctx)
}

// DeleteStream deletes a stream. It blocks until every shard has ended its subscriptions with
// fanout.Deleted, rejects appends with shard.StreamDeleted, and has released its memory. If ctx
// ends during that wait, DeleteStream returns the context's error, and the deletion continues in
// the background.
func (c *Catalog) DeleteStream(ctx context.Context, tenant, namespace, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		s, err := c.state.findStream(c.kind, tenant, namespace, name)
		if err != nil {
			return nil, err
		}
		return &entry{Op: opDeleteStream, StreamID: s.ID, skipJournal: s.isVolatile()}, nil
	}, nil)
	return err
}

// DeleteNamespace deletes a namespace and all its streams and caches. It blocks like DeleteStream.
func (c *Catalog) DeleteNamespace(ctx context.Context, tenant, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findNamespace(tenant, name)
		return &entry{Op: opDeleteNamespace, Tenant: tenant, Namespace: name}, err
	}, nil)
	return err
}

// DeleteTenant deletes a tenant with its access state and all its namespaces. It blocks like
// DeleteStream.
func (c *Catalog) DeleteTenant(ctx context.Context, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findTenant(name)
		return &entry{Op: opDeleteTenant, Tenant: name}, err
	}, nil)
	return err
}
