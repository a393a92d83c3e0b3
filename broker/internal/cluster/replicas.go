package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"felix/broker/health"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

const (
	// diskFailureCooldown is how long a node accepts no new replica after a disk failure.
	diskFailureCooldown = time.Minute
	// reopenRetryDelay is the delay before another attempt to open a replica that failed to open.
	reopenRetryDelay = 5 * time.Second
)

var (
	errStaleSoleVoter = fmt.Errorf("%w: its log dates from when it was the only voter",
		replicate.ErrStateLost)
	errMetadataCorrupt = fmt.Errorf("%w: corruption has destroyed its Raft state", replicate.ErrStateLost)
	errMarkedLost      = fmt.Errorf("%w (marked as lost by an earlier start or by --rejoin)",
		replicate.ErrStateLost)
	errOldFilesPresent = errors.New("the files of a previous replica are kept until the lane has a leader")
)

// A localReplica is a node's record of its own replica of one lane. Times are values of
// Config.Elapsed.
type localReplica struct {
	// syncReplicas maintains these fields.
	id                uint64 // 0 if the node has no replica
	bootstrapRevision uint64 // Lane.BootstrapRevision at the time the replica was opened
	open              bool
	failure           string        // why the replica is not running, or empty
	lastEntry         wal.EntryID   // last log entry of a failed replica
	retryAt           time.Duration // when to try opening it again, or 0 for never
	diverged          bool          // it has failed with replicate.ErrDiverged
	replacedLogEnd    uint64        // see placement.ReplicaStatus.ReplacedLogEnd

	// repairReplicas maintains these fields.
	logGeneration      uint64 // the ReplicaStatus.LogGeneration that the fields below describe
	missingRecords     uint64
	lastProgressAt     time.Duration
	missingRanges      []wal.MissingRange
	missingSinceIndex  uint64 // log index at which missing was computed
	unavailableAtIndex uint64 // log index at which no peer had the missing records, or 0
	unrecoverable      bool   // no replica has the missing records
}

// lookupLocalReplica returns the record of the local replica of a lane, and whether there is a record.
func (n *Node) lookupLocalReplica(lane uint64) (localReplica, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c, known := n.replicas[lane]
	return c, known
}

// updateReplica modifies the record of the local replica of a lane. It calls change with n.mu held.
func (n *Node) updateReplica(lane uint64, change func(*localReplica)) {
	n.mu.Lock()
	c := n.replicas[lane]
	change(&c)
	n.replicas[lane] = c
	n.mu.Unlock()
}

// syncReplicas opens, creates, closes and deletes local replicas until they match the layout. It
// blocks on the disk.
func (n *Node) syncReplicas() {
	n.replicaFilesLock <- struct{}{}
	defer func() { <-n.replicaFilesLock }()
	n.lowOnDisk.Store(n.LowOnDisk())
	if n.DiskPressure != nil {
		n.diskPressure.Store(int32(n.DiskPressure()))
	}
	v := n.View()
	n.forgetRemovedLanes(v.Layout)
	for _, lane := range slices.Backward(v.Lanes) {
		want := lane.ReplicaOn(n.Self)
		c, known := n.lookupLocalReplica(lane.ID)
		switch {
		case n.ctx.Err() != nil:
			return
		case n.Removed():
			_ = n.closeReplica(&lane) // a removed node leaves its files untouched
			continue
		case want == nil && (c.id != 0 || !known):
			n.dropReplica(v, &lane)
		case want == nil:
			continue
		case c.id != want.ID, c.bootstrapRevision != lane.BootstrapRevision && want.Role == placement.RoleVoter,
			c.retryAt != 0 && n.Elapsed() >= c.retryAt:
			// Unwritten data is either not needed, or its loss is detected on reopening.
			_ = n.closeReplica(&lane)
			n.recordOpenResult(&lane, want.ID, n.openReplica(v, &lane, *want))
		case c.open && v.ReplicaStatus(&lane, c.id).Err != nil:
			_ = n.closeReplica(&lane) // would only repeat the replica's error
			n.recordOpenResult(&lane, c.id, v.ReplicaStatus(&lane, c.id).Err)
		default:
			continue
		}
		n.wakeReconcile.notify()
	}
	n.reportKeptData()
}

