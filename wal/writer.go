package wal

import (
	"fmt"
	"sync"
	"time"
)

// A writer holds the state that is needed to append commit groups to the active segment.
type writer struct {
	lane *Lane

	// mu guards the following fields, except the channels. The writer goroutine holds it unless it is
	// waiting for work. The owner holds it while its own write is in flight, and never waits for it.
	mu sync.Mutex

	backend            Backend
	syncHinter         syncHinter // the unwrapped backend, if it is a syncHinter
	activeSegment      *segment
	lastSequence       uint64 // sequence of the last group written
	durableSequence    uint64 // highest sequence known to be on disk
	recoveredSequence  uint64 // last sequence found by recovery
	term               Term   // current term
	lastEntry          EntryID
	commitIndex        uint64 // commit index; on a standalone lane, the last durable entry
	writtenCommitIndex uint64 // commit index that a replay of the written groups yields
	replicated         bool   // see groupHeader
	vote               uint64
	currentEntry       *Entry         // Raft entry being encoded or written, or nil
	awaitingSync       []*groupBuffer // RaftWrites that are written but not yet synced
	commitSignal       chan struct{}  // signals that the commit index should be applied; capacity 1
	prevShardEnds      []shardEnd
	// needsSyncMarker is set if the log does not yet record that its last data is durable or
	// committed. The lane then writes a sync marker when it becomes idle.
	needsSyncMarker      bool
	bytesSinceCheckpoint int64 // log bytes since the last checkpoint
	dirtyBytes           int64 // log bytes since the last sync or writeback; see writeBehind
	headerBuf            []byte
	bufs                 [maxGroupBuffers][]byte
	syncTimer            *time.Timer
	syncTimerArmed       bool
	idleTimer            *time.Timer
	jobs                 chan *writeJob
	scratchBatch         Batch
	lastWriteMicros      int64 // write time of the last group; never decreases

	lastEntrySequence uint64 // sequence of the newest group that is a Raft entry
	// bootstrappedRaftGroup is set once a new Raft group has been started from this replica's log.
	bootstrappedRaftGroup bool
}

// markAllDurable records that every written group has been synced.
func (w *writer) markAllDurable() {
	w.dirtyBytes = 0
	w.durableSequence = w.lastSequence
	if !w.replicated {
		w.commitIndex = w.lastEntry.Index
	}
}

// A writeJob asks the writer goroutine for local work that is not replicated.
type writeJob struct {
	kind    jobKind
	batches []Batch
	reply   chan error // receives the result; capacity 1
}

type jobKind uint8

const (
	jobBackfill        jobKind = iota // write and sync batches that come from another replica
	jobRelease                        // make the log durable, and record the release of segments
	jobRoll                           // seal the active segment early
	jobSyncCommitIndex                // make a replica's commit index durable
)

// submitJob sends j to the writer goroutine and waits for the result. Any other goroutine may call it.
func (w *writer) submitJob(j *writeJob) error {
	select {
	case w.jobs <- j:
		return <-j.reply
	case <-w.lane.stop:
		return ErrClosed
	}
}

// run is the writer goroutine. It starts with w.mu locked, and returns after Close has closed
// Lane.toWriter and every group has been written.
func (w *writer) run() {
	l := w.lane
	defer w.mu.Unlock()
	w.backend = l.opts.openBackend(l.opts.Backend, l.opts.Log)
	if p, ok := w.backend.(completionPoller); ok {
		l.poller.Store(&p)
	}
	w.syncHinter, _ = w.backend.(syncHinter) // a wrapper need not forward HintNextSync
	if l.opts.WrapBackend != nil {
		w.backend = l.opts.WrapBackend(w.backend)
	}
	if l.opts.OnDiskWrite != nil {
		w.backend = observedBackend{w.backend, l}
	}
	defer w.backend.Close()
	name := w.backend.Name()
	l.stats.backendName.Store(&name)
	w.syncTimer, w.idleTimer = stoppedTimer(), stoppedTimer()
	for {
		select {
		case g, ok := <-l.toWriter:
			if !ok {
				w.writeSyncMarker() // record that the tail is durable before closing
				return
			}
			w.handleGroup(g)
			w.runOverdueWork()
			continue
		default:
		}
		// Give commits priority over jobs. A select would choose randomly, and simulations must be
		// deterministic.
		if len(w.commitSignal) > 0 {
			<-w.commitSignal
			w.onCommit()
			continue
		}
		w.mu.Unlock()
		select {
		case g, ok := <-l.toWriter:
			w.mu.Lock()
			if !ok {
				w.writeSyncMarker() // record that the tail is durable before closing
				return
			}
			w.handleGroup(g)
		case j := <-w.jobs:
			w.mu.Lock()
			w.handleJob(j)
		case <-w.commitSignal:
			w.mu.Lock()
			w.onCommit()
		case <-w.syncTimer.C:
			w.mu.Lock()
			w.onSyncTimer()
		case <-w.idleTimer.C:
			w.mu.Lock()
			w.writeSyncMarker()
			l.opts.Notify()
		}
	}
}

