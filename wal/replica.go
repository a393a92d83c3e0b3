package wal

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/core/pace"
	"felix/wal/record"
)

// This file connects a replicated lane to Raft. The owner still appends batches, but the resulting
// groups are proposed to Raft, and the lane writes only the entries that Raft passes to Store:
//
//	leader:   Append -> TakeProposal -> Raft -> Store -> TakeStoredWriteCount -> SetCommitIndex
//	          -> CompleteProposal
//	follower: ReserveEntry           -> Raft -> Store -> TakeStoredWriteCount -> SetCommitIndex

const (
	// maxQueuedWrites limits the RaftWrites in flight. At the limit, Store returns ErrBusy.
	maxQueuedWrites = 64
	// MaxProposedGroups is the maximum number of groups that are proposed to Raft and not yet committed.
	MaxProposedGroups = 4
)

// A RaftWrite is Raft state that a replica must persist before responding to a peer. It holds the term
// and vote, and at most one of Entry, Snapshot and ReplicaID.
type RaftWrite struct {
	Term Term
	Vote uint64

	// Entry replaces the entry at its index and all later entries. Index 0 means no entry.
	Entry Entry
	// Snapshot is an encoded snapshot that replaces all entries. Missing records are backfilled later.
	Snapshot []byte
	// ReplicaID, if not zero, permanently turns the lane into the replica with this ID. If Members
	// is also set, the lane bootstraps a Raft group: its existing log counts as committed, and
	// Members is the initial membership.
	ReplicaID uint64
	Members   []byte
}

// IsUnreserved reports whether Store has to reserve the disk space for w, because w has no entry with batches.
func (w *RaftWrite) IsUnreserved() bool { return w.Entry.IsConfChange || len(w.Entry.Data) == 0 }

// NewPlaceholder returns an empty, closed Lane. It represents a lane that has no replica on this
// node.
func NewPlaceholder() *Lane {
	l := &Lane{idx: newIndex(), shardTails: map[uint64]*shardTail{}, closed: true}
	l.initWorkers()
	return l
}

// Store queues w to be written and synced after all earlier RaftWrites. It does not block. Disk
// space for an entry's batches must have been reserved by TakeProposal or ReserveEntry. After
// OpenOwnerRing, the write starts with the next Commit or Drain, so that several writes share a sync.
//
// Store returns ErrBusy or ErrDiskFull if the caller should retry later, and ErrClosed or
// ErrPoisoned if the lane has stopped.
func (l *Lane) Store(w *RaftWrite) error {
	if err := l.checkUsable(); err != nil {
		return err
	}
	if l.groupsInFlight >= maxQueuedWrites {
		return ErrBusy
	}
	data := w.Entry.packedBatches()
	switch {
	case w.Snapshot != nil:
		data = packSingleBatch(&Batch{Kind: kindInstallSnapshot, Records: w.Snapshot})
	case w.ReplicaID != 0:
		data = packSingleBatch(&Batch{Kind: kindBecomeReplica, Shard: w.ReplicaID, Base: record.Offset(w.Term),
			Records: w.Members})
	}
	if w.IsUnreserved() {
		if err := l.reserveSpace(EntryDiskBytes(data), priorityRaft); err != nil {
			return err
		}
	}
	if w.ReplicaID != 0 {
		l.becomeReplica()
	}
	l.groupsInFlight++
	g := newRaftGroup(w, data)
	if l.ownerWriter != nil {
		l.ownerWriter.waiting = append(l.ownerWriter.waiting, g)
	} else {
		l.toWriter <- g
	}
	return nil
}

// newRaftGroup returns the group that stores w. data holds the group's batches as Entry.Data does.
func newRaftGroup(w *RaftWrite, data []byte) *groupBuffer {
	dir, body := splitBatches(data)
	g := &groupBuffer{raftWrite: w, body: body, reservedBytes: EntryDiskBytes(data)}
	g.directory = make([]dirEntry, len(dir)/dirEntrySize)
	for i := range g.directory {
		g.directory[i], _ = parseDirEntry(dir[i*dirEntrySize:])
	}
	return g
}

// becomeReplica puts the lane into replicated mode, in which commit groups are proposed to Raft
// instead of being written directly. It is idempotent.
func (l *Lane) becomeReplica() {
	if !l.replicated.Swap(true) {
		// Extra buffers collect appends while MaxProposedGroups groups await their commit.
		l.freeGroups = append(l.freeGroups, &groupBuffer{}, &groupBuffer{})
	}
}

