package wal

import (
	"maps"
	"slices"

	"felix/wal/record"
)

// This file tracks the Raft state in the index: uncommitted entries, their commit and their
// rollback. Callers hold index.mu.

// maxTermEnds limits the number of terms whose last entry is remembered. At the limit, the oldest term
// is dropped.
const maxTermEnds = 64

// A pendingEntry is a Raft entry that is in the log but not known to be committed. Its records are
// already in the index and are removed if the entry is replaced. Its other batches could free data,
// so they are deferred until the commit.
type pendingEntry struct {
	EntryID
	segmentEpoch    uint64
	seg             *segment // nil if recovery did not find the segment
	groupPos        int64
	prevShardEnds   []shardEnd // end of each affected shard before the entry
	deferredBatches []deferredBatch
}

// A deferredBatch is a control batch or snapshot slot that takes effect when its entry commits.
type deferredBatch struct {
	Batch    // Records is kept only for kindMembers
	location batchLocation
}

// lastCommitted returns the last committed entry that has been fully applied to the index.
func (x *index) lastCommitted() EntryID { return lastEntryID(x.termEnds) }

// setLastCommitted records id as the last committed entry.
func (x *index) setLastCommitted(id EntryID) {
	switch n := len(x.termEnds); {
	case n > 0 && x.termEnds[n-1].Term == id.Term:
		x.termEnds = x.termEnds[:n-1]
	case n == maxTermEnds:
		x.termEnds = slices.Delete(x.termEnds, 0, 1)
	}
	x.termEnds = append(x.termEnds, id)
}

// beginGroup applies a commit group's header to the index. If the group is an uncommitted Raft
// entry, it returns a new pendingEntry, and otherwise nil. The caller passes the result to
// applyOrDefer with each of the group's batches.
func (x *index) beginGroup(h *groupHeader, seg *segment, pos int64) *pendingEntry {
	if !h.replicated {
		x.setLastCommitted(h.lastEntry())
		return nil
	}
	x.commit(h.commitIndex)
	if h.localOnly {
		return nil
	}
	x.rollBack(h.entryIndex)
	p := &pendingEntry{EntryID: h.lastEntry(), segmentEpoch: seg.epoch, seg: seg, groupPos: pos}
	for i := range h.directory {
		e := &h.directory[i]
		prev := shardEnd{e.shard, e.baseOffset}
		if e.kind == kindSetStart && e.baseOffset > 0 && x.hasNoOffsets(e.shard) {
			prev.end = 0
		} else if !e.kind.hasOffsets() {
			continue
		}
		if s := x.ensureShard(e.shard); s.lastPendingGroup != h.sequence {
			s.lastPendingGroup = h.sequence
			s.maxPendingIndex = p.Index
			p.prevShardEnds = append(p.prevShardEnds, prev)
		}
	}
	x.pendingEntries = append(x.pendingEntries, p)
	return p
}

// hasNoOffsets reports whether a shard is unknown or ends at offset 0.
func (x *index) hasNoOffsets(shard uint64) bool {
	s := x.shards[shard]
	return s == nil || s.end == 0
}

// applyOrDefer applies b to the index, or defers it until entry p commits. p is the result of
// beginGroup.
func (x *index) applyOrDefer(p *pendingEntry, b *Batch, seg *segment, at batchLocation) {
	if p != nil && b.Kind == kindSetStart && b.Base == 0 {
		return // It changes no offset, and an empty shard could not be told from a shard that was rolled back.
	}
	// Setting the start of an empty shard frees nothing, so it need not be deferred. rollBack reverts it.
	if p == nil || b.Kind.hasOffsets() || b.Kind == kindSetStart && x.hasNoOffsets(b.Shard) {
		x.apply(b, seg, at)
		return
	}
	d := deferredBatch{Batch{Kind: b.Kind, Slot: b.Slot, Shard: b.Shard, Base: b.Base}, at}
	if b.Kind == kindMembers {
		d.Records = slices.Clone(b.Records)
	}
	p.deferredBatches = append(p.deferredBatches, d)
}

