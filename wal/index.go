package wal

import (
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"felix/wal/record"
)

// An index maps each shard's offsets to positions in segments. It is derived from the log: recovery
// builds it from a checkpoint, the footers and a scan, and the writer goroutine applies each group
// after writing it and, if its Mode requires, syncing it.
//
// Only the writer goroutine, or recovery before it starts, modifies the index, with mu held.
// Readers hold mu for lookups only, never during a disk read.
type index struct {
	mu     sync.RWMutex
	shards map[uint64]*shardIndex
	// syncedEnds holds the end, as of the last sync, of each shard that has unsynced groups. If the
	// lane is poisoned, the shards revert to these ends.
	syncedEnds map[uint64]record.Offset

	// Raft state of a replicated lane. See pending.go.
	replicaID     uint64          // 0 on a standalone lane
	members       []byte          // committed membership
	terms         []EntryID       // see Snapshot.Terms
	pending       []*pendingEntry // consecutive entries after the last element of terms
	commitIndex   atomic.Uint64   // set by the owner, applied later by the writer goroutine
	corruptRanges []MissingRange  // found by readers, which lock mu to add a range
}

// A shardIndex is the index of a single shard.
//
// Invariants: start <= end, and the extents are sorted, disjoint and below end. Offsets in [start,
// end) that no extent covers form a hole.
type shardIndex struct {
	id                  uint64
	start, end          record.Offset
	lastTime            int64
	extents             []extent
	truncations         uint64 // counts truncations of extents; invalidates Reader positions
	slots               []slotLocation
	lastEndsSequence    uint64 // last group for which appendShardEnds listed this shard
	lastPendingSequence uint64 // last group whose pendingEntry.prevEnds lists this shard
}

// An extent is a range of offsets [from, to) whose batches are stored in order in a single segment.
type extent struct {
	from, to         record.Offset
	seg              *segment
	bytes            int64 // encoded size of all batches written, even if since trimmed
	minTime, maxTime int64
	moved            bool
	// closed is set when the extent has been shortened. Discarded batches then follow it in the
	// segment, so it must not grow again.
	closed bool
	// entries is the sparse index. It is nil once the segment's footer holds the index.
	entries []indexEntry
}

// A slotLocation is the position in the log of a snapshot slot's latest value. seg is nil if the
// value is missing.
type slotLocation struct {
	slot     uint8
	dirIndex uint16
	size     uint32 // encoded bytes; 0 when read from a checkpoint
	seg      *segment
	pos      int64
	offset   record.Offset
}

func newIndex() *index {
	return &index{shards: map[uint64]*shardIndex{}, syncedEnds: map[uint64]record.Offset{}}
}

// ensureShard returns the index of shard id, creating it if necessary. The caller holds x.mu for
// writing.
func (x *index) ensureShard(id uint64) *shardIndex {
	s := x.shards[id]
	if s == nil {
		s = &shardIndex{id: id}
		x.shards[id] = s
	}
	return s
}

// apply updates the index with b, which is directory entry i of the group at position pos of seg.
// Recovery and the writer goroutine both use it, so it alone defines the effect of each batch kind.
// The caller holds x.mu for writing.
func (x *index) apply(b *Batch, size uint32, seg *segment, pos int64, i int) {
	if b.moved {
		x.markRepaired(b)
	}
	switch b.Kind {
	case kindMembers:
		x.members = b.Records
	case kindBecomeReplica:
		x.becomeReplica(b.Shard, Term(b.Base), b.Records)
	case kindInstallSnapshot:
		if to, err := ParseSnapshot(b.Records); err == nil { // validated before it was stored
			x.installSnapshot(to)
		}
	case KindSnapshotSlot:
		s := x.ensureShard(b.Shard)
		r := slotLocation{b.Slot, uint16(i), size, seg, pos, b.Base}
		if k := slices.IndexFunc(s.slots, func(o slotLocation) bool { return o.slot == b.Slot }); k >= 0 {
			s.slots[k] = r
		} else {
			s.slots = append(s.slots, r)
		}
	case kindSetStart:
		x.ensureShard(b.Shard).setStart(b.Base)
	case kindTruncate:
		s := x.ensureShard(b.Shard)
		s.truncateExtents(b.Base)
		s.end = min(s.end, b.Base)
		s.start = min(s.start, s.end)
	case kindDelete:
		delete(x.shards, b.Shard)
		delete(x.syncedEnds, b.Shard)
	case kindReleaseSegment, kindCheckpoint, kindFooter, kindIndex:
	default:
		if !b.Kind.hasOffsets() {
			return
		}
		s := x.ensureShard(b.Shard)
		if b.moved {
			s.applyMoved(b, size, seg, pos)
			return
		}
		s.applyAppend(b, size, seg, pos)
	}
}

