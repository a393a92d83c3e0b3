package wal

import (
	"errors"
	"slices"

	"felix/wal/record"
)

// This file is a lane that is one copy of several. Its owner still appends, but the groups go to consensus, and what
// is written is what consensus says:
//
//	Append -> Seal -> consensus -> Store -> Stored -> SetCommit -> Complete
//	another copy's -> Admit ---^

const (
	// maxQueuedWrites bounds the Writes at the lane's goroutine.
	maxQueuedWrites = 64
	// MaxSealed is how many groups may wait for their commit.
	MaxSealed = 4
)

// A Write is state that a copy must persist before responding: its term and vote, and at most one of the other fields.
type Write struct {
	Term Term
	Vote uint64

	// Entry replaces the entry at its index and all later ones. Index 0 means no entry.
	Entry Entry
	// Snapshot is an encoded snapshot that replaces all entries. Missing records are backfilled later.
	Snapshot []byte
	// ReplicaID makes the lane the copy with this id, for good. With Members all that it has is committed, and these are its
	// members.
	ReplicaID uint64
	Members   []byte
}

// NewPlaceholder returns a lane that is closed and has nothing: it stands for one that has no copy here.
func NewPlaceholder() *Lane {
	return &Lane{idx: newIndex(), tails: map[uint64]*shardTail{}, closed: true}
}

// Store has w written and synced, behind what was stored before. It never waits. Room for the batches of an entry was
// promised by Seal or Admit. Errors: ErrBusy or ErrDiskFull, after which it is tried again, or that of a stopped lane.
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
		data = packSingleBatch(&Batch{Kind: kindBecomeReplica, Shard: w.ReplicaID, Base: record.Offset(w.Term), Records: w.Members})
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

func (l *Lane) becomeReplica() {
	if !l.replicated.Swap(true) {
		l.freeGroups = append(l.freeGroups, &openGroup{}, &openGroup{}) // to gather in while MaxSealed wait
	}
}

// TakeStoredCount returns how many Writes Drain has found to be on disk since the last call.
func (l *Lane) TakeStoredCount() (n int) {
	n, l.storedCount = l.storedCount, 0
	return n
}

// persistWrite writes what Store was given, on the lane's goroutine. Those that wait behind each other share one sync.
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
		w.entry, w.needsMark = nil, true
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

// ReserveEntry promises room for the batches of another copy's entry: Cost of them. Unreserve gives it back if the entry is
// not stored. The errors are those of Append.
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

// replicationSuspended reports that the disk is full, and the other copies go on without this one. The rest of its last segment is
// then kept for making room: were it spent on following them, no trim could be written any more.
func (l *Lane) replicationSuspended() bool {
	return l.diskFull.Load() && !l.quorumLowOnDisk && !l.neededForQuorum
}

// AcceptsSnapshot reports whether an encoded snapshot is to be stored. A copy that sits out takes only one whose starts empty a
// segment or make it sparse.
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

// SetQuorumLowOnDisk sets whether appends are refused as on a full disk. It is set while a majority of the copies has no room.
func (l *Lane) SetQuorumLowOnDisk(full bool) { l.quorumLowOnDisk = full }

// SetNeededForQuorum sets whether the leader waits for this copy, which then follows as long as it has any room.
func (l *Lane) SetNeededForQuorum(needed bool) { l.neededForQuorum = needed }

// Seal returns the oldest group that was appended as the Data of an entry, with room promised as by Admit. It returns
// nil when there is none, or MaxSealed wait for Complete. A group that could take more is sealed
// only when idle says so.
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

// Complete gives s the completions of the oldest group that was sealed: it is committed.
func (l *Lane) Complete(s CompletionSink) {
	g := l.proposed[0]
	l.proposed, l.sealedCount = slices.Delete(l.proposed, 0, 1), l.sealedCount-1
	l.completeGroup(g, s)
}

// AllCompleted reports that everything which was appended is completed.
func (l *Lane) AllCompleted() bool {
	return len(l.proposed) == 0 && (l.open == nil || len(l.open.dir) == 0)
}

// DiscardUncommitted forgets what was appended and not completed. Nobody is told.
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

// BecomeLeader has appends go on where the log ends. No entry with batches is pending.
func (l *Lane) BecomeLeader() {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	clear(l.tails)
	for id, s := range l.idx.shards {
		l.tails[id] = &shardTail{end: s.end, lastTime: s.lastTime}
	}
}

// SetCommit says that the entries up to an index are committed, all of which were stored. Readers see their records at
// once. Their starts, deletions and registers count with the next write, or when Settled says so.
func (l *Lane) SetCommit(index uint64) { l.idx.commitIndex.Store(index) }

// Settled reports whether all entries up to an index have taken full effect. If not, Notify is called when they have.
// Any goroutine may call it.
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

// IsPlaceholderOffCore reports whether the lane is a placeholder made by Absent.
func (l *Lane) IsPlaceholderOffCore() bool { return l.dir == "" }

// DiskFullOffCore reports that records are refused for want of room on this disk.
func (l *Lane) DiskFullOffCore() bool { return l.diskFull.Load() }

// IsLaneFile reports whether a lane makes files of such a name.
func IsLaneFile(name string) bool {
	return name == lockName || name == durableEndName ||
		slices.ContainsFunc([]string{segmentSuffix, spareSuffix, tempSuffix}, func(suffix string) bool {
			_, ok := parseSegmentName(name, suffix)
			return ok
		})
}

// applyCommitIndex applies the commit index, on the lane's goroutine. The next group persists it before any space is freed.
func (l *Lane) applyCommitIndex() {
	w, x := &l.w, l.idx
	commitIndex := x.commitIndex.Load()
	if commitIndex <= w.commit {
		return
	}
	x.mu.Lock()
	freed := x.commit(commitIndex)
	x.mu.Unlock()
	w.commit, w.needsMark = commitIndex, true
	l.settledIndex.Store(commitIndex)
	if freed {
		l.manager.reclaimNeeded.Store(true)
		l.manager.wakeUp()
	}
}

// SnapshotOffCore returns what the lane has at the newest entry that is settled. It waits for no disk.
func (l *Lane) SnapshotOffCore() *Snapshot {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return l.idx.snapshot()
}

// ShardOffCore is SnapshotOffCore for one shard, with the end that readers see. ok is false for an unknown one.
func (l *Lane) ShardOffCore(id uint64) (t SnapshotShard, ok bool) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[id]
	if s == nil {
		return t, false
	}
	return l.idx.shardSnapshot(s, l.idx.commitIndex.Load()), true
}

// Prepare opens the lane in dir, stores writes, and closes it. It blocks for the disk.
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
