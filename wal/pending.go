package wal

import (
	"maps"
	"slices"

	"felix/wal/record"
)

// This file is what the index knows of consensus. Its callers hold index.mu.

// maxTerms bounds the terms whose last entry is remembered.
const maxTerms = 64

// A pendingEntry is in the log, and not known to be committed. Its records are in the index already, and are cut off
// when it is replaced. What would free something waits for the commit.
type pendingEntry struct {
	EntryID
	epoch    uint64
	seg      *segment // of that epoch; nil in recovery when it has gone since
	pos      int64
	prevEnds []shardEnd // where its records begin
	deferred []deferredBatch
}

type deferredBatch struct {
	Batch    // without its value, but for the members
	size     uint32
	dirIndex int
}

// lastCommitted returns the newest entry that the index has taken up whole.
func (x *index) lastCommitted() EntryID { return lastEntryID(x.terms) }

// setLastCommitted makes id the newest committed entry.
func (x *index) setLastCommitted(id EntryID) {
	switch n := len(x.terms); {
	case n > 0 && x.terms[n-1].Term == id.Term:
		x.terms = x.terms[:n-1]
	case n == maxTerms:
		x.terms = slices.Delete(x.terms, 0, 1)
	}
	x.terms = append(x.terms, id)
}

// beginGroup takes up the header of a group, before its batches are given to take. It returns nil for a group that counts
// at once.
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

// applyOrDefer is apply for a batch of what begin has returned.
func (x *index) applyOrDefer(p *pendingEntry, b *Batch, size uint32, seg *segment, pos int64, i int) {
	if p == nil || b.Kind.hasOffsets() || b.Kind == kindSetStart && x.ensureShard(b.Shard).end == 0 { // the last frees nothing
		x.apply(b, size, seg, pos, i)
		return
	}
	d := deferredBatch{Batch{Kind: b.Kind, Slot: b.Slot, Shard: b.Shard, Base: b.Base}, size, i}
	if b.Kind == kindMembers {
		d.Records = slices.Clone(b.Records)
	}
	p.deferred = append(p.deferred, d)
}

// commit carries out what the entries up to an index have deferred, and reports whether that may have freed something.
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

// rollBack forgets the pending entries from an index on.
func (x *index) rollBack(from uint64) {
	for n := len(x.pending); n > 0 && x.pending[n-1].Index >= from; n-- {
		for _, prev := range x.pending[n-1].prevEnds {
			s := x.ensureShard(prev.shard)
			s.truncateExtents(prev.end)
			s.end = max(s.start, prev.end)
			for i := range s.extents {
				s.extents[i].closed = true // a reader of one that grew on would come by the replaced records
			}
		}
		x.pending = slices.Delete(x.pending, n-1, n)
	}
}

// hasPendingIn says whether a pending entry stands in a segment.
func (x *index) hasPendingIn(s *segment) bool {
	return slices.ContainsFunc(x.pending, func(p *pendingEntry) bool { return p.seg == s })
}

// sumBefore returns the sum of the entry before an index, which is above the committed one.
func (x *index) sumBefore(index uint64) uint32 {
	if at := x.lastCommitted(); index > at.Index+1 {
		return x.pending[index-at.Index-2].Sum
	}
	return x.lastCommitted().Sum
}

// endAt returns the end of a shard when the entries up to an index count.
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

// visibleEnd returns the first offset of a shard that readers may not see.
func (x *index) visibleEnd(s *shardIndex) record.Offset { return x.endAt(s, x.commitIndex.Load()) }

// becomeReplica makes the lane a copy. With members, all that it has counts from here on, and they are its next entry.
func (x *index) becomeReplica(self uint64, term Term, members []byte) {
	x.replicaID = self
	if len(members) > 0 {
		x.commit(1<<64 - 1)
		at := x.lastCommitted()
		x.setLastCommitted(EntryID{at.Index + 1, term, at.Sum})
		x.members = slices.Clone(members)
	}
}

// snapshot returns what the lane has at its committed entry.
func (x *index) snapshot() *Snapshot {
	all := &Snapshot{Terms: slices.Clone(x.terms), Members: x.members}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		all.Shards = append(all.Shards, x.shardSnapshot(x.shards[id], 0))
	}
	return all
}

func (x *index) shardSnapshot(s *shardIndex, index uint64) SnapshotShard {
	t := SnapshotShard{ID: s.id, Start: s.start, End: x.endAt(s, index), LastTimeMicros: s.lastTime}
	for _, r := range s.slots {
		t.Slots = append(t.Slots, SnapshotSlot{r.slot, r.offset})
	}
	return t
}

// installSnapshot moves the index to a snapshot. Records that the lane already has stay; the rest are holes until backfilled.
func (x *index) installSnapshot(to *Snapshot) {
	for _, p := range slices.Backward(x.pending) {
		// This copy may be one of the majority that has them.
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

// appendReplicaState appends what a checkpoint keeps of a copy besides its table. recovery.restoreReplicaState reads it back.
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
	// Footers may have replaced records where a snapshot has made a hole since.
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		for _, h := range x.shards[id].holes() {
			dst = record.AppendNumbers(dst, id, uint64(h.From), uint64(h.To))
		}
	}
	return dst
}

// restoreReplicaState takes up what appendReplicaState has written. The records of pending entries are in the index already.
func (r *recovery) restoreReplicaState(b []byte) {
	x, f := r.idx, record.NewFields(b)
	x.replicaID, x.terms, x.members, x.pending = f.Number(), parseTerms(&f), f.Bytes(), nil
	r.result.StateLost = false // the table has all that older segments have said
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

// readPendingGroup reads the group of a pending entry. Where it is not whole the result is nil, and the copy broken.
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

// reportReplicaState gives the caller what consensus begins with.
func (r *recovery) reportReplicaState() error {
	x := r.idx
	if r.result.ReplicaID = x.replicaID; x.replicaID == 0 {
		return nil
	}
	r.result.Term = r.keptTerm // inspectTail raises it if the discarded tail had a later term
	for _, p := range x.pending {
		g, err := r.readPendingGroup(p.seg, p.pos)
		if g == nil {
			return err
		}
		e := Entry{Index: p.Index, Term: p.Term}
		if e.IsConfChange = len(g.dir) > 0 && g.dir[0].kind == kindMembers; e.IsConfChange {
			e.Data = p.deferred[0].Records
		} else if len(g.dir) > 0 {
			e.Data = packBatches(g.dir, g.body)
		}
		r.result.Pending = append(r.result.Pending, e)
	}
	return nil
}
