package catalog

import (
	"context"

	"felix/broker/inner/shard"
)

// internalTenant stands for the tenant and the namespace of the broker's own streams. It is no valid name. These
// streams are in no tenant, no list and not in the directory, so no request finds them, whatever its rights.
const internalTenant = "_felix"

func isInternal(cfg *shard.StreamConfig) bool { return cfg.Tenant == internalTenant }

// InternalShard returns the only shard of a durable stream or cache of the broker's own, which the first call creates. Of
// cfg the name, the kind and the retention count. It needs a lane.
func (c *Catalog) InternalShard(ctx context.Context, cfg shard.StreamConfig) (*shard.Shard, error) {
	c.stateMu.RLock()
	s := c.state.internal[cfg.Name]
	c.stateMu.RUnlock()
	if s != nil && c.StreamByID(s.ID) != nil { // without asking the other nodes
		return s.Shards[0], nil
	}
	revision, err := c.execute(withoutActor(ctx), func() (*entry, error) {
		if c.state.internal[cfg.Name] != nil {
			return nil, nil
		}
		cfg.Tenant, cfg.Namespace, cfg.Durable, cfg.HasFsyncMode = "felix", "felix", true, true
		if err := c.normalize(&cfg); err != nil {
			return nil, err
		}
		cfg.Tenant, cfg.Namespace = internalTenant, internalTenant
		return c.newCreateStreamEntry(&cfg), nil
	}, func() { s = c.state.internal[cfg.Name] })
	if err != nil {
		return nil, err
	}
	if revision > 0 {
		c.storeDescription(s.Stream)
	}
	return s.Shards[0], nil
}

// createInternal is createStream for a stream of the broker's own.
func (st *State) createInternal(e *entry) *stream {
	if stale := st.internal[e.Config.Name]; stale != nil { // its entry was kept all the same; nobody has used it
		delete(st.streams, stale.ID)
	}
	s := &stream{Stream: shard.NewStream(e.Revision, *e.Config), lanes: e.ShardLanes}
	s.SetOrigin(e.Origin)
	st.streams[s.ID], st.internal[s.Config.Name] = s, s
	return s
}