// setStart raises the shard's start, and its end if necessary, and drops the extents below it.
func (s *shardIndex) setStart(start record.Offset) {
	if start <= s.start {
		return
	}
	s.start = start
	s.end = max(s.end, start)
	n := 0
	for n < len(s.extents) && s.extents[n].to <= start {
		n++
	}
	s.extents = slices.Delete(s.extents, 0, n)
}

// truncateExtents removes the offsets at and after from from the extents. It does not change s.end.
func (s *shardIndex) truncateExtents(from record.Offset) {
	n := len(s.extents)
	for n > 0 && s.extents[n-1].from >= from {
		n--
	}
	clear(s.extents[n:])
	if n < len(s.extents) || n > 0 && s.extents[n-1].to > from {
		s.truncations++
	}
	s.extents = s.extents[:n]
	if n > 0 && s.extents[n-1].to > from {
		s.extents[n-1].to = from
		s.extents[n-1].closed = true
	}
}

// applyAppend adds an appended batch of records at the end of the shard.
func (s *shardIndex) applyAppend(b *Batch, size uint32, seg *segment, pos int64) {
	if b.Base < s.end {
		// The truncation that preceded this batch was lost to corruption. The later batch wins.
		s.truncateExtents(b.Base)
	}
	s.end = b.End()
	s.start = min(s.start, b.Base)
	s.lastTime = max(s.lastTime, b.Time)
	if n := len(s.extents); n > 0 {
		e := &s.extents[n-1]
		if e.seg == seg && e.to == b.Base && !e.moved && !e.isFrozen() {
			e.extend(b, size, pos)
			return
		}
	}
	s.extents = append(s.extents, newExtent(b, size, seg, pos))
}

// applyMoved points the offsets of a moved or backfilled batch to their new position, replacing any
// existing extents for them.
func (s *shardIndex) applyMoved(b *Batch, size uint32, seg *segment, pos int64) {
	from, to := max(b.Base, s.start), min(b.End(), s.end)
	if from >= to {
		return
	}
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > from })
	if i > 0 {
		if e := &s.extents[i-1]; e.seg == seg && e.moved && e.to == b.Base && !e.isFrozen() {
			s.removeRange(from, to)
			s.extents[i-1].extend(b, size, pos)
			s.extents[i-1].to = to
			return
		}
	}
	i = s.removeRange(from, to)
	e := newExtent(b, size, seg, pos)
	e.from, e.to, e.moved = from, to, true
	s.extents = slices.Insert(s.extents, i, e)
}

// removeRange removes the offsets [from, to) from the extents, splitting an extent if necessary. It
// returns the position in s.extents at which an extent for the range belongs.
func (s *shardIndex) removeRange(from, to record.Offset) int {
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > from })
	if i < len(s.extents) && s.extents[i].from < from && from <= s.start {
		s.extents[i].from = from // offsets below the start need no extent
	}
	if i < len(s.extents) && s.extents[i].from < from {
		right := s.extents[i]
		right.entries = slices.Clone(right.entries)
		s.extents[i].to, s.extents[i].closed = from, true
		i++
		if right.to > to {
			right.from = to
			s.extents = slices.Insert(s.extents, i, right)
			return i
		}
	}
	j := i
	for j < len(s.extents) && s.extents[j].to <= to {
		j++
	}
	s.extents = slices.Delete(s.extents, i, j)
	if i < len(s.extents) && s.extents[i].from < to {
		s.extents[i].from = to
	}
	return i
}

func newExtent(b *Batch, size uint32, seg *segment, pos int64) extent {
	e := extent{from: b.Base, to: b.Base, seg: seg, minTime: b.Time, maxTime: b.Time, moved: b.moved}
	seg.shards[b.Shard] = struct{}{}
	e.extend(b, size, pos)
	return e
}