// TakeStoredWriteCount returns the number of RaftWrites that have become durable since the previous
// call. Drain updates this count.
func (l *Lane) TakeStoredWriteCount() (n int) {
	n, l.storedWriteCount = l.storedWriteCount, 0
	return n
}

// persistWrite writes a RaftWrite that Store has queued. It runs on the writer goroutine.
// Consecutive queued writes share a single sync, and complete together after that sync.
func (w *writer) persistWrite(g *groupBuffer) {
	l := w.lane
	w.applyCommitIndex()
	isLast := len(l.toWriter) == 0
	if l.Err() == nil && w.rollIfNeeded(g.directory, g.body) == nil {
		w.term, w.vote, w.currentEntry = g.raftWrite.Term, g.raftWrite.Vote, &g.raftWrite.Entry
		if g.raftWrite.ReplicaID != 0 && g.raftWrite.Members != nil {
			w.bootstrappedRaftGroup = true
		}
		_ = w.writeAndSyncGroup(g.directory, g.body, isLast, w.currentEntry.Index == 0) // an error poisons the lane
		w.currentEntry = nil
	}
	wakeOwner := l.opts.RunOwnerInline
	if g.ownerHasRing { // on this goroutine, the owner would find w.mu locked and never return to its ring
		wakeOwner = l.opts.Notify
	}
	w.returnRaftWrite(g, isLast)
	if isLast {
		w.armIdleTimer()
		wakeOwner()
	}
}

// returnRaftWrite records that the write of g has ended. If isSynced is true, it passes g and the
// RaftWrites that have shared its sync to Drain. It does not block.
func (w *writer) returnRaftWrite(g *groupBuffer, isSynced bool) {
	l := w.lane
	if l.Err() == nil {
		l.stats.batches.Add(uint64(len(g.directory)))
		l.stats.batchBytes.Add(uint64(len(g.body)))
		w.needsSyncMarker = true
	}
	l.reservedBytes.Add(-g.reservedBytes)
	w.awaitingSync = append(w.awaitingSync, g)
	if !isSynced {
		return
	}
	for _, g := range w.awaitingSync {
		g.err = l.Err()
		l.fromWriter <- g
	}
	w.awaitingSync = slices.Delete(w.awaitingSync, 0, len(w.awaitingSync))
}

// ReserveEntry reserves EntryDiskBytes(data) bytes of disk space for an entry received from the leader.
// If the entry is not stored, the caller must release the space with Unreserve. It returns ErrBusy
// or ErrDiskFull if there is no space.
func (l *Lane) ReserveEntry(data []byte) error {
	priority := priorityRaft
	for dir, _ := splitBatches(data); len(dir) > 0 && priority == priorityRaft; dir = dir[dirEntrySize:] {
		if Kind(dir[28]) < kindSetStart {
			priority = priorityMaintenance
		}
	}
	if priority == priorityMaintenance && l.replicationSuspended() {
		return ErrDiskFull
	}
	return l.reserveSpace(EntryDiskBytes(data), priority)
}

// replicationSuspended reports whether the disk is full and the other replicas can form a quorum
// without this replica. The rest of the active segment is then kept for operations that free space.
// If replicated records filled it, not even a trim could be written.
func (l *Lane) replicationSuspended() bool {
	if !l.diskFull.Load() || l.neededForQuorum {
		return false
	}
	if l.isLearner {
		return l.opts.KeepsHeadroom // otherwise it uses only its own last segment
	}
	return !l.quorumLowOnDisk
}

// AcceptsSnapshot reports whether the encoded snapshot should be stored. The result is true unless
// replication is suspended because the disk is full. In that case the snapshot is accepted only if
// it trims enough records for a segment to be freed or defragmented.
func (l *Lane) AcceptsSnapshot(snapshot []byte) bool {
	if !l.replicationSuspended() {
		return true
	}
	next, err := ParseSnapshot(snapshot)
	if err != nil {
		return false
	}
	starts := make(map[uint64]record.Offset, len(next.Shards))
	for _, s := range next.Shards {
		starts[s.ID] = s.Start
	}
	freedBytes := map[*segment]int64{}
	l.idx.mu.RLock()
	for id, s := range l.idx.shards {
		start, isKept := starts[id]
		if !isKept {
			start = s.end
		}
		for _, e := range s.overlappingExtents(0, start) {
			freedBytes[e.seg] += int64(e.clip(0, start).bytes)
		}
	}
	l.idx.mu.RUnlock()
	return slices.ContainsFunc(l.manager.reclaimCandidates(), func(s *segment) bool {
		freed := freedBytes[s]
		return freed > 0 && (freed == s.liveBytes.Load() || freed*100 >= s.dataBytes.Load()*minGainPercent)
	})
}

