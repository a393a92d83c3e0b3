package catalog

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
)

// This file contains the commands whose Kafka semantics differ from those of the native commands.

// ErrExists is wrapped by the error of CreateTopic for a name that is in use.
var ErrExists = errors.New("already exists")

// CreateTopic is like CreateStream with two differences. It fails with ErrExists if the stream exists with
// any configuration. The stream starts at offset 0 even if its name was used before, so only its
// incarnation distinguishes its offsets from those of its predecessors. With validateOnly, CreateTopic
// creates nothing and returns a nil stream.
func (c *Catalog) CreateTopic(
	ctx context.Context, cfg model.StreamConfig, validateOnly bool,
) (s *shard.Stream, err error) {
	if err := c.Quotas.admitShards(ctx, cfg.Tenant, cfg.Shards); err != nil {
		return nil, err
	}
	revision, err := c.execute(ctx, func() (*entry, error) {
		if err := c.normalizeStreamConfig(&cfg); err != nil {
			return nil, err
		}
		n, err := c.state.findNamespace(cfg.Tenant, cfg.Namespace)
		if err != nil {
			return nil, err
		}
		if n.streams.byName[cfg.Name] != nil {
			return nil, fmt.Errorf("%s %w", quotedName(&cfg), ErrExists)
		}
		if err := c.Quotas.checkStreamLimits(&cfg); err != nil {
			return nil, err
		}
		e := c.newCreateStreamEntry(&cfg)
		e.Origin.BaseOffset = 0
		if validateOnly {
			return nil, c.checkGates(e)
		}
		return e, nil
	}, func() {
		if !validateOnly {
			s = c.state.tenants.byName[cfg.Tenant].namespaces.byName[cfg.Namespace].streams.byName[cfg.Name].Stream
		}
	})
	if revision > 0 {
		c.storeStreamDescription(s)
	}
	return s, err
}

// EnsureTopic is like Ensure, but also recreates a deleted stream, unless its tenant or namespace was deleted.
// The offsets of the new stream do not overlap with those of its predecessor, whose clients may still be running.
func (d *Directory) EnsureTopic(ctx context.Context, tenant, namespace, name string) (*shard.Stream, error) {
	return d.ensure(ctx, tenant, namespace, name, true)
}

// DeleteTopic is like Directory.Delete, but never deletes a later stream with the same name as target.
func (c *Catalog) DeleteTopic(ctx context.Context, target *shard.Stream) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		s := c.state.streams[target.ID]
		if s == nil {
			return nil, fmt.Errorf("stream %w: %q", ErrNotFound, streamPath(&target.Config))
		}
		return &entry{Op: opDeleteStream, StreamID: s.ID, skipJournal: s.isVolatile()}, nil
	}, nil)
	return err
}

// StreamDefaults holds the broker's settings for streams that do not choose their own.
type StreamDefaults struct {
	AutoCreate bool            // see Config.AutoCreate
	Shards     uint32          // see Config.AutoCreateShards
	Retention  model.Retention // of durable streams
	Replicas   int             // the voting replicas of a durable shard that the current brokers allow
}

// StreamDefaults returns the current defaults. It does not block.
func (c *Catalog) StreamDefaults() StreamDefaults {
	defaults := StreamDefaults{
		AutoCreate: c.cfg.AutoCreate, Shards: c.cfg.AutoCreateShards,
		Retention: c.cfg.Hosts[0].DefaultRetention(), Replicas: 1,
	}
	if layout := c.Layout(); layout != nil {
		defaults.Replicas = layout.TargetVoters()
	}
	return defaults
}
