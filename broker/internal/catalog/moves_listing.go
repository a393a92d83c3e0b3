package catalog

import (
	"felix/broker/internal/base/model"
	"felix/core"
)

// A MoveTarget is a lane that accepts shards.
type MoveTarget struct {
	Lane   uint64
	Core   core.ID // the core that runs the lane on this broker
	Shards int     // the number of shards in the lane
}

// Targets returns the lanes to which a shard may move.
func (m *Moves) Targets() (targets []MoveTarget) {
	c := m.catalog
	counts := c.Lanes.ShardCounts()
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	add := func(id uint64) {
		if c.state.laneAcceptsShards(id) {
			targets = append(targets, MoveTarget{id, c.Lanes.byID(id).Host().Loop().ID(), counts[id]})
		}
	}
	if c.state.layout != nil {
		for _, lane := range c.state.layout.DataLanes() {
			add(lane.ID)
		}
		return targets
	}
	for _, lane := range c.state.lanes {
		add(lane.ID)
	}
	return targets
}

// MovedShards returns the current generation of each durable shard that has ever moved. The key is the shard's
// storage ID for generation 0.
func (m *Moves) MovedShards() map[uint64]uint32 {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	moved := make(map[uint64]uint32)
	for id, s := range c.state.streams {
		for index, p := range s.placements {
			if p.Generation != 0 && s.Config.Durable {
				moved[model.StorageID(id, index, 0)] = p.Generation
			}
		}
	}
	return moved
}

// IsObsoleteCopy reports whether a storage ID belongs to a copy that a move of an existing stream has left behind.
func (m *Moves) IsObsoleteCopy(id uint64) bool {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	stream, index, generation := model.ParseStorageID(id)
	s := c.state.streams[stream]
	return s != nil && s.IsObsolete(index, generation)
}

// LatestSwitch returns the revision of the entry that last switched a durable shard to another lane, or 0.
func (m *Moves) LatestSwitch() (latest uint64) {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	for _, s := range c.state.streams {
		for _, p := range s.placements {
			if s.Config.Durable {
				latest = max(latest, p.Revision)
			}
		}
	}
	return latest
}
