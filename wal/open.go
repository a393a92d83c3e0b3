package wal

import (
	"cmp"
	"fmt"
	"slices"
)

// recover runs recovery and prepares the lane for writing. It durably discards any torn tail and
// then writes a checkpoint, which records that the remaining log is durable. An interrupted
// recovery can be repeated with the same result, because it only erases group headers that the next
// run would also discard.
func (l *Lane) recover() (*Recovered, error) {
	r := recovery{fs: l.fs, dir: l.dir, lane: l.opts.Lane, progress: l.opts.Progress, minEnds: l.opts.MinEnds}
	err := r.load()
	l.idx, l.manager.pool = r.idx, r.pool
	l.manager.segments = r.segments // so that closeFiles closes them after an error
	l.manager.defragmentedSegments = r.defragmentedSegments
	for _, s := range r.allSegments() {
		s.onReleased = l.manager.queueForRecycling
	}
	if err != nil {
		return nil, err
	}
	switch want := l.opts.LogID; {
	case want == 0:
	case r.logID != 0 && r.logID != want:
		return nil, fmt.Errorf("%w: %s contains log %016x instead of log %016x; restore the original directory", ErrLostLog,
			l.dir, r.logID, want)
	case r.lastSegment == nil: // every Open writes at least one group
		return nil, fmt.Errorf("%w: %s contains no data of log %016x; restore its segment files",
			ErrLostLog, l.dir, want)
	}
	if r.lastSegment == nil && len(r.defragmentedSegments) > 0 {
		// A new log would adopt their records, for example after an interrupted removal of a replica.
		return nil, fmt.Errorf("%w: %s contains defragmented segments but no log; restore its segment files",
			ErrLostLog, l.dir)
	}
	if err := l.endFile.persistTailState(&r); err != nil {
		return nil, err
	}
	if err := r.discardTail(); err != nil {
		return nil, err
	}
	if r.logID == 0 {
		r.result.LogID = l.opts.LogID
		if r.result.LogID == 0 {
			r.result.LogID = l.opts.Rand()
		}
	}
	l.manager.logID = r.result.LogID
	l.writer.replicated = r.result.ReplicaID != 0
	if l.writer.replicated { // only Raft starts new terms on a replica
		l.becomeReplica()
		l.writer.vote, l.writer.commitIndex = r.result.Vote, l.idx.lastCommitted().Index
		l.writer.writtenCommitIndex = l.writer.commitIndex
		l.appliedIndex.Store(l.writer.commitIndex)
	} else {
		r.result.Term++
	}
	l.manager.lastEpoch = 0
	for _, s := range r.segments {
		l.manager.lastEpoch = max(l.manager.lastEpoch, s.epoch)
	}
	for _, name := range r.missingSegments {
		if e, ok := parseSegmentName(name, segmentSuffix); ok {
			l.manager.lastEpoch = max(l.manager.lastEpoch, e)
			l.manager.missingEpochs = append(l.manager.missingEpochs, e)
		}
	}
	for _, name := range r.spareFiles {
		if e, ok := parseSegmentName(name, spareSuffix); ok {
			l.manager.lastEpoch = max(l.manager.lastEpoch, e)
		}
		// The age of the file's data is unknown, so it has expired.
		l.manager.spareFiles = append(l.manager.spareFiles, spareFile{name: name})
	}
	l.manager.removeExpiredSpares()
	l.defragmenter.lastNumber = r.lastDefragmentedNumber
	l.checkpointEpoch.Store(r.checkpointEpoch)
	l.checkpointBytes.Store(estimateCheckpointBytes(&r))
	if err := l.initIndexFiles(&r); err != nil {
		return nil, err
	}
	if err := l.initDiskReserve(r.result.LogBytes); err != nil {
		return nil, err
	}
	if err := l.initSegments(&r); err != nil {
		return nil, err
	}
	l.manager.reclaimNeeded.Store(true)
	if err := l.writer.writeCheckpoint(true); err != nil {
		return nil, err
	}
	return &r.result, l.openStandaloneEndFile(&r)
}

