package catalog

import (
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/wal"
)

// StreamLanes holds the lane ID of each shard of a stream or cache. The caller must not modify LaneIDs.
type StreamLanes struct {
	Stream  *shard.Stream
	LaneIDs []uint64
}

// Assignment returns the lanes of all streams and caches that have lanes, including internal streams,
// ordered by stream ID. It also returns the moves that run at the same moment.
func (ls *Lanes) Assignment() (streams []StreamLanes, moves []Move) {
	c := ls.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	for _, id := range slices.Sorted(maps.Keys(c.state.streams)) {
		if s := c.state.streams[id]; s.shardLaneIDs != nil {
			streams = append(streams, StreamLanes{s.Stream, s.shardLaneIDs})
		}
	}
	return streams, c.state.runningMoves()
}

// Standalone returns the lanes of a standalone broker and the index of the core of each. It returns
// nothing in a cluster.
func (ls *Lanes) Standalone() (lanes []Lane, cores []int) {
	c := ls.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	if c.state.layout != nil {
		return nil, nil
	}
	for _, lane := range c.state.lanes {
		cores = append(cores, slices.Index(c.cfg.Hosts, ls.byID(lane.ID).Host()))
	}
	return slices.Clone(c.state.lanes), cores
}

// AnyWasRecoveredAfter reports whether WasRecoveredAfter is true for any lane.
func (ls *Lanes) AnyWasRecoveredAfter(revision uint64) bool {
	layout := ls.catalog.Layout()
	return layout != nil && layout.WasRecoveredAfter(revision)
}

// WasRecoveredAfter reports whether a recovery has rolled a lane back or emptied it after the given revision. It does
// not block.
func (ls *Lanes) WasRecoveredAfter(id, revision uint64) bool {
	layout := ls.catalog.Layout()
	return layout != nil && layout.Lane(id) != nil && layout.Lane(id).WasRecoveredAfter(revision)
}

// assign chooses the lanes for cfg.Shards new shards of a stream, from index first. For an in-memory stream and
// in a cluster, it also returns the current term of each lane. The caller holds Catalog.mu.
func (ls *Lanes) assign(cfg *model.StreamConfig, streamID uint64, first uint32) (ids []uint64, terms []wal.Term) {
	c := ls.catalog
	if layout := c.state.layout; layout != nil {
		ids = layout.AssignShards(int(cfg.Shards), c.state.shardCountByLane)
	} else if cfg.Durable {
		ids = ls.assignStandalone(streamID, first, cfg.Shards)
	}
	if !cfg.Durable || c.state.layout != nil {
		for _, id := range ids {
			terms = append(terms, ls.byID(id).Link().Leader().Term)
		}
	}
	return ids, terms
}

// assignStandalone chooses lanes for new shards of a durable stream, from index first. It distributes the
// shards with shard.AssignRoundRobin over the hosts that have lanes, and picks the lane with the
// fewest shards on each host.
func (ls *Lanes) assignStandalone(streamID uint64, first, shards uint32) []uint64 {
	idsByHost, counts := ls.idsForNewShards(), ls.catalog.state.shardCountByLane
	lanes, added := make([]uint64, shards), make(map[uint64]int)
	for i := range lanes {
		ids := idsByHost[shard.AssignRoundRobin(streamID, int(first)+i, len(idsByHost))]
		best := ids[0]
		for _, id := range ids[1:] {
			if counts[id]+added[id] < counts[best]+added[best] {
				best = id
			}
		}
		added[best]++
		lanes[i] = best
	}
	return lanes
}

// ShardsIn returns the shards that are assigned to a lane of the cluster, including those of
// internal streams, ordered by stream ID and shard index.
func (ls *Lanes) ShardsIn(lane uint64) (shards []*shard.Shard) {
	c := ls.catalog
	c.mu.Lock()
	defer c.mu.Unlock()
	var ids []uint64
	for id, s := range c.state.streams {
		if slices.Contains(s.shardLaneIDs, lane) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	for _, id := range ids {
		s := c.state.streams[id]
		for i, shardLane := range s.shardLaneIDs {
			if shardLane == lane {
				shards = append(shards, s.Shards()[i])
			}
		}
	}
	return shards
}

// ShardCounts returns a new map from lane ID to the number of shards assigned to that lane.
func (ls *Lanes) ShardCounts() map[uint64]int {
	c := ls.catalog
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return maps.Clone(c.state.shardCountByLane)
}

// OfDurableShards returns the lane of the current copy of each durable shard, by storage ID.
func (ls *Lanes) OfDurableShards() map[uint64]uint64 {
	c := ls.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	lanes := make(map[uint64]uint64)
	for id, s := range c.state.streams {
		if !s.Config.Durable {
			continue
		}
		for index := range uint32(len(s.shardLaneIDs)) {
			lanes[model.StorageID(id, index, s.placements[index].Generation)] = s.shardLaneIDs[index]
		}
	}
	return lanes
}
