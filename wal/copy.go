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
	// maxWrites bounds the Writes at the lane's goroutine.
	maxWrites = 64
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
	// Copy makes the lane the copy with this id, for good. With Members all that it has is committed, and these are its
	// members.
	Copy    uint64
	Members []byte
}

// Absent returns a lane that is closed and has nothing: it stands for one that has no copy here.
func Absent() *Lane { return &Lane{idx: newIndex(), ends: map[uint64]*shardTail{}, closed: true} }

// Store has w written and synced, behind what was stored before. It never waits. Room for the batches of an entry was
// promised by Seal or Admit. Errors: ErrBusy or ErrDiskFull, after which it is tried again, or that of a stopped lane.
func (l *Lane) Store(w *Write) error {
	if err := l.usable(); err != nil {
		return err
	}
	if l.inFlight >= maxWrites {
		return ErrBusy
	}
	data := w.Entry.batches()
	switch {
	case w.Snapshot != nil:
		data = packOne(&Batch{Kind: kindInstall, Records: w.Snapshot})
	case w.Copy != 0:
		data = packOne(&Batch{Kind: kindShare, Shard: w.Copy, Base: record.Offset(w.Term), Records: w.Members})
	}
	if w.Entry.Members || len(w.Entry.Data) == 0 {
		if err := l.promise(Cost(data), forControl); err != nil {
			return err
		}
	}
	if w.Copy != 0 {
		l.becomeCopy()
	}
	l.inFlight++
	l.work <- &openGroup{write: w, body: data, cost: Cost(data)}
	return nil
}

func (l *Lane) becomeCopy() {
	if !l.shared.Swap(true) {
		l.free = append(l.free, &openGroup{}, &openGroup{}) // to gather in while MaxSealed wait
	}
}

// Stored returns how many Writes Drain has found to be on disk since the last call.
func (l *Lane) Stored() (n int) {
	n, l.stored = l.stored, 0
	return n
}

// store writes what Store was given, on the lane's goroutine. Those that wait behind each other share one sync.
func (l *Lane) store(g *openGroup) {
	w := &l.w
	l.settle()
	w.held = append(w.held, g)
	last := len(l.work) == 0
	dir, body := splitBatches(g.body)
	w.jobDir = w.jobDir[:0]
	for raw := range slices.Chunk(dir, dirEntrySize) {
		e, _ := parseDirEntry(raw)
		w.jobDir = append(w.jobDir, e)
	}
	if l.Err() == nil && l.rollFor(w.jobDir, body) == nil {
		w.term, w.vote, w.entry = g.write.Term, g.write.Vote, &g.write.Entry
		if g.write.Copy != 0 && g.write.Members != nil {
			w.bootstrapped = true
		}
		if l.put(w.jobDir, body, last, w.entry.Index == 0) == nil {
			l.stats.batches.Add(uint64(len(w.jobDir)))
			l.stats.bodyBytes.Add(uint64(len(body)))
		}
		w.entry, w.unproven = nil, true
	}
	l.promised.Add(-g.cost)
	if !last {
		return
	}
	for _, g := range w.held {
		g.err = l.Err()
		l.done <- g
	}
	w.held = slices.Delete(w.held, 0, len(w.held))
	l.opts.Lend()
	l.armIdle()
}

// Admit promises room for the batches of another copy's entry: Cost of them. Unreserve gives it back if the entry is
// not stored. The errors are those of Append.
func (l *Lane) Admit(data []byte) error {
	use := forControl
	for dir, _ := splitBatches(data); len(dir) > 0 && use == forControl; dir = dir[dirEntrySize:] {
		if Kind(dir[28]) < kindStart {
			use = forUpkeep
		}
	}
	if use == forUpkeep && l.sitsOut() {
		return ErrDiskFull
	}
	return l.promise(Cost(data), use)
}

// sitsOut reports that the disk is full, and the other copies go on without this one. The rest of its last segment is
// then kept for making room: were it spent on following them, no trim could be written any more.
func (l *Lane) sitsOut() bool { return l.diskFull.Load() && !l.crowded && !l.needed }