// discardTail erases the headers of the commit groups that recovery has discarded, and makes the
// remaining log durable. Groups that may not have been synced are written again first, because
// after a failed sync Linux treats the affected pages as clean and another sync would skip them.
func (r *recovery) discardTail() error {
	dirty := map[*segment]bool{}
	if r.lastSegment != nil {
		dirty[r.lastSegment] = true
	}
	clearBlock := func(s *segment, pos int64) error {
		dirty[s] = true
		if err := s.file.Writev([][]byte{zeros[:blockSize]}, pos); err != nil {
			return fmt.Errorf("wal: discard tail of %s at byte %d: %w", s.name, pos, err)
		}
		return nil
	}
	for _, g := range r.discardedGroups {
		if err := clearBlock(g.seg, g.pos); err != nil {
			return err
		}
	}
	if g := r.corruptTailHeader; g != nil {
		if err := clearBlock(g.seg, g.pos); err != nil {
			return err
		}
	}
	var b []byte
	for _, g := range r.scannedGroups[:len(r.scannedGroups)-len(r.discardedGroups)] {
		if g.sequence <= r.durableSequence || g.hasCorruptBatch {
			continue
		}
		dirty[g.seg] = true
		b = slices.Grow(b[:0], int(g.len))[:g.len]
		_, err := g.seg.file.ReadAt(b, g.pos)
		if err == nil {
			err = g.seg.file.Writev([][]byte{b}, g.pos)
		}
		if err != nil {
			return fmt.Errorf("wal: rewrite %s at byte %d: %w", g.seg.name, g.pos, err)
		}
	}
	if s := r.lastSegment; s != nil && !r.lastGroupIsFooter && r.result.DiscardedTail != nil {
		// Erase the seal, which may point to a discarded footer.
		if err := clearBlock(s, s.size-blockSize); err != nil {
			return err
		}
	}
	if s := r.lastSegment; s != nil && r.lastGroupIsFooter && s.footerPos > 0 {
		// Rewrite the seal, because power may have failed after the footer was written.
		bufs, pos := s.sealWrite(s.footerPos, r.lastSequence)
		if err := s.file.Writev(bufs, pos); err != nil {
			return fmt.Errorf("wal: seal %s: %w", s.name, err)
		}
	}
	for s := range dirty {
		if err := s.file.Datasync(); err != nil {
			return fmt.Errorf("wal: sync %s after recovery: %w", s.name, err)
		}
	}
	for _, name := range r.tempFiles {
		if err := r.fs.Remove(r.dir + "/" + name); err != nil {
			return fmt.Errorf("wal: remove unfinished %s: %w", name, err)
		}
	}
	// If the previous process was killed between a rename and the directory sync, a power failure
	// could still undo the rename.
	if err := r.fs.SyncDir(r.dir); err != nil {
		return fmt.Errorf("wal: sync directory %s: %w", r.dir, err)
	}
	return nil
}

// estimateCheckpointBytes returns about the space that a checkpoint of the recovered lane needs.
func estimateCheckpointBytes(r *recovery) int64 {
	bytes := int64(MaxBatchOverheadBytes + checkpointHeaderSize + 8*len(r.segments))
	for _, s := range r.result.Shards {
		bytes += int64(checkpointShardSize + len(s.Slots)*storedSlotSize)
	}
	return bytes
}

// initIndexFiles removes the index files that belong to no sealed segment, and records the size of the
// others. A stale file must not survive a crash, because its segment may be sealed again with more data.
func (l *Lane) initIndexFiles(r *recovery) error {
	sealed := map[string]*segment{}
	for _, s := range r.allSegments() {
		if s.sealed || s == r.lastSegment && r.lastGroupIsFooter {
			sealed[s.name+indexSuffix] = s
		}
	}
	removed := false
	for _, name := range r.indexFiles {
		if s := sealed[name]; s != nil {
			size, _ := s.indexFile.Size() // an unreadable index is rebuilt when it is needed
			s.indexBytes.Store(size)
			continue
		}
		if err := l.removeFile(name); err != nil {
			return fmt.Errorf("wal: %w", err)
		}
		removed = true
	}
	if removed {
		if err := l.fs.SyncDir(l.dir); err != nil {
			return fmt.Errorf("wal: sync directory %s: %w", l.dir, err)
		}
	}
	return nil
}

// DefaultReserveBytes returns the default of Options.ReserveBytes, given the sum of the free space and the log's files.
func DefaultReserveBytes(usableBytes int64) int64 { return min(usableBytes/64, 64<<20) }

// initDiskReserve sets the amount of disk space that segments must leave free (see Options.ReserveBytes)
// and the limit of the RESERVE file. Both depend on the lane's own segmentBytes too, so that they do not
// vanish after a restart on a full disk.
func (l *Lane) initDiskReserve(segmentBytes int64) error {
	free, err := l.fs.FreeBytes(l.dir)
	if err != nil {
		return fmt.Errorf("wal: get free space of %s: %w", l.dir, err)
	}
	usable := free + segmentBytes
	l.manager.minFreeDiskBytes = cmp.Or(l.opts.ReserveBytes, DefaultReserveBytes(usable))
	if l.opts.DisableDefrag {
		return nil
	}
	l.reserve.maxBytes = min(l.opts.SegmentBytes, usable/reserveDivisor&^(blockSize-1))
	if f, err := l.fs.Open(l.dir+"/"+reserveFileName, true); err == nil {
		size, _ := f.Size() // after an error, the file is allocated again
		f.Close()
		l.reserve.bytes.Store(size)
	}
	return nil
}

