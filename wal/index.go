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
	replicaID      uint64          // 0 on a standalone lane
	members        []byte          // committed membership
	termEnds       []EntryID       // see Snapshot.TermEnds
	pendingEntries []*pendingEntry // consecutive uncommitted entries, oldest first
	commitIndex    atomic.Uint64   // set by the owner, applied later by the writer goroutine
	corruptRanges  []MissingRange  // found by readers, which lock mu to add a range
}

// A shardIndex is the index of a single shard.
//
// Invariants: start <= end, and the extents are sorted, disjoint and below end. Offsets in [start,
// end) that no extent covers form a hole.
type shardIndex struct {
	id                uint64
	start, end        record.Offset
	lastAppendMicros  int64
	extents           []extent
	truncationCount   uint64 // counts truncations of extents; invalidates Reader positions
	slots             []slotLocation
	lastListedInGroup uint64 // sequence of the last group whose shard ends list this shard
	lastPendingGroup  uint64 // sequence of the last group whose pendingEntry lists this shard
}

// An extent is a contiguous range of a shard's offsets whose batches are stored in order in a
// single segment. The range is [from, to).
type extent struct {
	from, to                     record.Offset
	seg                          *segment
	encodedBytes                 int64 // encoded size of all batches written, even if since trimmed
	minTimeMicros, maxTimeMicros int64
	relocated                    bool
	// shortened is set when offsets have been removed from the end of the extent. Their batches
	// remain in the segment, so the extent must not grow again.
	shortened bool
	// sparseIndex maps some of the extent's offsets to file positions. It is nil once the segment's
	// footer holds the index.
	sparseIndex []indexEntry
}

// A slotLocation is the position in the log of a snapshot slot's latest value. seg is nil if the
// value is missing.
type slotLocation struct {
	slot     uint8
	dirIndex uint16
	size     uint32 // encoded bytes; 0 when read from a checkpoint
	seg      *segment
	groupPos int64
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
	if b.relocated {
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
		if b.relocated {
			s.applyRelocated(b, size, seg, pos)
			return
		}
		s.applyAppend(b, size, seg, pos)
	}
}

// setStart raises the shard's first retained offset to start and drops the extents below that
// offset. If start is beyond the shard's end, the end is raised too.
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

// truncateExtents removes all offsets at or above newEnd from the shard's extents. It does not
// change s.end.
func (s *shardIndex) truncateExtents(newEnd record.Offset) {
	n := len(s.extents)
	for n > 0 && s.extents[n-1].from >= newEnd {
		n--
	}
	clear(s.extents[n:])
	if n < len(s.extents) || n > 0 && s.extents[n-1].to > newEnd {
		s.truncationCount++
	}
	s.extents = s.extents[:n]
	if n > 0 && s.extents[n-1].to > newEnd {
		s.extents[n-1].to = newEnd
		s.extents[n-1].shortened = true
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
	s.lastAppendMicros = max(s.lastAppendMicros, b.Time)
	if n := len(s.extents); n > 0 {
		e := &s.extents[n-1]
		if e.seg == seg && e.to == b.Base && !e.relocated && !e.isFrozen() {
			e.extend(b, size, pos)
			return
		}
	}
	s.extents = append(s.extents, newExtent(b, size, seg, pos))
}

// applyRelocated updates the index after compaction or backfill has written a copy of batch b. The
// batch's offsets then point to the new copy.
func (s *shardIndex) applyRelocated(b *Batch, size uint32, seg *segment, pos int64) {
	from, to := max(b.Base, s.start), min(b.End(), s.end)
	if from >= to {
		return
	}
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > from })
	if i > 0 {
		if e := &s.extents[i-1]; e.seg == seg && e.relocated && e.to == b.Base && !e.isFrozen() {
			s.removeRange(from, to)
			s.extents[i-1].extend(b, size, pos)
			s.extents[i-1].to = to
			return
		}
	}
	i = s.removeRange(from, to)
	e := newExtent(b, size, seg, pos)
	e.from, e.to, e.relocated = from, to, true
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
		right.sparseIndex = slices.Clone(right.sparseIndex)
		s.extents[i].to, s.extents[i].shortened = from, true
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
	e := extent{from: b.Base, to: b.Base, seg: seg, minTimeMicros: b.Time, maxTimeMicros: b.Time, relocated: b.relocated}
	seg.shards[b.Shard] = struct{}{}
	e.extend(b, size, pos)
	return e
}

// extend adds the next batch to the extent. It adds a sparse index entry if the log has grown by
// sparseIndexIntervalBytes since the previous entry, which limits the distance that a lookup scans.
func (e *extent) extend(b *Batch, size uint32, pos int64) {
	if n := len(e.sparseIndex); n == 0 || pos-int64(e.sparseIndex[n-1].groupBlock)*blockSize >= sparseIndexIntervalBytes {
		e.sparseIndex = append(e.sparseIndex, indexEntry{b.Base, b.Time, uint32(pos / blockSize), uint32(e.encodedBytes)})
		e.seg.indexEntryCount++
	}
	e.to = b.End()
	e.encodedBytes += int64(size)
	e.minTimeMicros, e.maxTimeMicros = min(e.minTimeMicros, b.Time), max(e.maxTimeMicros, b.Time)
}

