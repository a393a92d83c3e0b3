package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
)

// This file decides when the source copy of a moved shard may be deleted.

// maxShardsPerRPC limits the shards that one request about copies names.
const maxShardsPerRPC = 1024

// A confirmRequest asks whether a replica has all data of some moved shards.
type confirmRequest struct {
	Lane    uint64   `json:"lane"`
	Replica uint64   `json:"replica"`
	Shards  []uint64 `json:"shards"` // storage IDs
}

// A copySettler releases, completes and cancels the copies of shards that moves have left on this node.
type copySettler struct {
	environment
	endpoint *route.Endpoint
	table    *replicaTable
	copies   *copyFinder
	guard    *deletionGuard

	checkedForMoves map[uint64][2]uint64 // by lane ID; see cancelForgottenMoves
}

// settleCopies releases the source copies that no replica needs any longer, and completes the copies that a
// recovery has cut off. The next wakeup retries after a failure.
func (cs *copySettler) settleCopies() {
	var fault, keepErr error
	if cs.Catalog.Layout().Lane(CatalogLane).WasRecoveredAfter(0) {
		cs.cancelForgottenMoves(cs.view())
	}
	for _, h := range cs.Hosts {
		moved, incomplete := h.PendingCopiesOffCore()
		if len(moved) > 0 {
			releasable := cs.findReleasable(moved)
			keepErr = cmp.Or(cs.guard.keepUniqueCopies(releasable), keepErr)
			h.ReleaseCopiesOffCore(releasable)
		}
		for _, s := range incomplete {
			err := cs.completeCopy(s)
			if err != nil && !errors.Is(err, model.ErrNotLeader) {
				fault = fmt.Errorf("unavailable until it has been copied into lane %d, which is retried: %w", s.LaneID(), err)
			}
		}
	}
	cs.setFault(health.DiskCorrupt, "a shard that moved before a recovery", fault)
	cs.setFault(health.DataKept, "the copy that a move has left", keepErr)
}

// findReleasable reports for each shard whether it is deleted or is complete on every replica of its lane.
func (cs *copySettler) findReleasable(shards []*shard.Shard) map[*shard.Shard]bool {
	v := cs.view()
	byLane := map[uint64][]*shard.Shard{}
	for _, s := range shards {
		byLane[s.LaneID()] = append(byLane[s.LaneID()], s)
	}
	releasable := map[*shard.Shard]bool{}
	for _, id := range slices.Sorted(maps.Keys(byLane)) {
		for chunk := range slices.Chunk(byLane[id], maxShardsPerRPC) {
			confirmed := cs.confirmOnAllReplicas(v, v.Lane(id), storageIDs(chunk))
			for _, s := range chunk {
				releasable[s] = s.Stream().Deleted() || slices.Contains(confirmed, s.ID())
			}
		}
	}
	return releasable
}

func storageIDs(shards []*shard.Shard) (ids []uint64) {
	for _, s := range shards {
		ids = append(ids, s.ID())
	}
	return ids
}

// confirmOnAllReplicas returns the IDs of the shards that are complete on every replica that stays in the lane.
// lane is nil if it was removed.
func (cs *copySettler) confirmOnAllReplicas(v *placement.View, lane *placement.Lane, ids []uint64) []uint64 {
	if lane == nil {
		return nil
	}
	staying := slices.DeleteFunc(slices.Clone(lane.Replicas), func(c placement.Replica) bool {
		isLost := v.NodeStatuses[c.Node()] == nil && v.Node(c.Node()).State == placement.Leaving
		return isLost || c.Role == placement.RoleLeaving
	})
	isDown := func(c placement.Replica) bool { return !v.ReplicaStatus(lane, c.ID).Initialized }
	if len(staying) == 0 || slices.ContainsFunc(staying, isDown) {
		return nil
	}
	for _, c := range staying {
		request := confirmRequest{Lane: lane.ID, Replica: c.ID, Shards: ids}
		confirmed, err := confirmMethod.CallNode(cs.ctx, cs.endpoint, c.Node(), request)
		if err != nil || len(confirmed) == 0 {
			return nil
		}
		ids = confirmed
	}
	return ids
}

