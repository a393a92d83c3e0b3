package catalog

import (
	"context"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
)

// internalTenant is the tenant and namespace name of the broker's internal streams, such as the
// audit stream. It is not a valid name for clients. Internal streams are never listed or resolved
// by name, so no request can reach them, regardless of its permissions.
const internalTenant = "_felix"

// RefreshTokenCache is the name of the internal cache that has the refresh tokens of logins.
const RefreshTokenCache = "refresh-tokens"

func isInternal(cfg *model.StreamConfig) bool { return cfg.Tenant == internalTenant }

// InternalShard is like EnsureInternalStream for a stream or cache with one shard, which it returns.
func (c *Catalog) InternalShard(ctx context.Context, cfg model.StreamConfig) (*shard.Shard, error) {
	s, err := c.EnsureInternalStream(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return s.Shards()[0], nil
}

// InternalStream returns the named internal stream or cache, or nil if this broker does not know it.
func (c *Catalog) InternalStream(name string) *shard.Stream {
	c.stateMu.RLock()
	s := c.state.internalStreams[name]
	c.stateMu.RUnlock()
	if s == nil || s.Shards() == nil {
		return nil
	}
	return s.Stream
}

// EnsureInternalStream returns an internal durable stream or cache, and creates it on the first call.
// Callers set only the name, kind, shard count and retention in cfg. It fails if the broker has no lanes.
func (c *Catalog) EnsureInternalStream(ctx context.Context, cfg model.StreamConfig) (*shard.Stream, error) {
	// In a cluster, skip the read barrier if the stream is already open.
	if open := c.InternalStream(cfg.Name); open != nil && c.StreamByID(open.ID) != nil {
		return open, nil
	}
	var s *stream
	revision, err := c.execute(withoutActor(ctx), func() (*entry, error) {
		if c.state.internalStreams[cfg.Name] != nil {
			return nil, nil
		}
		// Validation would reject internalTenant, so use a placeholder name.
		cfg.Tenant, cfg.Namespace = "felix", "felix"
		cfg.Durable = true
		cfg.HasFsyncMode = true
		if err := c.normalizeStreamConfig(&cfg); err != nil {
			return nil, err
		}
		cfg.Tenant, cfg.Namespace = internalTenant, internalTenant
		return c.newCreateStreamEntry(&cfg), nil
	}, func() { s = c.state.internalStreams[cfg.Name] })
	if err != nil {
		return nil, err
	}
	if revision > 0 {
		c.storeStreamDescription(s.Stream)
	}
	return s.Stream, nil
}

// createInternalStream applies a create_stream entry for an internal stream.
func (st *State) createInternalStream(e *entry) *stream {
	if stale := st.internalStreams[e.Config.Name]; stale != nil {
		// An earlier create failed although its entry reached the journal. That stream was never used.
		delete(st.streams, stale.ID)
	}
	s := &stream{Stream: shard.NewStream(e.Revision, *e.Config), shardLaneIDs: e.ShardLanes, placements: e.Placements}
	s.SetOrigin(e.Origin)
	st.streams[s.ID] = s
	st.internalStreams[s.Config.Name] = s
	return s
}
