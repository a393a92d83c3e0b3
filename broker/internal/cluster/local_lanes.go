package cluster

import (
	"context"
	"slices"

	"felix/broker/internal/shard"
	"felix/replicate"
	"felix/wal"
)

// LaneIDs returns the IDs of all data lanes in ascending order, in a new slice. It does not block.
func (l *LocalNode) LaneIDs() (ids []uint64) {
	for _, host := range l.config.Hosts {
		ids = append(ids, host.LaneIDs()...)
	}
	// A bootstrap adds lanes without a log before it publishes the layout, so the layout is read last.
	ids = slices.DeleteFunc(ids, func(id uint64) bool { return l.localLog(id).IsPlaceholderOffCore() })
	if layout := l.config.Catalog.Layout(); layout != nil {
		ids = nil
		for _, lane := range layout.DataLanes() {
			ids = append(ids, lane.ID)
		}
	}
	slices.Sort(ids)
	return ids
}

// localLog returns this broker's log of a lane, or an empty placeholder.
func (l *LocalNode) localLog(id uint64) *wal.Lane {
	for _, host := range l.config.Hosts {
		if lane := host.FindLaneOffCore(id); lane != nil {
			return lane.Log()
		}
	}
	return wal.NewPlaceholder()
}

// UnreplicatedLog returns the log of a lane that Raft does not manage, or nil if there is no such lane.
func (l *LocalNode) UnreplicatedLog(id uint64) *wal.Lane {
	if log := l.localLog(id); log.IsStandaloneOffCore() && l.config.Catalog.Layout() == nil {
		return log
	}
	return nil
}

// VotersOf returns the nodes that have a voting replica of a lane. It does not block.
func (l *LocalNode) VotersOf(laneID uint64) (nodes []NodeID) {
	layout := l.config.Catalog.Layout()
	if layout == nil {
		return []NodeID{shard.FirstNode}
	}
	if lane := layout.Lane(laneID); lane != nil {
		for _, id := range lane.Members().Voters {
			nodes = append(nodes, replicate.NodeOf(id))
		}
	}
	return nodes
}

// LeaderOf returns the node that leads a data lane or CatalogLane, or 0 if no leader is known.
func (l *LocalNode) LeaderOf(laneID uint64) NodeID {
	n := l.member()
	if n == nil {
		return shard.FirstNode
	}
	if v := n.View(); v.Lane(laneID) != nil {
		return replicate.NodeOf(v.Leader(v.Lane(laneID)).ID)
	}
	return 0
}

// LeadsCatalog reports whether this node leads the catalog, and in which Raft term. The term is 0 until the catalog is
// replicated. The leader runs the tasks that only one broker may run. LeadsCatalog does not block.
func (l *LocalNode) LeadsCatalog() (term wal.Term, leads bool) {
	if l.config.Catalog.Layout() == nil {
		return 0, true
	}
	s := l.config.Catalog.StreamByID(0).Shards()[0]
	leader, _ := s.Route()
	return leader.Term, s.ServedLocally() && leader.Node == l.ID()
}

// LeaderLog returns the log of a lane that this node leads, once it has applied every write that was acknowledged
// before the call. It returns nil if that is not confirmed before ctx ends.
func (l *LocalNode) LeaderLog(ctx context.Context, id uint64) *wal.Lane {
	if l.config.Catalog.Layout() == nil {
		return l.UnreplicatedLog(id)
	}
	log, lane := laneLog(l.config.Catalog, id), localLane(l.config.Catalog, id)
	if lane == nil || log.IsPlaceholderOffCore() || lane.ConfirmLeaderOffCore(ctx) != nil || lane.Log() != log ||
		awaitApplied(ctx, log) != nil {
		return nil
	}
	return log
}

// FetchSnapshot is like Node.FetchSnapshot with a confirmed leader.
func (l *LocalNode) FetchSnapshot(ctx context.Context, id uint64) (*wal.Snapshot, RangeFetcher, error) {
	log := l.localLog(id)
	if n := l.member(); n != nil {
		return n.FetchSnapshot(ctx, id, true)
	}
	return log.SnapshotOffCore(), log.FetchOffCore, nil
}

// IsUnrecoverable reports whether no replica of a lane has the first record of a range that is corrupt on this node.
func (l *LocalNode) IsUnrecoverable(lane uint64, r wal.MissingRange) bool {
	n := l.member()
	if n == nil {
		return true
	}
	c, _ := n.table.lookup(lane)
	return c.unrecoverable && slices.ContainsFunc(c.missingRanges, func(k wal.MissingRange) bool {
		return k.Shard == r.Shard && k.From <= r.From && r.From < k.To
	})
}