// SetQuorumLowOnDisk sets whether too few replicas have free disk space to form a quorum. While it
// is set, appends of records fail with ErrDiskFull.
func (l *Lane) SetQuorumLowOnDisk(full bool) { l.quorumLowOnDisk = full }

// SetNeededForQuorum sets whether the leader needs this replica to commit entries. If so, the
// replica accepts entries until its last segment is used up, even when the disk is full.
func (l *Lane) SetNeededForQuorum(needed bool) { l.neededForQuorum = needed }

// SetLearner sets whether this replica has no vote. A learner with a full disk leaves the headroom to the other lanes.
func (l *Lane) SetLearner(isLearner bool) { l.isLearner = isLearner }

// SetCommitStalled sets whether this replica is a leader that has been unable to commit for a while. If its quorum is
// also low on disk, the other replicas have no headroom left, and maintenance fails with ErrDiskFull instead of
// waiting.
func (l *Lane) SetCommitStalled(isStalled bool) { l.isCommitStalled = isStalled }

// TakeProposal returns the next commit group to propose to Raft, encoded as Entry.Data. Its disk
// space is already reserved. A group that is not yet full is returned only if idle is true.
// TakeProposal returns nil if no group is ready, if a Barrier is raised, or if MaxProposedGroups proposals are already
// outstanding.
func (l *Lane) TakeProposal(idle bool) []byte {
	if l.proposedGroupCount == MaxProposedGroups || l.hasBarrier {
		return nil
	}
	if l.proposedGroupCount == len(l.uncommittedGroups) {
		if !idle || l.openGroup == nil || len(l.openGroup.directory) == 0 {
			return nil
		}
		l.submitOpenGroup()
	}
	g := l.uncommittedGroups[l.proposedGroupCount]
	l.proposedGroupCount++
	return g.entryData()
}

// CompleteProposal calls s.OnDurable for each batch of the oldest proposed group. It must be called
// when Raft has committed that group.
func (l *Lane) CompleteProposal(s CompletionSink) {
	g := l.uncommittedGroups[0]
	l.uncommittedGroups = slices.Delete(l.uncommittedGroups, 0, 1)
	l.proposedGroupCount--
	l.completeGroup(g, s)
}

// AllCompleted reports whether every batch appended to a replicated lane has been completed.
func (l *Lane) AllCompleted() bool {
	return len(l.uncommittedGroups) == 0 && (l.openGroup == nil || len(l.openGroup.directory) == 0)
}

// DiscardUncommitted drops all appended batches that have not been completed. Their completions are
// never delivered.
func (l *Lane) DiscardUncommitted() {
	if l.openGroup != nil {
		l.submitOpenGroup()
	}
	for i, g := range l.uncommittedGroups {
		if i >= l.proposedGroupCount {
			l.reservedBytes.Add(-g.reservedBytes)
		}
		g.reset(l.opts.MaxGroupBytes)
		l.freeGroups = append(l.freeGroups, g)
	}
	l.uncommittedGroups, l.proposedGroupCount = nil, 0
}

// BecomeLeader resets each shard's append position to the shard's end in the log. It must be called
// on a new leader, after all earlier entries with batches have been committed.
func (l *Lane) BecomeLeader() {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	clear(l.shardTails)
	for id, s := range l.idx.shards {
		l.shardTails[id] = &shardTail{end: s.end, lastAppendMicros: s.lastAppendMicros}
	}
}

// SetCommitIndex sets the Raft commit index. All entries up to index must have been stored. Their
// records become visible to readers immediately. Their trims, deletions and snapshot slots take
// effect with the next write, or when PollApplied returns true.
func (l *Lane) SetCommitIndex(index uint64) { l.idx.commitIndex.Store(index) }

// PollApplied reports whether all entries up to index have been applied to the lane, including
// their trims, deletions and snapshot slots. If not, it wakes the writer goroutine, which applies
// the committed entries and then calls Options.Notify. Any goroutine may call PollApplied.
func (l *Lane) PollApplied(index uint64) bool {
	if l.appliedIndex.Load() >= index {
		return true
	}
	pace.Wake(l.writer.commitSignal)
	return false
}