// recordOpenResult records the state of a local replica: open if err is nil, and otherwise failed.
// Depending on the error, it schedules another attempt to open the replica, or marks the replica on
// disk as lost or diverged.
func (n *Node) recordOpenResult(lane *placement.Lane, id uint64, err error) {
	c := localReplica{
		id: id, bootstrapRevision: lane.BootstrapRevision, open: err == nil, lastProgressAt: n.Elapsed(),
	}
	switch {
	case err == nil:
	case errors.Is(err, context.Canceled):
		err = nil // the node is stopping
	case errors.Is(err, errOldFilesPresent), errors.Is(err, wal.ErrBusy):
		c.retryAt = n.Elapsed() + heartbeatInterval
		if errors.Is(err, errOldFilesPresent) {
			c.replacedLogEnd = n.replacedLogEnd(lane, id)
		}
		err = nil // not a fault
	case errors.Is(err, replicate.ErrDiverged):
		c.failure = err.Error()
		c.diverged = true
		err = errors.Join(n.withDivergedAdvice(lane, err), n.createMarkerFile(lane, divergedMarkerName(id)))
		c.lastEntry = n.lastEntryOnDisk(lane)
	case errors.Is(err, replicate.ErrStateLost):
		c.failure = err.Error()
		c.lastEntry = n.lastEntryOnDisk(lane)
		err = errors.Join(
			fmt.Errorf("%w; the replica will be rebuilt once the lane has a leader", err),
			n.createMarkerFile(lane, lostMarkerName(id)))
		n.replicasLost.Add(1)
	default:
		c.failure = err.Error()
		c.lastEntry = unreadableLogEnd
		c.retryAt = n.Elapsed() + reopenRetryDelay
		if errors.Is(err, wal.ErrPoisoned) {
			c.retryAt = 0
		}
		if before, _ := n.lookupLocalReplica(lane.ID); before.id != id || before.failure == "" {
			n.mu.Lock()
			n.diskFailedUntil = n.Elapsed() + diskFailureCooldown
			n.mu.Unlock()
		}
	}
	n.SetFault(health.DiskCorrupt, "the replica of "+lane.Name(), err)
	n.updateReplica(lane.ID, func(h *localReplica) { *h = c })
}

// replacedLogEnd returns placement.ReplicaStatus.ReplacedLogEnd for a replica that has failed to open with
// errOldFilesPresent.
func (n *Node) replacedLogEnd(lane *placement.Lane, id uint64) uint64 {
	if before, _ := n.lookupLocalReplica(lane.ID); before.id == id && before.replacedLogEnd != 0 {
		return before.replacedLogEnd
	}
	// Files from before an earlier recovery belong to a history that the lane has left.
	if stored, err := n.inspectLog(lane); err == nil && stored.membersRevision >= lane.BootstrapRevision {
		return stored.lastEntry.Index
	}
	return 0
}

// closeReplica detaches the local replica from its lane and closes its log. It does nothing if the
// replica is not open.
func (n *Node) closeReplica(lane *placement.Lane) error {
	if c, _ := n.lookupLocalReplica(lane.ID); !c.open {
		return nil
	}
	n.updateReplica(lane.ID, func(c *localReplica) { c.open = false })
	return n.Catalog.Lane(lane).DetachReplicaOffCore()
}

// dropReplica closes a replica that the layout no longer assigns to this node. It discards the files
// only if the lane has an in-sync leader and no reachable node has a newer catalog.
func (n *Node) dropReplica(v *placement.View, lane *placement.Lane) {
	_ = n.closeReplica(lane) // its data is no longer needed
	if v.Leader(lane).InSync && n.nodeWithNewestCatalog(v) == n.Self {
		c, _ := n.lookupLocalReplica(lane.ID)
		err := n.discardReplica(v, lane, c.id != 0 && c.failure == "" && c.retryAt == 0)
		n.SetFault(health.DiskCorrupt, "the replica of "+lane.Name(), n.withDivergedAdvice(lane, err))
		n.updateReplica(lane.ID, func(c *localReplica) {
			*c = localReplica{diverged: errors.Is(err, replicate.ErrDiverged)}
		})
	}
}

