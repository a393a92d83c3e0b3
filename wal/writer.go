package wal

import (
	"fmt"
	"time"
)

// A writer holds the state of the writer goroutine, which appends commit groups to the active
// segment.
type writer struct {
	backend           Backend
	syncHinter        syncHinter // the unwrapped backend, if it is a syncHinter
	activeSegment     *segment
	lastSequence      uint64 // sequence of the last group written
	durableSequence   uint64 // highest sequence known to be on disk
	recoveredSequence uint64 // last sequence found by recovery
	term              Term   // current term
	lastEntry         EntryID
	commitIndex       uint64 // commit index; on a standalone lane, the last durable entry
	replicated        bool   // see groupHeader
	vote              uint64
	currentEntry      *Entry         // Raft entry being written; nil outside persistWrite
	awaitingSync      []*groupBuffer // RaftWrites that are written but not yet synced
	commitSignal      chan struct{}  // signals that the commit index should be applied; capacity 1
	prevShardEnds     []shardEnd
	// needsSyncMarker is set if the log does not yet record that its last data is durable or
	// committed. The lane then writes a sync marker when it becomes idle.
	needsSyncMarker      bool
	bytesSinceCheckpoint int64 // log bytes since the last checkpoint
	headerBuf            []byte
	bufs                 [3][]byte
	zeroPadding          [blockSize]byte
	syncTimer            *time.Timer
	syncTimerArmed       bool
	idleTimer            *time.Timer
	jobs                 chan *writeJob
	jobBody              []byte
	jobDirectory         []dirEntry
	scratchBatch         Batch
	lastWriteMicros      int64 // write time of the last group; never decreases

	lastEntrySequence uint64 // sequence of the newest group that is a Raft entry
	// bootstrappedRaftGroup is set once a new Raft group has been started from this replica's log.
	bootstrappedRaftGroup bool
}

// markAllDurable records that every written group has been synced.
func (w *writer) markAllDurable() {
	w.durableSequence = w.lastSequence
	if !w.replicated {
		w.commitIndex = w.lastEntry.Index
	}
}

// A writeJob asks the writer goroutine to write and sync batches that are not replicated: batches
// copied by compaction, batches fetched from another replica, or segment releases.
type writeJob struct {
	batches           []Batch
	compactedSegment  *segment // if set, batches no longer stored in this segment are skipped
	isBackfill        bool     // the batches come from another replica
	useControlReserve bool
	reply             chan error // receives the result; capacity 1
}

