package catalog

import (
	"context"
	"fmt"
	"time"

	"felix/broker/health"
	"felix/broker/inner/shard"
	"felix/fanout"
	"felix/wal"
)

// The functions of commands that are given to do only read. Every limit and every rule about names is checked there.

// SetLanes records the lanes of the broker. From then on a start needs exactly these.
func (c *Catalog) SetLanes(ctx context.Context, lanes []Lane) error {
	_, err := c.execute(ctx, func() (*entry, error) { return &entry{Op: opSetLanes, LaneSet: lanes}, nil }, nil)
	return err
}

// CreateTenant creates a tenant. created is false when it exists with that display name, or the display name is empty.
func (c *Catalog) CreateTenant(ctx context.Context, name, displayName string) (t Tenant, created bool, err error) {
	if err := checkDisplayName(displayName); err != nil {
		return t, false, err
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		e := &entry{Op: opCreateTenant, Tenant: name, DisplayName: displayName}
		if existing := c.state.tenants.byName[name]; existing != nil {
			return e.ifAutoCreated(existing.autoCreated), checkSameDisplayName("tenant", name, existing.DisplayName, displayName)
		}
		if err := checkName("tenant", name); err != nil {
			return nil, err
		}
		return e, c.checkTenantLimit()
	}, func() { t = c.state.tenants.byName[name].Tenant })
	return t, revision > 0 && t.Revision == revision, err
}

// CreateNamespace creates a namespace of a tenant that exists. created is false when it exists with that display name,
// or the display name is empty.
func (c *Catalog) CreateNamespace(
	ctx context.Context, tenant, name, displayName string,
) (n Namespace, created bool, err error) {
	if err := checkDisplayName(displayName); err != nil {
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
			return e.ifAutoCreated(existing.autoCreated), err
		}
		if err := checkName("namespace", name); err != nil {
			return nil, err
		}
		return e, c.checkNamespaceLimit()
	}, func() { n = c.state.tenants.byName[tenant].namespaces.byName[name].Namespace })
	return n, revision > 0 && n.Revision == revision, err
}

// ifAutoCreated returns e when it names what was created on first use: it is kept from now on. What was created by name
// stays as it is.
func (e *entry) ifAutoCreated(auto bool) *entry {
	if auto {
		return e
	}
	return nil
}

// checkSameDisplayName lets a repeated create pass when it asks for nothing else than there is.
func checkSameDisplayName(noun, name, have, want string) error {
	if want == "" || want == have {
		return nil
	}
	return &ConflictError{
		Object: fmt.Sprintf("%s %q", noun, name), Field: "display name",
		Have: fmt.Sprintf("%q", have), Want: fmt.Sprintf("%q", want),
	}
}

// CreateStream creates a stream, or a cache if cfg says so, in a namespace that exists. created is false when it exists
// with that configuration; with another one the error is a *ConflictError. Others wrap ErrInvalid or ErrNotFound, or are
// a *LimitError.
func (c *Catalog) CreateStream(
	ctx context.Context, cfg shard.StreamConfig,
) (s *shard.Stream, created bool, err error) {
	revision, err := c.execute(ctx, func() (*entry, error) {
		if err := c.normalize(&cfg); err != nil {
			return nil, err
		}
		n, err := c.state.findNamespace(cfg.Tenant, cfg.Namespace)
		if err != nil {
			return nil, err
		}
		if existing := n.tableFor(cfg.Kind).byName[cfg.Name]; existing != nil {
			e := &entry{Op: opCreateStream, StreamID: existing.ID, Config: &cfg, ShardLanes: existing.lanes}
			return e.ifAutoCreated(existing.autoCreated), checkConfigConflict(quotedName(&cfg), existing.currentConfig(), cfg)
		}
		return c.newCreateStreamEntry(&cfg), c.checkStreamLimits(&cfg)
	}, func() {
		s = c.state.tenants.byName[cfg.Tenant].namespaces.byName[cfg.Namespace].tableFor(cfg.Kind).byName[cfg.Name].Stream
	})
	if revision > 0 {
		c.storeDescription(s)
	}
	return s, revision > 0 && s.ID == revision, err
}