// runOverdueWork performs a periodic sync and a job that are due, because the queue of a saturated standalone lane
// never empties. A replica's queue empties before each sync.
func (w *writer) runOverdueWork() {
	if w.replicated {
		return
	}
	select {
	case <-w.syncTimer.C:
		w.onSyncTimer()
	default:
	}
	select {
	case j := <-w.jobs:
		w.handleJob(j)
	default:
	}
}

func (w *writer) onSyncTimer() {
	w.syncTimerArmed = false
	w.syncActiveSegment()
}

func (w *writer) handleJob(j *writeJob) {
	j.reply <- w.runJob(j)
	w.armIdleTimer()
	w.lane.opts.Notify() // the job's reservation may have caused an ErrBusy
}

// onCommit applies a new commit index and notifies the owner.
func (w *writer) onCommit() {
	w.applyCommitIndex()
	w.armIdleTimer()
	w.lane.opts.Notify()
}

func stoppedTimer() *time.Timer {
	t := time.NewTimer(time.Hour)
	t.Stop()
	return t
}

// handleGroup writes a commit group received from the lane's event loop, and sends it back with the
// result.
func (w *writer) handleGroup(g *groupBuffer) {
	if g.raftWrite != nil {
		w.persistWrite(g)
		return
	}
	err := w.lane.Err()
	if err == nil {
		err = w.rollAndWriteGroup(g.directory, g.body, g.needsSync)
	}
	single := len(g.directory) == 1
	w.returnGroup(g, err)
	if single {
		w.lane.opts.RunOwnerInline()
	} else { // more groups are likely, so do not delay the disk by running the owner here
		w.lane.opts.Notify()
	}
	w.armIdleTimer()
}

// returnGroup passes a standalone lane's group to Drain, with the result of its write. It does not block.
func (w *writer) returnGroup(g *groupBuffer, err error) {
	l := w.lane
	if err == nil {
		l.stats.batches.Add(uint64(len(g.directory)))
		l.stats.batchBytes.Add(uint64(len(g.body)))
		if g.hasPeriodicBatch && !g.needsSync && !w.syncTimerArmed {
			w.syncTimerArmed = true
			w.syncTimer.Reset(l.opts.SyncInterval)
		}
		w.needsSyncMarker = true
	}
	cost := g.reservedBytes
	g.err = err
	l.fromWriter <- g
	l.reservedBytes.Add(-cost)
}

// armIdleTimer schedules a sync marker to be written when the lane becomes idle, if the log needs a
// marker.
func (w *writer) armIdleTimer() {
	if w.needsSyncMarker && w.lane.Err() == nil {
		w.idleTimer.Reset(w.lane.opts.SyncMarkerDelay)
	}
}

// rollAndWriteGroup writes a standalone lane's group, first rolling to the next segment if the
// group does not fit. If it returns an error, the lane is poisoned.
func (w *writer) rollAndWriteGroup(dir []dirEntry, body []byte, sync bool) error {
	if err := w.rollIfNeeded(dir, body); err != nil {
		return err
	}
	return w.writeAndSyncGroup(dir, body, sync, false)
}

// rollIfNeeded rolls to the next segment if a group does not fit into the active segment.
func (w *writer) rollIfNeeded(dir []dirEntry, body []byte) error {
	if w.fitsActiveSegment(dir, body) {
		return nil
	}
	if err := w.rollSegment(); err != nil {
		return w.lane.poison(err)
	}
	return nil
}

func (w *writer) fitsActiveSegment(dir []dirEntry, body []byte) bool {
	need := alignToBlock(int64(groupHeaderLen(len(dir), len(w.prevShardEnds))) + int64(len(body)))
	return need+int64(len(dir))*shardEndSize <= w.activeSegment.freeBytes(len(dir))
}

// publishFreeBytes stores the active segment's free space in activeSegmentFreeBytes, where the
// lane's event loop can read it.
func (w *writer) publishFreeBytes() {
	w.lane.activeSegmentFreeBytes.Store(w.activeSegment.freeBytes(0) -
		int64(len(w.prevShardEnds))*shardEndSize - w.lane.controlReserveBytes())
}

