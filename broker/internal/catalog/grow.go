package catalog

import (
	"context"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/wal"
)

// This file adds shards to an existing stream. The change is part of a patch_stream entry, whose
// ShardCount is the new count and whose ShardLanes and CreationTerms describe only the added shards.

// admitGrowth does the checks for a new shard count that block, and therefore cannot run under the
// catalog's mutex. It charges the added shards to the tenant's rate of changes, and rejects a stream
// that has keyed state. A commit that stores the first key after this check is not detected.
func (d *Directory) admitGrowth(ctx context.Context, tenant, namespace, name string, count uint32) error {
	if err := d.catalog.RequireQuorum(ctx); err != nil {
		return err
	}
	s, err := d.Get(tenant, namespace, name)
	if err != nil {
		return err
	}
	current := s.ShardCount()
	if err := checkShardCountChange(s, count); err != nil || count == current {
		return err
	}
	if err := d.catalog.Quotas.admitShards(ctx, tenant, count-current); err != nil {
		return err
	}
	if !s.Config.Durable {
		return nil // Commits require a durable stream.
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	state, err := cache.CountsOffCore(ctx, s)
	if err != nil {
		return fmt.Errorf("check %s for keyed state: %w", quotedName(&s.Config), err)
	}
	if state.Values > 0 {
		return invalidConfigError(&s.Config, "shards cannot be added, because commits have stored keyed state "+
			"(key count: %d) that would stay in the wrong shards; create a new stream with %d shards", state.Values, count)
	}
	return nil
}

// checkShardCountChange returns an error that wraps ErrInvalid if s cannot have count shards.
func checkShardCountChange(s *shard.Stream, count uint32) error {
	cfg, current := &s.Config, s.ShardCount()
	switch {
	case count == current:
		return nil
	case cfg.Kind == model.KindCache:
		return invalidConfigError(cfg, "the shard count of a cache cannot change from %d to %d, because its keys "+
			"would stay in the wrong shards; create a new cache", current, count)
	case count < current:
		return invalidConfigError(cfg, "the shard count cannot shrink from %d to %d, because records stay in "+
			"their shard; create a new stream with fewer shards", current, count)
	case count > model.MaxShards:
		return invalidConfigError(cfg, "shards is %d; use %d to %d", count, current, model.MaxShards)
	}
	return checkStorageIDs(cfg, s.ID, count)
}

// checkGrownTable returns an error that wraps ErrInvalid if a patch would make s both compacted and grown. A key could
// then have records in two shards, and no reader could tell which is the latest. The caller holds Catalog.mu, so two
// patches cannot race. A stream that already is both accepts all other changes that have an effect.
func checkGrownTable(s *shard.Stream, settings model.Settings, addsShards bool) error {
	before, after := s.Settings().Retention, settings.Retention
	switch {
	case !settings.Compaction.IsEnabled():
	case addsShards:
		return invalidConfigError(&s.Config, "shards cannot be added to a compacted stream, because the old values of "+
			"its keys would stay in the wrong shards; copy the table into a new stream with more shards")
	case !s.HasGrown():
	case !s.Compaction().IsEnabled():
		return invalidConfigError(&s.Config, "a stream that has gained shards cannot be compacted, because a key can "+
			"have records in several of them; create a new compacted stream")
	case after.MaxSizeBytes > 0 && after.MaxSizeBytes != before.MaxSizeBytes,
		after.SettledGroups != "" && after.SettledGroups != before.SettledGroups:
		return invalidConfigError(&s.Config, "only an age limit applies to a compacted stream that has gained shards, "+
			"because other limits could uncover old values; copy the table into a new stream")
	}
	return nil
}

// checkStorageIDs returns an error that wraps ErrInvalid if storage IDs cannot hold count shards of a stream.
func checkStorageIDs(cfg *model.StreamConfig, streamID uint64, count uint32) error {
	if streamID > model.MaxStreamID {
		return invalidConfigError(cfg, "the catalog has no stream IDs left after %d changes; copy the streams to a "+
			"new cluster", model.MaxStreamID)
	}
	if count > model.MaxNarrowShards && streamID > model.MaxWideStreamID {
		return invalidConfigError(cfg, "shards is %d; use at most %d for a stream that is created after %d changes "+
			"of the catalog", count, model.MaxNarrowShards, model.MaxWideStreamID)
	}
	return nil
}

// planGrowth completes the patch entry e so that it gives s count shards, or returns the reason why
// that is not allowed. The caller holds Catalog.mu.
func (d *Directory) planGrowth(e *entry, s *stream, count uint32) error {
	c := d.catalog
	if err := checkShardCountChange(s.Stream, count); err != nil {
		return err
	}
	if slices.ContainsFunc(c.OrphanShards, func(o shard.OrphanShard) bool {
		return o.Stream == s.ID && o.ShardIndex >= s.ShardCount()
	}) {
		return invalidConfigError(&s.Config, "shards cannot be added, because the log has shards of this stream "+
			"that the catalog does not list; restore the catalog from a backup")
	}
	added := s.Config
	added.Shards = count - s.ShardCount()
	if err := c.Quotas.checkShardLimits(&added); err != nil {
		return err
	}
	e.Tenant = added.Tenant // for Quotas.apply
	e.ShardCount = count
	e.ShardLanes, e.CreationTerms = c.Lanes.assign(&added, s.ID, s.ShardCount())
	e.Growths = extendGrowths(s, count)
	return nil
}

// extendGrowths returns the history of s after a growth to count shards.
func extendGrowths(s *stream, count uint32) []model.Growth {
	growth := model.Growth{FromShards: s.ShardCount(), ToShards: count}
	earlier := s.Growths()
	kept := earlier[max(len(earlier)+1-model.MaxGrowths, 0):]
	return append(slices.Clone(kept), growth)
}

// growStream applies the shard count of the patch entry e. If s is open, openAddedShards must follow.
//
// The added shards are positioned relative to the new count. A replay may apply an earlier entry whose
// write had failed, and e then replaces the shards of that entry, which were never used.
func (st *State) growStream(s *stream, e *entry) {
	st.updateCounts(s, -1)
	if len(e.ShardLanes) > 0 {
		first := int(e.ShardCount) - len(e.ShardLanes)
		s.shardLaneIDs = slices.Concat(s.shardLaneIDs[:min(first, len(s.shardLaneIDs))], e.ShardLanes)
		if len(e.CreationTerms) > 0 {
			terms := make([]wal.Term, first) // A stream from before the cluster has no terms.
			copy(terms, s.laneTermsAtCreation)
			s.laneTermsAtCreation = append(terms, e.CreationTerms...)
		}
	}
	if s.Shards() == nil {
		s.Config.InitialShards = s.InitialShardCount()
		s.Config.Shards = e.ShardCount
	}
	s.grownShardCount = e.ShardCount
	s.SetGrowths(e.Growths)
	st.updateCounts(s, 1)
}

// countedShards returns the number of shards of s according to the applied entries. It exceeds
// ShardCount between growStream and openAddedShards.
func (s *stream) countedShards() uint32 { return max(s.Config.Shards, s.grownShardCount) }

// openAddedShards creates the shards that the applied entry e has added, if any. The caller holds c.mu.
func (c *Catalog) openAddedShards(e *entry) {
	s := c.state.streams[e.StreamID]
	if s == nil || e.ShardCount <= s.ShardCount() {
		return
	}
	if c.state.layout == nil {
		s.Grow(c.cfg.Hosts, s.shardLaneIDs, e.ShardCount)
		return
	}
	var lanes []*shard.Lane
	for _, id := range e.ShardLanes {
		lanes = append(lanes, c.Lane(c.state.layout.Lane(id)))
	}
	s.GrowInCluster(lanes, e.CreationTerms)
}

// adoptGrowth gives cfg, a request to create s again, the shard count of s if cfg has a count from the
// initial to the current count. A program that creates its stream at every start therefore keeps working.
func (s *stream) adoptGrowth(cfg *model.StreamConfig) {
	if cfg.Shards >= s.InitialShardCount() && cfg.Shards <= s.ShardCount() {
		current := s.currentConfig()
		cfg.Shards, cfg.InitialShards = current.Shards, current.InitialShards
	}
}