// CreateStreamWithParents is CreateStream that creates the tenant and the namespace, too, when they are missing.
func (c *Catalog) CreateStreamWithParents(ctx context.Context, cfg shard.StreamConfig) error {
	if _, _, err := c.CreateTenant(ctx, cfg.Tenant, ""); err != nil {
		return err
	}
	if _, _, err := c.CreateNamespace(ctx, cfg.Tenant, cfg.Namespace, ""); err != nil {
		return err
	}
	_, _, err := c.CreateStream(ctx, cfg)
	return err
}

func (c *Catalog) newCreateStreamEntry(cfg *shard.StreamConfig) *entry {
	e := &entry{Op: opCreateStream, Config: cfg, Origin: c.newOrigin(cfg)}
	if c.state.layout != nil {
		c.assignClusterLanes(e)
	} else if cfg.Durable {
		e.ShardLanes = c.assignStandaloneLanes(cfg.Shards)
	}
	return e
}

// assignStandaloneLanes chooses the lanes of a durable stream's shards. The shards are dealt to the hosts with lanes as those in memory
// are to all, and go to the lane of that host with the least shards.
func (c *Catalog) assignStandaloneLanes(shards uint32) []uint64 {
	lanes, added := make([]uint64, shards), make(map[uint64]int)
	for i := range lanes {
		ids := c.laneIDsByHost[shard.Assign(c.state.revision+1, i, len(c.laneIDsByHost))]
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

func (c *Catalog) hasLog() bool { return len(c.laneIDsByHost) > 0 || c.state.layout != nil }

// AutoCreates reports whether Ensure creates streams.
func (c *Catalog) AutoCreates() bool { return c.cfg.AutoCreate }

// EnsureStream returns the stream, and with AutoCreate creates what is missing of tenant, namespace and stream, with
// AutoCreateShards shards, durable where AutoCreateDurable says so. What was deleted is not created again. Errors wrap ErrNotFound or
// ErrInvalid, or are a *LimitError.
func (c *Catalog) EnsureStream(ctx context.Context, tenant, namespace, name string) (s *shard.Stream, err error) {
	revision, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findStream(c.kind, tenant, namespace, name)
		if err == nil || !c.cfg.AutoCreate {
			return nil, err
		}
		cfg := shard.StreamConfig{Tenant: tenant, Namespace: namespace, Name: name, Shards: c.cfg.AutoCreateShards,
			Kind: c.kind, Durable: c.cfg.AutoCreateDurable && c.hasLog()}
		if err := c.normalize(&cfg); err != nil {
			return nil, err
		}
		for _, p := range []string{tenant, joinPath(tenant, namespace), tombstoneKey(c.kind, joinPath(tenant, namespace, name))} {
			if c.state.tombstones.has(p) {
				return nil, fmt.Errorf("%s %w: %q was deleted; create it again to use it", c.kind.Noun(), ErrNotFound, p)
			}
		}
		err = checkBelowLimit("streams created on first use", c.state.autoCreated, c.cfg.MaxAutoStreams,
			"create this one by name, or delete one")
		if err != nil {
			return nil, err
		}
		if _, err := c.state.findTenant(tenant); err != nil {
			if err := c.checkTenantLimit(); err != nil {
				return nil, err
			}
		}
		if _, err := c.state.findNamespace(tenant, namespace); err != nil {
			if err := c.checkNamespaceLimit(); err != nil {
				return nil, err
			}
		}
		e := c.newCreateStreamEntry(&cfg)
		e.AutoCreated, e.volatile = true, !cfg.Durable
		return e, c.checkStreamLimits(&cfg)
	}, func() {
		s = c.state.tenants.byName[tenant].namespaces.byName[namespace].tableFor(c.kind).byName[name].Stream
	})
	if revision > 0 {
		c.storeDescription(s)
	}
	return s, err
}

func (c *Catalog) checkTenantLimit() error {
	return checkBelowLimit("tenants", len(c.state.tenants.names), c.cfg.MaxTenants, "delete one")
}

func (c *Catalog) checkNamespaceLimit() error {
	return checkBelowLimit("namespaces", c.state.namespaces, c.cfg.MaxNamespaces, "delete one")
}

func (c *Catalog) checkStreamLimits(cfg *shard.StreamConfig) error {
	shards := int(cfg.Shards)
	if t := c.state.tenants.byName[cfg.Tenant]; t != nil && t.access != nil {
		q, hint := &t.access.Quota, "delete one, or ask the operator for a larger quota"
		if err := checkQuota("streams and caches of the tenant", t.streams+1, q.Streams, hint); err != nil {
			return err
		}
		if err := checkQuota("shards of the tenant", t.shards+shards, q.Shards, hint); err != nil {
			return err
		}
	}
	if err := checkBelowLimit("streams", len(c.state.streams), c.cfg.MaxStreams, "delete one"); err != nil {
		return err
	}
	return checkBelowLimit("shards of all streams", c.state.shards+shards-1, c.cfg.MaxTotalShards,
		"delete some, or create this one with fewer shards")
}