// extend adds the next batch to the extent. It adds a sparse index entry if the log has grown by
// indexSpacing since the previous entry, which limits the distance that a lookup scans.
func (e *extent) extend(b *Batch, size uint32, pos int64) {
	if n := len(e.entries); n == 0 || pos-int64(e.entries[n-1].block)*blockSize >= indexSpacing {
		e.entries = append(e.entries, indexEntry{b.Base, b.Time, uint32(pos / blockSize), uint32(e.bytes)})
		e.seg.indexEntries++
	}
	e.to = b.End()
	e.bytes += int64(size)
	e.minTime, e.maxTime = min(e.minTime, b.Time), max(e.maxTime, b.Time)
}

// isFrozen reports whether the extent can no longer grow, because it was shortened or its sparse
// index has moved to the footer.
func (e *extent) isFrozen() bool { return e.entries == nil || e.closed }

// indexSpacing is the distance in log bytes between the sparse index entries of an extent, and thus
// the most that a lookup scans to find a batch. With 48 shards, the index takes 0.4 % of the log.
const indexSpacing = 256 << 10

// findExtent returns the extent that contains offset. The caller holds index.mu.
func (s *shardIndex) findExtent(offset record.Offset) (*extent, bool) {
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > offset })
	if i == len(s.extents) || s.extents[i].from > offset {
		return nil, false
	}
	return &s.extents[i], true
}

// holeAt returns the bounds of the hole that contains offset, which must not be in any extent. The
// caller holds index.mu.
func (s *shardIndex) holeAt(offset record.Offset) (from, to record.Offset) {
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > offset })
	from, to = s.start, s.end
	if i > 0 {
		from = max(from, s.extents[i-1].to)
	}
	if i < len(s.extents) {
		to = s.extents[i].from
	}
	return from, to
}

// recordCount returns the number of records in the shard, excluding holes. The caller holds
// index.mu.
func (s *shardIndex) recordCount() (n uint64) {
	for i := range s.extents {
		n += uint64(s.extents[i].to - max(s.extents[i].from, s.start))
	}
	return n
}

// holes returns the ranges between the shard's start and end that no segment holds. The caller
// holds index.mu.
func (s *shardIndex) holes() []ShardRange {
	var out []ShardRange
	at := s.start
	for i := range s.extents {
		if e := &s.extents[i]; e.from > at {
			out = append(out, newShardRange(s.id, at, e.from))
		}
		at = max(at, s.extents[i].to)
	}
	if at < s.end {
		out = append(out, newShardRange(s.id, at, s.end))
	}
	return out
}

// findIndexEntry returns the last sparse index entry at or before offset, which is where a scan for
// that offset starts.
func findIndexEntry(entries []indexEntry, offset record.Offset) (indexEntry, bool) {
	i := sort.Search(len(entries), func(i int) bool { return entries[i].offset > offset })
	if i == 0 {
		return indexEntry{}, false
	}
	return entries[i-1], true
}

// segmentRuns returns the content of seg's footer: the offset runs in seg, and their sparse index
// entries concatenated. The caller holds x.mu.
func (x *index) segmentRuns(seg *segment) (runs []offsetRun, entries []indexEntry) {
	for _, id := range slices.Sorted(maps.Keys(seg.shards)) {
		s := x.shards[id]
		if s == nil {
			continue
		}
		for i := range s.extents {
			e := &s.extents[i]
			if e.seg != seg || e.entries == nil {
				continue
			}
			runs = append(runs, offsetRun{id, e.from, e.to, e.bytes, e.minTime, e.maxTime, e.moved, uint32(len(e.entries))})
			entries = append(entries, e.entries...)
		}
	}
	return runs, entries
}

// dropSparseIndex frees the in-memory sparse index entries of seg after they have been written to
// its footer. The caller holds x.mu for writing.
func (x *index) dropSparseIndex(seg *segment) {
	for id := range seg.shards {
		if s := x.shards[id]; s != nil {
			for i := range s.extents {
				if s.extents[i].seg == seg {
					s.extents[i].entries = nil
				}
			}
		}
	}
}