// confirmCopies returns the IDs of the requested shards that this node could serve from the lane on its own.
// That also takes a catalog that knows of the move.
func (cs *copySettler) confirmCopies(r *confirmRequest) (confirmed []uint64) {
	replica, _ := cs.table.lookup(r.Lane)
	if !replica.open || replica.id != r.Replica {
		return nil
	}
	log := laneLog(cs.Catalog, r.Lane)
	log.PollApplied(log.CommitIndexOffCore()) // a replica applies snapshot slots lazily
	for _, id := range r.Shards {
		streamID, index, _ := model.ParseStorageID(id)
		stream := cs.Catalog.StreamByID(streamID)
		stored, _ := log.ShardSnapshotOffCore(id)
		isCurrent := stream != nil && int(index) < len(stream.Shards()) && stream.Shards()[index].ID() == id
		if isCurrent && mover.IsCompleteCopy(stored) {
			confirmed = append(confirmed, id)
		}
	}
	// The ranges are read last, because a Raft snapshot adds the last batch of a copy together with them.
	isMissing := map[uint64]bool{}
	for _, missing := range log.MissingRangesOffCore() {
		if missing.Slot == 0 || !replica.unrecoverable {
			isMissing[missing.Shard&^model.LogIDBits] = true
		}
	}
	return slices.DeleteFunc(confirmed, func(id uint64) bool { return isMissing[id] })
}

// completeCopy restores a shard whose lane was recovered from a log that ends before the shard's move did.
func (cs *copySettler) completeCopy(s *shard.Shard) error {
	found, err := cs.copies.findCopies(cs.ctx, []uint64{s.ID()}, cs.Catalog.Revision())
	if err != nil {
		return err
	}
	copies := found[originalID(s.ID())]
	incomplete := currentCopy(s, copies, cs.Self)
	source := chooseSource(s, incomplete, copies)
	if err := cs.guard.keepSkippedRecords(s, incomplete, source); err != nil {
		return err
	}
	var logs []wal.SnapshotShard
	for _, log := range []wal.SnapshotShard{source.records, source.cleaned, source.changelog} {
		if log.ID != 0 {
			log.ID = s.ID() | log.ID&model.LogIDBits
			logs = append(logs, log)
		}
	}
	return mover.CompleteCopy(cs.ctx, s, logs, func(ranges []wal.MissingRange) ([]byte, error) {
		return cs.copies.fetchFromCopy(source, s.ID(), ranges)
	})
}

// cancelForgottenMoves rolls back the moves that a recovery of the catalog has lost, but whose copies are in the lanes
// that this node leads. The next move of such a shard would otherwise mistake the copy for its own. It examines a lane
// once per term and recovery.
func (cs *copySettler) cancelForgottenMoves(v *placement.View) {
	catalogLane := v.Lane(replicate.CatalogLane)
	for _, lane := range v.DataLanes() {
		leader := v.Leader(&lane)
		check := [2]uint64{uint64(leader.Term), catalogLane.BootstrapRevision}
		if replicate.NodeOf(leader.ID) != cs.Self || cs.checkedForMoves[lane.ID] == check {
			continue
		}
		log := laneLog(cs.Catalog, lane.ID)
		if awaitApplied(cs.ctx, log) != nil {
			return
		}
		stored := log.SnapshotOffCore().Shards
		if cs.Catalog.CatchUp(cs.ctx) != nil { // Each copy's move began before this barrier.
			return
		}
		running := cs.Catalog.Moves.Running()
		for _, c := range stored {
			id, index, generation := model.ParseStorageID(c.ID)
			stream := cs.Catalog.LiveStreamByID(id)
			isRunning := slices.ContainsFunc(running, func(m catalog.Move) bool {
				return m.Stream == stream && m.Shard == index && m.Generation == generation
			})
			if stream == nil || isRunning || index >= stream.ShardCount() ||
				generation <= stream.Shards()[index].Placement().LastMove {
				continue
			}
			_, err := cs.Catalog.Moves.Cancel(cs.ctx, stream, index, generation, "a recovery has lost the move")
			if err != nil {
				return
			}
		}
		cs.checkedForMoves[lane.ID] = check
	}
}
