package cluster

import (
	"cmp"
	"fmt"
	"slices"

	"felix/broker/health"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// This file handles replicas that have discarded a log tail.

// reportLostTail raises a fault if the only voter of a lane has discarded synced commit groups,
// which no other voter can supply. The fault lasts until the broker restarts.
func (m *replicaManager) reportLostTail(lane *placement.Lane, cut *wal.DiscardedTail) {
	if cut == nil || cut.SyncedGroupCount == 0 {
		return
	}
	err := fmt.Errorf("%d synced commit groups at byte %d of %s are unreadable and the lane has no other voter, "+
		"so acknowledged records may be lost; check the disk, and restart the broker "+
		"to clear this problem", cut.SyncedGroupCount, cut.Position, cut.Segment)
	m.setFault(health.DiskCorrupt, "the log tail of "+lane.Name(), err)
}

// mustSkipOffsets reports whether a lane must skip offsets because its only voter has lost synced
// commit groups, whose offsets clients may have seen. The caller has checked that the replica's own
// log lists no other voter. The catalog is checked too, because the lost groups may have added a
// voter.
func mustSkipOffsets(lane *placement.Lane, recovered *wal.Recovered) bool {
	lostSynced := recovered.DiscardedTail != nil && recovered.DiscardedTail.SyncedGroupCount > 0
	return lostSynced && lane.ID != replicate.CatalogLane && lane.Members().IsSoleVoter(recovered.ReplicaID)
}

// attachWithSkippedOffsets closes the log of a lane's only voter, moves its shards past the offsets
// that the lost tail may have held, and attaches the reopened log.
//
// The log continues in a new term and has no earlier entries to send. A learner therefore receives
// a snapshot with the new offsets, or stops as diverged if it holds committed entries of the tail.
func (m *replicaManager) attachWithSkippedOffsets(lane *placement.Lane, log *wal.Lane, recovered *wal.Recovered) error {
	dir, opts := m.files.dirAndOptions(lane)
	id, term, members := recovered.ReplicaID, recovered.Term+1, log.SnapshotOffCore().Members
	err := log.Close()
	if err != nil {
		return err
	}

	// The first write commits the remaining entries, so that the snapshot includes them.
	err = wal.StoreOffline(dir, opts, &wal.RaftWrite{ReplicaID: id, Term: term, Members: members})
	if err != nil {
		return err
	}
	log, _, err = m.files.openLog(lane)
	if err != nil {
		return err
	}
	snapshot := log.SnapshotOffCore()
	err = log.Close()
	if err != nil {
		return err
	}

	m.skipOffsets(lane, snapshot)
	err = wal.StoreOffline(dir, opts,
		&wal.RaftWrite{Term: term, Snapshot: snapshot.Append(nil)},
		&wal.RaftWrite{ReplicaID: id, Term: term + 1, Members: members})
	if err != nil {
		return err
	}
	m.Log.Warn("log: new records skip the offsets that the lost tail may have held", "lane", lane.ID,
		"skipped", uint64(wal.LostOffsets))
	log, recovered, err = m.files.openLog(lane)
	if err != nil {
		return err
	}
	return m.attachReplica(lane, log, recovered)
}

// skipOffsets moves the end of every shard in snapshot ahead by wal.LostOffsets. A durable shard that
// is not in the snapshot may have had all its records in the lost tail, so its start moves too.
func (m *replicaManager) skipOffsets(lane *placement.Lane, snapshot *wal.Snapshot) {
	generation := m.Catalog.Layout().MaxOffsetGeneration() // the shard may have come from another lane
	stored := map[uint64]bool{}
	for i := range snapshot.Shards {
		snapshot.Shards[i].End += wal.LostOffsets
		stored[snapshot.Shards[i].ID] = true
	}
	for _, shard := range m.Catalog.Lanes.ShardsIn(lane.ID) {
		if !shard.Stream().Config.Durable || stored[shard.ID()] {
			continue
		}
		first := record.Offset(generation)*record.OffsetsPerGeneration + shard.Stream().FirstOffset()
		at := first + wal.LostOffsets
		snapshot.Shards = append(snapshot.Shards, wal.SnapshotShard{ID: shard.ID(), Start: at, End: at})
	}
	slices.SortFunc(snapshot.Shards, func(a, b wal.SnapshotShard) int { return cmp.Compare(a.ID, b.ID) })
}

// retiredLogEnds returns the last remaining log entry of each given member that will never respond
// again: replicas that are marked as lost, and replicas that the catalog has removed or replaced.
// See replicate.DesiredState.RetiredLogEnds.
func retiredLogEnds(v *placement.View, lane *placement.Lane, members []uint64) map[uint64]wal.EntryID {
	ends := map[uint64]wal.EntryID{}
	for _, id := range members {
		current := lane.ReplicaOn(replicate.NodeOf(id))
		inCatalog := id < replicate.ReplicaID(lane.MembersRevision+1, 0) // false if this node's catalog is older
		switch status := v.ReplicaStatus(lane, id); {
		case status.Failure != "" && status.LastEntry != unreadableLogEnd:
			ends[id] = status.LastEntry
		case status.ID == 0 && inCatalog && (current == nil || current.ID > id):
			ends[id] = wal.EntryID{}
		}
	}
	return ends
}
