package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/netio/flow"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

const (
	// repairStalledAfter is how long the repair of a replica may make no progress before it is reported
	// as stalled.
	repairStalledAfter = 2 * time.Minute
	// MaxRangesPerFetch limits the ranges that are requested at a time, and with it the work per
	// chunk. The lane is read in log order once for each such set of ranges. Reads are exact, so
	// further passes do not read the same batch again.
	MaxRangesPerFetch = 4096
	// rangesPerExtraChunk spreads the cost of listing a lane's missing ranges: a turn of the repair
	// fetches one more chunk for every rangesPerExtraChunk ranges, for at most maxRepairTurn.
	rangesPerExtraChunk = 256
	maxRepairTurn       = time.Second
)

// A repairer fetches the records that the local replicas are missing, and gives up on those that no node has.
type repairer struct {
	environment
	endpoint      *route.Endpoint
	table         *replicaTable
	copies        *copyFinder
	wakeReconcile wakeup

	lastRepairAt                   atomic.Int64  // when corruption was last repaired
	fetchedBytes, corruptionsFound atomic.Uint64 // see Node.EmitMetrics
}

// repairReplicas repairs the lanes in turns, until no lane makes progress.
func (r *repairer) repairReplicas() {
	for busy := true; busy && r.ctx.Err() == nil; {
		busy = false
		v := r.view()
		for _, lane := range slices.Backward(v.Lanes) {
			c, _ := r.table.lookup(lane.ID)
			local := v.ReplicaStatus(&lane, c.id)
			if c.open && local.Initialized && (!local.InSync || c.unrecoverable || c.missingRecords > 0) {
				busy = r.repairLane(v, &lane, local) || busy
			}
		}
	}
}

// repairLane takes one turn at fetching a replica's missing records from a peer. It reports whether
// the caller should continue. If no peer has the records, it marks them unrecoverable.
func (r *repairer) repairLane(v *placement.View, lane *placement.Lane, local placement.ReplicaStatus) bool {
	log, start := r.Catalog.Lane(lane).Log(), r.Elapsed()
	missing, wasCorrupt := log.MissingRangesOffCore(), log.HasCorruptionOffCore()
	at := log.AppliedIndexOffCore()
	r.updateMissingRanges(lane, local.LogGeneration, missing, at)
	if len(missing) == 0 {
		return false
	}

	others := slices.DeleteFunc(local.Members.All(), func(id uint64) bool { return id == local.ID })
	for _, c := range lane.Replicas {
		if lane.AppliedRevision < lane.BootstrapRevision && c.Role == placement.RoleLeaving && c.ID != local.ID {
			others = append(others, c.ID) // survived a recovery; its log no longer grows
		}
	}
	// unavailable stays true only if every peer that matters confirms that it lacks the records.
	unavailable, asOf := true, at
	for _, id := range others {
		survivor := !slices.Contains(local.Members.All(), id)
		if status := v.ReplicaStatus(lane, id); !status.Initialized {
			if r.isLostPredecessor(v, lane, local, id) {
				continue
			}
			if survivor && status.Failure == "" &&
				v.UnreachableFor[replicate.NodeOf(id)] < placement.ReplaceUnreachableAfter {
				unavailable = false
			}
			// Only a sole voter gives up without a response from this peer.
			unavailable = unavailable && local.Members.IsSoleVoter(local.ID)
			continue
		}
		for ranges := range slices.Chunk(missing, MaxRangesPerFetch) {
			request := fetchRequest{Lane: lane.ID, Ranges: ranges}
			fetched, err := fetchMethod.CallNode(r.ctx, r.endpoint, replicate.NodeOf(id), request)
			chunk := fetched.Payload
			if len(chunk) == 0 {
				c, _ := r.table.lookup(lane.ID)
				unavailable = unavailable && err == nil
				if !survivor {
					// A lagging peer may still receive the records.
					unavailable = unavailable && fetched.AppliedBefore >= c.missingSinceIndex
					asOf = max(asOf, fetched.AppliedAfter)
				}
				continue
			}
			extraChunks := len(missing) / rangesPerExtraChunk
			err = r.backfill(log, replicate.NodeOf(id), request, chunk, extraChunks, start)
			if errors.Is(err, wal.ErrBusy) {
				return pace.Sleep(r.ctx, 10*time.Millisecond)
			}
			if err != nil {
				r.setFault(health.DiskCorrupt, "the records of "+lane.Name(),
					fmt.Errorf("store records fetched from %s: %w", v.NodeName(replicate.NodeOf(id)), err))
				unavailable = false
				break
			}
			if wasCorrupt && !log.HasCorruptionOffCore() {
				r.corruptionsFound.Add(1)
				r.lastRepairAt.Store(int64(r.Elapsed()))
				r.Log.Warn("log: corrupt records were repaired",
					"lane", lane.ID, "from", v.NodeName(replicate.NodeOf(id)))
			}
			return r.ctx.Err() == nil && !slices.Equal(missing, log.MissingRangesOffCore())
		}
	}
	if !unavailable {
		return false
	}
	hasFound, err := r.repairFromEarlierCopies(log, missing)
	switch {
	case errors.Is(err, wal.ErrBusy):
		return pace.Sleep(r.ctx, 10*time.Millisecond)
	case err != nil:
		if c, _ := r.table.lookup(lane.ID); !c.unrecoverable {
			r.setFault(health.DiskCorrupt, "the records of "+lane.Name(),
				fmt.Errorf("restore records from the source copy of a move: %w", err))
		}
	case hasFound && !slices.Equal(missing, log.MissingRangesOffCore()):
		return true
	default:
		r.markUnrecoverable(lane, local.LogGeneration, at, asOf)
	}
	return false
}