// commit applies the deferred batches of all pending entries up to index. It reports whether a
// segment may have become reclaimable.
func (x *index) commit(index uint64) (freed bool) {
	if b := x.barrier.Load(); b != nil && b.position < index {
		freed = x.commitEntries(b.position)
		x.captureAtBarrier()
	}
	return x.commitEntries(index) || freed
}

func (x *index) commitEntries(index uint64) (freed bool) {
	n := 0
	for ; n < len(x.pendingEntries) && x.pendingEntries[n].Index <= index; n++ {
		p := x.pendingEntries[n]
		for i := range p.deferredBatches {
			d := &p.deferredBatches[i]
			x.apply(&d.Batch, p.seg, d.location)
		}
		freed = freed || len(p.deferredBatches) > 0 || p.seg != nil && p.seg.sealed
		x.setLastCommitted(p.EntryID)
	}
	x.pendingEntries = slices.Delete(x.pendingEntries, 0, n)
	return freed
}

// rollBack removes the uncommitted entries at or above firstIndex, along with their records and
// the shards that they have created.
func (x *index) rollBack(firstIndex uint64) {
	for n := len(x.pendingEntries); n > 0 && x.pendingEntries[n-1].Index >= firstIndex; n-- {
		p := x.pendingEntries[n-1]
		for _, prev := range p.prevShardEnds {
			if p.seg != nil && p.seg.sealed {
				x.markRolledBack(p.seg, prev)
			}
			x.revertShard(prev)
		}
		x.pendingEntries = slices.Delete(x.pendingEntries, n-1, n)
	}
}

// revertShard returns a shard to the end that it had before an uncommitted entry.
func (x *index) revertShard(prev shardEnd) {
	s := x.shards[prev.shard]
	switch {
	case s == nil: // the commit of an earlier entry has deleted the shard
	case prev.end == 0 && len(s.slots) == 0:
		x.deleteShard(s.id)
	case prev.end == 0:
		s.truncateExtents(0)
		s.start, s.end = 0, 0
	default:
		s.truncateExtents(prev.end)
		s.end = max(s.start, prev.end)
	}
}

// checksumBefore returns the checksum of the Raft entry at index-1. index must be above the last
// committed entry.
func (x *index) checksumBefore(index uint64) uint32 {
	if at := x.lastCommitted(); index > at.Index+1 {
		return x.pendingEntries[index-at.Index-2].Checksum
	}
	return x.lastCommitted().Checksum
}

// shardEndAtIndex returns the end offset of shard s as of the given Raft index. Committed entries
// are always included, even if they are above that index.
func (x *index) shardEndAtIndex(s *shardIndex, index uint64) record.Offset {
	if end, ok := x.endBeforePending(s, index); ok {
		return max(s.start, end)
	}
	return s.end
}

// endBeforePending returns the end of a shard before the first pending entry above index that changes it.
// ok is false if there is no such entry.
func (x *index) endBeforePending(s *shardIndex, index uint64) (end record.Offset, ok bool) {
	for _, p := range x.pendingEntries {
		if p.Index > s.maxPendingIndex {
			break // No later entry lists s. A replica that is loading its shards can have thousands of them.
		}
		if p.Index <= index {
			continue
		}
		for _, prev := range p.prevShardEnds {
			if prev.shard == s.id {
				return prev.end, true
			}
		}
	}
	return 0, false
}

// visibleEnd returns the committed end of shard s, which is the first offset that readers must not
// see.
func (x *index) visibleEnd(s *shardIndex) record.Offset {
	return x.shardEndAtIndex(s, x.commitIndex.Load())
}

// becomeReplica sets the lane's replica ID to self. If members is not empty, it also starts a new
// Raft group: the existing log is treated as committed, and a membership entry with the given term
// is added after it.
func (x *index) becomeReplica(self uint64, term Term, members []byte) {
	x.replicaID = self
	if len(members) > 0 {
		x.commit(1<<64 - 1)
		at := x.lastCommitted()
		x.setLastCommitted(EntryID{at.Index + 1, term, at.Checksum})
		x.members = slices.Clone(members)
	}
}

