package wal

import (
	"fmt"
	"time"
)

// writer is what the lane's goroutine owns: the tail of the log.
type writer struct {
	backend           Backend
	hinter            syncHinter // the backend below what wraps it, where it is one
	active            *segment
	sequence          uint64 // of the last group written
	durableSequence   uint64 // highest sequence known to be on disk
	recoveredSequence uint64 // sequence that recovery ended with
	term              Term   // of this opening
	lastEntry         EntryID
	commit            uint64 // highest index known to be committed: with one member, the newest one on disk
	replicated        bool   // see groupHeader
	vote              uint64
	entry             *Entry        // that is being stored; nil for a group of the owner
	awaitingSync      []*openGroup  // stored, and not synced
	commitSignal      chan struct{} // SetCommit has said more; holds one
	prevEnds          []shardEnd
	// needsMark says that the last group holds data and nothing after it on disk says that it was durable.
	needsMark            bool
	bytesSinceCheckpoint int64 // log bytes since the last checkpoint
	headerBuf            []byte
	bufs                 [3][]byte
	pad                  [blockSize]byte
	syncTimer            *time.Timer
	syncArmed            bool
	idleTimer            *time.Timer
	jobs                 chan *writeJob
	jobBody              []byte
	jobDir               []dirEntry
	parsed               Batch
	lastWriteMicros      int64 // written time of the last group; never runs backwards

	lastEntrySequence uint64 // sequence of the newest group that is not local
	// bootstrapped is set once this replica's log has been made the start of a new Raft group.
	bootstrapped bool
}

// markAllDurable notes that every written group is on disk.
func (w *writer) markAllDurable() {
	if w.durableSequence = w.sequence; !w.replicated {
		w.commit = w.lastEntry.Index
	}
}

// writeJob is work that the keeper asks of the lane's goroutine: batches that it made (moved ones, releases), or a sync.
type writeJob struct {
	batches           []Batch
	source            *segment // moved batches must still stand here, otherwise they are left out
	backfill          bool     // they come from another copy
	useControlReserve bool
	reply             chan error // holds one
}

// writeLoop is the lane's goroutine. It ends when the owner has closed work and every group is written.
func (l *Lane) writeLoop() {
	defer l.goroutines.Done()
	w := &l.w
	w.backend = l.opts.openBackend(l.opts.Backend, l.opts.Log)
	if p, ok := w.backend.(poller); ok {
		l.poller.Store(&p)
	}
	w.hinter, _ = w.backend.(syncHinter) // what wraps it need not hand this on
	if l.opts.WrapBackend != nil {
		w.backend = l.opts.WrapBackend(w.backend)
	}
	defer w.backend.Close()
	name := w.backend.Name()
	l.stats.backend.Store(&name)
	w.syncTimer, w.idleTimer = stoppedTimer(), stoppedTimer()
	for {
		select {
		case g, ok := <-l.work:
			if !ok {
				l.writeMark() // proves the tail durable before the files are closed
				return
			}
			l.handleGroup(g)
			continue
		default:
		}
		if len(w.commitSignal) > 0 { // before a job, whatever select would choose: a simulation runs the same way twice
			<-w.commitSignal
			l.onCommit()
			continue
		}
		select {
		case g, ok := <-l.work:
			if !ok {
				l.writeMark() // proves the tail durable before the files are closed
				return
			}
			l.handleGroup(g)
		case j := <-w.jobs:
			j.reply <- l.runJob(j)
			l.armIdleTimer()
			l.opts.Notify() // an append may have been refused for the room that this held for a moment
		case <-w.commitSignal:
			l.onCommit()
		case <-w.syncTimer.C:
			w.syncArmed = false
			l.syncActive()
		case <-w.idleTimer.C:
			l.writeMark()
			l.opts.Notify()
		}
	}
}

func (l *Lane) onCommit() {
	l.applyCommitIndex()
	l.armIdleTimer()
	l.opts.Notify()
}

func stoppedTimer() *time.Timer {
	t := time.NewTimer(time.Hour)
	t.Stop()
	return t
}

// handleGroup writes an owner's group and gives it back.
func (l *Lane) handleGroup(g *openGroup) {
	if g.write != nil {
		l.persistWrite(g)
		return
	}
	cost := g.cost
	if err := l.Err(); err != nil {
		g.err = err
	} else {
		g.err = l.rollAndWriteGroup(g.dir, g.body, g.needsSync)
		if g.err == nil {
			l.stats.batches.Add(uint64(len(g.dir)))
			l.stats.bodyBytes.Add(uint64(len(g.body)))
			if g.hasPeriodic && !g.needsSync && !l.w.syncArmed {
				l.w.syncArmed = true
				l.w.syncTimer.Reset(l.opts.SyncInterval)
			}
			l.w.needsMark = true
		}
	}
	single := len(g.dir) == 1
	l.done <- g
	l.reservedBytes.Add(-cost)
	if single {
		l.opts.RunOwner()
	} else { // the next group is there soon, and the disk is not to wait for answers
		l.opts.Notify()
	}
	l.armIdleTimer()
}

