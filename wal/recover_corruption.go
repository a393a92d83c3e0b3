package wal

import (
	"fmt"
	"maps"
	"slices"
)

// This file handles corruption during recovery: it classifies unreadable groups, determines the
// affected shards and builds the report.

// replayFromFirstBadGroup continues recovery at the first commit group that is corrupt or out of
// sequence. A bad group that is known to have been synced is reported as corruption, and replay
// continues after it. Any other bad group is a torn write, and is discarded along with all later
// groups.
func (r *recovery) replayFromFirstBadGroup() error {
	n := r.intactGroupCount
	for ; n < len(r.scannedGroups); n++ {
		ref := &r.scannedGroups[n]
		if ref.sequence <= r.lastSequence && r.lastSegment != nil {
			return fmt.Errorf("wal: segment %s byte %d: commit group %d is out of order after group %d; "+
				"the directory mixes files from different backups; restore it from one backup",
				ref.seg.name, ref.pos, ref.sequence, r.lastSequence)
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
			first = r.lastSequence + 1
		}
		if (gap || ref.hasCorruptBatch) && first > r.durableSequence {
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
			r.result.RaftStateLost = true
			d := r.corruptionBefore(ref.seg, segmentDataStart, g)
			if last := r.lastSegment; last != nil && (last == ref.seg || ref.pos == segmentDataStart) {
				d.Segment, d.Position, d.Bytes = last.name, last.writePos, ref.pos-last.writePos
				if last != ref.seg {
					d.Bytes = last.size - blockSize - last.writePos
				}
			}
			d.ShardsUnknown = g.sequence-r.lastSequence > 2
			r.result.Corruption = append(r.result.Corruption, d)
			if d.ShardsUnknown {
				r.shardListLost = true
				for id := range r.idx.shards {
					r.unknownEndShards[id] = struct{}{}
				}
			}
			r.confirmShardEnds(g)
		}
		if ref.hasCorruptBatch && ref.sequence > r.durableSequence {
			break
		}
		r.acceptGroup(ref, g)
	}
	r.discardedGroups = r.scannedGroups[n:]
	if n < len(r.scannedGroups) {
		cut := &DiscardedTail{GroupCount: len(r.discardedGroups)}
		for i := range r.discardedGroups {
			cut.Bytes += r.discardedGroups[i].len
		}
		if r.lastSegment != nil {
			cut.Segment, cut.Position = r.lastSegment.name, r.lastSegment.writePos
		} else {
			cut.Segment, cut.Position = r.scannedGroups[n].seg.name, segmentDataStart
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

// skipLostOffsets checks whether synced groups are missing at the end of the log. If so, the last
// offsets of the shards are unknown, and it advances every shard by LostOffsets so that no offset
// is reused. That includes the shards of Options.MinEnds.
func (r *recovery) skipLostOffsets() {
	last := r.lastSegment
	if last == nil {
		return
	}
	isSegmentLost := r.isLastSegmentLost()
	if !isSegmentLost && r.syncedEntrySequence() <= r.lastSequence {
		return
	}
	added := r.applyMinEnds()
	if !isSegmentLost {
		d := Corruption{Lane: r.lane, Segment: last.name, Position: last.writePos, Bytes: last.size - last.writePos}
		d.Reason = fmt.Sprintf("the log ends at commit group %d, but group %d had been synced; "+
			"acknowledged writes are lost, and new records skip their offsets", r.lastSequence, r.syncedEntrySequence())
		for _, id := range slices.Sorted(maps.Keys(r.idx.shards)) {
			end := r.idx.shards[id].end
			d.Shards = append(d.Shards, newShardRange(id, end, end+lostOffsets))
		}
		r.result.Corruption = append(r.result.Corruption, d)
	}
	r.result.RaftStateLost = true
	r.offsetsSkipped = true
	for _, s := range r.idx.shards {
		s.end += lostOffsets
	}
	for _, id := range added {
		s := r.idx.shards[id]
		s.start = s.end
	}
}

// applyMinEnds raises the ends of the shards to Options.MinEnds, and returns the shards that the log did not have.
func (r *recovery) applyMinEnds() (added []uint64) {
	if r.minEnds == nil {
		return nil
	}
	for id, end := range r.minEnds {
		if r.idx.shards[id] == nil {
			added = append(added, id)
		}
		s := r.idx.ensureShard(id)
		s.end = max(s.end, end)
	}
	return added
}

// isLastSegmentLost reports whether the segment in which the log ended is missing or truncated.
//
// A segment is sealed only after its successor has been created. If the last remaining group is a
// footer, and no complete later segment was created before that footer was written, the successor
// is missing.
func (r *recovery) isLastSegmentLost() bool {
	last := r.lastSegment
	short := func(s *segment) bool { return slices.Contains(r.incompleteSegments, s) }
	if r.lastGroupIsFooter {
		for _, s := range r.segments {
			if s.epoch > last.epoch && s.createdMicros <= last.lastWriteMicros && !short(s) {
				return false
			}
		}
		if name := segmentName(last.epoch + 1); !slices.Contains(r.missingSegments, name) {
			r.missingSegments = append(r.missingSegments, name)
		}
	} else {
		var h groupHeader
		_, err := last.file.ReadAt(make([]byte, blockSize), last.writePos)
		if !short(last) || err == nil && !r.readHeaderAt(last, last.writePos, &h) {
			return false // any truncation happened after the end of the log
		}
	}
	return true
}

// confirmShardEnds removes the shards whose end offsets are recorded in g's header from
// r.unknownEndShards.
func (r *recovery) confirmShardEnds(g *scannedGroup) {
	for _, p := range g.prevShardEnds {
		delete(r.unknownEndShards, p.shard)
	}
}

// corruptionBefore returns a report of the unreadable bytes between startPos and the commit group
// g. The header of g lists the shards of the preceding group and their end offsets.
// corruptionBefore advances those shards to these ends, so that the lost offsets are never reused.
func (r *recovery) corruptionBefore(s *segment, startPos int64, g *scannedGroup) Corruption {
	d := Corruption{Lane: r.lane, Segment: s.name, Position: startPos, Bytes: g.pos - startPos,
		Reason: "no readable commit group"}
	for _, p := range g.prevShardEnds {
		sh := r.idx.ensureShard(p.shard)
		if p.end > sh.end {
			d.Shards = append(d.Shards, newShardRange(p.shard, sh.end, p.end))
			sh.end = p.end
		}
	}
	return d
}

// reportBadBatch reports that batch i of g is corrupt. If the batch held appended records, their
// offsets are treated as missing.
func (r *recovery) reportBadBatch(s *segment, g *scannedGroup, i int, includeShard func(uint64) bool) {
	e := &g.directory[i]
	d := Corruption{Lane: r.lane, Segment: s.name, Position: g.pos + g.batchPosition(i), Bytes: int64(e.size),
		Reason: "batch checksum mismatch"}
	switch {
	case e.kind.hasOffsets() && e.flags&flagBackfilled != 0:
		d.Reason = "checksum mismatch in a batch that was fetched from another replica"
		d.Shards = []ShardRange{newShardRange(e.shard, e.baseOffset, e.end())}
	case e.kind.hasOffsets():
		d.Shards = []ShardRange{newShardRange(e.shard, e.baseOffset, e.end())}
		if includeShard(e.shard) {
			sh := r.idx.ensureShard(e.shard)
			sh.truncateExtents(e.baseOffset)
			sh.end = e.end()
		}
	case e.kind == kindCheckpoint || e.kind == kindFooter:
		d.Reason = "checksum mismatch in a checkpoint or footer"
		r.result.RaftStateLost = r.result.RaftStateLost || r.checkpoint == nil
	default:
		r.result.RaftStateLost = true
		d.Reason = fmt.Sprintf("checksum mismatch in a metadata batch of kind %d", e.kind)
		d.Shards = []ShardRange{newShardRange(e.shard, e.baseOffset, e.baseOffset)}
	}
	r.result.Corruption = append(r.result.Corruption, d)
}

// buildResult fills r.result from the index. It also reports as corruption any missing offsets that
// no earlier report covers.
func (r *recovery) buildResult() {
	r.result.LogID = r.logID
	r.result.Term = r.maxTerm
	r.result.LastIndex = r.lastEntry.Index
	r.result.LastSequence = r.lastSequence
	if r.lastSegment != nil {
		r.result.LastWriteMicros = r.lastSegment.lastWriteMicros
	}
	segment := ""
	if len(r.missingSegments) > 0 {
		segment = r.missingSegments[0]
	}
	var holes []ShardRange
	for _, id := range slices.Sorted(maps.Keys(r.idx.shards)) {
		s := r.idx.shards[id]
		for _, h := range s.holes() {
			if !r.isHoleReported(h) {
				holes = append(holes, h)
			}
		}
		for _, reg := range s.slots {
			if reg.seg == nil {
				r.result.Corruption = append(r.result.Corruption,
					Corruption{Lane: r.lane, Segment: segment, Position: int64(reg.pos),
						Reason: fmt.Sprintf("snapshot slot %d is in a missing segment", reg.slot),
						Shards: []ShardRange{newShardRange(id, reg.offset, reg.offset)}})
			}
		}
		state := ShardState{Shard: id, Start: s.start, End: s.end,
			OffsetsText: fmt.Sprintf("[%d, %d)", s.start, s.end), RecordCount: uint64(s.storedRecords),
			LastTimeMicros: s.lastAppendMicros, Bytes: s.storedBytes}
		for _, reg := range s.slots {
			state.Slots = append(state.Slots, reg.slot)
		}
		r.result.Shards = append(r.result.Shards, state)
	}
	if len(holes) > 0 {
		d := Corruption{Lane: r.lane, Segment: segment, Shards: holes, Reason: "no segment holds these offsets"}
		if len(r.incompleteSegments) > 0 {
			s := r.incompleteSegments[0]
			d.Segment, d.Position, d.Bytes = s.name, s.writePos, s.size-s.writePos
			d.Reason = "these offsets were in a segment that is truncated or whose end is unreadable"
		}
		if len(r.missingSegments) > 0 {
			d.Segment, d.Position, d.Bytes = segment, 0, 0
			d.Reason = fmt.Sprintf("%d segment(s) of the lane are missing or unreadable: %v",
				len(r.missingSegments), r.missingSegments)
		}
		for _, s := range r.incompleteSegments {
			s.corrupt.Store(true)
		}
		r.result.Corruption = append(r.result.Corruption, d)
	}
	r.result.UnknownEndShards = slices.Sorted(maps.Keys(r.unknownEndShards))
}

// markCorruptSegments flags every segment named in a corruption report, which protects it from
// being freed.
func (r *recovery) markCorruptSegments() {
	segments := r.allSegments()
	for _, d := range r.result.Corruption {
		for _, s := range segments {
			if s.name == d.Segment {
				s.corrupt.Store(true)
			}
		}
	}
}

// isHoleReported reports whether an existing corruption report covers the missing offsets h.
func (r *recovery) isHoleReported(h ShardRange) bool {
	for _, d := range r.result.Corruption {
		for _, s := range d.Shards {
			if s.Shard == h.Shard && s.From <= h.From && h.To <= s.To {
				return true
			}
		}
	}
	return false
}
