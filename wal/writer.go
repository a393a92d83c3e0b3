package wal

import (
	"fmt"
	"time"
)

// A writer holds the state of the writer goroutine, which appends commit groups to the active
// segment.
type writer struct {
	backend           Backend
	hinter            syncHinter // the unwrapped backend, if it is a syncHinter
	active            *segment
	sequence          uint64 // sequence of the last group written
	durableSequence   uint64 // highest sequence known to be on disk
	recoveredSequence uint64 // last sequence found by recovery
	term              Term   // current term
	lastEntry         EntryID
	commit            uint64 // commit index; on a standalone lane, the last durable entry
	replicated        bool   // see groupHeader
	vote              uint64
	entry             *Entry        // Raft entry being written; nil outside persistWrite
	awaitingSync      []*openGroup  // Writes that are written but not yet synced
	commitSignal      chan struct{} // signals that the commit index should be applied; capacity 1
	prevEnds          []shardEnd
	// needsMark is set while the log ends in data whose durability, or commit, no later group
	// records.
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
	lastWriteMicros      int64 // write time of the last group; never decreases

	lastEntrySequence uint64 // sequence of the newest group that is not local
	// bootstrapped is set once this replica's log has been made the start of a new Raft group.
	bootstrapped bool
}

// markAllDurable records that every written group has been synced.
func (w *writer) markAllDurable() {
	w.durableSequence = w.sequence
	if !w.replicated {
		w.commit = w.lastEntry.Index
	}
}

// A writeJob asks the writer goroutine to write and sync a local group of moved batches, backfilled
// batches or segment releases.
type writeJob struct {
	batches           []Batch
	source            *segment // if set, batches no longer stored in this segment are skipped
	backfill          bool     // the batches come from another replica
	useControlReserve bool
	reply             chan error // receives the result; capacity 1
}

// writeLoop is the writer goroutine. It returns after the owner has closed l.work and every group
// has been written.
func (l *Lane) writeLoop() {
	defer l.goroutines.Done()
	w := &l.w
	w.backend = l.opts.openBackend(l.opts.Backend, l.opts.Log)
	if p, ok := w.backend.(poller); ok {
		l.poller.Store(&p)
	}
	w.hinter, _ = w.backend.(syncHinter) // a wrapper need not forward HintNextSync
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
				l.writeMark() // record that the tail is durable before closing
				return
			}
			l.handleGroup(g)
			continue
		default:
		}
		// Give commits priority over jobs. A select would choose randomly, and simulations must be
		// deterministic.
		if len(w.commitSignal) > 0 {
			<-w.commitSignal
			l.onCommit()
			continue
		}
		select {
		case g, ok := <-l.work:
			if !ok {
				l.writeMark() // record that the tail is durable before closing
				return
			}
			l.handleGroup(g)
		case j := <-w.jobs:
			j.reply <- l.runJob(j)
			l.armIdleTimer()
			l.opts.Notify() // the job's reservation may have caused an ErrBusy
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

// onCommit applies a new commit index and notifies the owner.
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

// handleGroup writes a group received from the owner, and returns it to the owner with the result.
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
	} else { // more groups are likely, so do not delay the disk by running the owner here
		l.opts.Notify()
	}
	l.armIdleTimer()
}

// armIdleTimer schedules a mark if the log needs one.
func (l *Lane) armIdleTimer() {
	if l.w.needsMark && l.Err() == nil {
		l.w.idleTimer.Reset(l.opts.IdleMarkDelay)
	}
}

// rollAndWriteGroup writes a standalone lane's group, first rolling to the next segment if the
// group does not fit. If it returns an error, the lane is poisoned.
func (l *Lane) rollAndWriteGroup(dir []dirEntry, body []byte, sync bool) error {
	if err := l.rollIfNeeded(dir, body); err != nil {
		return err
	}
	return l.writeAndSyncGroup(dir, body, sync, false)
}

// rollIfNeeded rolls to the next segment if a group does not fit into the active segment.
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

// publishCapacity updates activeCapacity, from which the owner learns the free space in the active
// segment.
func (l *Lane) publishCapacity() {
	l.activeCapacity.Store(l.w.active.freeBytes(0) - int64(len(l.w.prevEnds))*prevEndSize - l.controlReserve())
}

// roll seals the active segment and makes the next segment active. The sealed segment is synced
// first, so any group in a later segment proves that all of it is durable.
func (l *Lane) roll() error {
	w := &l.w
	next := l.takeNextSegment()
	if next == nil {
		// reserveSpace and claimLocalSpace accept no write that needs a segment that does not
		// exist.
		panic(fmt.Sprintf("BUG: wal: no segment after %s, %d bytes reserved, capacity %d", w.active.name,
			l.reservedBytes.Load(), l.activeCapacity.Load()))
	}
	if err := l.sealActive(); err != nil {
		l.setNextSegment(next) // so that Close closes its file
		return err
	}
	w.active = next
	l.manager.addActive(next)
	l.publishCapacity()
	l.stats.rolls.Add(1)
	l.manager.wakeUp()
	return l.writeCheckpoint(false)
}

// sealActive writes the active segment's footer and seal, and syncs the segment. If the footer does
// not fit, both are omitted, since a scan can reconstruct them.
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

// writeCheckpoint writes a checkpoint if there is enough unreserved space. Otherwise it does
// nothing, and the next recovery starts from an earlier checkpoint.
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

// claimLocalSpace reserves cost bytes of the active segment for a local group, including the
// control reserve if reserve is true. It returns false instead of taking space that an accepted
// append needs.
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

// writeMark syncs any unsynced groups and then writes an empty group that records their durability.
// After Options.CheckpointBytes of log, it writes a checkpoint instead.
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

// runJob writes the batches of j that are still needed as a single synced local group. It returns
// ErrBusy if there is no space.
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
		// Rolling helps only if the next segment can hold both this group and all existing
		// reservations.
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

// isStoredIn reports whether the index still locates b in seg: all of its retained offsets, or its
// snapshot slot.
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
