package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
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

// A replicaTable holds the records of the local replicas.
type replicaTable struct {
	mu              *sync.Mutex // Node.mu
	byLane          map[uint64]localReplica
	diskFailedUntil time.Duration // the node accepts no new replica until then
}

// lookup returns the record of the local replica of a lane, and whether there is a record.
func (t *replicaTable) lookup(lane uint64) (localReplica, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	c, known := t.byLane[lane]
	return c, known
}

// update modifies the record of the local replica of a lane. It calls change with t.mu held.
func (t *replicaTable) update(lane uint64, change func(*localReplica)) {
	t.mu.Lock()
	c := t.byLane[lane]
	change(&c)
	t.byLane[lane] = c
	t.mu.Unlock()
}

// hasDivergedLocked reports whether a replica on this node has diverged. The caller holds t.mu.
func (t *replicaTable) hasDivergedLocked() bool {
	for _, c := range t.byLane {
		if c.diverged {
			return true
		}
	}
	return false
}

// recordDiskFailure keeps the node from accepting a new replica for diskFailureCooldown.
func (t *replicaTable) recordDiskFailure(now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.diskFailedUntil = now + diskFailureCooldown
}

// A replicaManager runs the local replicas that the layout assigns to this node.
type replicaManager struct {
	environment
	table         *replicaTable
	files         *laneFiles
	guard         *deletionGuard
	wakeReconcile wakeup
	isNodeRemoved func() bool
	forgetLane    func(id uint64)

	filesLock    ioLock          // serializes opening, closing and deleting replicas
	deletedLanes map[uint64]bool // removed lanes whose files are gone; guarded by filesLock

	lowOnDisk    atomic.Bool  // latest result of Config.LowOnDisk
	diskPressure atomic.Int32 // latest result of Config.DiskPressure

	corruptionsFound, replicasLost atomic.Uint64 // see Node.EmitMetrics
}

// syncReplicas opens, creates, closes and deletes local replicas until they match the layout. It
// blocks on the disk.
func (m *replicaManager) syncReplicas() {
	m.filesLock.lock()
	defer m.filesLock.unlock()
	m.lowOnDisk.Store(m.LowOnDisk())
	if m.DiskPressure != nil {
		m.diskPressure.Store(int32(m.DiskPressure()))
	}
	v := m.view()
	m.forgetRemovedLanes(v.Layout)
	for _, lane := range slices.Backward(v.Lanes) {
		want := lane.ReplicaOn(m.Self)
		c, known := m.table.lookup(lane.ID)
		switch {
		case m.ctx.Err() != nil:
			return
		case m.isNodeRemoved():
			_ = m.closeReplica(&lane) // a removed node leaves its files untouched
			continue
		case want == nil && (c.id != 0 || !known):
			m.dropReplica(v, &lane)
		case want == nil:
			continue
		case c.id != want.ID, c.bootstrapRevision != lane.BootstrapRevision && want.Role == placement.RoleVoter,
			c.retryAt != 0 && m.Elapsed() >= c.retryAt:
			// Unwritten data is either not needed, or its loss is detected on reopening.
			_ = m.closeReplica(&lane)
			m.recordOpenResult(&lane, want.ID, m.openReplica(v, &lane, *want))
		case c.open && v.ReplicaStatus(&lane, c.id).Err != nil:
			_ = m.closeReplica(&lane) // would only repeat the replica's error
			m.recordOpenResult(&lane, c.id, v.ReplicaStatus(&lane, c.id).Err)
		default:
			continue
		}
		m.wakeReconcile.notify()
	}
	m.guard.reportKeptData()
}