// Limits returns how near the catalog is to its bounds.
func (c *Catalog) Limits() []health.Limit {
	n := c.Counts()
	return []health.Limit{
		{Resource: "streams and caches", Used: int64(n.Streams + n.Caches), Max: int64(c.cfg.MaxStreams)},
		{Resource: "streams made by first use", Used: int64(n.AutoStreams), Max: int64(c.cfg.MaxAutoStreams)},
		{Resource: "shards", Used: int64(n.Shards), Max: int64(c.cfg.MaxTotalShards)},
	}
}

// checkQuota refuses more than a quota allows; 0 allows any number.
func checkQuota(resource string, want int, quota int64, hint string) error {
	if quota == 0 || int64(want) <= quota {
		return nil
	}
	return &LimitError{Resource: resource, Limit: int(quota), Hint: hint}
}

// checkBelowLimit refuses one more.
func checkBelowLimit(resource string, count, limit int, hint string) error {
	if count < limit {
		return nil
	}
	return &LimitError{Resource: resource, Limit: limit, Hint: hint}
}

// Patch changes a stream or a cache. Nil fields stay as they are.
type Patch struct {
	OnSlow      *fanout.Policy
	FsyncMode   *wal.Mode // of a durable stream
	Retention   *shard.Retention
	MaxLag      *time.Duration
	DisplayName *string // of a cache
	// Consistency and Delivery are only recorded: they change nothing, alone or in a cluster.
	Consistency *shard.Consistency
	Delivery    *shard.Delivery
}

// PatchStream changes a stream and returns when its shards act on it. Subscriptions that exist keep their rule for a
// full queue. Errors wrap ErrInvalid or ErrNotFound; when ctx ends first, its error is returned and the change goes on.
func (c *Catalog) PatchStream(ctx context.Context, tenant, namespace, name string, p Patch) (*shard.Stream, error) {
	var s *stream
	revision, err := c.execute(ctx, func() (e *entry, err error) {
		if s, err = c.state.findStream(c.kind, tenant, namespace, name); err != nil {
			return nil, err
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
		if p.DisplayName != nil {
			settings.DisplayName = *p.DisplayName
		}
		if p.Consistency != nil {
			settings.Consistency = p.Consistency.String()
		}
		if p.Delivery != nil {
			settings.Delivery = p.Delivery.String()
		}
		if settings == s.Settings() {
			return nil, nil
		}
		e = &entry{Op: opPatchStream, StreamID: s.ID, Settings: &settings, volatile: s.isVolatile()}
		return e, checkSettings(&s.Config, settings)
	}, nil)
	switch {
	case err != nil:
		return nil, err
	case revision == 0:
		return s.Stream, nil
	}
	c.storeDescription(s.Stream)
	return s.Stream, s.ApplyRetention(ctx)
}

// DeleteStream deletes a stream and returns when every shard has ended its subscriptions with fanout.Deleted, answers
// appends with StreamGone and has given its memory back. When ctx ends first, its error is returned and the deletion
// goes on.
func (c *Catalog) DeleteStream(ctx context.Context, tenant, namespace, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		s, err := c.state.findStream(c.kind, tenant, namespace, name)
		if err != nil {
			return nil, err
		}
		return &entry{Op: opDeleteStream, StreamID: s.ID, volatile: s.isVolatile()}, nil
	}, nil)
	return err
}

// DeleteNamespace deletes a namespace with everything in it, as DeleteStream does.
func (c *Catalog) DeleteNamespace(ctx context.Context, tenant, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findNamespace(tenant, name)
		return &entry{Op: opDeleteNamespace, Tenant: tenant, Namespace: name}, err
	}, nil)
	return err
}

// DeleteTenant deletes a tenant with everything in it, as DeleteStream does.
func (c *Catalog) DeleteTenant(ctx context.Context, name string) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		_, err := c.state.findTenant(name)
		return &entry{Op: opDeleteTenant, Tenant: name}, err
	}, nil)
	return err
}