// isLostPredecessor reports whether the local replica is a learner that need not wait for the records of the
// stopped replica with the given ID, which it replaces. That replica will not respond again, and an in-sync leader
// has every record that can be recovered. Otherwise, one unrecoverable record would prevent the replacement.
func (r *repairer) isLostPredecessor(
	v *placement.View, lane *placement.Lane, local placement.ReplicaStatus, id uint64,
) bool {
	own, leader := lane.ReplicaOn(r.Self), v.Leader(lane)
	if own == nil || own.ID != local.ID || own.Replaces != id {
		return false
	}
	node := replicate.NodeOf(id)
	isLost := node == r.Self || v.ReplicaStatus(lane, id).Failure != "" || v.Node(node).State == placement.Leaving
	return isLost && leader.InSync && slices.Contains(local.Members.Voters, leader.ID)
}

// backfill stores chunk, a peer's response to request, and then fetches and stores up to extraChunks
// further chunks of the same ranges. After each chunk it sleeps as long as RepairBytesPerSec
// requires, measured from start. It returns only errors of the local log.
func (r *repairer) backfill(
	log *wal.Lane, peer NodeID, request fetchRequest, chunk []byte, extraChunks int, start time.Duration,
) error {
	var rate flow.TokenBucket
	for ; len(chunk) > 0; extraChunks-- {
		if err := log.BackfillOffCore(chunk); err != nil {
			return err
		}
		r.fetchedBytes.Add(uint64(len(chunk)))
		due := rate.Charge(start, len(chunk), r.RepairBytesPerSec())
		if !pace.Sleep(r.ctx, due-r.Elapsed()) || extraChunks == 0 || r.Elapsed()-start >= maxRepairTurn {
			break
		}
		request.Ranges, _ = RemainingRanges(request.Ranges, chunk)
		if len(request.Ranges) == 0 {
			break
		}
		// A failure ends the turn. The next turn asks again, and also tries the other peers.
		fetched, _ := fetchMethod.CallNode(r.ctx, r.endpoint, peer, request)
		chunk = fetched.Payload
	}
	return nil
}