func (l *Lane) armIdleTimer() {
	if l.w.needsMark && l.Err() == nil {
		l.w.idleTimer.Reset(l.opts.IdleMarkDelay)
	}
}

// rollAndWriteGroup writes one group at the tail, rolling first when it does not fit, and applies it to the index. With sync
// it returns after the group, and all before it, is on disk. An error has poisoned the lane.
func (l *Lane) rollAndWriteGroup(dir []dirEntry, body []byte, sync bool) error {
	if err := l.rollIfNeeded(dir, body); err != nil {
		return err
	}
	return l.writeAndSyncGroup(dir, body, sync, false)
}

// rollIfNeeded goes on in the next segment if a group does not fit into the active one.
func (l *Lane) rollIfNeeded(dir []dirEntry, body []byte) error {
	w := &l.w
	need := alignUp(int64(groupHeadLen(len(dir), len(w.prevEnds))) + int64(len(body)))
	if need+int64(len(dir))*prevEndSize > w.active.freeBytes(len(dir)) {
		if err := l.roll(); err != nil {
			return l.poison(err)
		}
	}
	return nil
}

// writeAndSyncGroup writes one group into the active segment, where the caller has seen that it fits. local is groupHeader.local.
func (l *Lane) writeAndSyncGroup(dir []dirEntry, body []byte, sync, local bool) error {
	w, seg := &l.w, l.w.active
	sync = sync || w.durableSequence == w.recoveredSequence // nothing follows a new term before it is on disk
	if w.entry == nil {                                     // an entry comes with them
		setChecksums(dir, body)
	}
	now := l.now()
	w.lastWriteMicros = max(w.lastWriteMicros, now.UnixMicro())
	h := groupHeader{lane: seg.lane, epoch: seg.epoch, salt: seg.salt, sequence: w.sequence + 1, durableSequence: w.durableSequence,
		writtenMicros: w.lastWriteMicros, bodyLen: uint32(len(body)), term: w.term, commit: w.commit, local: local,
		index: w.lastEntry.Index, entryTerm: w.lastEntry.Term, prevSum: w.lastEntry.Sum, dir: dir, prevEnds: w.prevEnds, vote: w.vote,
		replicated: w.replicated}
	switch {
	case local:
	case h.replicated:
		h.index, h.entryTerm, h.prevSum = w.entry.Index, w.entry.Term, l.idx.sumBefore(w.entry.Index)
	default:
		h.index, h.entryTerm = h.index+1, w.term
	}
	w.headerBuf = appendGroupHeader(w.headerBuf[:0], &h)
	n := int64(len(w.headerBuf) + len(body))
	size := alignUp(n)
	w.bufs = [3][]byte{w.headerBuf, body, w.pad[:size-n]}
	bufs := w.bufs[:]
	if len(body) == 0 {
		w.bufs[1] = w.bufs[2]
		bufs = w.bufs[:2]
	}
	if size == n {
		bufs = bufs[:len(bufs)-1]
	}
	zeroed, needsZeroing := seg.zero.claim(seg.pos, size, l.opts.ZeroAheadBytes)
	if zeroed {
		l.stats.zeroedGroups.Add(1)
	}
	if needsZeroing {
		l.manager.wakeUp()
	}
	if w.hinter != nil && sync && len(dir) > 0 {
		w.hinter.HintNextSync(len(dir), now)
	}
	if err := w.backend.Write(seg.file, bufs, seg.pos, sync); err != nil {
		return l.poison(fmt.Errorf("write group %d at byte %d of %s: %w", h.sequence, seg.pos, seg.name, err))
	}
	l.stats.groups.Add(1)
	l.stats.logBytes.Add(uint64(size))
	pos := seg.pos
	w.sequence, w.lastEntry = h.sequence, h.lastEntry()
	if !local {
		w.lastEntrySequence = h.sequence
	}
	if sync {
		l.stats.syncs.Add(1)
		w.markAllDurable()
	}
	w.bytesSinceCheckpoint += size
	seg.lastWriteMicros = w.lastWriteMicros
	seg.addContent(&h)
	if err := l.applyGroup(&h, body, pos, sync); err != nil {
		return err
	}
	seg.pos = pos + size
	l.publishCapacity()
	if sync && w.replicated {
		return l.recordDurableEnd()
	}
	if sync {
		l.recordStandaloneSync()
	}
	return nil
}

