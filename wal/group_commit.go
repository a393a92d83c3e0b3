package wal

import (
	"fmt"
	"time"
)

// This file is where a commit group is written and synced. On a standalone lane, a batch takes this
// path:
//
//	owner:   Append -> Commit                                      Drain -> OnDurable
//	writer:            handleGroup -> writeAndSyncGroup -----------^
//
// A replica reaches writeAndSyncGroup through Store and persistWrite. Groups without an OnCommit
// batch are synced later, by a following group or by syncActiveSegment. Backend makes the system calls.
// owner_write.go has a shorter path, on which the owner submits the group to io_uring itself.

// maxGroupBuffers is the number of buffers of an encoded group: its header, its body and its padding.
const maxGroupBuffers = 3

// An encodedGroup is a commit group that is ready to be written at the end of the active segment.
type encodedGroup struct {
	header    groupHeader
	body      []byte
	bufs      [][]byte // the bytes to write; no buffer is empty
	size      int64    // total length of bufs, a multiple of blockSize
	sync      bool
	encodedAt time.Time
}

// writeAndSyncGroup writes a commit group to the active segment, syncs it if sync is true, and
// applies it to the index. A sync also makes all earlier groups durable.
//
// The caller has checked that the group fits. localOnly is true for a group that is not a Raft
// entry. If writeAndSyncGroup returns an error, the lane is poisoned.
func (w *writer) writeAndSyncGroup(dir []dirEntry, body []byte, sync, localOnly bool) error {
	seg := w.activeSegment
	g := w.encodeGroup(dir, body, sync, localOnly)
	for !w.claimFromZeroing(g.size) {
		seg.zeroFill.awaitChunk()
	}
	if w.syncHinter != nil && g.sync && len(dir) > 0 {
		w.syncHinter.HintNextSync(len(dir), g.encodedAt)
	}
	// This call writes the group and, if sync is set, waits for fdatasync.
	if err := w.backend.Write(seg.file, g.bufs, seg.writePos, g.sync); err != nil {
		return w.poisonAfterWrite(&g, err)
	}
	w.lane.idx.mu.Lock()
	w.recordWrittenGroup(&g)
	w.lane.idx.mu.Unlock()
	if !g.sync && !w.replicated {
		w.writeBehind(g.size)
	}
	if g.sync && w.replicated {
		return w.writeReplicaEndFile()
	}
	return nil
}

// encodeGroup builds the next group of the log. It does not block. The result is valid until the
// next call, and may be discarded.
func (w *writer) encodeGroup(dir []dirEntry, body []byte, sync, localOnly bool) encodedGroup {
	seg := w.activeSegment
	// The first group after Open starts a term, and must be durable before another group follows.
	sync = sync || w.durableSequence == w.recoveredSequence
	if w.currentEntry == nil { // a Raft entry already has its checksums
		setChecksums(dir, body)
	}
	now := w.lane.now()
	w.lastWriteMicros = max(w.lastWriteMicros, now.UnixMicro())
	h := groupHeader{
		lane:              seg.lane,
		segmentEpoch:      seg.epoch,
		salt:              seg.salt,
		sequence:          w.lastSequence + 1,
		durableSequence:   w.durableSequence,
		writtenMicros:     w.lastWriteMicros,
		bodyLen:           uint32(len(body)),
		term:              w.term,
		vote:              w.vote,
		commitIndex:       w.commitIndex,
		localOnly:         localOnly,
		replicated:        w.replicated,
		entryIndex:        w.lastEntry.Index,
		entryTerm:         w.lastEntry.Term,
		prevEntryChecksum: w.lastEntry.Checksum,
		directory:         dir,
		prevShardEnds:     w.prevShardEnds,
	}
	switch {
	case localOnly:
	case h.replicated:
		h.entryIndex, h.entryTerm, h.prevEntryChecksum =
			w.currentEntry.Index, w.currentEntry.Term, w.lane.idx.checksumBefore(w.currentEntry.Index)
	default:
		h.entryIndex, h.entryTerm = h.entryIndex+1, w.term
	}
	w.headerBuf = appendGroupHeader(w.headerBuf[:0], &h)
	n := int64(len(w.headerBuf) + len(body))
	size := alignToBlock(n)
	w.bufs = [maxGroupBuffers][]byte{w.headerBuf, body, zeros[:size-n]}
	bufs := w.bufs[:]
	if len(body) == 0 {
		w.bufs[1] = w.bufs[2]
		bufs = w.bufs[:2]
	}
	if size == n {
		bufs = bufs[:len(bufs)-1]
	}
	return encodedGroup{header: h, body: body, bufs: bufs, size: size, sync: sync, encodedAt: now}
}