// LaneDir returns the directory under root that holds the log of a lane.
func LaneDir(root string, lane uint64) string {
	if lane == replicate.CatalogLane {
		return root + "/catalog"
	}
	return fmt.Sprintf("%s/lane-%d", root, lane)
}

// laneDirAndOptions returns the directory and the options with which to open the log of a lane.
func (n *Node) laneDirAndOptions(lane *placement.Lane) (dir string, opts wal.Options) {
	return LaneDir(n.Dir, lane.ID), n.LogOptions(lane.ID, n.Catalog.Lane(lane).Host())
}

// openReplica opens the given replica and attaches it to its lane. It reuses the log on disk if
// that log belongs to the replica and is intact. Otherwise it creates a new log, or fails if that
// would be unsafe.
func (n *Node) openReplica(v *placement.View, lane *placement.Lane, want placement.Replica) error {
	hostLane := n.Catalog.Lane(lane)
	if hostLane.Log().IsStandaloneOffCore() {
		return hostLane.BootstrapRaftOffCore(lane.Members())
	}
	if lane.MinTerm > 0 && !lane.BootstrapEmpty { // Only a recovery sets MinTerm.
		hostLane.RecoveryRevision.Store(lane.BootstrapRevision)
	}
	dir, opts := n.laneDirAndOptions(lane)
	bootstrapping := lane.AppliedRevision < lane.BootstrapRevision && want.Role == placement.RoleVoter
	names, _ := opts.FS.ReadDir(dir)
	if hasDivergedMarker(names) {
		if !bootstrapping || !slices.Contains(names, divergedMarkerName(want.ID)) {
			return errStillDiverged
		}
		// An operator's recovery has chosen this replica as the lane's log.
		if err := opts.FS.Remove(dir + "/" + divergedMarkerName(want.ID)); err != nil {
			return err
		}
	}
	if slices.Contains(names, lostMarkerName(want.ID)) || n.Rejoin {
		if !bootstrapping || n.Rejoin {
			return errMarkedLost
		}
		if err := opts.FS.Remove(dir + "/" + lostMarkerName(want.ID)); err != nil {
			return err
		}
	}

	log, recovered, err := n.openLog(lane)
	if errors.Is(err, context.Canceled) || errors.Is(err, record.ErrUnknownFormat) {
		return err // the log is intact, so it must not be replaced below
	}
	var members replicate.Members
	if err == nil {
		members, err = replicate.ParseMembers(log.SnapshotOffCore().Members)
		if err == nil && recovered.ReplicaID == want.ID && !recovered.RaftStateLost &&
			(!bootstrapping || members.Revision >= lane.BootstrapRevision) {
			if members.IsSoleVoter(want.ID) {
				n.reportLostTail(lane, recovered.DiscardedTail)
				if mustSkipOffsets(lane, recovered) {
					return n.attachWithSkippedOffsets(lane, log, recovered)
				}
			}
			return n.attachReplica(lane, log, recovered)
		}
		err = errors.Join(err, log.Close())
	}
	// The log cannot be used as it is. Decide whether and how to initialize it.
	initialWrites := []*wal.RaftWrite{{ReplicaID: want.ID}}
	isSameReplica := err == nil && recovered.ReplicaID == want.ID
	switch {
	case bootstrapping && lane.BootstrapEmpty:
		err = n.discardReplica(v, lane, false)
		initialWrites = []*wal.RaftWrite{
			{Snapshot: n.emptySnapshot(lane)},
			{ReplicaID: want.ID, Term: lane.MinTerm + 1, Members: lane.Members().Encode()},
		}
	case err != nil && want.Role != placement.RoleLearner:
		// Only a learner may discard an unreadable log. The error is returned below.
	case bootstrapping:
		initialWrites[0].Term = max(recovered.Term, lane.MinTerm) + 1
		initialWrites[0].Members = lane.Members().Encode()
	case isSameReplica && members.IsSoleVoter(want.ID) && lane.Members().IsSoleVoter(want.ID):
		// The only voter continues with the data that it has, because no other voter has more.
		initialWrites[0].Term = recovered.Term + 1
		initialWrites[0].Members = members.Encode()
	case isSameReplica:
		return errMetadataCorrupt
	case err == nil && recovered.ReplicaID == 0 && recovered.LastIndex == 0:
		// The directory holds no earlier replica.
	case err == nil && recovered.ReplicaID > want.ID, !v.Leader(lane).InSync:
		return errOldFilesPresent
	default:
		err = n.discardReplica(v, lane, false)
	}
	if err == nil {
		err = wal.StoreOffline(dir, opts, initialWrites...)
	}
	if err == nil {
		log, recovered, err = n.openLog(lane)
	}
	if err != nil {
		return err
	}
	return n.attachReplica(lane, log, recovered)
}

