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
	_, err := c.do(ctx, func() (*entry, error) { return &entry{Op: opSetLanes, LaneSet: lanes}, nil }, nil)
	return err
}

// CreateTenant creates a tenant. created is false when it exists with that display name, or the display name is empty.
func (c *Catalog) CreateTenant(ctx context.Context, name, displayName string) (t Tenant, created bool, err error) {
	if err := checkDisplayName(displayName); err != nil {
		return t, false, err
	}
	revision, err := c.do(ctx, func() (*entry, error) {
		e := &entry{Op: opCreateTenant, Tenant: name, DisplayName: displayName}
		if have := c.state.tenants.byName[name]; have != nil {
			return e.ifFirstAsked(have.auto), sameDisplayName("tenant", name, have.DisplayName, displayName)
		}
		if err := checkName("tenant", name); err != nil {
			return nil, err
		}
		return e, c.roomForTenant()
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
	revision, err := c.do(ctx, func() (*entry, error) {
		t, err := c.state.findTenant(tenant)
		if err != nil {
			return nil, err
		}
		e := &entry{Op: opCreateNamespace, Tenant: tenant, Namespace: name, DisplayName: displayName}
		if have := t.namespaces.byName[name]; have != nil {
			err := sameDisplayName("namespace", path(tenant, name), have.DisplayName, displayName)
			return e.ifFirstAsked(have.auto), err
		}
		if err := checkName("namespace", name); err != nil {
			return nil, err
		}
		return e, c.roomForNamespace()
	}, func() { n = c.state.tenants.byName[tenant].namespaces.byName[name].Namespace })
	return n, revision > 0 && n.Revision == revision, err
}

// ifFirstAsked returns e when it names what was created on first use: it is kept from now on. What was created by name
// stays as it is.
func (e *entry) ifFirstAsked(auto bool) *entry {
	if auto {
		return e
	}
	return nil
}

// sameDisplayName lets a repeated create pass when it asks for nothing else than there is.
func sameDisplayName(what, name, have, want string) error {
	if want == "" || want == have {
		return nil
	}
	return &ConflictError{
		Object: fmt.Sprintf("%s %q", what, name), Field: "display name",
		Have: fmt.Sprintf("%q", have), Want: fmt.Sprintf("%q", want),
	}
}

// CreateStream creates a stream, or a cache if cfg says so, in a namespace that exists. created is false when it exists
// with that configuration; with another one the error is a *ConflictError. Others wrap ErrInvalid or ErrNotFound, or are
// a *LimitError.
func (c *Catalog) CreateStream(
	ctx context.Context, cfg shard.StreamConfig,
) (s *shard.Stream, created bool, err error) {
	revision, err := c.do(ctx, func() (*entry, error) {
		if err := c.normalize(&cfg); err != nil {
			return nil, err
		}
		n, err := c.state.findNamespace(cfg.Tenant, cfg.Namespace)
		if err != nil {
			return nil, err
		}
		if have := n.of(cfg.Kind).byName[cfg.Name]; have != nil {
			e := &entry{Op: opCreateStream, Stream: have.ID, Config: &cfg, Lanes: have.lanes}
			return e.ifFirstAsked(have.auto), conflict(called(&cfg), have.current(), cfg)
		}
		return c.newStream(&cfg), c.roomForStream(&cfg)
	}, func() {
		s = c.state.tenants.byName[cfg.Tenant].namespaces.byName[cfg.Namespace].of(cfg.Kind).byName[cfg.Name].Stream
	})
	if revision > 0 {
		c.describe(s)
	}
	return s, revision > 0 && s.ID == revision, err
}

// CreateWhole is CreateStream that creates the tenant and the namespace, too, when they are missing.
func (c *Catalog) CreateWhole(ctx context.Context, cfg shard.StreamConfig) error {
	if _, _, err := c.CreateTenant(ctx, cfg.Tenant, ""); err != nil {
		return err
	}
	if _, _, err := c.CreateNamespace(ctx, cfg.Tenant, cfg.Namespace, ""); err != nil {
		return err
	}
	_, _, err := c.CreateStream(ctx, cfg)
	return err
}

func (c *Catalog) newStream(cfg *shard.StreamConfig) *entry {
	e := &entry{Op: opCreateStream, Config: cfg, Origin: c.newOrigin(cfg)}
	if c.state.layout != nil {
		c.spread(e)
	} else if cfg.Durable {
		e.Lanes = c.place(cfg.Shards)
	}
	return e
}

// place chooses the lanes of a durable stream's shards. The shards are dealt to the hosts with lanes as those in memory
// are to all, and go to the lane of that host with the least shards.
func (c *Catalog) place(shards uint32) []uint64 {
	lanes, added := make([]uint64, shards), make(map[uint64]int)
	for i := range lanes {
		ids := c.lanes[shard.Assign(c.state.revision+1, i, len(c.lanes))]
		best := ids[0]
		for _, id := range ids[1:] {
			if c.state.load[id]+added[id] < c.state.load[best]+added[best] {
				best = id
			}
		}
		added[best]++
		lanes[i] = best
	}
	return lanes
}

func (c *Catalog) hasLog() bool { return len(c.lanes) > 0 || c.state.layout != nil }

// AutoCreates reports whether Ensure creates streams.
func (c *Catalog) AutoCreates() bool { return c.cfg.AutoCreate }

// Ensure returns the stream, and with AutoCreate creates what is missing of tenant, namespace and stream, with
// DevShards shards, durable where DevDurable says so. What was deleted is not created again. Errors wrap ErrNotFound or
// ErrInvalid, or are a *LimitError.
func (c *Catalog) Ensure(ctx context.Context, tenant, namespace, name string) (s *shard.Stream, err error) {
	revision, err := c.do(ctx, func() (*entry, error) {
		_, err := c.state.findStream(c.kind, tenant, namespace, name)
		if err == nil || !c.cfg.AutoCreate {
			return nil, err
		}
		cfg := shard.StreamConfig{Tenant: tenant, Namespace: namespace, Name: name, Shards: c.cfg.DevShards,
			Kind: c.kind, Durable: c.cfg.DevDurable && c.hasLog()}
		if err := c.normalize(&cfg); err != nil {
			return nil, err
		}
		for _, p := range []string{tenant, path(tenant, namespace), stone(c.kind, path(tenant, namespace, name))} {
			if c.state.tombstones.has(p) {
				return nil, fmt.Errorf("%s %w: %q was deleted; create it again to use it", c.kind.Noun(), ErrNotFound, p)
			}
		}
		err = atLimit("streams created on first use", c.state.auto, c.cfg.MaxAutoStreams,
			"create this one by name, or delete one")
		if err != nil {
			return nil, err
		}
		if _, err := c.state.findTenant(tenant); err != nil {
			if err := c.roomForTenant(); err != nil {
				return nil, err
			}
		}
		if _, err := c.state.findNamespace(tenant, namespace); err != nil {
			if err := c.roomForNamespace(); err != nil {
				return nil, err
			}
		}
		e := c.newStream(&cfg)
		e.Auto, e.volatile = true, !cfg.Durable
		return e, c.roomForStream(&cfg)
	}, func() { s = c.state.tenants.byName[tenant].namespaces.byName[namespace].of(c.kind).byName[name].Stream })
	if revision > 0 {
		c.describe(s)
	}
	return s, err
}

func (c *Catalog) roomForTenant() error {
	return atLimit("tenants", len(c.state.tenants.names), c.cfg.MaxTenants, "delete one")
}

func (c *Catalog) roomForNamespace() error {
	return atLimit("namespaces", c.state.namespaces, c.cfg.MaxNamespaces, "delete one")
}

func (c *Catalog) roomForStream(cfg *shard.StreamConfig) error {
	shards := int(cfg.Shards)
	if t := c.state.tenants.byName[cfg.Tenant]; t != nil && t.access != nil {
		q, hint := &t.access.Quota, "delete one, or ask the operator for a larger quota"
		if err := withinQuota("streams and caches of the tenant", t.streams+1, q.Streams, hint); err != nil {
			return err
		}
		if err := withinQuota("shards of the tenant", t.shards+shards, q.Shards, hint); err != nil {
			return err
		}
	}
	if err := atLimit("streams", len(c.state.streams), c.cfg.MaxStreams, "delete one"); err != nil {
		return err
	}
	return atLimit("shards of all streams", c.state.shards+shards-1, c.cfg.MaxAllShards,
		"delete some, or create this one with fewer shards")
}

// Limits returns how near the catalog is to its bounds.
func (c *Catalog) Limits() []health.Limit {
	n := c.Counts()
	return []health.Limit{
		{Resource: "streams and caches", Used: int64(n.Streams + n.Caches), Max: int64(c.cfg.MaxStreams)},
		{Resource: "streams made by first use", Used: int64(n.AutoStreams), Max: int64(c.cfg.MaxAutoStreams)},
		{Resource: "shards", Used: int64(n.Shards), Max: int64(c.cfg.MaxAllShards)},
	}
}

// withinQuota refuses more than a quota allows; 0 allows any number.
func withinQuota(what string, want int, quota int64, hint string) error {
	if quota == 0 || int64(want) <= quota {
		return nil
	}
	return &LimitError{Resource: what, Limit: int(quota), Hint: hint}
}

// atLimit refuses one more.
func atLimit(what string, have, limit int, hint string) error {
	if have < limit {
		return nil
	}
	return &LimitError{Resource: what, Limit: limit, Hint: hint}
}

// Patch changes a stream or a cache. Nil fields stay as they are.
type Patch struct {
	OnSlow      *fanout.Policy
	FsyncMode   *wal.Mode // of a durable stream
	Retention   *shard.Retention
	MaxBehind   *time.Duration
	DisplayName *string // of a cache
	// Consistency and Delivery are only recorded: they change nothing, alone or in a cluster.
	Consistency *shard.Consistency
	Delivery    *shard.Delivery
}

// PatchStream changes a stream and returns when its shards act on it. Subscriptions that exist keep their rule for a
// full queue. Errors wrap ErrInvalid or ErrNotFound; when ctx ends first, its error is returned and the change goes on.
func (c *Catalog) PatchStream(ctx context.Context, tenant, namespace, name string, p Patch) (*shard.Stream, error) {
	var s *stream
	revision, err := c.do(ctx, func() (e *entry, err error) {
		if s, err = c.state.findStream(c.kind, tenant, namespace, name); err != nil {
			return nil, err
		}
		set := s.Settings()
		if p.OnSlow != nil {
			set.OnSlow = *p.OnSlow
		}
		if p.FsyncMode != nil {
			set.FsyncMode = *p.FsyncMode
		}
		if p.Retention != nil {
			set.Retention = *p.Retention
		}
		if p.MaxBehind != nil {
			set.MaxLag = *p.MaxBehind
		}
		if p.DisplayName != nil {
			set.DisplayName = *p.DisplayName
		}
		if p.Consistency != nil {
			set.Consistency = p.Consistency.String()
		}
		if p.Delivery != nil {
			set.Delivery = p.Delivery.String()
		}
		if set == s.Settings() {
			return nil, nil
		}
		e = &entry{Op: opPatchStream, Stream: s.ID, Settings: &set, volatile: s.volatile()}
		return e, checkSettings(&s.Config, set)
	}, nil)
	switch {
	case err != nil:
		return nil, err
	case revision == 0:
		return s.Stream, nil
	}
	c.describe(s.Stream)
	return s.Stream, s.ApplyRetention(ctx)
}

// DeleteStream deletes a stream and returns when every shard has ended its subscriptions with fanout.Deleted, answers
// appends with StreamGone and has given its memory back. When ctx ends first, its error is returned and the deletion
// goes on.
func (c *Catalog) DeleteStream(ctx context.Context, tenant, namespace, name string) error {
	_, err := c.do(ctx, func() (*entry, error) {
		s, err := c.state.findStream(c.kind, tenant, namespace, name)
		if err != nil {
			return nil, err
		}
		return &entry{Op: opDeleteStream, Stream: s.ID, volatile: s.volatile()}, nil
	}, nil)
	return err
}

// DeleteNamespace deletes a namespace with everything in it, as DeleteStream does.
func (c *Catalog) DeleteNamespace(ctx context.Context, tenant, name string) error {
	_, err := c.do(ctx, func() (*entry, error) {
		_, err := c.state.findNamespace(tenant, name)
		return &entry{Op: opDeleteNamespace, Tenant: tenant, Namespace: name}, err
	}, nil)
	return err
}

// DeleteTenant deletes a tenant with everything in it, as DeleteStream does.
func (c *Catalog) DeleteTenant(ctx context.Context, name string) error {
	_, err := c.do(ctx, func() (*entry, error) {
		_, err := c.state.findTenant(name)
		return &entry{Op: opDeleteTenant, Tenant: name}, err
	}, nil)
	return err
}