// isFrozen reports whether the extent can no longer grow, because it was shortened or its sparse
// index has moved to the footer.
func (e *extent) isFrozen() bool { return e.sparseIndex == nil || e.shortened }

// sparseIndexIntervalBytes is the distance in the log between two sparse index entries of an
// extent. A lookup scans at most this many bytes to find a batch. With 48 shards, the index takes
// 0.4 % of the log.
const sparseIndexIntervalBytes = 256 << 10

// findExtent returns the extent that contains offset. The caller holds index.mu.
func (s *shardIndex) findExtent(offset record.Offset) (*extent, bool) {
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > offset })
	if i == len(s.extents) || s.extents[i].from > offset {
		return nil, false
	}
	return &s.extents[i], true
}

// holeAt returns the range of missing offsets around the given offset, which must not be in any
// extent. The caller holds index.mu.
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

// buildFooter returns the content of seg's footer: the offset runs in seg, and their sparse index
// entries concatenated. The caller holds x.mu.
func (x *index) buildFooter(seg *segment) (runs []offsetRun, entries []indexEntry) {
	for _, id := range slices.Sorted(maps.Keys(seg.shards)) {
		s := x.shards[id]
		if s == nil {
			continue
		}
		for i := range s.extents {
			e := &s.extents[i]
			if e.seg != seg || e.sparseIndex == nil {
				continue
			}
			runs = append(runs, offsetRun{id, e.from, e.to, e.encodedBytes, e.minTimeMicros,
				e.maxTimeMicros, e.relocated, uint32(len(e.sparseIndex))})
			entries = append(entries, e.sparseIndex...)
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
					s.extents[i].sparseIndex = nil
				}
			}
		}
	}
}

// applyFooterRuns adds the offset runs from a sealed segment's footer to the index. It skips shards
// for which includeShard returns false. Segments must be applied oldest first.
func (x *index) applyFooterRuns(seg *segment, runs []offsetRun, includeShard func(shard uint64) bool) {
	for _, moved := range []bool{false, true} {
		for i := range runs {
			r := &runs[i]
			if r.relocated != moved || !includeShard(r.shard) {
				continue
			}
			s := x.ensureShard(r.shard)
			e := extent{from: r.from, to: r.to, seg: seg, encodedBytes: r.encodedBytes, minTimeMicros: r.minTimeMicros,
				maxTimeMicros: r.maxTimeMicros, relocated: r.relocated}
			seg.shards[r.shard] = struct{}{}
			if moved {
				s.extents = slices.Insert(s.extents, s.removeRange(r.from, r.to), e)
				s.end = max(s.end, r.to)
				continue
			}
			s.truncateExtents(r.from)
			s.end = r.to
			s.lastAppendMicros = max(s.lastAppendMicros, r.maxTimeMicros)
			s.extents = append(s.extents, e)
		}
	}
}

// applyCheckpoint replaces the list of shards and their start and end offsets with the values in c.
// Offsets for which recovery has found no batch are then treated as missing. lookup returns the
// segment with a given epoch. If lookup is nil, the snapshot slots are left unchanged.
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
		s.lastAppendMicros = t.lastAppendMicros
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
		s.slots = append(s.slots, slotLocation{slot: r.snapshotSlotIndex, dirIndex: r.dirIndex, seg: lookup(r.segmentEpoch),
			groupPos: r.groupPos, offset: r.offset})
	}
}

// buildCheckpoint returns a checkpoint of the index, without the list of segments. The caller holds
// x.mu.
func (x *index) buildCheckpoint() *checkpoint {
	c := &checkpoint{}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		s := x.shards[id]
		c.shards = append(c.shards, checkpointShard{id, s.start, s.end, s.lastAppendMicros})
		for _, r := range s.slots {
			if r.seg != nil {
				c.slots = append(c.slots, checkpointSlot{id, r.slot, r.dirIndex, r.seg.epoch, r.groupPos, r.offset})
			} else if x.replicaID != 0 { // missing here, but another replica has it
				c.slots = append(c.slots, checkpointSlot{shard: id, snapshotSlotIndex: r.slot, offset: r.offset})
			}
		}
	}
	if x.replicaID != 0 {
		c.replicaState = x.appendReplicaState(nil)
	}
	return c
}

// saveSyncedEnd remembers a shard's end offset before unsynced records are added to the shard, so
// that revertToSynced can restore it. The caller holds x.mu for writing.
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

// appendShardEnds appends to dst the current end offset of each shard in a commit group, once per
// shard. dir and sequence identify the group. The result is stored in the next group's header.
func (x *index) appendShardEnds(dst []shardEnd, dir []dirEntry, sequence uint64) []shardEnd {
	for i := range dir {
		s := x.shards[dir[i].shard]
		if s == nil || s.lastListedInGroup == sequence || dir[i].kind >= kindReleaseSegment {
			continue
		}
		s.lastListedInGroup = sequence
		dst = append(dst, shardEnd{s.id, s.end})
	}
	return dst
}