// applyRuns adds the runs from a sealed segment's footer to the index, for the shards that keep
// accepts. Segments must be applied in epoch order.
func (x *index) applyRuns(seg *segment, runs []offsetRun, keep func(shard uint64) bool) {
	for _, moved := range []bool{false, true} {
		for i := range runs {
			r := &runs[i]
			if r.moved != moved || !keep(r.shard) {
				continue
			}
			s := x.ensureShard(r.shard)
			e := extent{from: r.from, to: r.to, seg: seg, bytes: r.bytes, minTime: r.minTime,
				maxTime: r.maxTime, moved: r.moved}
			seg.shards[r.shard] = struct{}{}
			if moved {
				s.extents = slices.Insert(s.extents, s.removeRange(r.from, r.to), e)
				s.end = max(s.end, r.to)
				continue
			}
			s.truncateExtents(r.from)
			s.end = r.to
			s.lastTime = max(s.lastTime, r.maxTime)
			s.extents = append(s.extents, e)
		}
	}
}

// applyCheckpoint sets the list of shards and their starts and ends from c. Offsets that c covers
// but that replay has not found become holes. lookup maps an epoch to its segment; if it is nil,
// the snapshot slots are left unchanged.
func (x *index) applyCheckpoint(c *checkpoint, lookup func(epoch uint64) *segment) {
	have := make(map[uint64]struct{}, len(c.shards))
	for i := range c.shards {
		t := &c.shards[i]
		have[t.id] = struct{}{}
		s := x.ensureShard(t.id)
		s.truncateExtents(t.end)
		s.end = t.end
		s.start = 0
		s.setStart(t.start)
		s.lastTime = t.lastTime
	}
	for id := range x.shards {
		if _, ok := have[id]; !ok {
			delete(x.shards, id)
		}
	}
	if lookup == nil {
		return
	}
	for _, s := range x.shards {
		s.slots = nil // drop slots found while scanning an older segment
	}
	for i := range c.slots {
		r := &c.slots[i]
		s := x.ensureShard(r.shard)
		s.slots = append(s.slots, slotLocation{slot: r.slot, dirIndex: r.dirIndex, seg: lookup(r.epoch),
			pos: r.pos, offset: r.offset})
	}
}

// buildCheckpoint returns a checkpoint of the index, without the list of segments. The caller holds
// x.mu.
func (x *index) buildCheckpoint() *checkpoint {
	c := &checkpoint{}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		s := x.shards[id]
		c.shards = append(c.shards, checkpointShard{id, s.start, s.end, s.lastTime})
		for _, r := range s.slots {
			if r.seg != nil {
				c.slots = append(c.slots, checkpointSlot{id, r.slot, r.dirIndex, r.seg.epoch, r.pos, r.offset})
			} else if x.replicaID != 0 { // missing here, but another replica has it
				c.slots = append(c.slots, checkpointSlot{shard: id, slot: r.slot, offset: r.offset})
			}
		}
	}
	if x.replicaID != 0 {
		c.replicaState = x.appendReplicaState(nil)
	}
	return c
}

// saveSyncedEnd remembers a shard's end before its first unsynced group is applied. The caller
// holds x.mu for writing.
func (x *index) saveSyncedEnd(id uint64) {
	if _, ok := x.syncedEnds[id]; ok {
		return
	}
	if s := x.shards[id]; s != nil {
		x.syncedEnds[id] = s.end
	} else {
		x.syncedEnds[id] = 0
	}
}

// revertToSynced truncates every shard to its end as of the last sync. It is called when the lane
// is poisoned, so that readers do not see records that may not be durable.
func (x *index) revertToSynced() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for id, end := range x.syncedEnds {
		if s := x.shards[id]; s != nil && s.end > end {
			s.truncateExtents(end)
			s.end = end
			s.start = min(s.start, end)
		}
	}
	clear(x.syncedEnds)
}

// appendShardEnds appends to dst the current end of each distinct shard in dir, the directory of
// the group with the given sequence. The result is the next group's prevEnds.
func (x *index) appendShardEnds(dst []shardEnd, dir []dirEntry, sequence uint64) []shardEnd {
	for i := range dir {
		s := x.shards[dir[i].shard]
		if s == nil || s.lastEndsSequence == sequence || dir[i].kind >= kindReleaseSegment {
			continue
		}
		s.lastEndsSequence = sequence
		dst = append(dst, shardEnd{s.id, s.end})
	}
	return dst
}