// claimFromZeroing keeps the segment manager from zeroing the next size bytes of the active segment.
// It returns false, without blocking, if some of them are being zeroed.
func (w *writer) claimFromZeroing(size int64) bool {
	seg := w.activeSegment
	ok, zeroed, needsZeroing := seg.zeroFill.reserveForGroup(seg.writePos, size, w.lane.opts.ZeroAheadBytes)
	if zeroed {
		w.lane.stats.prezeroedGroups.Add(1)
	}
	if needsZeroing && w.lane.manager.zeroSavings.isWorthwhile() {
		w.lane.manager.wakeUp()
	}
	return ok
}

// poisonAfterWrite stops the lane because the write or the sync of g has failed with err.
func (w *writer) poisonAfterWrite(g *encodedGroup, err error) error {
	l := w.lane
	seg := w.activeSegment
	return l.poison(fmt.Errorf("write group %d at byte %d of %s: %w", g.header.sequence, seg.writePos, seg.name, err))
}

// recordWrittenGroup advances the log past g, which has been written and, if required, synced. The
// caller holds index.mu. It does not block.
func (w *writer) recordWrittenGroup(g *encodedGroup) {
	l := w.lane
	seg, h := w.activeSegment, &g.header
	l.stats.groups.Add(1)
	l.stats.logBytes.Add(uint64(g.size))
	w.lastSequence, w.lastEntry = h.sequence, h.lastEntry()
	if !h.localOnly {
		w.lastEntrySequence = h.sequence
		l.lastEntryMicros.Store(g.encodedAt.UnixMicro())
	}
	if g.sync {
		l.stats.syncs.Add(1)
		w.markAllDurable()
	}
	l.manager.zeroSavings.addGroup(g.size, g.sync)
	w.bytesSinceCheckpoint += g.size
	seg.lastWriteMicros = w.lastWriteMicros
	w.writtenCommitIndex = h.commitIndex
	w.applyGroup(h, g.body, seg.writePos, g.sync)
	seg.writePos += g.size
	if !h.isFooter() { // a segment that is sealed early must not offer its remaining space
		w.publishFreeBytes()
	}
	if g.sync && !w.replicated {
		l.endFile.scheduleWrite(w.lastEntrySequence)
	}
}

// applyGroup applies a written group to the index. On a standalone lane, that makes its records
// visible to readers. The caller holds index.mu.
func (w *writer) applyGroup(h *groupHeader, body []byte, pos int64, sync bool) {
	x := w.lane.idx
	if !h.replicated && !h.localOnly {
		x.captureAtBarrier()
		x.writtenGroups++
	}
	// cleanup is set if the group may make data dead.
	cleanup := h.resetsLastEntry() || h.replacesEntry(x.lastCommitted().Index+uint64(len(x.pendingEntries)))
	dir, pending := h.directory, x.beginGroup(h, w.activeSegment, pos)
	bodyPos := pos + int64(h.encodedLen())
	off := 0
	for i := range dir {
		e := &dir[i]
		if err := parseBatch(body[off:off+int(e.size)], &w.scratchBatch); err != nil {
			panic(fmt.Sprintf("BUG: wal: cannot parse written commit group %d, batch %d", w.lastSequence, i))
		}
		at := batchLocation{uint32(bodyPos + int64(off)), e.size, e.crc}
		off += int(e.size)
		if !sync && !h.replicated && e.kind < kindReleaseSegment {
			x.saveSyncedEnd(e.shard)
		}
		replacesData := e.kind >= KindSnapshotSlot && e.kind <= kindDelete || e.flags&flagBackfilled != 0
		cleanup = cleanup || replacesData && pending == nil
		x.applyOrDefer(pending, &w.scratchBatch, w.activeSegment, at)
	}
	w.activeSegment.countData(dir)
	if h.resetsLastEntry() {
		w.lastEntry = x.lastCommitted()
		w.commitIndex = w.lastEntry.Index
		w.writtenCommitIndex = w.commitIndex
		w.replicated = x.replicaID != 0
		w.lane.appliedIndex.Store(w.commitIndex)
	}
	if sync {
		clear(x.syncedEnds)
	}
	w.prevShardEnds = x.appendShardEnds(w.prevShardEnds[:0], dir, w.lastSequence)
	if cleanup {
		w.lane.requestReclaim()
	}
}

// syncActiveSegment syncs the groups that were written without a sync, in Periodic or None mode. A
// failure poisons the lane.
func (w *writer) syncActiveSegment() {
	l := w.lane
	if l.Err() != nil || w.durableSequence == w.lastSequence {
		return
	}
	if err := w.backend.Sync(w.activeSegment.file); err != nil {
		_ = l.poison(fmt.Errorf("sync %s: %w", w.activeSegment.name, err))
		return
	}
	l.stats.syncs.Add(1)
	w.markAllDurable()
	l.idx.mu.Lock()
	clear(l.idx.syncedEnds)
	l.idx.mu.Unlock()
	if !w.replicated {
		l.endFile.scheduleWrite(w.lastEntrySequence)
	}
}
