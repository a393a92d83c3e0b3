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
	before   []shardEnd // where its records begin
	deferred []deferredBatch
}

type deferredBatch struct {
	Batch // without its value, but for the members
	size  uint32
	entry int
}

// committed returns the newest entry that the index has taken up whole.
func (x *index) committed() EntryID { return lastOf(x.terms) }

// advance makes id the newest committed entry.
func (x *index) advance(id EntryID) {
	switch n := len(x.terms); {
	case n > 0 && x.terms[n-1].Term == id.Term:
		x.terms = x.terms[:n-1]
	case n == maxTerms:
		x.terms = slices.Delete(x.terms, 0, 1)
	}
	x.terms = append(x.terms, id)
}

// begin takes up the header of a group, before its batches are given to take. It returns nil for a group that counts
// at once.
func (x *index) begin(h *groupHeader, seg *segment, pos int64) *pendingEntry {
	if !h.shared {
		x.advance(h.newest())
		return nil
	}
	x.commit(h.commit)
	if h.local {
		return nil
	}
	x.rollBack(h.index)
	p := &pendingEntry{EntryID: h.newest(), epoch: seg.epoch, seg: seg, pos: pos}
	for i := range h.dir {
		if e := &h.dir[i]; e.kind.takesOffsets() {
			if s := x.shard(e.shard); s.awaited != h.sequence {
				s.awaited = h.sequence
				p.before = append(p.before, shardEnd{e.shard, e.base})
			}
		}
	}
	x.pending = append(x.pending, p)
	return p
}

// take is apply for a batch of what begin has returned.
func (x *index) take(p *pendingEntry, b *Batch, size uint32, seg *segment, pos int64, i int) {
	if p == nil || b.Kind.takesOffsets() || b.Kind == kindStart && x.shard(b.Shard).end == 0 { // the last frees nothing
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
			x.apply(&d.Batch, d.size, p.seg, p.pos, d.entry)
		}
		freed = freed || len(p.deferred) > 0 || p.seg != nil && p.seg.sealed
		x.advance(p.EntryID)
	}
	x.pending = slices.Delete(x.pending, 0, n)
	return freed
}

// rollBack forgets the pending entries from an index on.
func (x *index) rollBack(from uint64) {
	for n := len(x.pending); n > 0 && x.pending[n-1].Index >= from; n-- {
		for _, was := range x.pending[n-1].before {
			s := x.shard(was.shard)
			s.cutFrom(was.end)
			s.end = max(s.start, was.end)
			for i := range s.extents {
				s.extents[i].closed = true // a reader of one that grew on would come by the replaced records
			}
		}
		x.pending = slices.Delete(x.pending, n-1, n)
	}
}

// awaitsIn says whether a pending entry stands in a segment.
func (x *index) awaitsIn(s *segment) bool {
	return slices.ContainsFunc(x.pending, func(p *pendingEntry) bool { return p.seg == s })
}

// sumBefore returns the sum of the entry before an index, which is above the committed one.
func (x *index) sumBefore(index uint64) uint32 {
	if at := x.committed(); index > at.Index+1 {
		return x.pending[index-at.Index-2].Sum
	}
	return x.committed().Sum
}

// endAt returns the end of a shard when the entries up to an index count.
func (x *index) endAt(s *shardIndex, index uint64) record.Offset {
	for _, p := range x.pending {
		if p.Index <= index {
			continue
		}
		for _, was := range p.before {
			if was.shard == s.id {
				return max(s.start, was.end)
			}
		}
	}
	return s.end
}

// visible returns the first offset of a shard that readers may not see.
func (x *index) visible(s *shardIndex) record.Offset { return x.endAt(s, x.known.Load()) }

// share makes the lane a copy. With members, all that it has counts from here on, and they are its next entry.
func (x *index) share(self uint64, term Term, members []byte) {
	x.self = self
	if len(members) > 0 {
		x.commit(1<<64 - 1)
		at := x.committed()
		x.advance(EntryID{at.Index + 1, term, at.Sum})
		x.members = slices.Clone(members)
	}
}

// snapshot returns what the lane has at its committed entry.
func (x *index) snapshot() *Snapshot {
	all := &Snapshot{Terms: slices.Clone(x.terms), Members: x.members}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		all.Shards = append(all.Shards, x.snapshotOf(x.shards[id], 0))
	}
	return all
}

func (x *index) snapshotOf(s *shardIndex, index uint64) SnapshotShard {
	t := SnapshotShard{ID: s.id, Start: s.start, End: x.endAt(s, index), LastTime: s.lastTime}
	for _, r := range s.registers {
		t.Registers = append(t.Registers, SnapshotRegister{r.slot, r.offset})
	}
	return t
}

