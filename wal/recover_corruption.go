package wal

import (
	"fmt"
	"maps"
	"slices"
)

// This file handles corruption during recovery: it classifies unreadable groups, determines the
// affected shards and builds the report.

// replayAfterBreak continues replay from the first group that is corrupt or out of sequence. A
// missing or corrupt group up to the durable sequence is reported as corruption. The first such
// group after the durable sequence starts the discarded tail.
func (r *recovery) replayAfterBreak() error {
	n := r.intactRefs
	for ; n < len(r.refs); n++ {
		ref := &r.refs[n]
		if ref.sequence <= r.sequence && r.lastSegment != nil {
			return fmt.Errorf("wal: segment %s byte %d: commit group %d is out of order after group %d; "+
				"the directory mixes files from different backups; restore it from one backup",
				ref.seg.name, ref.pos, ref.sequence, r.sequence)
		}
		gap := !r.isNextGroup(ref)
		if !gap {
			if err := r.checkPredecessor(ref); err != nil {
				return err
			}
		}
		first := ref.sequence // the first group that is missing or bad
		switch {
		case gap && r.lastSegment == nil:
			first = max(ref.sequence, 1) - 1
		case gap:
			first = r.sequence + 1
		}
		if (gap || ref.bad) && first > r.durableSequence {
			break
		}
		sc, err := ref.seg.newScanner()
		if err != nil {
			return err
		}
		g, ok, err := sc.readGroup(ref.pos)
		r.result.ScannedBytes += sc.bytesRead
		if err != nil {
			return fmt.Errorf("wal: reread segment %s byte %d: %w", ref.seg.name, ref.pos, err)
		}
		if !ok {
			return fmt.Errorf("wal: reread segment %s byte %d: the commit group changed during recovery; "+
				"check the disk for errors", ref.seg.name, ref.pos)
		}
		if gap {
			r.result.StateLost = true
			d := r.corruptionBefore(ref.seg, segmentDataStart, g)
			if last := r.lastSegment; last != nil && (last == ref.seg || ref.pos == segmentDataStart) {
				d.Segment, d.Position, d.Bytes = last.name, last.pos, ref.pos-last.pos
				if last != ref.seg {
					d.Bytes = last.size - blockSize - last.pos
				}
			}
			d.Unattributed = g.sequence-r.sequence > 2
			r.result.Corruption = append(r.result.Corruption, d)
			if d.Unattributed {
				for id := range r.idx.shards {
					r.unknownEnds[id] = struct{}{}
				}
			}
			r.confirmEnds(g)
		}
		if ref.bad && ref.sequence > r.durableSequence {
			break
		}
		r.acceptGroup(ref, g)
	}
	r.discarded = r.refs[n:]
	if n < len(r.refs) {
		cut := &DiscardedTail{Groups: len(r.discarded)}
		for i := range r.discarded {
			cut.Bytes += r.discarded[i].len
		}
		if r.lastSegment != nil {
			cut.Segment, cut.Position = r.lastSegment.name, r.lastSegment.pos
		} else {
			cut.Segment, cut.Position = r.refs[n].seg.name, segmentDataStart
		}
		r.result.DiscardedTail = cut
	}
	return nil
}

// lostOffsets exceeds the number of records that a lost tail can have held. A record takes at least
// four bytes, so this many records take 4 TiB.
const lostOffsets = 1 << 40

// LostOffsets is how many offsets a shard skips when the end of its log is lost.
const LostOffsets = lostOffsets

// skipLostOffsets detects that synced groups at the end of the log are missing. The last offsets of
// the shards are then unknown, so every shard skips lostOffsets offsets to avoid reusing any.
func (r *recovery) skipLostOffsets() {
	last := r.lastSegment
	if last == nil {
		return
	}
	if !r.lostLastSegment() {
		if r.syncedEntry() <= r.sequence {
			return
		}
		d := Corruption{Lane: r.lane, Segment: last.name, Position: last.pos, Bytes: last.size - last.pos}
		d.Reason = fmt.Sprintf("the log ends at commit group %d, but group %d had been synced; "+
			"acknowledged writes are lost, and new records skip their offsets", r.sequence, r.syncedEntry())
		for _, id := range slices.Sorted(maps.Keys(r.idx.shards)) {
			end := r.idx.shards[id].end
			d.Shards = append(d.Shards, newShardRange(id, end, end+lostOffsets))
		}
		r.result.Corruption = append(r.result.Corruption, d)
	}
	r.result.StateLost = true
	r.offsetsSkipped = true
	for _, s := range r.idx.shards {
		s.end += lostOffsets
	}
}

// lostLastSegment reports whether the segment in which the log ended is missing or truncated.
//
// A segment is sealed only after its successor has been created. If the last remaining group is a
// footer, and no complete later segment was created before that footer was written, the successor
// is missing.
func (r *recovery) lostLastSegment() bool {
	last := r.lastSegment
	short := func(s *segment) bool { return slices.Contains(r.incomplete, s) }
	if r.lastIsFooter {
		for _, s := range r.segments {
			if s.epoch > last.epoch && s.createdMicros <= last.lastWriteMicros && !short(s) {
				return false
			}
		}
		if name := segmentName(last.epoch + 1); !slices.Contains(r.missing, name) {
			r.missing = append(r.missing, name)
		}
	} else {
		var h groupHeader
		_, err := last.file.ReadAt(make([]byte, blockSize), last.pos)
		if !short(last) || err == nil && !r.readHeaderAt(last, last.pos, &h) {
			return false // any truncation happened after the end of the log
		}
	}
	return true
}

