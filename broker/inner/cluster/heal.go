package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
)

const (
	// stalledAfter is how long an incomplete copy may make no progress before it counts as stalled.
	stalledAfter = 2 * time.Minute
	// maxRangesPerFetch bounds the missing ranges requested in one call.
	maxRangesPerFetch = 4096
)

// repairReplicas fills in what the copies on this node lack: a piece of each in turn, until none gets any further.
func (n *Node) repairReplicas() {
	for busy := true; busy && n.ctx.Err() == nil; {
		busy = false
		v := n.View()
		for _, lane := range slices.Backward(v.Lanes) {
			c, _ := n.replicaState(lane.ID)
			if local := v.Replica(&lane, c.id); c.open && local.Initialized && (!local.InSync || c.unrecoverable || c.missingRecords > 0) {
				busy = n.repairChunk(v, &lane, local) || busy
			}
		}
	}
}

// repairChunk fetches a piece of what a copy lacks, and reports whether to go on at once.
func (n *Node) repairChunk(v *placement.View, lane *placement.Lane, local placement.ReplicaStatus) bool {
	log, start := n.Catalog.Lane(lane).Log(), n.Elapsed()
	missing, wasCorrupt := log.MissingRangesOffCore(), log.HasCorruptionOffCore()
	at := log.SettledOffCore()
	n.recordMissing(lane, local.Generation, missing, at)
	if len(missing) == 0 {
		return false
	}

	others := slices.DeleteFunc(local.Members.All(), func(id uint64) bool { return id == local.ID })
	for _, c := range lane.Replicas {
		if lane.AppliedRevision < lane.BootstrapRevision && c.Role == placement.Dropped && c.ID != local.ID {
			others = append(others, c.ID) // a survivor of a recovery, whose log stands still
		}
	}
	unavailable, asOf := true, at
	for _, id := range others {
		survivor := !slices.Contains(local.Members.All(), id)
		if status := v.Replica(lane, id); !status.Initialized {
			if survivor && status.Failure == "" && v.Unreachable[replicate.NodeOf(id)] < placement.ReplaceAfter {
				unavailable = false
			}
			unavailable = unavailable && local.Members.IsSoleVoter(local.ID) // a lane of one voter waits for no learner
			continue
		}
		for ranges := range slices.Chunk(missing, maxRangesPerFetch) {
			var settled [2]uint64
			chunk, err := n.call(n.ctx, replicate.NodeOf(id), rpcRequest{Fetch: &fetchRequest{Lane: lane.ID, Ranges: ranges}}, &settled)
			if len(chunk) == 0 {
				c, _ := n.replicaState(lane.ID)
				if unavailable = unavailable && err == nil; !survivor {
					unavailable, asOf = unavailable && settled[0] >= c.missingSinceIndex, max(asOf, settled[1])
				}
				continue
			}
			if err = log.BackfillOffCore(chunk); errors.Is(err, wal.ErrBusy) {
				return sleep(n.ctx, 10*time.Millisecond)
			} else if err != nil {
				n.SetFault(health.DiskCorrupt, "the records of "+lane.Name(),
					fmt.Errorf("those from %s: %w", v.NodeName(replicate.NodeOf(id)), err))
				unavailable = false
				break
			}
			n.fetchedBytes.Add(uint64(len(chunk)))
			if wasCorrupt && !log.HasCorruptionOffCore() {
				n.corruptionsFound.Add(1)
				n.lastRepairAt.Store(int64(n.Elapsed()))
				n.Log.Warn("log: damage that a read has found is healed", "lane", lane.ID, "from", v.NodeName(replicate.NodeOf(id)))
			}
			budget := time.Duration(len(chunk)) * time.Second / time.Duration(n.RepairBytesPerSec())
			return sleep(n.ctx, budget-(n.Elapsed()-start)) && !slices.Equal(missing, log.MissingRangesOffCore())
		}
	}
	if unavailable {
		n.markUnrecoverable(lane, local.Generation, at, asOf)
	}
	return false
}

