package wal

import (
	"maps"
	"slices"

	"felix/wal/record"
)

// This file tracks the Raft state in the index: uncommitted entries, their commit and their
// rollback. Callers hold index.mu.

// maxTerms limits the number of terms whose last entry is remembered. At the limit, the oldest term
// is dropped.
const maxTerms = 64

// A pendingEntry is a Raft entry that is in the log but not known to be committed. Its records are
// already in the index and are removed if the entry is replaced. Its other batches could free data,
// so they are deferred until the commit.
type pendingEntry struct {
	EntryID
	epoch    uint64
	seg      *segment // nil if recovery did not find the segment
	pos      int64
	prevEnds []shardEnd // end of each affected shard before the entry
	deferred []deferredBatch
}

// A deferredBatch is a control batch or snapshot slot that takes effect when its entry commits.
type deferredBatch struct {
	Batch    // Records is kept only for kindMembers
	size     uint32
	dirIndex int
}

// lastCommitted returns the last committed entry that has been fully applied to the index.
func (x *index) lastCommitted() EntryID { return lastEntryID(x.terms) }

// setLastCommitted records id as the last committed entry.
func (x *index) setLastCommitted(id EntryID) {
	switch n := len(x.terms); {
	case n > 0 && x.terms[n-1].Term == id.Term:
		x.terms = x.terms[:n-1]
	case n == maxTerms:
		x.terms = slices.Delete(x.terms, 0, 1)
	}
	x.terms = append(x.terms, id)
}

// beginGroup applies a group's header. The caller then passes the result to applyOrDefer with each
// of the group's batches. The result is nil if the batches take effect immediately, as in local
// groups and on standalone lanes.
func (x *index) beginGroup(h *groupHeader, seg *segment, pos int64) *pendingEntry {
	if !h.replicated {
		x.setLastCommitted(h.lastEntry())
		return nil
	}
	x.commit(h.commit)
	if h.local {
		return nil
	}
	x.rollBack(h.index)
	p := &pendingEntry{EntryID: h.lastEntry(), epoch: seg.epoch, seg: seg, pos: pos}
	for i := range h.dir {
		if e := &h.dir[i]; e.kind.hasOffsets() {
			if s := x.ensureShard(e.shard); s.lastPendingSequence != h.sequence {
				s.lastPendingSequence = h.sequence
				p.prevEnds = append(p.prevEnds, shardEnd{e.shard, e.base})
			}
		}
	}
	x.pending = append(x.pending, p)
	return p
}

// applyOrDefer applies b to the index, or defers it until entry p commits. p is the result of
// beginGroup.
func (x *index) applyOrDefer(p *pendingEntry, b *Batch, size uint32, seg *segment, pos int64, i int) {
	// Setting the start of an empty shard frees nothing, so it need not be deferred.
	if p == nil || b.Kind.hasOffsets() || b.Kind == kindSetStart && x.ensureShard(b.Shard).end == 0 {
		x.apply(b, size, seg, pos, i)
		return
	}
	d := deferredBatch{Batch{Kind: b.Kind, Slot: b.Slot, Shard: b.Shard, Base: b.Base}, size, i}
	if b.Kind == kindMembers {
		d.Records = slices.Clone(b.Records)
	}
	p.deferred = append(p.deferred, d)
}

// commit applies the deferred batches of all pending entries up to index. It reports whether a
// segment may have become reclaimable.
func (x *index) commit(index uint64) (freed bool) {
	n := 0
	for ; n < len(x.pending) && x.pending[n].Index <= index; n++ {
		p := x.pending[n]
		for i := range p.deferred {
			d := &p.deferred[i]
			x.apply(&d.Batch, d.size, p.seg, p.pos, d.dirIndex)
		}
		freed = freed || len(p.deferred) > 0 || p.seg != nil && p.seg.sealed
		x.setLastCommitted(p.EntryID)
	}
	x.pending = slices.Delete(x.pending, 0, n)
	return freed
}

