package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
)

// This file contains the commands. Each command passes a plan function to execute. That function
// checks all limits and naming rules, and only reads the state.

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
		return e, c.Quotas.checkTenantLimit()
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
	if err := c.Quotas.admitChange(ctx, tenant, 0, false); err != nil {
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
		return e, c.Quotas.checkNamespaceLimit(tenant)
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
	if err := c.Quotas.admitShards(ctx, cfg.Tenant, cfg.Shards); err != nil {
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
		return c.newCreateStreamEntry(&cfg), c.Quotas.checkStreamLimits(&cfg)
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
	e := &entry{Op: opCreateStream, Config: cfg, Origin: c.state.newOrigin(cfg, c.cfg.Entropy)}
	e.ShardLanes, e.CreationTerms = c.Lanes.assign(cfg, c.state.revision+1, 0)
	return e
}

// Ensure returns the named stream. If the stream does not exist and Config.AutoCreate is set,
// it creates the stream, along with a missing tenant or namespace, as Config.AutoCreateShards and
// Config.AutoCreateDurable specify. It never recreates a deleted tenant, namespace or stream.
// Rejections wrap ErrNotFound or ErrInvalid, or are a *LimitError.
func (d *Directory) Ensure(ctx context.Context, tenant, namespace, name string) (*shard.Stream, error) {
	return d.ensure(ctx, tenant, namespace, name, false)
}

// ensure implements Ensure and, with mayRecreate, EnsureTopic.
func (d *Directory) ensure(
	ctx context.Context, tenant, namespace, name string, mayRecreate bool,
) (s *shard.Stream, err error) {
	c := d.catalog
	if c.cfg.AutoCreate {
		if err := c.Quotas.admitChange(ctx, tenant, 0, false); err != nil {
			return nil, err
		}
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		return d.planAutoCreate(tenant, namespace, name, mayRecreate)
	}, func() {
		s = c.state.tenants.byName[tenant].namespaces.byName[namespace].tableFor(d.kind).byName[name].Stream
	})
	if revision > 0 {
		c.storeStreamDescription(s)
	}
	return s, err
}

// Preview is Ensure without the creation. It returns the stream if it exists. Otherwise
// it returns the shard count with which Ensure would create the stream, or Ensure's
// error. Unlike Resolve, it sees a stream that another broker has just created.
func (d *Directory) Preview(ctx context.Context, tenant, namespace, name string) (*shard.Stream, uint32, error) {
	_, err := d.catalog.execute(ctx, func() (*entry, error) {
		_, err := d.planAutoCreate(tenant, namespace, name, false)
		return nil, err
	}, func() {})
	if err != nil {
		return nil, 0, err
	}
	return d.Resolve([]byte(tenant), []byte(namespace), []byte(name)), d.catalog.cfg.AutoCreateShards, nil
}

// planAutoCreate returns the entry that auto-creates the named stream, or nil if the stream exists.
// mayRecreate allows the name of a deleted stream.
func (d *Directory) planAutoCreate(tenant, namespace, name string, mayRecreate bool) (*entry, error) {
	c := d.catalog
	_, err := c.state.findStream(d.kind, tenant, namespace, name)
	if err == nil || !c.cfg.AutoCreate {
		return nil, err
	}
	cfg := model.StreamConfig{Tenant: tenant, Namespace: namespace, Name: name, Shards: c.cfg.AutoCreateShards,
		Kind: d.kind, Durable: c.cfg.AutoCreateDurable && c.Lanes.hasWAL()}
	if err := c.normalizeStreamConfig(&cfg); err != nil {
		return nil, err
	}
	keys := []string{tenant, joinPath(tenant, namespace)}
	if !mayRecreate {
		keys = append(keys, tombstoneKey(d.kind, joinPath(tenant, namespace, name)))
	}
	for _, p := range keys {
		if c.state.tombstones.has(p) {
			return nil, fmt.Errorf("%s %w: %q was deleted; create it again to use it", d.kind.Noun(), ErrNotFound, p)
		}
	}
	err = c.Quotas.checkCount(tenant, 1, countLimit{
		resource: quota.AutoCreatedStreams, used: c.state.autoCreatedCount, max: c.cfg.MaxAutoCreatedStreams,
		totalNoun: "streams created on first use", tenantNoun: "auto-created streams",
		hint: "create this stream explicitly, or delete an auto-created stream",
	})
	if err != nil {
		return nil, err
	}
	if _, err := c.state.findTenant(tenant); err != nil {
		if err := c.Quotas.checkTenantLimit(); err != nil {
			return nil, err
		}
	}
	if _, err := c.state.findNamespace(tenant, namespace); err != nil {
		if err := c.Quotas.checkNamespaceLimit(tenant); err != nil {
			return nil, err
		}
	}
	e := c.newCreateStreamEntry(&cfg)
	e.AutoCreated = true
	e.skipJournal = !cfg.Durable
	return e, c.Quotas.checkStreamLimits(&cfg)
}