// attachReplica logs the findings of recovery and hands an open log to the lane's event loop. It closes
// the log if that fails.
func (n *Node) attachReplica(lane *placement.Lane, log *wal.Lane, recovered *wal.Recovered) error {
	for _, notice := range recovered.Warnings {
		n.Log.Warn("log: "+notice, "lane", lane.ID)
	}
	if len(log.MissingRangesOffCore()) > 0 {
		for _, d := range recovered.Corruption {
			if d.Segment != "" {
				n.corruptionsFound.Add(1)
				n.Log.Warn("log: corrupt records will be fetched from other replicas", "corruption", d.String())
			}
		}
	}
	if err := n.Catalog.Lane(lane).AttachReplicaOffCore(log, recovered); err != nil {
		return errors.Join(err, log.Close())
	}
	if n.OnLogAttached != nil {
		n.OnLogAttached(lane.ID, log, n.Catalog.Lane(lane).Host())
	}
	return nil
}

// emptySnapshot returns the encoded snapshot from which a lane restarts empty. Its shards start at
// offsets that were never used.
func (n *Node) emptySnapshot(lane *placement.Lane) []byte {
	var s wal.Snapshot
	if at := record.Offset(lane.BootstrapRevision + 1); lane.ID == replicate.CatalogLane {
		s.Shards = append(s.Shards, wal.SnapshotShard{Start: at, End: at})
	}
	for _, shard := range n.Catalog.ShardsIn(lane.ID) {
		if shard.Stream().Config.Durable {
			at := record.Offset(lane.OffsetGeneration)*record.OffsetsPerGeneration + shard.Stream().FirstOffset()
			s.Shards = append(s.Shards, wal.SnapshotShard{ID: shard.ID(), Start: at, End: at})
		}
	}
	return s.Append(nil)
}

// unreadableLogEnd is the placeholder that is reported as the last entry of an unreadable log. It
// is so low that a forced recovery chooses this log only if there is no other.
var unreadableLogEnd = wal.EntryID{Index: 1}

// lastEntryOnDisk returns the last log entry of a closed replica, or unreadableLogEnd.
func (n *Node) lastEntryOnDisk(lane *placement.Lane) wal.EntryID {
	stored, err := n.inspectLog(lane)
	if err != nil {
		return unreadableLogEnd
	}
	return stored.lastEntry
}

// lostMarkerPrefix starts the name of an empty file that marks a replica as lost. Such a replica
// never rejoins its Raft group.
const lostMarkerPrefix = "lost-"

// lostMarkerName returns the name of the file that marks the given replica as lost.
func lostMarkerName(id uint64) string { return fmt.Sprintf("%s%x", lostMarkerPrefix, id) }

// createMarkerFile durably creates an empty file in the directory of a lane.
func (n *Node) createMarkerFile(lane *placement.Lane, name string) error {
	dir, opts := n.laneDirAndOptions(lane)
	if err := opts.FS.MkdirAll(dir); err != nil {
		return err
	}
	f, err := opts.FS.Create(dir + "/" + name)
	if err != nil {
		return err
	}
	return errors.Join(f.Close(), opts.FS.SyncDir(dir))
}

// deleteLaneFiles deletes the files of the replica in dir, and leaves files that felix did not create. It fails with
// replicate.ErrDiverged for a diverged replica. Its callers are in kept.go.
func deleteLaneFiles(fsys wal.FS, dir string) error {
	names, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(names) == 0 {
		return nil
	}
	if hasDivergedMarker(names) {
		return errStillDiverged
	}
	for _, name := range names {
		if wal.IsLaneFile(name) || strings.HasPrefix(name, lostMarkerPrefix) {
			err = errors.Join(err, fsys.Remove(dir+"/"+name))
		}
	}
	return errors.Join(err, fsys.SyncDir(dir))
}