// rollBack removes the pending entries with index from or higher, and their records.
func (x *index) rollBack(from uint64) {
	for n := len(x.pending); n > 0 && x.pending[n-1].Index >= from; n-- {
		for _, prev := range x.pending[n-1].prevEnds {
			s := x.ensureShard(prev.shard)
			s.truncateExtents(prev.end)
			s.end = max(s.start, prev.end)
			for i := range s.extents {
				// if it grew, readers would scan over the replaced records
				s.extents[i].closed = true
			}
		}
		x.pending = slices.Delete(x.pending, n-1, n)
	}
}

// hasPendingIn reports whether s contains an uncommitted entry.
func (x *index) hasPendingIn(s *segment) bool {
	return slices.ContainsFunc(x.pending, func(p *pendingEntry) bool { return p.seg == s })
}

// sumBefore returns the sum of the entry that precedes index. index must be above the last
// committed entry.
func (x *index) sumBefore(index uint64) uint32 {
	if at := x.lastCommitted(); index > at.Index+1 {
		return x.pending[index-at.Index-2].Sum
	}
	return x.lastCommitted().Sum
}

// endAt returns the end of shard s, counting the committed entries and the pending entries up to
// index.
func (x *index) endAt(s *shardIndex, index uint64) record.Offset {
	for _, p := range x.pending {
		if p.Index <= index {
			continue
		}
		for _, prev := range p.prevEnds {
			if prev.shard == s.id {
				return max(s.start, prev.end)
			}
		}
	}
	return s.end
}

// visibleEnd returns the committed end of shard s, which is the first offset that readers must not
// see.
func (x *index) visibleEnd(s *shardIndex) record.Offset { return x.endAt(s, x.commitIndex.Load()) }

// becomeReplica sets the lane's replica ID. If members is not empty, it bootstraps a Raft group:
// the existing log counts as committed, followed by a membership entry in term.
func (x *index) becomeReplica(self uint64, term Term, members []byte) {
	x.replicaID = self
	if len(members) > 0 {
		x.commit(1<<64 - 1)
		at := x.lastCommitted()
		x.setLastCommitted(EntryID{at.Index + 1, term, at.Sum})
		x.members = slices.Clone(members)
	}
}

// snapshot returns the lane's metadata as of the last committed entry.
func (x *index) snapshot() *Snapshot {
	all := &Snapshot{Terms: slices.Clone(x.terms), Members: x.members}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		all.Shards = append(all.Shards, x.shardSnapshot(x.shards[id], 0))
	}
	return all
}

// shardSnapshot returns the metadata of shard s. Its End includes pending entries up to index.
func (x *index) shardSnapshot(s *shardIndex, index uint64) SnapshotShard {
	t := SnapshotShard{ID: s.id, Start: s.start, End: x.endAt(s, index), LastTimeMicros: s.lastTime}
	for _, r := range s.slots {
		t.Slots = append(t.Slots, SnapshotSlot{r.slot, r.offset})
	}
	return t
}

// installSnapshot resets the index to a snapshot. Records that the lane already has are kept, and
// the rest are holes until they are backfilled.
func (x *index) installSnapshot(to *Snapshot) {
	for _, p := range slices.Backward(x.pending) {
		// Keep pending entries that the snapshot shows to be committed. This replica may be part of
		// the quorum that stores them.
		if slices.ContainsFunc(to.Terms, func(t EntryID) bool { return t.Term == p.Term && t.Index >= p.Index }) {
			x.commit(p.Index)
			break
		}
	}
	x.rollBack(0)
	x.terms, x.members = to.Terms, to.Members
	shards := make(map[uint64]*shardIndex, len(to.Shards))
	for _, t := range to.Shards {
		s := x.ensureShard(t.ID)
		s.truncateExtents(t.End)
		s.start, s.end, s.lastTime = min(s.start, t.Start), t.End, t.LastTimeMicros
		s.setStart(t.Start)
		had := s.slots
		s.slots = nil
		for _, want := range t.Slots {
			r := slotLocation{slot: want.Slot, offset: want.Offset}
			if i := slices.IndexFunc(had, func(o slotLocation) bool { return o.slot == r.slot && o.offset == r.offset }); i >= 0 {
				r = had[i]
			}
			s.slots = append(s.slots, r)
		}
		shards[t.ID] = s
	}
	x.shards = shards
}