// recordOpenResult records the state of a local replica: open if err is nil, and otherwise failed.
// Depending on the error, it schedules another attempt to open the replica, or marks the replica on
// disk as lost or diverged.
func (m *replicaManager) recordOpenResult(lane *placement.Lane, id uint64, err error) {
	c := localReplica{
		id: id, bootstrapRevision: lane.BootstrapRevision, open: err == nil, lastProgressAt: m.Elapsed(),
	}
	switch {
	case err == nil:
	case errors.Is(err, context.Canceled):
		err = nil // the node is stopping
	case errors.Is(err, errOldFilesPresent), errors.Is(err, wal.ErrBusy):
		c.retryAt = m.Elapsed() + heartbeatInterval
		if errors.Is(err, errOldFilesPresent) {
			c.replacedLogEnd = m.replacedLogEnd(lane, id)
		}
		err = nil // not a fault
	case errors.Is(err, replicate.ErrDiverged):
		c.failure = err.Error()
		c.diverged = true
		err = errors.Join(m.files.withDivergedAdvice(lane, err),
			m.files.createMarkerFile(lane, divergedMarker.fileName(id)))
		c.lastEntry = m.files.lastEntryOnDisk(lane)
	case errors.Is(err, replicate.ErrStateLost):
		c.failure = err.Error()
		c.lastEntry = m.files.lastEntryOnDisk(lane)
		err = errors.Join(
			fmt.Errorf("%w; the replica will be rebuilt once the lane has a leader", err),
			m.files.createMarkerFile(lane, lostMarker.fileName(id)))
		m.replicasLost.Add(1)
	default:
		c.failure = err.Error()
		c.lastEntry = unreadableLogEnd
		c.retryAt = m.Elapsed() + reopenRetryDelay
		if errors.Is(err, wal.ErrPoisoned) {
			c.retryAt = 0
		}
		if before, _ := m.table.lookup(lane.ID); before.id != id || before.failure == "" {
			m.table.recordDiskFailure(m.Elapsed())
		}
	}
	m.setFault(health.DiskCorrupt, "the replica of "+lane.Name(), err)
	m.table.update(lane.ID, func(h *localReplica) { *h = c })
}

// replacedLogEnd returns placement.ReplicaStatus.ReplacedLogEnd for a replica that has failed to open with
// errOldFilesPresent.
func (m *replicaManager) replacedLogEnd(lane *placement.Lane, id uint64) uint64 {
	if before, _ := m.table.lookup(lane.ID); before.id == id && before.replacedLogEnd != 0 {
		return before.replacedLogEnd
	}
	// Files from before an earlier recovery belong to a history that the lane has left.
	if stored, err := m.files.inspectLog(lane); err == nil && stored.membersRevision >= lane.BootstrapRevision {
		return stored.lastEntry.Index
	}
	return 0
}

// closeReplica detaches the local replica from its lane and closes its log. It does nothing if the
// replica is not open.
func (m *replicaManager) closeReplica(lane *placement.Lane) error {
	if c, _ := m.table.lookup(lane.ID); !c.open {
		return nil
	}
	m.table.update(lane.ID, func(c *localReplica) { c.open = false })
	return m.Catalog.Lane(lane).DetachReplicaOffCore()
}

// dropReplica closes a replica that the layout no longer assigns to this node. It discards the files
// only if the lane has an in-sync leader and no reachable node has a newer catalog.
func (m *replicaManager) dropReplica(v *placement.View, lane *placement.Lane) {
	_ = m.closeReplica(lane) // its data is no longer needed
	if v.Leader(lane).InSync && nodeWithNewestCatalog(v, m.Self) == m.Self {
		c, _ := m.table.lookup(lane.ID)
		err := m.guard.discardReplica(v, lane, c.id != 0 && c.failure == "" && c.retryAt == 0)
		m.setFault(health.DiskCorrupt, "the replica of "+lane.Name(), m.files.withDivergedAdvice(lane, err))
		m.table.update(lane.ID, func(c *localReplica) {
			*c = localReplica{diverged: errors.Is(err, replicate.ErrDiverged)}
		})
	}
}