// applyGroup makes the group visible.
func (l *Lane) applyGroup(h *groupHeader, body []byte, pos int64, sync bool) error {
	w, x := &l.w, l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	dir, pending := h.dir, x.beginGroup(h, w.active, pos)
	off, cleanup := 0, h.resetsLastEntry()
	for i := range dir {
		e := &dir[i]
		if err := parseBatch(body[off:off+int(e.size)], &w.parsed); err != nil {
			panic(fmt.Sprintf("BUG: wal: group %d entry %d written and not readable", w.sequence, i))
		}
		off += int(e.size)
		if !sync && !h.replicated && e.kind < kindReleaseSegment {
			x.saveSyncedEnd(e.shard)
		}
		cleanup = cleanup || e.kind >= kindSetStart && e.kind <= kindDelete
		x.applyOrDefer(pending, &w.parsed, e.size, w.active, pos, i)
	}
	if h.resetsLastEntry() {
		w.lastEntry, w.commit, w.replicated = x.lastCommitted(), x.lastCommitted().Index, x.replicaID != 0
		l.settledIndex.Store(w.commit)
	}
	if sync {
		clear(x.syncedEnds)
	}
	w.prevEnds = x.appendShardEnds(w.prevEnds[:0], dir, w.sequence)
	if cleanup {
		l.manager.reclaimNeeded.Store(true)
		l.manager.wakeUp()
	}
	return nil
}

// publishCapacity tells the owner what the active segment still takes.
func (l *Lane) publishCapacity() {
	l.activeCapacity.Store(l.w.active.freeBytes(0) - int64(len(l.w.prevEnds))*prevEndSize - l.controlReserve())
}

// roll seals the active segment and goes on in the next one. The sealed segment is synced whole, so a group in a later
// segment proves all of it durable.
func (l *Lane) roll() error {
	w := &l.w
	next := l.takeNextSegment()
	if next == nil {
		// promise and claim let nothing in that would need a segment which is not there.
		panic(fmt.Sprintf("BUG: wal: no segment after %s, %d bytes are promised of %d", w.active.name,
			l.reservedBytes.Load(), l.activeCapacity.Load()))
	}
	if err := l.sealActive(); err != nil {
		return err
	}
	w.active = next
	l.manager.addActive(next)
	l.publishCapacity()
	l.stats.rolls.Add(1)
	l.manager.wakeUp()
	return l.writeCheckpoint(false)
}

// sealActive writes footer and seal and syncs the segment. Without room the footer is left out; it is derived.
func (l *Lane) sealActive() error {
	w, seg := &l.w, l.w.active
	l.idx.mu.RLock()
	runs, entries := l.idx.segmentRuns(seg)
	l.idx.mu.RUnlock()
	footer := Batch{Kind: kindFooter, Time: l.now().UnixMicro(), Records: appendRuns(nil, runs)}
	index := Batch{Kind: kindIndex, Time: footer.Time, Records: appendIndexEntries(nil, entries)}
	body := appendBatch(nil, &footer)
	dir := []dirEntry{{kind: kindFooter, size: uint32(len(body))}, {kind: kindIndex}}
	body = appendBatch(body, &index)
	dir[1].size = uint32(len(body)) - dir[0].size
	pos := seg.pos
	fits := alignUp(int64(groupHeadLen(2, len(w.prevEnds))+len(body))) <= seg.size-blockSize-seg.pos
	if fits {
		if err := l.writeAndSyncGroup(dir, body, false, true); err != nil {
			return err
		}
		last := appendSeal(nil, &seal{epoch: seg.epoch, salt: seg.salt, footerPos: pos, lastSequence: w.sequence})
		last = append(last, w.pad[:blockSize-len(last)]...)
		if err := w.backend.Write(seg.file, [][]byte{last}, seg.size-blockSize, true); err != nil {
			return fmt.Errorf("seal %s: %w", seg.name, err)
		}
		l.stats.logBytes.Add(blockSize)
	} else if err := w.backend.Sync(seg.file); err != nil {
		return fmt.Errorf("seal %s: %w", seg.name, err)
	}
	l.stats.syncs.Add(1)
	w.markAllDurable()
	l.idx.mu.Lock()
	clear(l.idx.syncedEnds)
	seg.sealed = true
	if fits {
		seg.footerPos = pos
		l.idx.dropSparseIndex(seg)
	}
	l.idx.mu.Unlock()
	seg.file.unpin()
	return nil
}

// writeCheckpoint writes a checkpoint when there is room that nobody counts on. Without it recovery scans further back.
func (l *Lane) writeCheckpoint(sync bool) error {
	w := &l.w
	l.idx.mu.RLock()
	table := l.idx.buildCheckpoint()
	l.idx.mu.RUnlock()
	table.segments = l.segmentEpochs()
	b := Batch{Kind: kindCheckpoint, Time: l.now().UnixMicro(), Records: appendCheckpoint(nil, table)}
	cost := int64(b.encodedSize()) + batchOverhead + groupOverhead
	if !l.claimLocalSpace(cost, false) {
		return nil
	}
	body := appendBatch(nil, &b)
	err := l.writeAndSyncGroup([]dirEntry{{kind: kindCheckpoint, size: uint32(len(body))}}, body, sync, true)
	l.reservedBytes.Add(-cost)
	if err == nil {
		w.bytesSinceCheckpoint = 0
	}
	return err
}