// Wants reports whether an encoded snapshot is to be stored. A copy that sits out takes only one whose starts empty a
// segment or make it sparse.
func (l *Lane) Wants(snapshot []byte) bool {
	if !l.sitsOut() {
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
	sealed := l.sealedSegments()
	now, then := l.liveIn(sealed, nil), l.liveIn(sealed, starts)
	for i, s := range sealed {
		if now[i] > 0 && then[i] == 0 || !l.sparse(s, now[i]) && l.sparse(s, then[i]) {
			return true
		}
	}
	return false
}

// Crowd sets whether appends are refused as on a full disk. It is set while a majority of the copies has no room.
func (l *Lane) Crowd(full bool) { l.crowded = full }

// Need sets whether the leader waits for this copy, which then follows as long as it has any room.
func (l *Lane) Need(so bool) { l.needed = so }

// Seal returns the oldest group that was appended as the Data of an entry, with room promised as by Admit. It returns
// nil when there is none, or MaxSealed wait for Complete. A group that could take more is sealed
// only when idle says so.
func (l *Lane) Seal(idle bool) []byte {
	if l.sealed == MaxSealed {
		return nil
	}
	if l.sealed == len(l.proposed) {
		if !idle || l.open == nil || len(l.open.dir) == 0 {
			return nil
		}
		l.handOver()
	}
	g := l.proposed[l.sealed]
	l.sealed++
	return packBatches(g.dir, g.body)
}

// Complete gives s the completions of the oldest group that was sealed: it is committed.
func (l *Lane) Complete(s Sink) {
	g := l.proposed[0]
	l.proposed, l.sealed = slices.Delete(l.proposed, 0, 1), l.sealed-1
	l.complete(g, s)
}

// Quiet reports that everything which was appended is completed.
func (l *Lane) Quiet() bool { return len(l.proposed) == 0 && (l.open == nil || len(l.open.dir) == 0) }

// Abandon forgets what was appended and not completed. Nobody is told.
func (l *Lane) Abandon() {
	if l.open != nil {
		l.handOver()
	}
	for i, g := range l.proposed {
		if i >= l.sealed {
			l.promised.Add(-g.cost)
		}
		g.reset(l.opts.MaxGroupBytes)
		l.free = append(l.free, g)
	}
	l.proposed, l.sealed = nil, 0
}

// Lead has appends go on where the log ends. No entry with batches is pending.
func (l *Lane) Lead() {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	clear(l.ends)
	for id, s := range l.idx.shards {
		l.ends[id] = &shardTail{appended: s.end, lastTime: s.lastTime}
	}
}

// SetCommit says that the entries up to an index are committed, all of which were stored. Readers see their records at
// once. Their starts, deletions and registers count with the next write, or when Settled says so.
func (l *Lane) SetCommit(index uint64) { l.idx.known.Store(index) }

// Settled reports whether all entries up to an index have taken full effect. If not, Notify is called when they have.
// Any goroutine may call it.
func (l *Lane) Settled(index uint64) bool {
	if l.settled.Load() >= index {
		return true
	}
	select {
	case l.w.commits <- struct{}{}:
	default:
	}
	return false
}

// CommitOffCore returns the commit index last given to SetCommit.
func (l *Lane) CommitOffCore() uint64 { return l.idx.known.Load() }

// SettledOffCore returns the index up to which committed entries have taken full effect.
func (l *Lane) SettledOffCore() uint64 { return l.settled.Load() }

// AloneOffCore reports whether the lane is unreplicated.
func (l *Lane) AloneOffCore() bool { return !l.shared.Load() && !l.AbsentOffCore() }

// AbsentOffCore reports whether the lane is a placeholder made by Absent.
func (l *Lane) AbsentOffCore() bool { return l.dir == "" }

// FullOffCore reports that records are refused for want of room on this disk.
func (l *Lane) FullOffCore() bool { return l.diskFull.Load() }

// Owns reports whether a lane makes files of such a name.
func Owns(name string) bool {
	return name == lockName || name == durableEndName ||
		slices.ContainsFunc([]string{segmentSuffix, spareSuffix, freshSuffix}, func(suffix string) bool {
			_, ok := parseSegmentName(name, suffix)
			return ok
		})
}

// settle applies the commit index, on the lane's goroutine. The next group persists it before any space is freed.
func (l *Lane) settle() {
	w, x := &l.w, l.idx
	known := x.known.Load()
	if known <= w.commit {
		return
	}
	x.mu.Lock()
	freed := x.commit(known)
	x.mu.Unlock()
	w.commit, w.unproven = known, true
	l.settled.Store(known)
	if freed {
		l.keep.reclaim.Store(true)
		l.keep.poke()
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
	return l.idx.snapshotOf(s, l.idx.known.Load()), true
}

// Prepare opens the lane in dir, stores writes, and closes it. It blocks for the disk.
func Prepare(dir string, opts Options, writes ...*Write) error {
	opts.Notify, opts.Lend = nil, nil
	l, _, err := Open(dir, opts)
	if err != nil {
		return err
	}
	for i := 0; i < len(writes) && err == nil; i++ {
		err = l.Store(writes[i])
	}
	return errors.Join(err, l.Close())
}