// CommitIndexOffCore returns the commit index last given to SetCommitIndex.
func (l *Lane) CommitIndexOffCore() uint64 { return l.idx.commitIndex.Load() }

// AppliedIndexOffCore returns the index of the last Raft entry that has been applied to the lane,
// including its trims, deletions and snapshot slots.
func (l *Lane) AppliedIndexOffCore() uint64 { return l.appliedIndex.Load() }

// IsStandaloneOffCore reports whether the lane is unreplicated.
func (l *Lane) IsStandaloneOffCore() bool { return !l.replicated.Load() && !l.IsPlaceholderOffCore() }

// IsPlaceholderOffCore reports whether the lane was created by NewPlaceholder.
func (l *Lane) IsPlaceholderOffCore() bool { return l.dir == "" }

// DiskFullOffCore reports whether the lane rejects records because the local disk is full.
func (l *Lane) DiskFullOffCore() bool { return l.diskFull.Load() }

// IsLaneFile reports whether name is the base name of a file that a lane creates in its directory.
func IsLaneFile(name string) bool {
	return name == lockFileName || name == endFileName || name == reserveFileName || name == scrubFileName ||
		isIndexName(name) ||
		slices.ContainsFunc([]string{segmentSuffix, defragmentedSuffix, spareSuffix, tempSuffix},
			func(suffix string) bool {
				_, ok := parseSegmentName(name, suffix)
				return ok
			})
}

// applyCommitIndex applies the trims, deletions and snapshot slots of newly committed entries to
// the index. It runs on the writer goroutine. The next commit group persists the commit index
// before any disk space is freed.
func (w *writer) applyCommitIndex() {
	if x := w.lane.idx; x.commitIndex.Load() > w.commitIndex {
		x.mu.Lock()
		w.applyCommitIndexAndUnlock()
	}
}

// tryApplyCommitIndex is like applyCommitIndex for the owner. It returns false if index.mu is in use.
func (w *writer) tryApplyCommitIndex() bool {
	if x := w.lane.idx; x.commitIndex.Load() > w.commitIndex {
		if !x.mu.TryLock() {
			return false
		}
		w.applyCommitIndexAndUnlock()
	}
	return true
}

// applyCommitIndexAndUnlock applies a commit index that has advanced, and releases index.mu.
func (w *writer) applyCommitIndexAndUnlock() {
	x := w.lane.idx
	commitIndex := x.commitIndex.Load()
	freed := x.commit(commitIndex)
	x.mu.Unlock()
	w.commitIndex = commitIndex
	w.needsSyncMarker = true
	w.lane.appliedIndex.Store(commitIndex)
	if freed {
		w.lane.requestReclaim()
	}
}

// SnapshotOffCore returns the lane's metadata as of the last applied entry (see PollApplied). It
// does not access the disk.
func (l *Lane) SnapshotOffCore() *Snapshot {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return l.idx.snapshot()
}

// ShardSnapshotOffCore returns the snapshot metadata of a single shard, with the end that is visible to
// readers. ok is false if the shard is unknown.
func (l *Lane) ShardSnapshotOffCore(id uint64) (t SnapshotShard, ok bool) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[id]
	if s == nil {
		return t, false
	}
	return s.snapshot(s.start, l.idx.visibleEnd(s)), true
}

// offlineStoreTimeout is how long StoreOffline waits for a busy lane before it fails.
const offlineStoreTimeout = time.Minute

// StoreOffline opens the lane in dir, stores the given RaftWrites, and closes the lane. It blocks
// on disk I/O.
func StoreOffline(dir string, opts Options, writes ...*RaftWrite) error {
	notified := make(chan struct{}, 1)
	opts.Notify = func() { pace.Wake(notified) }
	opts.RunOwnerInline = nil
	l, _, err := Open(dir, opts)
	if err != nil {
		return err
	}
	for i := 0; i < len(writes) && err == nil; i++ {
		err = l.Store(writes[i])
		for errors.Is(err, ErrBusy) { // a large snapshot waits for a segment of its size
			select {
			case <-notified:
			case <-time.After(offlineStoreTimeout):
				err = fmt.Errorf("wal: no segment was created in %s within %v; check the disk", dir,
					offlineStoreTimeout)
				return errors.Join(err, l.Close())
			}
			l.Drain(nil) // RaftWrites have no completions
			err = l.Store(writes[i])
		}
	}
	return errors.Join(err, l.Close())
}
