package wal

import "fmt"

// This file is where a commit group is written and synced. On a standalone lane, a batch takes this
// path:
//
//	owner:   Append -> Commit                                      Drain -> OnDurable
//	writer:            handleGroup -> writeAndSyncGroup -> done ---^
//
// A replica reaches writeAndSyncGroup through Store and persistWrite. Groups without an OnCommit
// batch are synced later, by a following group or by syncActive. Backend makes the system calls.

// writeAndSyncGroup writes a commit group to the active segment, syncs it if sync is true, and
// applies it to the index. Every group in the log is written here. A sync also makes all earlier
// groups durable.
//
// The caller has checked that the group fits. local sets groupHeader.local. If writeAndSyncGroup
// returns an error, the lane is poisoned.
func (l *Lane) writeAndSyncGroup(dir []dirEntry, body []byte, sync, local bool) error {
	w, seg := &l.w, l.w.active
	// The first group after Open starts a term, and must be durable before another group follows.
	sync = sync || w.durableSequence == w.recoveredSequence
	if w.entry == nil { // a Raft entry already has its checksums
		setChecksums(dir, body)
	}
	now := l.now()
	w.lastWriteMicros = max(w.lastWriteMicros, now.UnixMicro())
	h := groupHeader{
		lane:            seg.lane,
		epoch:           seg.epoch,
		salt:            seg.salt,
		sequence:        w.sequence + 1,
		durableSequence: w.durableSequence,
		writtenMicros:   w.lastWriteMicros,
		bodyLen:         uint32(len(body)),
		term:            w.term,
		vote:            w.vote,
		commit:          w.commit,
		local:           local,
		replicated:      w.replicated,
		index:           w.lastEntry.Index,
		entryTerm:       w.lastEntry.Term,
		prevSum:         w.lastEntry.Sum,
		dir:             dir,
		prevEnds:        w.prevEnds,
	}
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
	// This call writes the group and, if sync is set, waits for fdatasync.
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

// applyGroup applies a written group to the index. On a standalone lane, that makes its records
// visible to readers.
func (l *Lane) applyGroup(h *groupHeader, body []byte, pos int64, sync bool) error {
	w, x := &l.w, l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	dir, pending := h.dir, x.beginGroup(h, w.active, pos)
	off, cleanup := 0, h.resetsLastEntry()
	for i := range dir {
		e := &dir[i]
		if err := parseBatch(body[off:off+int(e.size)], &w.parsed); err != nil {
			panic(fmt.Sprintf("BUG: wal: cannot parse written commit group %d, batch %d", w.sequence, i))
		}
		off += int(e.size)
		if !sync && !h.replicated && e.kind < kindReleaseSegment {
			x.saveSyncedEnd(e.shard)
		}
		cleanup = cleanup || e.kind >= kindSetStart && e.kind <= kindDelete
		x.applyOrDefer(pending, &w.parsed, e.size, w.active, pos, i)
	}
	if h.resetsLastEntry() {
		w.lastEntry = x.lastCommitted()
		w.commit = w.lastEntry.Index
		w.replicated = x.replicaID != 0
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

// syncActive syncs the groups that were written without a sync, in Periodic or None mode. A failure
// poisons the lane.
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
