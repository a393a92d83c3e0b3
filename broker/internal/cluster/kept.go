package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// This file sets data aside that the cluster no longer uses, but that may be the last copy of acknowledged records.
// Such data ends up in a directory next to the lanes, which `felix wal dump` can read and only an operator deletes.
//
//	what is deleted                                       checked by
//	a replica that is dropped, rebuilt or restarts empty  discardReplica
//	the replica of a removed lane                         discardRemovedLane
//	the source of a move, or a rolled-back destination    findReleasable and keepUniqueCopies
//	the records that a copy skips after a recovery        keepSkippedRecords
//	log entries that conflict with a leader's             package replicate; see divergedMarker

const (
	// keptPrefix starts the name of a directory with data that was set aside.
	keptPrefix = "kept-"
	// keepingDir is the name of such a directory while it is being written.
	keepingDir = "keeping"
)

// A deletionGuard deletes data only if the cluster has its records elsewhere, and otherwise sets the data aside.
type deletionGuard struct {
	environment
	files         *laneFiles
	copies        *copyFinder
	fetchSnapshot func(ctx context.Context, lane uint64, confirmLeader bool) (*wal.Snapshot, RangeFetcher, error)
	wakeReplicas  wakeup

	hasNoKeptData atomic.Bool // see reportKeptData
}

// reportKeptData raises a fault while there are directories that start with keptPrefix. The caller holds
// replicaManager.filesLock.
func (g *deletionGuard) reportKeptData() {
	if g.hasNoKeptData.Swap(true) {
		return
	}
	names, err := g.LogOptions(replicate.CatalogLane, g.Hosts[0]).FS.ReadDir(g.Dir)
	names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, keptPrefix) })
	var fault error
	if len(names) > 0 {
		fault = fmt.Errorf("%s may hold acknowledged records that the cluster has lost", strings.Join(names, ", "))
	}
	if err != nil || fault != nil {
		g.hasNoKeptData.Store(false)
	}
	g.setFault(health.DataKept, "the directory "+g.Dir, fault)
}

// discardReplica empties the directory of a closed replica. The caller has checked that the lane has an in-sync leader
// or restarts empty. discardReplica deletes the files if that leader has their records, and otherwise sets them aside.
// wasRunning means that the leader could have fetched records from the replica. It fails with replicate.ErrDiverged for
// a diverged replica.
func (g *deletionGuard) discardReplica(v *placement.View, lane *placement.Lane, wasRunning bool) error {
	dir, opts := g.files.dirAndOptions(lane)
	names, _ := opts.FS.ReadDir(dir) // deleteLaneFiles reports the error.
	// Every node has the catalog in its journal too.
	hasLog := slices.ContainsFunc(names, wal.IsLaneFile)
	mayBeLast := lane.ID != replicate.CatalogLane && hasLog && !divergedMarker.isAmong(names...)
	if !mayBeLast || g.isRedundantReplica(v, lane, names, wasRunning) {
		return deleteLaneFiles(opts.FS, dir)
	}
	return g.setAside(opts.FS, dir, fmt.Sprintf("lane-%d-revision-%d", lane.ID, v.NextRevision-1))
}

// isRedundantReplica reports whether the leader of a lane has every record of the closed local replica, whose directory
// has the given files.
func (g *deletionGuard) isRedundantReplica(
	v *placement.View, lane *placement.Lane, names []string, wasRunning bool,
) bool {
	mayFillGap := v.Leader(lane).MissingRecords > 0 && !wasRunning
	if !mayFillGap && !v.WasRecoveredAfter(0) {
		return true // Raft guarantees it.
	}
	stored, err := g.files.inspectLog(lane)
	switch {
	case err != nil:
		return false
	case stored.isEmpty:
		return true
	case mayFillGap:
		return false
	case stored.membersRevision >= lane.BootstrapRevision:
		return true // The replica has followed the recovered log.
	case lane.BootstrapEmpty, lostMarker.isAmong(names...), stored.lastEntry.Term > lane.MinTerm:
		return false
	}
	leader, _, err := g.fetchSnapshot(g.ctx, lane.ID, false)
	return err == nil && slices.ContainsFunc(leader.TermEnds, func(end wal.EntryID) bool {
		return end.Term == stored.lastEntry.Term && end.Index >= stored.lastEntry.Index
	})
}