// rollSegment seals the active segment and makes the next segment active. The sealed segment is synced
// first, so any group in a later segment proves that all of it is durable.
func (w *writer) rollSegment() error {
	l := w.lane
	next := l.manager.takeNextSegment()
	if next == nil {
		// reserveSpace and tryReserveActiveSpace accept no write that needs a segment that does not
		// exist.
		panic(fmt.Sprintf("BUG: wal: no segment after %s, %d bytes reserved, capacity %d", w.activeSegment.name,
			l.reservedBytes.Load(), l.activeSegmentFreeBytes.Load()))
	}
	// The footer must not be older than the next segment, even if the clock was set back. See
	// isLastSegmentLost.
	w.lastWriteMicros = max(w.lastWriteMicros, next.createdMicros)
	if err := w.sealActiveSegment(); err != nil {
		l.manager.setNextSegment(next) // so that Close closes its file
		return err
	}
	l.manager.countSealed(w.activeSegment)
	w.activeSegment = next
	l.manager.addActiveSegment(next)
	w.publishFreeBytes()
	l.stats.segmentRolls.Add(1)
	l.manager.wakeUp()
	err := w.writeCheckpoint(false)
	l.requestReclaim()
	return err
}

// sealActiveSegment writes the active segment's footer and seal, and syncs the segment. If the
// footer does not fit, both are omitted, since a scan can reconstruct them.
func (w *writer) sealActiveSegment() error {
	l := w.lane
	seg := w.activeSegment
	l.idx.mu.RLock()
	content := l.idx.buildFooter(seg)
	l.idx.mu.RUnlock()
	body := appendBatch(nil, &Batch{Kind: kindFooter, Time: l.now().UnixMicro(), Records: appendFooter(nil, content)})
	pos := seg.writePos
	if alignToBlock(int64(groupHeaderLen(1, len(w.prevShardEnds))+len(body))) <= seg.gapBytes() {
		dir := []dirEntry{{kind: kindFooter, size: uint32(len(body))}}
		if err := w.writeAndSyncGroup(dir, body, false, true); err != nil {
			return err
		}
		bufs, sealPos := seg.sealWrite(pos, w.lastSequence)
		if err := w.backend.Write(seg.file, bufs, sealPos, true); err != nil {
			return fmt.Errorf("seal %s: %w", seg.name, err)
		}
		seg.markSealed(pos)
		l.stats.logBytes.Add(blockSize)
	} else if err := w.backend.Sync(seg.file); err != nil {
		return fmt.Errorf("seal %s: %w", seg.name, err)
	}
	l.stats.syncs.Add(1)
	w.markAllDurable()
	l.idx.mu.Lock()
	clear(l.idx.syncedEnds)
	seg.sealed = true
	if seg.batchRefs == nil {
		seg.batchRefs = memoryIndex{}
	}
	l.idx.mu.Unlock()
	seg.file.unpin()
	l.manager.scheduleIndexFile(seg)
	return nil
}

// writeCheckpoint writes a checkpoint if there is enough unreserved space. Otherwise it does
// nothing, and the next recovery starts from an earlier checkpoint.
func (w *writer) writeCheckpoint(sync bool) error {
	l := w.lane
	l.idx.mu.RLock()
	table := l.idx.buildCheckpoint()
	l.idx.mu.RUnlock()
	table.segmentEpochs = l.manager.segmentEpochs()
	b := Batch{Kind: kindCheckpoint, Time: l.now().UnixMicro(), Records: appendCheckpoint(nil, table)}
	cost := int64(b.encodedSize()) + batchOverhead + groupOverhead
	l.checkpointBytes.Store(cost + cost/8) // the lane may gain shards until the next roll
	if !w.tryReserveActiveSpace(cost, 0) {
		return nil
	}
	startsSegment := w.activeSegment.writePos == segmentDataStart
	body := appendBatch(nil, &b)
	err := w.writeAndSyncGroup([]dirEntry{{kind: kindCheckpoint, size: uint32(len(body))}}, body, sync, true)
	l.reservedBytes.Add(-cost)
	if err == nil {
		w.bytesSinceCheckpoint = 0
	}
	if err == nil && startsSegment {
		l.checkpointEpoch.Store(w.activeSegment.epoch)
	}
	return err
}

// tryReserveActiveSpace reserves cost bytes in the active segment for a checkpoint, sync marker or
// writeJob. It returns false if that would take space that an accepted append needs. It may
// also use controlBytes of the space that is kept for trims and deletions.
func (w *writer) tryReserveActiveSpace(cost, controlBytes int64) bool {
	total := w.lane.reservedBytes.Add(cost)
	active := w.lane.activeSegmentFreeBytes.Load() + controlBytes
	if cost <= active && (total <= active || total-cost <= w.lane.nextSegmentFreeBytes.Load()) {
		return true
	}
	w.lane.reservedBytes.Add(-cost)
	return false
}

