package wal

import (
	"errors"
	"slices"

	"felix/wal/record"
)

// This file connects a replicated lane to Raft. The owner still appends batches, but the resulting
// groups are proposed to Raft, and the lane writes only the entries that Raft passes to Store:
//
//	leader:   Append -> Seal -> Raft -> Store -> TakeStoredCount -> SetCommit -> Complete
//	follower: ReserveEntry   -> Raft -> Store -> TakeStoredCount -> SetCommit

const (
	// maxQueuedWrites limits the Writes in flight to the writer goroutine. At the limit, Store
	// returns ErrBusy.
	maxQueuedWrites = 64
	// MaxSealed is the maximum number of groups that are proposed to Raft and not yet committed.
	MaxSealed = 4
)

// A Write is Raft state that a replica must persist before responding to a peer. It holds the term
// and vote, and at most one of Entry, Snapshot and ReplicaID.
type Write struct {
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

// NewPlaceholder returns an empty, closed Lane. It represents a lane that has no replica on this
// node.
func NewPlaceholder() *Lane {
	return &Lane{idx: newIndex(), tails: map[uint64]*shardTail{}, closed: true}
}

// Store queues w to be written and synced after all earlier Writes. It does not block. Disk space
// for an entry's batches must have been reserved by Seal or ReserveEntry.
//
// Store returns ErrBusy or ErrDiskFull if the caller should retry later, and ErrClosed or
// ErrPoisoned if the lane has stopped.
func (l *Lane) Store(w *Write) error {
	if err := l.checkUsable(); err != nil {
		return err
	}
	if l.inFlight >= maxQueuedWrites {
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
	if w.Entry.IsConfChange || len(w.Entry.Data) == 0 {
		if err := l.reserveSpace(EntryCost(data), priorityControl); err != nil {
			return err
		}
	}
	if w.ReplicaID != 0 {
		l.becomeReplica()
	}
	l.inFlight++
	l.work <- &openGroup{write: w, body: data, cost: EntryCost(data)}
	return nil
}

// becomeReplica switches the owner to proposing groups to Raft. It is idempotent.
func (l *Lane) becomeReplica() {
	if !l.replicated.Swap(true) {
		// Extra buffers collect appends while MaxSealed groups await their commit.
		l.freeGroups = append(l.freeGroups, &openGroup{}, &openGroup{})
	}
}

// TakeStoredCount returns the number of Writes that Drain has seen become durable since the
// previous call, and resets the count.
func (l *Lane) TakeStoredCount() (n int) {
	n, l.storedCount = l.storedCount, 0
	return n
}

// persistWrite writes a Write that Store has queued. It runs on the writer goroutine. Consecutive
// queued Writes share a single sync, and all are returned to the owner after that sync.
func (l *Lane) persistWrite(g *openGroup) {
	w := &l.w
	l.applyCommitIndex()
	w.awaitingSync = append(w.awaitingSync, g)
	last := len(l.work) == 0
	dir, body := splitBatches(g.body)
	w.jobDir = w.jobDir[:0]
	for raw := range slices.Chunk(dir, dirEntrySize) {
		e, _ := parseDirEntry(raw)
		w.jobDir = append(w.jobDir, e)
	}
	if l.Err() == nil && l.rollIfNeeded(w.jobDir, body) == nil {
		w.term, w.vote, w.entry = g.write.Term, g.write.Vote, &g.write.Entry
		if g.write.ReplicaID != 0 && g.write.Members != nil {
			w.bootstrapped = true
		}
		if l.writeAndSyncGroup(w.jobDir, body, last, w.entry.Index == 0) == nil {
			l.stats.batches.Add(uint64(len(w.jobDir)))
			l.stats.bodyBytes.Add(uint64(len(body)))
		}
		w.entry = nil
		w.needsMark = true
	}
	l.reservedBytes.Add(-g.cost)
	if !last {
		return
	}
	for _, g := range w.awaitingSync {
		g.err = l.Err()
		l.done <- g
	}
	w.awaitingSync = slices.Delete(w.awaitingSync, 0, len(w.awaitingSync))
	l.opts.RunOwner()
	l.armIdleTimer()
}

// ReserveEntry reserves EntryCost(data) bytes of disk space for an entry received from the leader.
// If the entry is not stored, the caller must release the space with Unreserve. It returns ErrBusy
// or ErrDiskFull if there is no space.
func (l *Lane) ReserveEntry(data []byte) error {
	priority := priorityControl
	for dir, _ := splitBatches(data); len(dir) > 0 && priority == priorityControl; dir = dir[dirEntrySize:] {
		if Kind(dir[28]) < kindSetStart {
			priority = priorityMaintenance
		}
	}
	if priority == priorityMaintenance && l.replicationSuspended() {
		return ErrDiskFull
	}
	return l.reserveSpace(EntryCost(data), priority)
}

// replicationSuspended reports whether the disk is full and the other replicas can form a quorum
// without this replica. The rest of the active segment is then kept for operations that free space.
// If replicated records filled it, not even a trim could be written.
func (l *Lane) replicationSuspended() bool {
	return l.diskFull.Load() && !l.quorumLowOnDisk && !l.neededForQuorum
}

// AcceptsSnapshot reports whether the encoded snapshot should be stored. The result is true unless
// replication is suspended because the disk is full. In that case the snapshot is accepted only if
// its start offsets would empty a segment or make it sparse.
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
	sealed := l.reclaimCandidates()
	liveNow, liveAfter := l.liveBytes(sealed, nil), l.liveBytes(sealed, starts)
	for i, s := range sealed {
		if liveNow[i] > 0 && liveAfter[i] == 0 || !l.isSparse(s, liveNow[i]) && l.isSparse(s, liveAfter[i]) {
			return true
		}
	}
	return false
}

// SetQuorumLowOnDisk sets whether too few replicas have free disk space to form a quorum. While it
// is set, appends of records fail with ErrDiskFull.
func (l *Lane) SetQuorumLowOnDisk(full bool) { l.quorumLowOnDisk = full }

// SetNeededForQuorum sets whether the leader needs this replica to commit entries. If so, the
// replica accepts entries until its last segment is used up, even when the disk is full.
func (l *Lane) SetNeededForQuorum(needed bool) { l.neededForQuorum = needed }

// Seal closes the oldest unsealed commit group and returns it as Entry.Data, to be proposed to
// Raft. Its disk space is already reserved, as if by ReserveEntry. A group that is not yet full is
// sealed only if idle is true. Seal returns nil if there is no such group, or if MaxSealed groups
// already await Complete.
func (l *Lane) Seal(idle bool) []byte {
	if l.sealedCount == MaxSealed {
		return nil
	}
	if l.sealedCount == len(l.proposed) {
		if !idle || l.open == nil || len(l.open.dir) == 0 {
			return nil
		}
		l.submitOpenGroup()
	}
	g := l.proposed[l.sealedCount]
	l.sealedCount++
	return packBatches(g.dir, g.body)
}

// Complete delivers the completions of the oldest sealed group to s. The owner calls it when Raft
// has committed that group.
func (l *Lane) Complete(s CompletionSink) {
	g := l.proposed[0]
	l.proposed = slices.Delete(l.proposed, 0, 1)
	l.sealedCount--
	l.completeGroup(g, s)
}

// AllCompleted reports whether every batch appended to a replicated lane has been completed.
func (l *Lane) AllCompleted() bool {
	return len(l.proposed) == 0 && (l.open == nil || len(l.open.dir) == 0)
}

// DiscardUncommitted drops all appended batches that have not been completed. Their completions are
// never delivered.
func (l *Lane) DiscardUncommitted() {
	if l.open != nil {
		l.submitOpenGroup()
	}
	for i, g := range l.proposed {
		if i >= l.sealedCount {
			l.reservedBytes.Add(-g.cost)
		}
		g.reset(l.opts.MaxGroupBytes)
		l.freeGroups = append(l.freeGroups, g)
	}
	l.proposed, l.sealedCount = nil, 0
}

// BecomeLeader resets each shard's append position to its end in the log. The owner calls it on a
// new leader, once no entry with batches is still uncommitted.
func (l *Lane) BecomeLeader() {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	clear(l.tails)
	for id, s := range l.idx.shards {
		l.tails[id] = &shardTail{end: s.end, lastTime: s.lastTime}
	}
}

// SetCommit sets the Raft commit index. All entries up to index must have been stored. Their
// records become visible to readers immediately. Their start changes, deletions and snapshot slots
// take effect with the next write, or when Settled returns true.
func (l *Lane) SetCommit(index uint64) { l.idx.commitIndex.Store(index) }

// Settled reports whether all entries up to index have taken full effect, including their start
// changes, deletions and snapshot slots. If not, it wakes the writer goroutine, which calls
// Options.Notify after applying the commit index. Any goroutine may call Settled.
func (l *Lane) Settled(index uint64) bool {
	if l.settledIndex.Load() >= index {
		return true
	}
	select {
	case l.w.commitSignal <- struct{}{}:
	default:
	}
	return false
}

// CommitOffCore returns the commit index last given to SetCommit.
func (l *Lane) CommitOffCore() uint64 { return l.idx.commitIndex.Load() }

// SettledOffCore returns the index up to which committed entries have taken full effect.
func (l *Lane) SettledOffCore() uint64 { return l.settledIndex.Load() }

// IsStandaloneOffCore reports whether the lane is unreplicated.
func (l *Lane) IsStandaloneOffCore() bool { return !l.replicated.Load() && !l.IsPlaceholderOffCore() }

// IsPlaceholderOffCore reports whether the lane was created by NewPlaceholder.
func (l *Lane) IsPlaceholderOffCore() bool { return l.dir == "" }

// DiskFullOffCore reports whether the lane rejects records because the local disk is full.
func (l *Lane) DiskFullOffCore() bool { return l.diskFull.Load() }

// IsLaneFile reports whether name is the base name of a file that a lane creates in its directory.
func IsLaneFile(name string) bool {
	return name == lockName || name == durableEndName ||
		slices.ContainsFunc([]string{segmentSuffix, spareSuffix, tempSuffix}, func(suffix string) bool {
			_, ok := parseSegmentName(name, suffix)
			return ok
		})
}

// applyCommitIndex applies the deferred batches of entries up to the commit index. It runs on the
// writer goroutine. The next group persists the commit index before any space is freed.
func (l *Lane) applyCommitIndex() {
	w, x := &l.w, l.idx
	commitIndex := x.commitIndex.Load()
	if commitIndex <= w.commit {
		return
	}
	x.mu.Lock()
	freed := x.commit(commitIndex)
	x.mu.Unlock()
	w.commit = commitIndex
	w.needsMark = true
	l.settledIndex.Store(commitIndex)
	if freed {
		l.manager.reclaimNeeded.Store(true)
		l.manager.wakeUp()
	}
}

// SnapshotOffCore returns the lane's metadata as of the last entry that has taken full effect (see
// Settled). It does not access the disk.
func (l *Lane) SnapshotOffCore() *Snapshot {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return l.idx.snapshot()
}

// ShardOffCore returns the snapshot metadata of a single shard, with the end that is visible to
// readers. ok is false if the shard is unknown.
func (l *Lane) ShardOffCore(id uint64) (t SnapshotShard, ok bool) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[id]
	if s == nil {
		return t, false
	}
	return l.idx.shardSnapshot(s, l.idx.commitIndex.Load()), true
}

// Prepare opens the lane in dir, stores writes, and closes the lane. It blocks on disk I/O.
func Prepare(dir string, opts Options, writes ...*Write) error {
	opts.Notify, opts.RunOwner = nil, nil
	l, _, err := Open(dir, opts)
	if err != nil {
		return err
	}
	for i := 0; i < len(writes) && err == nil; i++ {
		err = l.Store(writes[i])
	}
	return errors.Join(err, l.Close())
}