// discardRemovedLane is discardReplica for a lane that the layout no longer has. Placement removes a lane once it has
// no shard that the catalog knows, but a recovery can leave other records in it.
func (g *deletionGuard) discardRemovedLane(layout *placement.Layout, id uint64) error {
	dir, fsys := LaneDir(g.Dir, id), g.LogOptions(id, g.Hosts[0]).FS
	mayBeLast := func(s wal.ShardState) bool {
		streamID, _, _ := model.ParseStorageID(s.Shard)
		stream := g.Catalog.StreamByID(streamID)
		return streamID != 0 && s.End > s.Start && (stream == nil || !stream.Deleted() && layout.WasRecoveredAfter(0))
	}
	if names, _ := fsys.ReadDir(dir); len(names) > 0 && !divergedMarker.isAmong(names...) {
		log, err := wal.Inspect(fsys, dir)
		isInDoubt := err != nil && slices.ContainsFunc(names, wal.IsLaneFile) && layout.WasRecoveredAfter(0)
		if isInDoubt || err == nil && slices.ContainsFunc(log.Shards, mayBeLast) {
			return g.setAside(fsys, dir, fmt.Sprintf("lane-%d", id))
		}
	}
	return deleteLaneFiles(fsys, dir)
}

// setAside atomically renames dir to keptPrefix and name. The next call of syncReplicas reports it.
func (g *deletionGuard) setAside(fsys wal.FS, dir, name string) error {
	kept := g.Dir + "/" + keptPrefix + name
	if err := fsys.Rename(dir, kept); err != nil {
		return fmt.Errorf("keep data that the cluster may lack: %w; move %s elsewhere yourself", err, dir)
	}
	g.Log.Warn("cluster: kept data that may hold acknowledged records that the cluster has lost", "directory", kept)
	g.hasNoKeptData.Store(false)
	g.wakeReplicas.notify()
	return fsys.SyncDir(g.Dir)
}

// keepUniqueCopies prepares the argument of shard.Host.ReleaseCopiesOffCore. It sets those copies aside that the call
// would delete, and whose records their shards may have lost in a recovery. It removes a shard from releasable if that
// is not possible yet, and returns an error if the disk was the cause. It blocks on peers and on the disk.
func (g *deletionGuard) keepUniqueCopies(releasable map[*shard.Shard]bool) (fault error) {
	if !g.Catalog.Layout().WasRecoveredAfter(0) {
		return nil
	}
	shards := slices.SortedFunc(maps.Keys(releasable), func(a, b *shard.Shard) int {
		return cmp.Compare(a.ID(), b.ID())
	})
	found, err := g.copies.findCopies(g.ctx, storageIDs(shards), 0)
	if err != nil {
		clear(releasable)
		return nil
	}
	v := g.view()
	for _, s := range shards {
		copies := found[originalID(s.ID())]
		var current storedCopy
		var leader placement.ReplicaStatus
		if lane := v.Lane(s.LaneID()); lane != nil {
			leader = v.Leader(lane)
			current = currentCopy(s, copies, replicate.NodeOf(leader.ID))
		}
		for _, c := range copies {
			_, index, generation := model.ParseStorageID(c.ID)
			isReleased := s.Stream().IsObsolete(index, generation) && (releasable[s] || c.ID > s.ID())
			lane := localLane(g.Catalog, c.Lane)
			if c.node != g.Self || !isReleased || s.Stream().Deleted() || lane == nil || !lane.Link().LeadsOffCore() {
				continue
			}
			isRedundant, err := g.isRedundantCopy(c, current)
			if isRedundant && leader.InSync {
				isRedundant, err = g.hasObjectsFor(c, current.records, current)
			}
			if err != nil || !leader.InSync {
				delete(releasable, s)
				break
			}
			if isRedundant {
				continue
			}
			if err := g.exportCopy(c, lane, ""); err != nil {
				fault = fmt.Errorf("%s may have lost records that lane %d still has; writing them to %s is retried: %w",
					s.Target().Name(), c.Lane, g.Dir, err)
				delete(releasable, s)
				break
			}
		}
	}
	return fault
}

// isRedundantCopy reports whether the current copy of a shard has, or has trimmed, all that an earlier copy has.
func (g *deletionGuard) isRedundantCopy(earlier, current storedCopy) (bool, error) {
	for _, logs := range [][2]wal.SnapshotShard{
		{earlier.records, current.records}, {earlier.cleaned, current.cleaned}, {earlier.changelog, current.changelog},
	} {
		old, now := logs[0], logs[1]
		isMissing := func(r wal.MissingRange) bool { return r.Shard == now.ID && r.Slot == 0 && r.From < old.End }
		switch {
		case old.End == 0:
			continue
		case now.Start/record.OffsetsPerGeneration > old.End/record.OffsetsPerGeneration:
			return false, nil // The shard's lane has restarted empty.
		case old.Start == old.End, now.Start >= old.End:
			continue
		case now.End < old.End, slices.ContainsFunc(current.Missing, isMissing):
			return false, nil
		}
		// A recovery can put a gap at this offset. A move preserves the append time, so it identifies the record.
		last := []wal.MissingRange{{Shard: now.ID, From: old.End - 1, To: old.End}}
		chunk, err := g.copies.fetchFromCopy(current, now.ID&^model.LogIDBits, last)
		if len(chunk) == 0 {
			return false, err
		}
		for b := range wal.Batches(chunk) {
			if b.Time != old.LastTimeMicros {
				return false, nil
			}
		}
	}
	return true, nil
}