// writeLoop is the writer goroutine. It returns after Close has closed l.toWriter and every group
// has been written.
func (l *Lane) writeLoop() {
	defer l.goroutines.Done()
	w := &l.w
	w.backend = l.opts.openBackend(l.opts.Backend, l.opts.Log)
	if p, ok := w.backend.(completionPoller); ok {
		l.poller.Store(&p)
	}
	w.syncHinter, _ = w.backend.(syncHinter) // a wrapper need not forward HintNextSync
	if l.opts.WrapBackend != nil {
		w.backend = l.opts.WrapBackend(w.backend)
	}
	defer w.backend.Close()
	name := w.backend.Name()
	l.stats.backendName.Store(&name)
	w.syncTimer, w.idleTimer = stoppedTimer(), stoppedTimer()
	for {
		select {
		case g, ok := <-l.toWriter:
			if !ok {
				l.writeSyncMarker() // record that the tail is durable before closing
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
		case g, ok := <-l.toWriter:
			if !ok {
				l.writeSyncMarker() // record that the tail is durable before closing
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
			w.syncTimerArmed = false
			l.syncActiveSegment()
		case <-w.idleTimer.C:
			l.writeSyncMarker()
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

// handleGroup writes a commit group received from the lane's event loop, and sends it back with the
// result.
func (l *Lane) handleGroup(g *groupBuffer) {
	if g.raftWrite != nil {
		l.persistWrite(g)
		return
	}
	cost := g.reservedBytes
	if err := l.Err(); err != nil {
		g.err = err
	} else {
		g.err = l.rollAndWriteGroup(g.directory, g.body, g.needsSync)
		if g.err == nil {
			l.stats.batches.Add(uint64(len(g.directory)))
			l.stats.batchBytes.Add(uint64(len(g.body)))
			if g.hasPeriodicBatch && !g.needsSync && !l.w.syncTimerArmed {
				l.w.syncTimerArmed = true
				l.w.syncTimer.Reset(l.opts.SyncInterval)
			}
			l.w.needsSyncMarker = true
		}
	}
	single := len(g.directory) == 1
	l.fromWriter <- g
	l.reservedBytes.Add(-cost)
	if single {
		l.opts.RunOwnerInline()
	} else { // more groups are likely, so do not delay the disk by running the owner here
		l.opts.Notify()
	}
	l.armIdleTimer()
}

// armIdleTimer schedules a sync marker to be written when the lane becomes idle, if the log needs a
// marker.
func (l *Lane) armIdleTimer() {
	if l.w.needsSyncMarker && l.Err() == nil {
		l.w.idleTimer.Reset(l.opts.SyncMarkerDelay)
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
	need := alignToBlock(int64(groupHeaderLen(len(dir), len(w.prevShardEnds))) + int64(len(body)))
	if need+int64(len(dir))*shardEndSize > w.activeSegment.freeBytes(len(dir)) {
		if err := l.rollSegment(); err != nil {
			return l.poison(err)
		}
	}
	return nil
}

// publishFreeBytes stores the active segment's free space in activeSegmentFreeBytes, where the
// lane's event loop can read it.
func (l *Lane) publishFreeBytes() {
	l.activeSegmentFreeBytes.Store(l.w.activeSegment.freeBytes(0) -
		int64(len(l.w.prevShardEnds))*shardEndSize - l.controlReserveBytes())
}

// rollSegment seals the active segment and makes the next segment active. The sealed segment is synced
// first, so any group in a later segment proves that all of it is durable.
func (l *Lane) rollSegment() error {
	w := &l.w
	next := l.takeNextSegment()
	if next == nil {
		// reserveSpace and tryReserveActiveSpace accept no write that needs a segment that does not
		// exist.
		panic(fmt.Sprintf("BUG: wal: no segment after %s, %d bytes reserved, capacity %d", w.activeSegment.name,
			l.reservedBytes.Load(), l.activeSegmentFreeBytes.Load()))
	}
	if err := l.sealActiveSegment(); err != nil {
		l.setNextSegment(next) // so that Close closes its file
		return err
	}
	w.activeSegment = next
	l.manager.addActiveSegment(next)
	l.publishFreeBytes()
	l.stats.segmentRolls.Add(1)
	l.manager.wakeUp()
	return l.writeCheckpoint(false)
}

// sealActiveSegment writes the active segment's footer and seal, and syncs the segment. If the
// footer does not fit, both are omitted, since a scan can reconstruct them.
func (l *Lane) sealActiveSegment() error {
	w, seg := &l.w, l.w.activeSegment
	l.idx.mu.RLock()
	runs, entries := l.idx.buildFooter(seg)
	l.idx.mu.RUnlock()
	footer := Batch{Kind: kindFooter, Time: l.now().UnixMicro(), Records: appendOffsetRuns(nil, runs)}
	index := Batch{Kind: kindIndex, Time: footer.Time, Records: appendIndexEntries(nil, entries)}
	body := appendBatch(nil, &footer)
	dir := []dirEntry{{kind: kindFooter, size: uint32(len(body))}, {kind: kindIndex}}
	body = appendBatch(body, &index)
	dir[1].size = uint32(len(body)) - dir[0].size
	pos := seg.writePos
	fits := alignToBlock(int64(groupHeaderLen(2, len(w.prevShardEnds))+len(body))) <= seg.size-blockSize-seg.writePos
	if fits {
		if err := l.writeAndSyncGroup(dir, body, false, true); err != nil {
			return err
		}
		last := appendSeal(nil, &segmentSeal{epoch: seg.epoch, salt: seg.salt, footerPos: pos,
			lastSequence: w.lastSequence})
		last = append(last, w.zeroPadding[:blockSize-len(last)]...)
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
	table.segmentEpochs = l.segmentEpochs()
	b := Batch{Kind: kindCheckpoint, Time: l.now().UnixMicro(), Records: appendCheckpoint(nil, table)}
	cost := int64(b.encodedSize()) + batchOverhead + groupOverhead
	if !l.tryReserveActiveSpace(cost, false) {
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

// tryReserveActiveSpace reserves cost bytes in the active segment for a checkpoint, sync marker or
// writeJob. It returns false if that would take space that an accepted append needs. If
// useControlReserve is true, it may also use the space that is kept for trims and deletions.
func (l *Lane) tryReserveActiveSpace(cost int64, useControlReserve bool) bool {
	total := l.reservedBytes.Add(cost)
	extra := int64(0)
	if useControlReserve {
		extra = l.controlReserveBytes()
	}
	active := l.activeSegmentFreeBytes.Load() + extra
	if cost <= active && (total <= active || total-cost <= l.nextSegmentFreeBytes.Load()) {
		return true
	}
	l.reservedBytes.Add(-cost)
	return false
}

// writeSyncMarker syncs any unsynced groups and then writes an empty group that records that they
// are durable. If Options.CheckpointBytes have been written since the last checkpoint, it writes a
// checkpoint instead of the empty group.
func (l *Lane) writeSyncMarker() {
	w := &l.w
	l.applyCommitIndex()
	if l.Err() != nil || !w.needsSyncMarker {
		return
	}
	if w.durableSequence < w.lastSequence {
		l.syncActiveSegment()
		if l.Err() != nil {
			return
		}
	}
	if w.bytesSinceCheckpoint >= l.opts.CheckpointBytes {
		before := w.lastSequence
		if l.writeCheckpoint(true) != nil {
			return
		}
		w.needsSyncMarker = w.lastSequence == before
	}
	if w.needsSyncMarker && l.tryReserveActiveSpace(groupOverhead, false) {
		err := l.writeAndSyncGroup(nil, nil, true, true)
		l.reservedBytes.Add(-groupOverhead)
		if err != nil {
			return
		}
		l.stats.syncMarkers.Add(1)
	}
	w.needsSyncMarker = false
}

// runJob writes the batches of j that are still needed as a single synced local group. It returns
// ErrBusy if there is no space.
func (l *Lane) runJob(j *writeJob) error {
	if err := l.Err(); err != nil {
		return err
	}
	w := &l.w
	l.applyCommitIndex()
	w.jobBody, w.jobDirectory = w.jobBody[:0], w.jobDirectory[:0]
	for i := range j.batches {
		b := &j.batches[i]
		if j.compactedSegment != nil && !l.isStoredIn(b, j.compactedSegment) || j.isBackfill && !l.isCommittedBatch(b) {
			continue
		}
		from := len(w.jobBody)
		w.jobBody = appendBatch(w.jobBody, b)
		w.jobDirectory = append(w.jobDirectory, dirEntry{shard: b.Shard, baseOffset: b.Base, recordCount: b.Count,
			size: uint32(len(w.jobBody) - from), kind: b.Kind, flags: b.diskFlags()})
	}
	if len(w.jobDirectory) == 0 {
		return nil
	}
	cost := int64(len(w.jobBody)) + int64(len(w.jobDirectory))*batchOverhead + groupOverhead
	if !l.tryReserveActiveSpace(cost, j.useControlReserve) {
		// Rolling helps only if the next segment can hold both this group and all existing
		// reservations.
		if l.nextSegmentFreeBytes.Load() < cost+l.reservedBytes.Load() {
			return ErrBusy
		}
		if err := l.rollSegment(); err != nil {
			return l.poison(err)
		}
		if !l.tryReserveActiveSpace(cost, j.useControlReserve) {
			return ErrBusy
		}
	}
	err := l.writeAndSyncGroup(w.jobDirectory, w.jobBody, true, true)
	l.reservedBytes.Add(-cost)
	if cap(w.jobBody) > 4*l.opts.MaxGroupBytes {
		w.jobBody = nil
	}
	w.needsSyncMarker = true
	return err
}

// isStoredIn reports whether seg still holds the current copy of b, according to the index. For a
// batch of records, trimmed offsets are ignored.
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