// claimLocalSpace reserves cost bytes of the active segment for a group of the lane's own. It fails rather than take room that an
// accepted append counts on.
func (l *Lane) claimLocalSpace(cost int64, reserve bool) bool {
	total := l.reservedBytes.Add(cost)
	extra := int64(0)
	if reserve {
		extra = l.controlReserve()
	}
	active := l.activeCapacity.Load() + extra
	if cost <= active && (total <= active || total-cost <= l.nextCapacity.Load()) {
		return true
	}
	l.reservedBytes.Add(-cost)
	return false
}

// writeMark proves the tail durable: it syncs what is not, and writes a group that says so. After enough log the group is a
// checkpoint.
func (l *Lane) writeMark() {
	w := &l.w
	l.applyCommitIndex()
	if l.Err() != nil || !w.needsMark {
		return
	}
	if w.durableSequence < w.sequence {
		l.syncActive()
		if l.Err() != nil {
			return
		}
	}
	if w.bytesSinceCheckpoint >= l.opts.CheckpointBytes {
		before := w.sequence
		if l.writeCheckpoint(true) != nil {
			return
		}
		w.needsMark = w.sequence == before
	}
	if w.needsMark && l.claimLocalSpace(groupOverhead, false) {
		err := l.writeAndSyncGroup(nil, nil, true, true)
		l.reservedBytes.Add(-groupOverhead)
		if err != nil {
			return
		}
		l.stats.marks.Add(1)
	}
	w.needsMark = false
}

// syncActive makes every written group durable.
func (l *Lane) syncActive() {
	w := &l.w
	if l.Err() != nil || w.durableSequence == w.sequence {
		return
	}
	if err := w.backend.Sync(w.active.file); err != nil {
		_ = l.poison(fmt.Errorf("sync %s: %w", w.active.name, err))
		return
	}
	l.stats.syncs.Add(1)
	w.markAllDurable()
	l.idx.mu.Lock()
	clear(l.idx.syncedEnds)
	l.idx.mu.Unlock()
	if !w.replicated {
		l.recordStandaloneSync()
	}
}

// runJob writes the keeper's batches as one synced group.
func (l *Lane) runJob(j *writeJob) error {
	if err := l.Err(); err != nil {
		return err
	}
	w := &l.w
	l.applyCommitIndex()
	w.jobBody, w.jobDir = w.jobBody[:0], w.jobDir[:0]
	for i := range j.batches {
		b := &j.batches[i]
		if j.source != nil && !l.isStoredIn(b, j.source) || j.backfill && !l.isCommittedBatch(b) {
			continue
		}
		from := len(w.jobBody)
		w.jobBody = appendBatch(w.jobBody, b)
		w.jobDir = append(w.jobDir, dirEntry{shard: b.Shard, base: b.Base, count: b.Count,
			size: uint32(len(w.jobBody) - from), kind: b.Kind, flags: b.diskFlags()})
	}
	if len(w.jobDir) == 0 {
		return nil
	}
	cost := int64(len(w.jobBody)) + int64(len(w.jobDir))*batchOverhead + groupOverhead
	if !l.claimLocalSpace(cost, j.useControlReserve) {
		// Rolling makes room only when a whole next segment stands ready and nobody counts on this one.
		if l.nextCapacity.Load() < cost+l.reservedBytes.Load() {
			return ErrBusy
		}
		if err := l.roll(); err != nil {
			return l.poison(err)
		}
		if !l.claimLocalSpace(cost, j.useControlReserve) {
			return ErrBusy
		}
	}
	err := l.writeAndSyncGroup(w.jobDir, w.jobBody, true, true)
	l.reservedBytes.Add(-cost)
	if cap(w.jobBody) > 4*l.opts.MaxGroupBytes {
		w.jobBody = nil
	}
	w.needsMark = true
	return err
}

// isStoredIn says whether seg is the place of every live offset, or of the register, that b was read from there.
func (l *Lane) isStoredIn(b *Batch, seg *segment) bool {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[b.Shard]
	if s == nil {
		return false
	}
	if b.Kind == KindSnapshotSlot {
		for _, r := range s.slots {
			if r.slot == b.Slot {
				return r.seg == seg
			}
		}
		return false
	}
	at := max(b.Base, s.start)
	if at >= b.End() {
		return false
	}
	for at < b.End() {
		e, ok := s.findExtent(at)
		if !ok || e.seg != seg {
			return false
		}
		at = e.to
	}
	return true
}
