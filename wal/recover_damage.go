package wal

import (
	"fmt"
	"maps"
	"slices"
)

// Damage in recovery: what does not read back, which shards it concerns, and the report for the caller.

// foldDamaged goes on from the first group that did not follow. Up to the durable mark a group that is missing or bad
// is damage; the first one after the mark is the torn end.
func (r *recovery) foldDamaged() error {
	n := r.kept
	for ; n < len(r.refs); n++ {
		ref := &r.refs[n]
		if ref.sequence <= r.sequence && r.lastSegment != nil {
			return fmt.Errorf("wal: segment %s byte %d: group %d stands after group %d; "+
				"the directory mixes files of two copies, restore one of them whole",
				ref.seg.name, ref.pos, ref.sequence, r.sequence)
		}
		gap := !r.follows(ref)
		if !gap {
			if err := r.behind(ref); err != nil {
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
		if (gap || ref.bad) && first > r.durable {
			break
		}
		sc, err := ref.seg.scanner()
		if err != nil {
			return err
		}
		g, ok, err := sc.at(ref.pos)
		r.rec.ScannedBytes += sc.read
		if err != nil || !ok {
			return fmt.Errorf("wal: read segment %s byte %d again: %w", ref.seg.name, ref.pos, err)
		}
		if gap {
			r.rec.Broken = true
			d := r.damageBefore(ref.seg, segmentDataStart, g)
			if last := r.lastSegment; last != nil && (last == ref.seg || ref.pos == segmentDataStart) {
				d.Segment, d.Byte, d.Bytes = last.name, last.pos, ref.pos-last.pos
				if last != ref.seg {
					d.Bytes = last.size - blockSize - last.pos
				}
			}
			d.Unattributed = g.sequence-r.sequence > 2
			r.rec.Damage = append(r.rec.Damage, d)
			if d.Unattributed {
				for id := range r.idx.shards {
					r.suspect[id] = struct{}{}
				}
			}
			r.vouch(g)
		}
		if ref.bad && ref.sequence > r.durable {
			break
		}
		r.keep(ref, g)
	}
	r.stale = r.refs[n:]
	if n < len(r.refs) {
		cut := &Cut{Groups: len(r.stale)}
		for i := range r.stale {
			cut.Bytes += r.stale[i].len
		}
		if r.lastSegment != nil {
			cut.Segment, cut.Byte = r.lastSegment.name, r.lastSegment.pos
		} else {
			cut.Segment, cut.Byte = r.refs[n].seg.name, segmentDataStart
		}
		r.rec.Cut = cut
	}
	return nil
}

// lostOffsets is more than the segments of a lost end can have held: a record takes four bytes, so these are 4 TiB.
const lostOffsets = 1 << 40

// LostOffsets is how many offsets a shard skips when the end of its log is lost.
const LostOffsets = lostOffsets

// lostEnd detects that synced groups at the end of the log are gone. The last offsets of the shards
// are then unknown, so every shard skips lostOffsets offsets and none is used twice.
func (r *recovery) lostEnd() {
	last := r.lastSegment
	if last == nil {
		return
	}
	if !r.lostLastSegment() {
		if r.syncedEntry() <= r.sequence {
			return
		}
		d := Damage{Lane: r.lane, Segment: last.name, Byte: last.pos, Bytes: last.size - last.pos}
		d.Reason = fmt.Sprintf("the log ends at commit group %d, but group %d had been synced; "+
			"acknowledged writes are lost, and new records skip their offsets", r.sequence, r.syncedEntry())
		for _, id := range slices.Sorted(maps.Keys(r.idx.shards)) {
			end := r.idx.shards[id].end
			d.Shards = append(d.Shards, newShardRange(id, end, end+lostOffsets))
		}
		r.rec.Damage = append(r.rec.Damage, d)
	}
	r.rec.Broken = true
	r.offsetsSkipped = true
	for _, s := range r.idx.shards {
		s.end += lostOffsets
	}
}

// lostLastSegment reports whether the segment in which the log ended is missing or truncated.
//
// A segment is sealed for the next one, which was made before. So when the newest group left is a footer, and no whole
// segment was made between its own and that time, the one that followed is missing.
func (r *recovery) lostLastSegment() bool {
	last := r.lastSegment
	short := func(s *segment) bool { return slices.Contains(r.doubtful, s) }
	if r.lastFooter {
		for _, s := range r.segments {
			if s.epoch > last.epoch && s.created <= last.lastTime && !short(s) {
				return false
			}
		}
		if name := segmentName(last.epoch + 1); !slices.Contains(r.missing, name) {
			r.missing = append(r.missing, name)
		}
	} else {
		var h groupHeader
		_, err := last.file.ReadAt(make([]byte, blockSize), last.pos)
		if !short(last) || err == nil && !r.headerAt(last, last.pos, &h) {
			return false // whatever was cut off was behind the log's end
		}
	}
	return true
}

// vouch removes from the suspects the shards whose end g's echo states.
func (r *recovery) vouch(g *group) {
	for _, p := range g.echo {
		delete(r.suspect, p.shard)
	}
}

// damageBefore reports the bytes before g that do not parse. g's echo names the shards of the group just before it,
// and raises their ends so that lost offsets are never given out again.
func (r *recovery) damageBefore(s *segment, from int64, g *group) Damage {
	d := Damage{Lane: r.lane, Segment: s.name, Byte: from, Bytes: g.pos - from, Reason: "no readable group"}
	for _, p := range g.echo {
		sh := r.idx.shard(p.shard)
		if p.end > sh.end {
			d.Shards = append(d.Shards, newShardRange(p.shard, sh.end, p.end))
			sh.end = p.end
		}
	}
	return d
}

func (r *recovery) badEntry(s *segment, g *group, i int, keep func(uint64) bool) {
	e := &g.dir[i]
	d := Damage{Lane: r.lane, Segment: s.name, Byte: g.pos + g.entryOffset(i), Bytes: int64(e.size),
		Reason: "checksum of a batch does not match"}
	switch {
	case e.kind.takesOffsets() && e.flags&flagMoved != 0:
		d.Reason = "checksum of a moved batch does not match"
		d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.end())}
	case e.kind.takesOffsets():
		d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.end())}
		if keep(e.shard) {
			sh := r.idx.shard(e.shard)
			sh.cutFrom(e.base)
			sh.end = e.end()
		}
	case e.kind == kindCheckpoint || e.kind == kindFooter || e.kind == kindIndex:
		d.Reason = "checksum of derived data does not match"
		r.rec.Broken = r.rec.Broken || r.table == nil
	default:
		r.rec.Broken = true
		d.Reason = fmt.Sprintf("checksum of a record of kind %d does not match", e.kind)
		d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.base)}
	}
	r.rec.Damage = append(r.rec.Damage, d)
}