// install moves the index to a snapshot. Records that the lane already has stay; the rest are holes until backfilled.
func (x *index) install(to *Snapshot) {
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
		s := x.shard(t.ID)
		s.cutFrom(t.End)
		s.start, s.end, s.lastTime = min(s.start, t.Start), t.End, t.LastTime
		s.setStart(t.Start)
		had := s.registers
		s.registers = nil
		for _, want := range t.Registers {
			r := register{slot: want.Slot, offset: want.Offset}
			if i := slices.IndexFunc(had, func(o register) bool { return o.slot == r.slot && o.offset == r.offset }); i >= 0 {
				r = had[i]
			}
			s.registers = append(s.registers, r)
		}
		shards[t.ID] = s
	}
	x.shards = shards
}

// appendCopy appends what a checkpoint keeps of a copy besides its table. recovery.restoreCopy reads it back.
func (x *index) appendCopy(dst []byte) []byte {
	dst = record.AppendBytes(appendTerms(record.AppendNumbers(dst, x.self), x.terms), x.members)
	dst = record.AppendNumbers(dst, uint64(len(x.pending)))
	for _, p := range x.pending {
		dst = record.AppendNumbers(dst, p.Index, uint64(p.Term), uint64(p.Sum), p.epoch, uint64(p.pos), uint64(len(p.before)))
		for _, was := range p.before {
			dst = record.AppendNumbers(dst, was.shard, uint64(was.end))
		}
		dst = record.AppendNumbers(dst, uint64(len(p.deferred)))
		for _, d := range p.deferred {
			dst = record.AppendNumbers(dst, uint64(d.Kind), uint64(d.Slot), d.Shard, uint64(d.Base))
			dst = record.AppendNumbers(record.AppendBytes(dst, d.Records), uint64(d.size), uint64(d.entry))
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

// restoreCopy takes up what appendCopy has written. The records of pending entries are in the index already.
func (r *recovery) restoreCopy(b []byte) {
	x, f := r.idx, record.FieldsOf(b)
	x.self, x.terms, x.members, x.pending = f.Number(), parseTerms(&f), f.Bytes(), nil
	r.rec.Broken = false // the table has all that older segments have said
	for range f.Count() {
		p := &pendingEntry{EntryID: EntryID{f.Number(), Term(f.Number()), uint32(f.Number())}, epoch: f.Number()}
		p.seg, p.pos = r.byEpoch[p.epoch], int64(f.Number())
		for range f.Count() {
			p.before = append(p.before, shardEnd{f.Number(), f.Offset()})
		}
		for range f.Count() {
			b := Batch{Kind: Kind(f.Number()), Slot: uint8(f.Number()), Shard: f.Number(), Base: f.Offset(), Records: f.Bytes()}
			p.deferred = append(p.deferred, deferredBatch{b, uint32(f.Number()), int(f.Number())})
		}
		x.pending = append(x.pending, p)
	}
	for len(f.Rest()) > 0 {
		x.shard(f.Number()).remove(f.Offset(), f.Offset())
	}
}

// pendingGroup reads the group of a pending entry. Where it is not whole the result is nil, and the copy broken.
func (r *recovery) pendingGroup(seg *segment, pos int64) (*group, error) {
	if seg != nil {
		sc := &scanner{f: seg.file, h: &seg.segmentHeader, end: seg.size - blockSize, win: make([]byte, blockSize)}
		if g, ok, err := sc.at(pos); err != nil || ok && g.bad == 0 {
			return g, err
		}
	}
	r.rec.Broken = true
	return nil, nil
}

// reportCopy gives the caller what consensus begins with.
func (r *recovery) reportCopy() error {
	x := r.idx
	if r.rec.Copy = x.self; x.self == 0 {
		return nil
	}
	r.rec.Term = r.keptTerm // inspectTail raises it if the discarded tail had a later term
	for _, p := range x.pending {
		g, err := r.pendingGroup(p.seg, p.pos)
		if g == nil {
			return err
		}
		e := Entry{Index: p.Index, Term: p.Term}
		if e.Members = len(g.dir) > 0 && g.dir[0].kind == kindMembers; e.Members {
			e.Data = p.deferred[0].Records
		} else if len(g.dir) > 0 {
			e.Data = packBatches(g.dir, g.body)
		}
		r.rec.Pending = append(r.rec.Pending, e)
	}
	return nil
}
