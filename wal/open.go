package wal

import (
	"fmt"
	"slices"
)

// recover reads the directory, carries out what that found, and leaves the lane ready to write: the torn end is cut
// and the cut is on disk before anything is appended, and a checkpoint proves what was kept. Cut short at any point it
// can be run again with the same result: it only clears headers of groups that the next run would cut as well.
func (l *Lane) recover() (*Recovered, error) {
	r := recovery{fs: l.fs, dir: l.dir, lane: l.opts.Lane}
	l.manager.wake = make(chan struct{}, 1)
	l.w.jobs, l.w.commitSignal = make(chan *writeJob), make(chan struct{}, 1)
	l.w.backend = syncBackend{}
	err := r.load()
	l.idx, l.manager.pool = r.idx, r.pool
	l.manager.segments = r.segments // so that an error closes them
	for _, s := range r.segments {
		s.onReleased = l.retire
	}
	if err != nil {
		return nil, err
	}
	switch want := l.opts.LogID; {
	case want == 0:
	case r.logID != 0 && r.logID != want:
		return nil, fmt.Errorf("%w: %s holds the log %016x, and %016x was there; put that one back", ErrLostLog,
			l.dir, r.logID, want)
	case r.lastSegment == nil: // each opening writes one
		return nil, fmt.Errorf("%w: %s has no group of the log %016x; put its segments back", ErrLostLog, l.dir, want)
	}
	if err := l.persistTail(&r); err != nil {
		return nil, err
	}
	if err := l.discardTail(&r); err != nil {
		return nil, err
	}
	if r.logID == 0 {
		if r.result.LogID = l.opts.LogID; r.result.LogID == 0 {
			r.result.LogID = l.opts.Rand()
		}
	}
	l.manager.logID = r.result.LogID
	if l.w.replicated = r.result.ReplicaID != 0; l.w.replicated { // consensus begins its terms
		l.becomeReplica()
		l.w.vote, l.w.commit = r.result.Vote, l.idx.lastCommitted().Index
		l.settledIndex.Store(l.w.commit)
	} else {
		r.result.Term++
	}
	l.manager.lastEpoch = 0
	for _, s := range r.segments {
		l.manager.lastEpoch = max(l.manager.lastEpoch, s.epoch)
	}
	for _, name := range r.missing {
		if e, ok := parseSegmentName(name, segmentSuffix); ok {
			l.manager.lastEpoch = max(l.manager.lastEpoch, e)
			l.manager.missingEpochs = append(l.manager.missingEpochs, e)
		}
	}
	for _, name := range r.spares {
		if e, ok := parseSegmentName(name, spareSuffix); ok {
			l.manager.lastEpoch = max(l.manager.lastEpoch, e)
		}
	}
	l.manager.spares = r.spares
	l.stats.spares.Store(int64(len(r.spares)))
	if err := l.initDiskReserve(); err != nil {
		return nil, err
	}
	if err := l.initSegments(&r); err != nil {
		return nil, err
	}
	l.manager.reclaimNeeded.Store(true)
	if err := l.writeCheckpoint(true); err != nil {
		return nil, err
	}
	return &r.result, l.openStandaloneEnd(&r)
}

// discardTail clears the headers of groups behind the cut, and syncs everything that was kept. Groups that were only in the page
// cache are durable after it: it writes those again that nothing proves durable, since after a failed sync Linux takes
// their pages for written, and another sync would pass over them.
func (l *Lane) discardTail(r *recovery) error {
	dirty := map[*segment]bool{}
	if r.lastSegment != nil {
		dirty[r.lastSegment] = true
	}
	clearBlock := func(s *segment, pos int64) error {
		dirty[s] = true
		if err := s.file.Writev([][]byte{l.w.pad[:]}, pos); err != nil {
			return fmt.Errorf("wal: cut %s at byte %d: %w", s.name, pos, err)
		}
		return nil
	}
	for _, g := range r.discarded {
		if err := clearBlock(g.seg, g.pos); err != nil {
			return err
		}
	}
	if g := r.badHeader; g != nil {
		if err := clearBlock(g.seg, g.pos); err != nil {
			return err
		}
	}
	var b []byte
	for _, g := range r.refs[:len(r.refs)-len(r.discarded)] {
		if g.sequence <= r.durableSequence || g.bad {
			continue
		}
		dirty[g.seg] = true
		b = slices.Grow(b[:0], int(g.len))[:g.len]
		_, err := g.seg.file.ReadAt(b, g.pos)
		if err == nil {
			err = g.seg.file.Writev([][]byte{b}, g.pos)
		}
		if err != nil {
			return fmt.Errorf("wal: write %s at byte %d again: %w", g.seg.name, g.pos, err)
		}
	}
	if s := r.lastSegment; s != nil && !r.lastIsFooter && r.result.DiscardedTail != nil {
		// The seal of a footer that was cut must not vouch for it.
		if err := clearBlock(s, s.size-blockSize); err != nil {
			return err
		}
	}
	if s := r.lastSegment; s != nil && r.lastIsFooter && s.footerPos > 0 {
		// The power may have gone between the footer and the seal that leads to it.
		last := appendSeal(nil, &seal{epoch: s.epoch, salt: s.salt, footerPos: s.footerPos, lastSequence: r.sequence})
		last = append(last, l.w.pad[:blockSize-len(last)]...)
		if err := s.file.Writev([][]byte{last}, s.size-blockSize); err != nil {
			return fmt.Errorf("wal: seal %s: %w", s.name, err)
		}
	}
	for s := range dirty {
		if err := s.file.Datasync(); err != nil {
			return fmt.Errorf("wal: sync %s after recovery: %w", s.name, err)
		}
	}
	for _, name := range r.tempFiles {
		if err := l.fs.Remove(l.dir + "/" + name); err != nil {
			return fmt.Errorf("wal: remove unfinished %s: %w", name, err)
		}
	}
	// A process that was killed between a rename and its sync left a name that a power cut can still take back.
	if err := l.fs.SyncDir(l.dir); err != nil {
		return fmt.Errorf("wal: sync directory %s: %w", l.dir, err)
	}
	return nil
}