// repairFromEarlierCopies takes one turn at fetching data that no replica of a lane has from the source copies of
// moves. It reports whether it has found any. It has no rate limit, because the lane cannot serve meanwhile.
func (r *repairer) repairFromEarlierCopies(log *wal.Lane, missing []wal.MissingRange) (hasFound bool, err error) {
	byShard := groupByShard(missing)
	maps.DeleteFunc(byShard, func(id uint64, _ []wal.MissingRange) bool { return id == originalID(id) })
	ids := slices.Sorted(maps.Keys(byShard))
	found, err := r.copies.findCopies(r.ctx, ids, r.Catalog.Revision())
	if err != nil {
		return false, err
	}
	start := r.Elapsed()
	for _, id := range ids {
		// This slot has no value, and the source of a first move does not have it.
		if slices.Contains(byShard[id], wal.MissingRange{Shard: id, Slot: model.SlotCopyComplete}) {
			marker := wal.Batch{Kind: wal.KindSnapshotSlot, Shard: id, Slot: model.SlotCopyComplete}
			return true, log.BackfillOffCore(wal.EntryData(marker))
		}
		for _, c := range found[originalID(id)] {
			for ranges := byShard[id]; c.ID < id && len(ranges) > 0; {
				chunk, fetchErr := r.copies.fetchFromCopy(c, id, ranges)
				if len(chunk) == 0 {
					err = errors.Join(err, fetchErr)
					break
				}
				hasFound = true
				if err := log.BackfillOffCore(chunk); err != nil || r.Elapsed()-start >= maxRepairTurn {
					return true, err
				}
				ranges, _ = RemainingRanges(ranges, chunk)
			}
			if hasFound {
				return true, nil
			}
		}
	}
	return false, err
}

// RemainingRanges returns the parts of ranges that follow the data in chunk, which is a valid result
// of wal.Lane.FetchOffCore for these ranges. gaps are the records that chunk has skipped because its
// source no longer has them. ranges is not modified.
func RemainingRanges(ranges []wal.MissingRange, chunk []byte) (remaining, gaps []wal.MissingRange) {
	type key struct {
		shard uint64
		slot  uint8
	}
	type span struct{ from, to record.Offset }
	fetched := make(map[key][]span)
	for b := range wal.Batches(chunk) {
		k := key{b.Shard, b.Slot}
		fetched[k] = append(fetched[k], span{b.Base, b.End()})
	}
	remaining = make([]wal.MissingRange, 0, len(ranges))
	for _, r := range ranges {
		spans := fetched[key{r.Shard, r.Slot}]
		if r.Slot != 0 {
			if len(spans) == 0 {
				remaining = append(remaining, r)
			}
			continue
		}
		for _, s := range spans {
			if s.to <= r.From || s.from >= r.To {
				continue // belongs to another range of the shard
			}
			if s.from > r.From {
				gaps = append(gaps, wal.MissingRange{Shard: r.Shard, From: r.From, To: s.from})
			}
			r.From = s.to
		}
		if r.From < r.To {
			remaining = append(remaining, r)
		}
	}
	return remaining, gaps
}

// updateMissingRanges stores the ranges that a lane's local replica is missing as of the given Raft
// index. Any change counts as progress of the repair, and clears the replica's unrecoverable flag.
func (r *repairer) updateMissingRanges(
	lane *placement.Lane, generation uint64, missing []wal.MissingRange, appliedIndex uint64,
) {
	before, _ := r.table.lookup(lane.ID)
	if before.logGeneration == generation && slices.Equal(before.missingRanges, missing) {
		return
	}
	r.table.update(lane.ID, func(c *localReplica) {
		c.logGeneration = generation
		c.missingRanges = missing
		c.missingSinceIndex = appliedIndex
		c.unavailableAtIndex = 0
		c.unrecoverable = false
		c.lastProgressAt = r.Elapsed()
		c.missingRecords = 0
		for _, k := range missing {
			c.missingRecords += uint64(max(k.To, k.From+1) - k.From)
		}
	})
	r.setFault(health.DiskCorrupt, "the records of "+lane.Name(), nil)
	if len(missing) == 0 {
		r.wakeReconcile.notify()
	}
}