// hasObjectsFor reports whether the object store has the records of c that the live log next retains only as tiered
// records. A recovery can start that log beyond them, without the check that precedes an ordinary drop. holder has the
// directory of next. hasObjectsFor downloads the objects, and fails if the store or holder does not respond.
func (g *deletionGuard) hasObjectsFor(c storedCopy, next wal.SnapshotShard, holder storedCopy) (bool, error) {
	bounds := history.BoundsOf(next)
	from, to := max(c.records.Start, bounds.Start), min(c.records.End, bounds.LiveStart)
	if !bounds.IsTiered || from >= to {
		return true, nil
	}
	cache := g.Hosts[0].Config().Tier
	if cache == nil {
		return false, nil
	}
	slot := wal.MissingRange{Shard: holder.ID, From: record.Offset(bounds.Revision), Slot: model.SlotTierDirectory}
	chunk, err := g.copies.fetchFromCopy(holder, holder.ID, []wal.MissingRange{slot})
	for directory := range wal.Batches(chunk) {
		err := cache.Verify(g.ctx, directory.Records, from, to)
		if tier.IsPermanent(err) {
			return false, nil
		}
		return err == nil, err
	}
	return false, cmp.Or(err, errors.New("the directory of the tiered records has changed or is unreadable"))
}

// keepSkippedRecords sets the local, incomplete copy of s aside if its completion from source would delete records that
// exist nowhere else. source may be empty. The shard does not wait for the end of an outage of the object store.
func (g *deletionGuard) keepSkippedRecords(s *shard.Shard, incomplete, source storedCopy) error {
	if incomplete.records.Start == incomplete.records.End && incomplete.cleaned.Start == incomplete.cleaned.End {
		return nil
	}
	next, holder := incomplete.records, incomplete
	next.Start = max(next.Start, source.records.Start)
	if source.ID == 0 {
		next.Start = mover.RecoveredStart(history.BoundsOf(next), next.End)
	}
	next.Slots = slices.Concat(source.records.Slots, next.Slots) // The first slot with a number counts.
	if history.BoundsOf(source.records).IsTiered {
		holder = source
	}
	if !source.losesHistory {
		if isRedundant, _ := g.hasObjectsFor(incomplete, next, holder); isRedundant {
			return nil
		}
	}
	if err := g.exportCopy(incomplete, s.Lane(), "-incomplete"); err != nil {
		return fmt.Errorf("keep the records that the copy must skip in %s: %w", g.Dir, err)
	}
	return nil
}

// exportCopy writes a local copy of a shard to a log of its own, and sets that log aside under a name that ends with
// suffix. It does nothing if an earlier call has done so.
func (g *deletionGuard) exportCopy(c storedCopy, lane *shard.Lane, suffix string) error {
	stream, index, generation := model.ParseStorageID(c.ID)
	name := fmt.Sprintf("stream-%d-shard-%d-generation-%d%s", stream, index, generation, suffix)
	dir, opts := g.Dir+"/"+keepingDir, g.LogOptions(c.Lane, lane.Host())
	if existing, _ := opts.FS.ReadDir(g.Dir + "/" + keptPrefix + name); len(existing) > 0 {
		return nil
	}
	opts.Notify, opts.RunOwnerInline = func() {}, nil
	opts.KeepsHeadroom = false
	err := deleteLaneFiles(opts.FS, dir)
	if err == nil {
		err = wal.StoreOffline(dir, opts, &wal.RaftWrite{Snapshot: c.Snapshot})
	}
	if err == nil {
		err = g.fillLog(dir, opts, lane.Log())
	}
	if err != nil {
		return errors.Join(err, deleteLaneFiles(opts.FS, dir))
	}
	return g.setAside(opts.FS, dir, name)
}

// fillLog copies the data that the closed log in dir is missing from source, as far as source has it.
func (g *deletionGuard) fillLog(dir string, opts wal.Options, source *wal.Lane) (err error) {
	log, _, err := wal.Open(dir, opts)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	for missing := log.MissingRangesOffCore(); len(missing) > 0 && g.ctx.Err() == nil; {
		chunk, err := source.FetchOffCore(missing[:min(len(missing), MaxRangesPerFetch)])
		if len(chunk) == 0 {
			return err
		}
		err = log.BackfillOffCore(chunk)
		switch {
		case errors.Is(err, wal.ErrBusy):
			pace.Sleep(g.ctx, 10*time.Millisecond)
		case err != nil:
			return err
		default:
			missing, _ = RemainingRanges(missing, chunk)
		}
	}
	return g.ctx.Err()
}