// snapshot returns the lane's metadata as of the last committed entry.
func (x *index) snapshot() *Snapshot {
	all := &Snapshot{TermEnds: slices.Clone(x.termEnds), Members: x.members}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		if t, ok := x.shards[id].committedSnapshot(x.endBeforePending(x.shards[id], 0)); ok {
			all.Shards = append(all.Shards, t)
		}
	}
	return all
}

// committedSnapshot returns the metadata of the shard without its pending entries. The arguments are the results of
// endBeforePending. ok is false if an uncommitted entry has created the shard.
func (s *shardIndex) committedSnapshot(end record.Offset, hasPending bool) (t SnapshotShard, ok bool) {
	switch {
	case !hasPending:
		return s.snapshot(s.start, s.end), true
	case end == 0:
		return s.snapshot(0, 0), len(s.slots) > 0
	}
	return s.snapshot(s.start, max(s.start, end)), true
}

// snapshot returns the metadata of the shard with the given offsets.
func (s *shardIndex) snapshot(start, end record.Offset) SnapshotShard {
	t := SnapshotShard{ID: s.id, Start: start, End: end, LastTimeMicros: s.lastAppendMicros}
	for _, r := range s.slots {
		t.Slots = append(t.Slots, SnapshotSlot{r.slot, r.offset})
	}
	return t
}

// includesEntry reports whether the log whose terms end with termEnds includes the entry id.
func includesEntry(termEnds []EntryID, id EntryID) bool {
	return slices.ContainsFunc(termEnds, func(t EntryID) bool { return t.Term == id.Term && t.Index >= id.Index })
}

// installSnapshot resets the index to a snapshot. Records that the lane already has are kept. The
// other records are missing until they are fetched from another replica.
func (x *index) installSnapshot(to *Snapshot) {
	for _, p := range slices.Backward(x.pendingEntries) {
		// Keep pending entries that the snapshot shows to be committed. This replica may be part of
		// the quorum that stores them.
		if includesEntry(to.TermEnds, p.EntryID) {
			x.commit(p.Index)
			break
		}
	}
	x.rollBack(0)
	x.termEnds, x.members = to.TermEnds, to.Members
	listed := make(map[uint64]bool, len(to.Shards))
	for _, t := range to.Shards {
		s := x.ensureShard(t.ID)
		s.truncateExtents(t.End)
		s.start, s.end, s.lastAppendMicros = min(s.start, t.Start), t.End, t.LastTimeMicros
		s.setStart(t.Start)
		had := s.clearSlots()
		for _, want := range t.Slots {
			r := slotLocation{slot: want.Slot, offset: want.Offset}
			if i := slices.IndexFunc(had, func(o slotLocation) bool { return o.slot == r.slot && o.offset == r.offset }); i >= 0 {
				r = had[i]
			}
			s.putSlot(r)
		}
		listed[t.ID] = true
	}
	for id := range x.shards {
		if !listed[id] {
			x.deleteShard(id)
		}
	}
}

// appendReplicaState encodes the Raft state for a checkpoint: the replica ID, the last entry of
// each term, the members, the uncommitted entries, the rollbacks in sealed segments and the missing
// offset ranges. recovery.restoreReplicaState decodes it.
func (x *index) appendReplicaState(dst []byte) []byte {
	dst = record.AppendBytes(appendTermEnds(record.AppendUvarints(dst, x.replicaID), x.termEnds), x.members)
	dst = record.AppendUvarints(dst, uint64(len(x.pendingEntries)))
	for _, p := range x.pendingEntries {
		dst = record.AppendUvarints(dst, p.Index, uint64(p.Term), uint64(p.Checksum), p.segmentEpoch,
			uint64(p.groupPos), uint64(len(p.prevShardEnds)))
		for _, prev := range p.prevShardEnds {
			dst = record.AppendUvarints(dst, prev.shard, uint64(prev.end))
		}
		dst = record.AppendUvarints(dst, uint64(len(p.deferredBatches)))
		for _, d := range p.deferredBatches {
			dst = record.AppendUvarints(dst, uint64(d.Kind), uint64(d.Slot), d.Shard, uint64(d.Base))
			dst = record.AppendBytes(dst, d.Records)
			dst = record.AppendUvarints(dst, uint64(d.location.pos), uint64(d.location.size), uint64(d.location.crc))
		}
	}
	dst = x.appendRollbacks(dst)
	// Holes are stored explicitly, because an older footer may still list replaced records at
	// offsets where a snapshot has since left a hole.
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		for _, h := range x.shards[id].holes() {
			dst = record.AppendUvarints(dst, id, uint64(h.From), uint64(h.To))
		}
	}
	return dst
}