// A Patch describes a change of a stream or cache. A nil field changes nothing.
type Patch struct {
	Shards *uint32 // may only grow, and only for a stream without compaction or keyed state
	// Update, if not nil, changes the current settings atomically. It runs under the catalog's mutex, possibly
	// several times. Its error rejects the patch.
	Update func(*model.Settings) error
	// Target, if not nil, makes the patch fail with ErrNotFound if another stream has taken the name.
	Target *shard.Stream
	// ValidateOnly checks the patch without applying it.
	ValidateOnly bool
}

// Patch changes a stream's settings and blocks until its shards have applied the new
// retention. Existing subscriptions keep their slow-subscriber policy. Rejections wrap ErrInvalid
// or ErrNotFound, or are a *LimitError. If ctx ends while Patch waits for the shards, it returns the context's
// error, and the change still takes effect.
func (d *Directory) Patch(ctx context.Context, tenant, namespace, name string, p Patch) (*shard.Stream, error) {
	c := d.catalog
	if err := c.Quotas.admitChange(ctx, tenant, 0, false); err != nil {
		return nil, err
	}
	if p.Shards != nil {
		if err := d.admitGrowth(ctx, tenant, namespace, name, *p.Shards); err != nil {
			return nil, err
		}
	}
	var s *stream
	var admitted *shard.Stream // has passed admitTiering
	plan := func() (e *entry, err error) {
		s, err = c.state.findStream(d.kind, tenant, namespace, name)
		if err != nil {
			return nil, err
		}
		if p.Target != nil && p.Target.ID != s.ID {
			return nil, fmt.Errorf("stream %w: %q was deleted and created again", ErrNotFound, name)
		}
		settings := s.Settings()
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
			if err := d.planGrowth(e, s, *p.Shards); err != nil {
				return nil, err
			}
		}
		err = cmp.Or(checkGrownTable(s.Stream, settings, changesShards), checkSettings(&s.Config, settings))
		if err != nil {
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

// Delete deletes a stream. It blocks until every shard has ended its subscriptions with
// fanout.Deleted, rejects appends with shard.StreamDeleted, and has released its memory. If ctx
// ends during that wait, Delete returns the context's error, and the deletion continues in
// the background.
func (d *Directory) Delete(ctx context.Context, tenant, namespace, name string) error {
	_, err := d.catalog.execute(ctx, func() (*entry, error) {
		s, err := d.catalog.state.findStream(d.kind, tenant, namespace, name)
		if err != nil {
			return nil, err
		}
		return &entry{Op: opDeleteStream, StreamID: s.ID, skipJournal: s.isVolatile()}, nil
	}, nil)
	return err
}

// DeleteNamespace deletes a namespace and all its streams and caches. It blocks like Directory.Delete.
func (c *Catalog) DeleteNamespace(ctx context.Context, tenant, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findNamespace(tenant, name)
		return &entry{Op: opDeleteNamespace, Tenant: tenant, Namespace: name}, err
	}, nil)
	return err
}

// DeleteTenant deletes a tenant with its access state and all its namespaces. It blocks like
// Directory.Delete.
func (c *Catalog) DeleteTenant(ctx context.Context, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findTenant(name)
		return &entry{Op: opDeleteTenant, Tenant: name}, err
	}, nil)
	return err
}