var errNoIntactReplica = errors.New("corrupt on every replica; reads of them fail, and other records " +
	"are still served; restore a backup, or discard a stream's records with `felix stream trim`")

// markUnrecoverable gives up on missing records that no peer has, so that the replica can serve
// without them. The peers may merely have trimmed those records. They therefore count as lost only
// once the local replica has applied the log as far as the peers had, that is, once localIndex has
// reached peerIndex.
func (r *repairer) markUnrecoverable(lane *placement.Lane, generation, localIndex, peerIndex uint64) {
	var lost uint64
	r.table.update(lane.ID, func(c *localReplica) {
		if c.unavailableAtIndex == 0 {
			c.unavailableAtIndex = peerIndex
		}
		if c.logGeneration == generation && localIndex >= c.unavailableAtIndex && !c.unrecoverable {
			c.unrecoverable = true
			lost = c.missingRecords
		}
	})
	if lost > 0 {
		r.setFault(health.DiskCorrupt, "the records of "+lane.Name(),
			fmt.Errorf("%d records are %w", lost, errNoIntactReplica))
		r.wakeReconcile.notify()
	}
}

// FetchSnapshot requests the snapshot of a lane from the lane's leader. It also returns a function
// that fetches the records listed in the snapshot from that leader. A lane that was removed has an
// empty snapshot and no such function. With confirmLeader, the snapshot includes every write that was acknowledged
// before the call.
func (n *Node) FetchSnapshot(ctx context.Context, id uint64, confirmLeader bool) (*wal.Snapshot, RangeFetcher, error) {
	v := n.View()
	if v.Lane(id) == nil {
		return new(wal.Snapshot), nil, nil
	}
	from := replicate.NodeOf(v.Leader(v.Lane(id)).ID)
	if from == 0 {
		return nil, nil, fmt.Errorf("lane %d: %w", id, route.ErrNoLeader)
	}
	encoded, err := snapshotMethod.CallNode(ctx, n.RPC, from, snapshotRequest{id, confirmLeader})
	if err != nil {
		return nil, nil, fmt.Errorf("lane %d (%w): %w", id, err, route.ErrNoLeader)
	}
	s, err := wal.ParseSnapshot(encoded)
	if err == nil && len(s.Members) == 0 { // the leader has just closed its replica
		err = fmt.Errorf("lane %d: %w", id, route.ErrNoLeader)
	}
	return s, func(missing []wal.MissingRange) ([]byte, error) {
		fetched, err := fetchMethod.CallNode(ctx, n.RPC, from, fetchRequest{Lane: id, Ranges: missing})
		if err != nil {
			err = fmt.Errorf("lane %d (%w): %w", id, err, route.ErrNoLeader)
		}
		return fetched.Payload, err
	}, err
}

// encodeSnapshot is the leader's side of FetchSnapshot.
func (n *Node) encodeSnapshot(ctx context.Context, q snapshotRequest) ([]byte, error) {
	log := laneLog(n.Catalog, q.Lane)
	if lane := localLane(n.Catalog, q.Lane); lane != nil && q.ConfirmLeader {
		if err := lane.ConfirmLeaderOffCore(ctx); err != nil {
			return nil, err
		}
	}
	if err := awaitApplied(ctx, log); err != nil {
		return nil, err
	}
	return log.SnapshotOffCore().Append(nil), nil
}

// A RangeFetcher reads the next chunk of at most MaxRangesPerFetch ranges from a lane's leader, as
// wal.Lane.FetchOffCore does.
type RangeFetcher = func(missing []wal.MissingRange) ([]byte, error)
