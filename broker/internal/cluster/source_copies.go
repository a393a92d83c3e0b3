package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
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

// settleCopies releases the source copies that no replica needs any longer, and completes the copies that a
// recovery has cut off. The next wakeup retries after a failure.
func (n *Node) settleCopies() {
	var fault, keepErr error
	if n.Catalog.Layout().Lane(CatalogLane).WasRecoveredAfter(0) {
		n.cancelForgottenMoves(n.View())
	}
	for _, h := range n.Hosts {
		moved, incomplete := h.PendingCopiesOffCore()
		if len(moved) > 0 {
			releasable := n.findReleasable(moved)
			keepErr = cmp.Or(n.keepUniqueCopies(releasable), keepErr)
			h.ReleaseCopiesOffCore(releasable)
		}
		for _, s := range incomplete {
			err := n.completeCopy(s)
			if err != nil && !errors.Is(err, model.ErrNotLeader) {
				fault = fmt.Errorf("unavailable until it has been copied into lane %d, which is retried: %w", s.LaneID(), err)
			}
		}
	}
	n.SetFault(health.DiskCorrupt, "a shard that moved before a recovery", fault)
	n.SetFault(health.DataKept, "the copy that a move has left", keepErr)
}

// findReleasable reports for each shard whether it is deleted or is complete on every replica of its lane.
func (n *Node) findReleasable(shards []*shard.Shard) map[*shard.Shard]bool {
	v := n.View()
	byLane := map[uint64][]*shard.Shard{}
	for _, s := range shards {
		byLane[s.LaneID()] = append(byLane[s.LaneID()], s)
	}
	releasable := map[*shard.Shard]bool{}
	for _, id := range slices.Sorted(maps.Keys(byLane)) {
		for chunk := range slices.Chunk(byLane[id], maxShardsPerRPC) {
			confirmed := n.confirmOnAllReplicas(v, v.Lane(id), storageIDs(chunk))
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
func (n *Node) confirmOnAllReplicas(v *placement.View, lane *placement.Lane, ids []uint64) []uint64 {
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
		var confirmed []uint64
		request := &confirmRequest{Lane: lane.ID, Replica: c.ID, Shards: ids}
		if _, err := n.call(n.ctx, c.Node(), rpcRequest{ConfirmCopies: request}, &confirmed); err != nil || len(confirmed) == 0 {
			return nil
		}
		ids = confirmed
	}
	return ids
}

// confirmCopies returns the IDs of the requested shards that this node could serve from the lane on its own.
// That also takes a catalog that knows of the move.
func (n *Node) confirmCopies(r *confirmRequest) (confirmed []uint64) {
	replica, _ := n.lookupLocalReplica(r.Lane)
	if !replica.open || replica.id != r.Replica {
		return nil
	}
	log := n.laneLog(r.Lane)
	log.PollApplied(log.CommitIndexOffCore()) // a replica applies snapshot slots lazily
	for _, id := range r.Shards {
		streamID, index, _ := model.ParseStorageID(id)
		stream := n.Catalog.StreamByID(streamID)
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

// isDrained returns the value of placement.ReplicaStatus.Drained for the local replica of a lane.
func (n *Node) isDrained(lane *placement.Lane) bool {
	if !lane.Retiring || !n.Catalog.IsLaneEmpty(lane.ID) {
		return false
	}
	for _, stored := range n.Catalog.Lane(lane).Log().SnapshotOffCore().Shards {
		streamID, index, generation := model.ParseStorageID(stored.ID)
		if s := n.Catalog.StreamByID(streamID); s != nil && !s.Deleted() && s.IsObsolete(index, generation) {
			return false
		}
	}
	return true
}