// openReplica opens the given replica and attaches it to its lane. It reuses the log on disk if
// that log belongs to the replica and is intact. Otherwise it creates a new log, or fails if that
// would be unsafe.
func (m *replicaManager) openReplica(v *placement.View, lane *placement.Lane, want placement.Replica) error {
	hostLane := m.Catalog.Lane(lane)
	if hostLane.Log().IsStandaloneOffCore() {
		err := hostLane.BootstrapRaftOffCore(lane.Members())
		if err == nil && m.OnLogAttached != nil {
			m.OnLogAttached(lane.ID, hostLane.Log(), hostLane.Host())
		}
		return err
	}
	dir, opts := m.files.dirAndOptions(lane)
	bootstrapping := lane.AppliedRevision < lane.BootstrapRevision && want.Role == placement.RoleVoter
	names, _ := opts.FS.ReadDir(dir)
	if divergedMarker.isAmong(names...) {
		if !bootstrapping || !slices.Contains(names, divergedMarker.fileName(want.ID)) {
			return errStillDiverged
		}
		// An operator's recovery has chosen this replica as the lane's log.
		if err := opts.FS.Remove(dir + "/" + divergedMarker.fileName(want.ID)); err != nil {
			return err
		}
	}
	if slices.Contains(names, lostMarker.fileName(want.ID)) || m.Rejoin {
		if !bootstrapping || m.Rejoin {
			return errMarkedLost
		}
		if err := opts.FS.Remove(dir + "/" + lostMarker.fileName(want.ID)); err != nil {
			return err
		}
	}

	log, recovered, err := m.files.openLog(lane)
	if errors.Is(err, context.Canceled) || errors.Is(err, record.ErrUnknownFormat) {
		return err // the log is intact, so it must not be replaced below
	}
	var members replicate.Members
	if err == nil {
		members, err = replicate.ParseMembers(log.SnapshotOffCore().Members)
		if err == nil && recovered.ReplicaID == want.ID && !recovered.RaftStateLost &&
			(!bootstrapping || members.Revision >= lane.BootstrapRevision) {
			if members.IsSoleVoter(want.ID) {
				m.reportLostTail(lane, recovered.DiscardedTail)
				if mustSkipOffsets(lane, recovered) {
					return m.attachWithSkippedOffsets(lane, log, recovered)
				}
			}
			return m.attachReplica(lane, log, recovered)
		}
		err = errors.Join(err, log.Close())
	}
	// The log cannot be used as it is. Decide whether and how to initialize it.
	initialWrites := []*wal.RaftWrite{{ReplicaID: want.ID}}
	isSameReplica := err == nil && recovered.ReplicaID == want.ID
	switch {
	case bootstrapping && lane.BootstrapEmpty:
		err = m.guard.discardReplica(v, lane, false)
		initialWrites = []*wal.RaftWrite{
			{Snapshot: m.emptySnapshot(lane)},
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
		err = m.guard.discardReplica(v, lane, false)
	}
	if err == nil {
		err = wal.StoreOffline(dir, opts, initialWrites...)
	}
	if err == nil {
		log, recovered, err = m.files.openLog(lane)
	}
	if err != nil {
		return err
	}
	return m.attachReplica(lane, log, recovered)
}

// attachReplica logs the findings of recovery and hands an open log to the lane's event loop. It closes
// the log if that fails.
func (m *replicaManager) attachReplica(lane *placement.Lane, log *wal.Lane, recovered *wal.Recovered) error {
	for _, notice := range recovered.Warnings {
		m.Log.Warn("log: "+notice, "lane", lane.ID)
	}
	if len(log.MissingRangesOffCore()) > 0 {
		for _, d := range recovered.Corruption {
			if d.Segment != "" {
				m.corruptionsFound.Add(1)
				m.Log.Warn("log: corrupt records will be fetched from other replicas", "corruption", d.String())
			}
		}
	}
	if err := m.Catalog.Lane(lane).AttachReplicaOffCore(log, recovered); err != nil {
		return errors.Join(err, log.Close())
	}
	if m.OnLogAttached != nil {
		m.OnLogAttached(lane.ID, log, m.Catalog.Lane(lane).Host())
	}
	return nil
}

// emptySnapshot returns the encoded snapshot from which a lane restarts empty. Its shards start at
// offsets that were never used.
func (m *replicaManager) emptySnapshot(lane *placement.Lane) []byte {
	var s wal.Snapshot
	if at := record.Offset(lane.BootstrapRevision + 1); lane.ID == replicate.CatalogLane {
		s.Shards = append(s.Shards, wal.SnapshotShard{Start: at, End: at})
	}
	for _, shard := range m.Catalog.Lanes.ShardsIn(lane.ID) {
		if shard.Stream().Config.Durable {
			at := record.Offset(lane.OffsetGeneration)*record.OffsetsPerGeneration + shard.Stream().FirstOffset()
			s.Shards = append(s.Shards, wal.SnapshotShard{ID: shard.ID(), Start: at, End: at})
		}
	}
	return s.Append(nil)
}

// HoldReplicaClosed closes the local replica of a lane, as syncReplicas does before it opens a log. The
// node reports the replica as opening until reopen is called. Only the simulator uses it.
func HoldReplicaClosed(n *Node, id uint64) (reopen func(), err error) {
	lane := n.View().Lane(id)
	replica := *lane.ReplicaOn(n.Self)
	reopen = func() { n.replicas.recordOpenResult(lane, replica.ID, n.replicas.openReplica(n.View(), lane, replica)) }
	return reopen, n.replicas.closeReplica(lane)
}