// recordMissing notes what a copy lacks at an entry.
func (n *Node) recordMissing(lane *placement.Lane, generation uint64, missing []wal.MissingRange, at uint64) {
	before, _ := n.replicaState(lane.ID)
	if before.generation == generation && slices.Equal(before.missing, missing) {
		return
	}
	n.updateReplica(lane.ID, func(c *localReplica) {
		c.generation, c.missing, c.missingSinceIndex, c.unavailableAtIndex, c.unrecoverable, c.lastProgressAt, c.missingRecords = generation, missing, at, 0, false, n.Elapsed(), 0
		for _, k := range missing {
			c.missingRecords += uint64(max(k.To, k.From+1) - k.From)
		}
	})
	n.SetFault(health.DiskCorrupt, "the records of "+lane.Name(), nil)
	if len(missing) == 0 {
		n.wakeReconcile.notify()
	}
}

var errNoIntactReplica = errors.New("damaged on every copy; their shards refuse them and serve the rest: restore a backup, or " +
	"give them up with `felix stream trim`")

// markUnrecoverable lets a copy serve without the records that no other copy had at index unavailableAtIndex. The others may have trimmed them
// by then, so they count as lost only if they are still missing when this copy reaches unavailableAtIndex.
func (n *Node) markUnrecoverable(lane *placement.Lane, generation, at, asOf uint64) {
	var lost uint64
	n.updateReplica(lane.ID, func(c *localReplica) {
		if c.unavailableAtIndex == 0 {
			c.unavailableAtIndex = asOf
		}
		if c.generation == generation && at >= c.unavailableAtIndex && !c.unrecoverable {
			c.unrecoverable, lost = true, c.missingRecords
		}
	})
	if lost > 0 {
		n.SetFault(health.DiskCorrupt, "the records of "+lane.Name(),
			fmt.Errorf("%d are %w", lost, errNoIntactReplica))
		n.wakeReconcile.notify()
	}
}

// Snapshot returns the leader's snapshot of a lane, and a function that fetches the snapshot's data from that leader.
func (n *Node) Snapshot(ctx context.Context, id uint64) (*wal.Snapshot, Fetcher, error) {
	v := n.View()
	from := replicate.NodeOf(v.Leader(v.Lane(id)).ID)
	if from == 0 {
		return nil, nil, fmt.Errorf("lane %d: %w", id, shard.ErrNoLeader)
	}
	encoded, err := n.call(ctx, from, rpcRequest{SnapshotOfLane: &id}, nil)
	if err != nil {
		return nil, nil, fmt.Errorf("lane %d (%w): %w", id, err, shard.ErrNoLeader)
	}
	s, err := wal.ParseSnapshot(encoded)
	if err == nil && len(s.Members) == 0 { // its copy has just gone
		err = fmt.Errorf("lane %d: %w", id, shard.ErrNoLeader)
	}
	return s, func(lack wal.MissingRange, hold bool) ([]byte, error) {
		chunk, err := n.call(ctx, from, rpcRequest{Fetch: &fetchRequest{id, []wal.MissingRange{lack}, hold}}, nil)
		if err != nil {
			err = fmt.Errorf("lane %d (%w): %w", id, err, shard.ErrNoLeader)
		}
		return chunk, err
	}, err
}

// A Fetcher is wal.Lane.FetchOffCore, with hold after HoldOffCore.
type Fetcher func(lack wal.MissingRange, hold bool) ([]byte, error)

// EndOffsets returns the end offsets of a lane's shards on a node, by shard id. The map is empty if the call fails.
func (n *Node) EndOffsets(ctx context.Context, node NodeID, lane uint64) map[uint64]uint64 {
	ends := map[uint64]uint64{}
	encoded, _ := n.call(ctx, node, rpcRequest{SnapshotOfLane: &lane}, nil)
	if s, err := wal.ParseSnapshot(encoded); err == nil {
		for _, t := range s.Shards {
			ends[t.ID] = uint64(t.End)
		}
	}
	return ends
}