func (l *Lane) initDiskReserve() error {
	l.manager.reserveBytes = l.opts.ReserveBytes
	if l.manager.reserveBytes > 0 {
		return nil
	}
	free, err := l.fs.FreeBytes(l.dir)
	if err != nil {
		return fmt.Errorf("wal: free space of %s: %w", l.dir, err)
	}
	l.manager.reserveBytes = min(free/64, 64<<20)
	return nil
}

// initSegments chooses where the log goes on and sorts the segments into live, next and dead.
func (l *Lane) initSegments(r *recovery) error {
	w, k := &l.w, &l.manager
	w.sequence, w.recoveredSequence, w.lastEntry, w.term, w.prevEnds = r.sequence, r.sequence, r.lastEntry, r.result.Term, r.prevEnds
	w.markAllDurable()
	var live, empty []*segment
	for _, s := range r.segments {
		switch {
		case r.released[s.epoch]:
			s.release()
			l.stats.released.Add(1)
		case r.lastSegment == nil || s.epoch > r.lastSegment.epoch:
			empty = append(empty, s)
		default:
			s.sealed = s != r.lastSegment || r.lastIsFooter
			live = append(live, s)
			w.lastWriteMicros = max(w.lastWriteMicros, s.lastWriteMicros)
		}
	}
	if r.lastSegment != nil && !r.lastIsFooter && !r.released[r.lastSegment.epoch] {
		w.active = r.lastSegment
		if err := w.active.file.pin(); err != nil {
			return err
		}
	}
	if w.active == nil {
		if len(empty) == 0 {
			s, err := l.createSegment()
			if err != nil {
				return fmt.Errorf("wal: lane %d: %w", l.opts.Lane, err)
			}
			empty = append(empty, s)
		}
		w.active, empty = empty[0], empty[1:]
		if err := w.active.file.pin(); err != nil {
			return err
		}
		live = append(live, w.active)
	}
	for _, s := range append(empty[:len(empty):len(empty)], w.active) {
		if err := s.restoreSize(); err != nil {
			return err
		}
	}
	w.active.zero.restart(w.active.pos)
	k.segments = live
	l.publishCapacity()
	if len(empty) > 0 {
		if err := empty[0].file.pin(); err != nil {
			return err
		}
		l.setNextSegment(empty[0])
		k.retired = append(k.retired, empty[1:]...)
	}
	for _, s := range live {
		if !s.sealed || s.footerPos == 0 || s == w.active {
			continue
		}
		if _, _, ok := readFooter(s.file, &s.segmentHeader, s.size); ok {
			l.idx.dropSparseIndex(s)
		} else {
			s.footerPos = 0
		}
	}
	return nil
}

// restoreSize gives a segment that was cut short its size back: from then on a shorter one has lost something.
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

// restart takes the segment up where recovery found its end. Zeros written before may be gone, so they are written
// again from there.
func (z *zeroState) restart(pos int64) {
	z.mu.Lock()
	z.groupsEnd = pos
	if z.zeroedTo < z.limit {
		z.zeroedTo = pos
	}
	z.mu.Unlock()
}

// closeFiles closes every segment file, those that a reader holds once it lets go.
func (l *Lane) closeFiles() {
	if l.endFile.file != nil {
		l.endFile.file.Close()
	}
	k := &l.manager
	k.mu.Lock()
	held := append([]*segment(nil), k.segments...)
	if k.next != nil {
		held = append(held, k.next)
	}
	retired := k.retired
	k.segments, k.next, k.retired, k.closed = nil, nil, nil, true
	k.mu.Unlock()
	for _, s := range held {
		s.release()
	}
	for _, s := range retired {
		s.file.Close()
	}
}