// appendReplicaState encodes the Raft state for a checkpoint: the replica ID, terms, members,
// pending entries and holes. recovery.restoreReplicaState decodes it.
func (x *index) appendReplicaState(dst []byte) []byte {
	dst = record.AppendBytes(appendTerms(record.AppendNumbers(dst, x.replicaID), x.terms), x.members)
	dst = record.AppendNumbers(dst, uint64(len(x.pending)))
	for _, p := range x.pending {
		dst = record.AppendNumbers(dst, p.Index, uint64(p.Term), uint64(p.Sum), p.epoch, uint64(p.pos), uint64(len(p.prevEnds)))
		for _, prev := range p.prevEnds {
			dst = record.AppendNumbers(dst, prev.shard, uint64(prev.end))
		}
		dst = record.AppendNumbers(dst, uint64(len(p.deferred)))
		for _, d := range p.deferred {
			dst = record.AppendNumbers(dst, uint64(d.Kind), uint64(d.Slot), d.Shard, uint64(d.Base))
			dst = record.AppendNumbers(record.AppendBytes(dst, d.Records), uint64(d.size), uint64(d.dirIndex))
		}
	}
	// Holes are stored explicitly, because an older footer may still list replaced records at
	// offsets where a snapshot has since left a hole.
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		for _, h := range x.shards[id].holes() {
			dst = record.AppendNumbers(dst, id, uint64(h.From), uint64(h.To))
		}
	}
	return dst
}

// restoreReplicaState decodes the output of index.appendReplicaState into the index. The records of
// the pending entries must already be in the index.
func (r *recovery) restoreReplicaState(b []byte) {
	x, f := r.idx, record.NewFields(b)
	x.replicaID = f.Number()
	x.terms = parseTerms(&f)
	x.members = f.Bytes()
	x.pending = nil
	r.result.StateLost = false // the checkpoint supersedes the state in older segments
	for range f.Count() {
		p := &pendingEntry{EntryID: EntryID{f.Number(), Term(f.Number()), uint32(f.Number())}, epoch: f.Number()}
		p.seg, p.pos = r.byEpoch[p.epoch], int64(f.Number())
		for range f.Count() {
			p.prevEnds = append(p.prevEnds, shardEnd{f.Number(), f.Offset()})
		}
		for range f.Count() {
			b := Batch{Kind: Kind(f.Number()), Slot: uint8(f.Number()), Shard: f.Number(), Base: f.Offset(), Records: f.Bytes()}
			p.deferred = append(p.deferred, deferredBatch{b, uint32(f.Number()), int(f.Number())})
		}
		x.pending = append(x.pending, p)
	}
	for len(f.Rest()) > 0 {
		x.ensureShard(f.Number()).removeRange(f.Offset(), f.Offset())
	}
}

// readPendingGroup reads the group of a pending entry. If the group is missing or corrupt, it sets
// Recovered.StateLost and returns nil.
func (r *recovery) readPendingGroup(seg *segment, pos int64) (*scannedGroup, error) {
	if seg != nil {
		sc := &scanner{f: seg.file, header: &seg.segmentHeader, end: seg.size - blockSize, window: make([]byte, blockSize)}
		if g, ok, err := sc.readGroup(pos); err != nil || ok && g.badBatches == 0 {
			return g, err
		}
	}
	r.result.StateLost = true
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
	r.result.Term = r.keptTerm // inspectTail raises it if the discarded tail had a later term
	for _, p := range x.pending {
		g, err := r.readPendingGroup(p.seg, p.pos)
		if g == nil {
			return err
		}
		e := Entry{Index: p.Index, Term: p.Term}
		e.IsConfChange = len(g.dir) > 0 && g.dir[0].kind == kindMembers
		if e.IsConfChange {
			e.Data = p.deferred[0].Records
		} else if len(g.dir) > 0 {
			e.Data = packBatches(g.dir, g.body)
		}
		r.result.Pending = append(r.result.Pending, e)
	}
	return nil
}
