package catalog

import (
	"context"
	"slices"

	"felix/broker/internal/shard"
	"felix/replicate/placement"
)

// Lanes assigns shards to lanes and reports that assignment. It also records the lanes of a standalone broker, whose
// number follows the number of cores.
type Lanes struct{ catalog *Catalog }

// RemovedLanes summarizes the lanes that were removed from a standalone broker.
func (st *State) RemovedLanes() placement.RemovedLanes { return st.removedLanes }

// MaxOffsetGeneration returns the highest offset generation that any lane of a standalone broker has
// ever had. Shards keep their offsets when they move, so any lane may hold offsets of that generation.
func (st *State) MaxOffsetGeneration() int {
	highest := st.removedLanes.OffsetGeneration
	for _, lane := range st.lanes {
		highest = max(highest, len(lane.LostLogIDs))
	}
	return highest
}

// Set records the lanes of a standalone broker. Every later startup requires exactly these
// lanes.
func (ls *Lanes) Set(ctx context.Context, lanes []Lane) error {
	_, err := ls.catalog.execute(ctx, func() (*entry, error) {
		return &entry{Op: opSetLanes, LaneSet: lanes, Version: ls.catalog.state.version.Active}, nil
	}, nil)
	return err
}

// hasWAL reports whether the broker has a write-ahead log, which durable streams require.
func (ls *Lanes) hasWAL() bool {
	return ls.catalog.state.layout != nil || len(ls.idsForNewShards()) > 0
}

// byID returns an existing lane. The caller holds Catalog.mu or Catalog.listingMu.
func (ls *Lanes) byID(id uint64) *shard.Lane {
	c := ls.catalog
	if c.state.layout != nil {
		return c.Lane(c.state.layout.Lane(id))
	}
	return shard.FindLane(c.cfg.Hosts, id)
}

// idsForNewShards returns the IDs of the lanes that accept new shards, grouped by host. It omits
// the hosts that have no such lane. The caller holds Catalog.mu.
func (ls *Lanes) idsForNewShards() (idsByHost [][]uint64) {
	c := ls.catalog
	isExcluded := func(id uint64) bool {
		accepts := func(l Lane) bool { return l.ID == id && !l.Retiring }
		return len(c.state.lanes) > 0 && !slices.ContainsFunc(c.state.lanes, accepts)
	}
	for _, h := range c.cfg.Hosts {
		if ids := slices.DeleteFunc(h.LaneIDs(), isExcluded); len(ids) > 0 {
			idsByHost = append(idsByHost, ids)
		}
	}
	return idsByHost
}

// IsEmpty reports whether no shard is assigned to a lane and no shard is moving to it.
func (ls *Lanes) IsEmpty(id uint64) bool {
	c := ls.catalog
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.isLaneEmpty(id)
}

func (st *State) isLaneEmpty(id uint64) bool {
	for _, s := range st.internalStreams { // shardCountByLane omits them
		if slices.Contains(s.shardLaneIDs, id) {
			return false
		}
	}
	for _, move := range st.moves.running {
		if move.ToLane == id {
			return false
		}
	}
	return st.shardCountByLane[id] == 0
}

// Remove removes a lane of a standalone broker if the lane is retiring and empty, and reports
// whether it did. The caller then closes the lane and deletes its files. In a cluster Remove
// does nothing, because placement removes the lanes.
func (ls *Lanes) Remove(ctx context.Context, id uint64) (removed bool, err error) {
	revision, err := ls.catalog.execute(ctx, func() (*entry, error) {
		st := ls.catalog.state
		i := slices.IndexFunc(st.lanes, func(l Lane) bool { return l.ID == id && l.Retiring })
		if i < 0 || st.layout != nil || !st.isLaneEmpty(id) {
			return nil, nil
		}
		return &entry{
			Op:           opSetLanes,
			LaneSet:      slices.Delete(slices.Clone(st.lanes), i, i+1),
			RemovedLanes: st.removedLanes.With(id, len(st.lanes[i].LostLogIDs)),
		}, nil
	}, nil)
	return revision > 0, err
}

// keepLanesOnTheirCores raises the ordinals of a new cluster's lanes until each open lane has an
// ordinal that selects its current host. They differ after the removal of an earlier lane.
func keepLanesOnTheirCores(lanes []placement.Lane, hosts []*shard.Host) {
	ordinal := 0
	for i := range lanes {
		host := slices.IndexFunc(hosts, func(h *shard.Host) bool { return slices.Contains(h.LaneIDs(), lanes[i].ID) })
		for host >= 0 && ordinal%len(hosts) != host {
			ordinal++
		}
		lanes[i].CoreOrdinal = ordinal
		ordinal++
	}
}