// report turns the index into the caller's view and names the holes that no damage explains yet.
func (r *recovery) report() {
	r.rec.Log, r.rec.Term, r.rec.Index, r.rec.Sequence = r.log, r.term, r.newest.Index, r.sequence
	if r.lastSegment != nil {
		r.rec.Written = r.lastSegment.lastTime
	}
	segment := ""
	if len(r.missing) > 0 {
		segment = r.missing[0]
	}
	var holes []ShardRange
	for _, id := range slices.Sorted(maps.Keys(r.idx.shards)) {
		s := r.idx.shards[id]
		for _, h := range s.holes() {
			if !r.explained(h) {
				holes = append(holes, h)
			}
		}
		for k, reg := range s.registers {
			if reg.seg == nil {
				r.rec.Damage = append(r.rec.Damage, Damage{Lane: r.lane, Segment: segment, Byte: reg.pos,
					Reason: fmt.Sprintf("register %d is in a segment that is missing", reg.slot),
					Shards: []ShardRange{newShardRange(id, reg.offset, reg.offset)}})
				s.registers[k].seg = nil
			}
		}
		state := ShardState{Shard: id, Start: s.start, End: s.end,
			Offsets: fmt.Sprintf("[%d, %d)", s.start, s.end), Records: s.records(), LastTime: s.lastTime}
		for i := range s.extents {
			state.Bytes += s.extents[i].bytes
		}
		for _, reg := range s.registers {
			state.Slots = append(state.Slots, reg.slot)
		}
		r.rec.Shards = append(r.rec.Shards, state)
	}
	if len(holes) > 0 {
		d := Damage{Lane: r.lane, Segment: segment, Shards: holes, Reason: "no segment holds these offsets"}
		if len(r.doubtful) > 0 {
			s := r.doubtful[0]
			d.Segment, d.Byte, d.Bytes = s.name, s.pos, s.size-s.pos
			d.Reason = "these offsets stood in a segment that is cut short or has lost its end"
		}
		if len(r.missing) > 0 {
			d.Segment, d.Byte, d.Bytes = segment, 0, 0
			d.Reason = fmt.Sprintf("%d segment(s) of the lane are missing or unreadable: %v", len(r.missing), r.missing)
		}
		for _, s := range r.doubtful {
			s.damaged.Store(true)
		}
		r.rec.Damage = append(r.rec.Damage, d)
	}
	r.rec.Suspect = slices.Sorted(maps.Keys(r.suspect))
}

// quarantine marks the segments in which something does not read back.
func (r *recovery) quarantine() {
	for _, d := range r.rec.Damage {
		for _, s := range r.segments {
			if s.name == d.Segment {
				s.damaged.Store(true)
			}
		}
	}
}

func (r *recovery) explained(h ShardRange) bool {
	for _, d := range r.rec.Damage {
		for _, s := range d.Shards {
			if s.Shard == h.Shard && s.From <= h.From && h.To <= s.To {
				return true
			}
		}
	}
	return false
}