// initSegments initializes the writer from the recovery result and chooses the active and next
// segments. It queues released and surplus segments for recycling.
func (l *Lane) initSegments(r *recovery) error {
	w, k := &l.writer, &l.manager
	w.lastSequence, w.recoveredSequence = r.lastSequence, r.lastSequence
	w.lastEntry = r.lastEntry
	w.term = r.result.Term
	w.prevShardEnds = r.prevShardEnds
	w.markAllDurable()
	var live, empty []*segment
	for _, s := range r.segments {
		switch {
		case r.releasedEpochs[s.epoch] && s.liveBytes.Load() == 0 && s != r.lastSegment:
			s.deadSinceMicros.Store(s.createdMicros)
			k.retiredSegments = append(k.retiredSegments, s)
			s.release()
			l.stats.releasedSegments.Add(1)
		case r.lastSegment == nil || s.epoch > r.lastSegment.epoch:
			empty = append(empty, s)
		default:
			s.sealed = s != r.lastSegment || r.lastGroupIsFooter
			live = append(live, s)
			w.lastWriteMicros = max(w.lastWriteMicros, s.lastWriteMicros)
		}
	}
	for _, s := range slices.Concat(k.defragmentedSegments, live) {
		if s.sealed {
			k.countSealed(s)
		}
	}
	if r.lastSegment != nil && !r.lastGroupIsFooter {
		w.activeSegment = r.lastSegment
		if err := w.activeSegment.file.pin(); err != nil {
			return err
		}
	}
	if w.activeSegment == nil {
		if len(empty) == 0 {
			s, err := l.manager.createSegment()
			if err != nil {
				return fmt.Errorf("wal: lane %d: %w", l.opts.Lane, err)
			}
			empty = append(empty, s)
		}
		w.activeSegment, empty = empty[0], empty[1:]
		if err := w.activeSegment.file.pin(); err != nil {
			return err
		}
		live = append(live, w.activeSegment)
	}
	for _, s := range append(empty[:len(empty):len(empty)], w.activeSegment) {
		if err := s.restoreSize(); err != nil {
			return err
		}
	}
	w.activeSegment.zeroFill.restartAt(w.activeSegment.writePos)
	k.segments = live
	l.writer.publishFreeBytes()
	if len(empty) > 0 {
		if err := empty[0].file.pin(); err != nil {
			return err
		}
		l.manager.setNextSegment(empty[0])
		k.recycleQueue = append(k.recycleQueue, empty[1:]...)
	}
	for _, s := range slices.Concat(k.defragmentedSegments, live) {
		if s.hasDeadData() {
			s.deadSinceMicros.Store(s.createdMicros) // the earliest possible time
		}
		if s.sealed && s.batchRefs != nil {
			l.manager.scheduleIndexFile(s)
		}
	}
	return nil
}

// restoreSize extends a truncated segment file to the size in its header, so that a later recovery
// can again treat a short file as data loss.
func (s *segment) restoreSize() error {
	size, err := s.file.Size()
	if err == nil && size < s.size {
		err = s.file.Truncate(s.size)
	}
	if err != nil {
		return fmt.Errorf("wal: extend %s: %w", s.name, err)
	}
	return nil
}

// restartAt resumes zeroing at pos, the recovered end of the segment. Zeros written before the
// restart may not be durable, so they are written again.
func (z *zeroFillState) restartAt(pos int64) {
	z.mu.Lock()
	z.groupsEndPos = pos
	if z.zeroedTo < z.limitPos {
		z.zeroedTo = pos
	}
	z.mu.Unlock()
}

// closeFiles closes the END file and all segment files. A segment that a reader references is
// closed when the reader releases it.
func (l *Lane) closeFiles() {
	if l.endFile.file != nil {
		l.endFile.file.Close()
	}
	k := &l.manager
	k.mu.Lock()
	held := slices.Concat(k.defragmentedSegments, k.segments)
	if k.nextSegment != nil {
		held = append(held, k.nextSegment)
	}
	retired := k.recycleQueue
	k.segments, k.nextSegment, k.recycleQueue = nil, nil, nil
	k.defragmentedSegments, k.retiredSegments, k.unstoredIndexes = nil, nil, nil
	k.closed = true
	k.mu.Unlock()
	for _, s := range held {
		s.release()
	}
	for _, s := range retired {
		s.closeFiles()
	}
}