// confirmEnds removes the shards listed in g.prevEnds from r.unknownEnds.
func (r *recovery) confirmEnds(g *scannedGroup) {
	for _, p := range g.prevEnds {
		delete(r.unknownEnds, p.shard)
	}
}

// corruptionBefore describes the unreadable bytes between position from and g. It uses g.prevEnds
// to identify the shards of the preceding group, and raises their ends so that the lost offsets are
// never reused.
func (r *recovery) corruptionBefore(s *segment, from int64, g *scannedGroup) Corruption {
	d := Corruption{Lane: r.lane, Segment: s.name, Position: from, Bytes: g.pos - from, Reason: "no readable commit group"}
	for _, p := range g.prevEnds {
		sh := r.idx.ensureShard(p.shard)
		if p.end > sh.end {
			d.Shards = append(d.Shards, newShardRange(p.shard, sh.end, p.end))
			sh.end = p.end
		}
	}
	return d
}

// reportBadBatch reports that batch i of g is corrupt. For appended records, it leaves a hole in
// the shard.
func (r *recovery) reportBadBatch(s *segment, g *scannedGroup, i int, keep func(uint64) bool) {
	e := &g.dir[i]
	d := Corruption{Lane: r.lane, Segment: s.name, Position: g.pos + g.entryOffset(i), Bytes: int64(e.size),
		Reason: "batch checksum mismatch"}
	switch {
	case e.kind.hasOffsets() && e.flags&flagMoved != 0:
		d.Reason = "checksum mismatch in a batch moved by compaction or repair"
		d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.end())}
	case e.kind.hasOffsets():
		d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.end())}
		if keep(e.shard) {
			sh := r.idx.ensureShard(e.shard)
			sh.truncateExtents(e.base)
			sh.end = e.end()
		}
	case e.kind == kindCheckpoint || e.kind == kindFooter || e.kind == kindIndex:
		d.Reason = "checksum mismatch in a checkpoint, footer or index"
		r.result.StateLost = r.result.StateLost || r.checkpoint == nil
	default:
		r.result.StateLost = true
		d.Reason = fmt.Sprintf("checksum mismatch in a metadata batch of kind %d", e.kind)
		d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.base)}
	}
	r.result.Corruption = append(r.result.Corruption, d)
}

// buildResult fills r.result from the index, and reports any holes that no reported corruption
// explains.
func (r *recovery) buildResult() {
	r.result.LogID = r.logID
	r.result.Term = r.term
	r.result.Index = r.lastEntry.Index
	r.result.Sequence = r.sequence
	if r.lastSegment != nil {
		r.result.LastWriteMicros = r.lastSegment.lastWriteMicros
	}
	segment := ""
	if len(r.missing) > 0 {
		segment = r.missing[0]
	}
	var holes []ShardRange
	for _, id := range slices.Sorted(maps.Keys(r.idx.shards)) {
		s := r.idx.shards[id]
		for _, h := range s.holes() {
			if !r.isReported(h) {
				holes = append(holes, h)
			}
		}
		for k, reg := range s.slots {
			if reg.seg == nil {
				r.result.Corruption = append(r.result.Corruption, Corruption{Lane: r.lane, Segment: segment, Position: reg.pos,
					Reason: fmt.Sprintf("snapshot slot %d is in a missing segment", reg.slot),
					Shards: []ShardRange{newShardRange(id, reg.offset, reg.offset)}})
				s.slots[k].seg = nil
			}
		}
		state := ShardState{Shard: id, Start: s.start, End: s.end,
			Offsets: fmt.Sprintf("[%d, %d)", s.start, s.end), Records: s.recordCount(), LastTimeMicros: s.lastTime}
		for i := range s.extents {
			state.Bytes += s.extents[i].bytes
		}
		for _, reg := range s.slots {
			state.Slots = append(state.Slots, reg.slot)
		}
		r.result.Shards = append(r.result.Shards, state)
	}
	if len(holes) > 0 {
		d := Corruption{Lane: r.lane, Segment: segment, Shards: holes, Reason: "no segment holds these offsets"}
		if len(r.incomplete) > 0 {
			s := r.incomplete[0]
			d.Segment, d.Position, d.Bytes = s.name, s.pos, s.size-s.pos
			d.Reason = "these offsets were in a segment that is truncated or whose end is unreadable"
		}
		if len(r.missing) > 0 {
			d.Segment, d.Position, d.Bytes = segment, 0, 0
			d.Reason = fmt.Sprintf("%d segment(s) of the lane are missing or unreadable: %v", len(r.missing), r.missing)
		}
		for _, s := range r.incomplete {
			s.corrupt.Store(true)
		}
		r.result.Corruption = append(r.result.Corruption, d)
	}
	r.result.UnknownEndShards = slices.Sorted(maps.Keys(r.unknownEnds))
}

// markCorruptSegments flags every segment named in a corruption report, which protects it from
// being freed.
func (r *recovery) markCorruptSegments() {
	for _, d := range r.result.Corruption {
		for _, s := range r.segments {
			if s.name == d.Segment {
				s.corrupt.Store(true)
			}
		}
	}
}

// isReported reports whether an existing corruption report covers the hole h.
func (r *recovery) isReported(h ShardRange) bool {
	for _, d := range r.result.Corruption {
		for _, s := range d.Shards {
			if s.Shard == h.Shard && s.From <= h.From && h.To <= s.To {
				return true
			}
		}
	}
	return false
}