// writeSyncMarker syncs any unsynced groups and then writes an empty group that records that they
// are durable. If Options.CheckpointBytes have been written since the last checkpoint, it writes a
// checkpoint instead of the empty group.
func (w *writer) writeSyncMarker() {
	l := w.lane
	w.applyCommitIndex()
	if l.Err() != nil || !w.needsSyncMarker {
		return
	}
	if w.durableSequence < w.lastSequence {
		w.syncActiveSegment()
		if l.Err() != nil {
			return
		}
	}
	if w.bytesSinceCheckpoint >= l.opts.CheckpointBytes {
		before := w.lastSequence
		if w.writeCheckpoint(true) != nil {
			return
		}
		w.needsSyncMarker = w.lastSequence == before
	}
	if w.needsSyncMarker && w.tryReserveActiveSpace(groupOverhead, 0) {
		err := w.writeAndSyncGroup(nil, nil, true, true)
		l.reservedBytes.Add(-groupOverhead)
		if err != nil {
			return
		}
		l.stats.syncMarkers.Add(1)
	}
	w.needsSyncMarker = false
}

// runJob does the work of j. It returns ErrBusy if there is no space.
func (w *writer) runJob(j *writeJob) error {
	if err := w.lane.Err(); err != nil {
		return err
	}
	w.applyCommitIndex()
	if j.kind == jobRoll {
		return w.rollEarly(0)
	}
	if j.kind == jobSyncCommitIndex && w.isCommitIndexWritten() {
		w.syncActiveSegment()
		return w.lane.Err()
	}
	err := w.writeJobBatches(j)
	if j.kind != jobRelease || err != ErrBusy || !w.lane.diskFull.Load() {
		return err
	}
	// Freeing segments is the only way out of a full disk. The record of the release is optional, because
	// recovery reports a missing segment only if live data is missing. The trims and deletions that
	// emptied the segments must still be durable.
	if !w.isCommitIndexWritten() {
		return w.writeJobBatches(&writeJob{kind: jobSyncCommitIndex})
	}
	w.syncActiveSegment()
	return w.lane.Err()
}

// isCommitIndexWritten reports whether recovery would find the current commit index after a sync.
func (w *writer) isCommitIndexWritten() bool {
	return !w.replicated || w.writtenCommitIndex >= w.commitIndex
}

// writeJobBatches writes the batches of j that are still needed as a single synced local group.
func (w *writer) writeJobBatches(j *writeJob) error {
	var g groupBuffer
	for i := range j.batches {
		if b := &j.batches[i]; j.kind != jobBackfill || w.lane.idx.isCommittedBatch(b) {
			g.add(b, OnCommit, 0)
		}
	}
	if len(g.directory) == 0 && j.kind == jobBackfill {
		return nil
	}
	if j.kind == jobBackfill && w.lane.diskFull.Load() { // the disk has become full while the job was queued
		return ErrDiskFull
	}
	cost := int64(len(g.body)) + int64(len(g.directory))*batchOverhead + groupOverhead
	controlBytes := w.lane.controlBatchBytes()
	if j.kind == jobBackfill {
		controlBytes = 0
	} else if len(g.directory) == 0 && !w.isCommitIndexWritten() {
		controlBytes = w.lane.controlReserveBytes()
	}
	if !w.tryReserveActiveSpace(cost, controlBytes) {
		if err := w.rollEarly(cost); err != nil {
			if j.kind != jobBackfill {
				w.lane.requestHeadroom(cost, priorityControl)
			}
			return err
		}
		if !w.tryReserveActiveSpace(cost, controlBytes) {
			return ErrBusy
		}
	}
	err := w.writeAndSyncGroup(g.directory, g.body, true, true)
	w.lane.reservedBytes.Add(-cost)
	w.needsSyncMarker = true
	return err
}

// rollEarly rolls to the next segment before the active segment is full. Accepted appends may have
// reserved space in the active segment, so it returns ErrBusy unless the next segment can hold those
// appends and extraBytes more.
func (w *writer) rollEarly(extraBytes int64) error {
	l := w.lane
	// reserveSpace adds to reservedBytes and then reads activeSegmentFreeBytes. Either the append sees
	// that the space is withdrawn, or this code sees the reservation.
	activeBytes := l.activeSegmentFreeBytes.Swap(0)
	nextBytes := l.nextSegmentFreeBytes.Load()
	if nextBytes <= 0 || nextBytes < extraBytes+l.reservedBytes.Load() || !l.manager.beginRoll() {
		l.activeSegmentFreeBytes.Store(activeBytes)
		return ErrBusy
	}
	if err := w.rollSegment(); err != nil {
		return l.poison(err)
	}
	w.needsSyncMarker = true
	return nil
}