// restoreReplicaState decodes the output of index.appendReplicaState into the index. The records of
// the pending entries must already be in the index.
func (r *recovery) restoreReplicaState(b []byte) {
	x, f := r.idx, record.NewDecoder(b)
	x.replicaID = f.Uvarint()
	x.termEnds = parseTermEnds(&f)
	x.members = f.Bytes()
	x.pendingEntries = nil
	r.result.RaftStateLost = false // the checkpoint supersedes the state in older segments
	for range f.ListLen() {
		p := &pendingEntry{EntryID: EntryID{f.Uvarint(), Term(f.Uvarint()), uint32(f.Uvarint())},
			segmentEpoch: f.Uvarint()}
		p.seg, p.groupPos = r.segmentsByEpoch[p.segmentEpoch], int64(f.Uvarint())
		for range f.ListLen() {
			prev := shardEnd{f.Uvarint(), f.Offset()}
			p.prevShardEnds = append(p.prevShardEnds, prev)
			if s := x.shards[prev.shard]; s != nil {
				s.maxPendingIndex = p.Index
			}
		}
		for range f.ListLen() {
			b := Batch{Kind: Kind(f.Uvarint()), Slot: uint8(f.Uvarint()), Shard: f.Uvarint(),
				Base: f.Offset(), Records: f.Bytes()}
			at := batchLocation{uint32(f.Uvarint()), uint32(f.Uvarint()), uint32(f.Uvarint())}
			p.deferredBatches = append(p.deferredBatches, deferredBatch{b, at})
		}
		x.pendingEntries = append(x.pendingEntries, p)
	}
	r.restoreRollbacks(&f)
	for len(f.Rest()) > 0 {
		x.ensureShard(f.Uvarint()).removeRange(f.Offset(), f.Offset())
	}
}

// readPendingGroup reads the group of a pending entry. If the group is missing or corrupt, it sets
// Recovered.RaftStateLost and returns nil.
func (r *recovery) readPendingGroup(seg *segment, pos int64) (*scannedGroup, error) {
	if seg != nil {
		sc := &scanner{file: seg.file, header: &seg.segmentHeader, endPos: seg.size - blockSize,
			buf: make([]byte, blockSize)}
		if g, ok, err := sc.readGroup(pos); err != nil || ok && g.corruptBatchCount == 0 {
			return g, err
		}
	}
	r.result.RaftStateLost = true
	return nil, nil
}

// reportReplicaState adds the state that Raft needs at startup to the result: the replica ID, the
// term and the pending entries.
func (r *recovery) reportReplicaState() error {
	x := r.idx
	r.result.ReplicaID = x.replicaID
	if x.replicaID == 0 {
		return nil
	}
	r.result.Term = r.lastGroupTerm // inspectTail raises it if the discarded tail had a later term
	for _, p := range x.pendingEntries {
		g, err := r.readPendingGroup(p.seg, p.groupPos)
		if g == nil {
			return err
		}
		e := Entry{Index: p.Index, Term: p.Term}
		e.IsConfChange = len(g.directory) > 0 && g.directory[0].kind == kindMembers
		if e.IsConfChange {
			e.Data = p.deferredBatches[0].Records
		} else if len(g.directory) > 0 {
			e.Data = packBatches(g.directory, g.body)
		}
		r.result.PendingEntries = append(r.result.PendingEntries, e)
	}
	return nil
}
