package wal

import (
	"maps"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"felix/wal/record"
)

// index says where every shard's offsets are. It is derived: recovery builds it from checkpoint, footers and scan,
// and the lane's goroutine applies each group to it once the group has reached what its mode promises. Only that
// goroutine (or recovery, before it starts) changes it, under mu; readers on any goroutine take mu for reading and
// hold it for lookups only, never across a disk read.
type index struct {
	mu     sync.RWMutex
	shards map[uint64]*shardIndex
	// syncedEnds holds, per shard, the end it had before the first group that was written without a sync since the
	// last one. When the lane is poisoned the ends fall back to these.
	syncedEnds map[uint64]record.Offset

	// Of a lane that is one copy of several; see pending.go.
	replicaID     uint64          // id of the copy; 0 while the lane is alone
	members       []byte          // as committed
	terms         []EntryID       // see Snapshot
	pending       []*pendingEntry // behind the last of terms, without gaps
	commitIndex   atomic.Uint64   // committed, as the owner has said; the lane's goroutine follows
	corruptRanges []MissingRange  // found by reads, which take mu to add to it
}

// shardIndex is one shard's place in the lane.
// Invariants: start <= end; extents are sorted, disjoint and within [.., end). A gap between them at or past start
// is damage.
type shardIndex struct {
	id                  uint64
	start, end          record.Offset
	lastTime            int64
	extents             []extent
	truncations         uint64 // how often places of offsets were taken back; a Reader that stands over one looks again
	slots               []slotLocation
	lastEndsSequence    uint64 // sequence of the group whose echo already names this shard
	lastPendingSequence uint64 // and of the pending one that does
}

// extent is a range of offsets whose batches stand in one segment in order.
type extent struct {
	from, to         record.Offset
	seg              *segment
	bytes            int64 // encoded bytes of the batches as they were written, whole run
	minTime, maxTime int64
	moved            bool
	// closed says that the extent was cut, so that batches it no longer names stand behind it and it must not grow.
	closed bool
	// entries is the sparse index. Nil when the segment's footer holds it.
	entries []indexEntry
}

// slotLocation is where the latest value of a slot stands.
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

// ensureShard returns the shard's entry, making it. Caller holds mu for writing.
func (x *index) ensureShard(id uint64) *shardIndex {
	s := x.shards[id]
	if s == nil {
		s = &shardIndex{id: id}
		x.shards[id] = s
	}
	return s
}

// apply folds one batch, which stands as directory entry i of the group at pos of seg, into the index. It is the only
// meaning the log has: recovery and the running lane both come here. Caller holds mu for writing.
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
		if to, err := ParseSnapshot(b.Records); err == nil { // whoever stored it has parsed it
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

// truncateExtents forgets the places of offsets at and after from.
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

func (s *shardIndex) applyAppend(b *Batch, size uint32, seg *segment, pos int64) {
	if b.Base < s.end {
		// A truncate record stands before this batch in the log unless it was lost to damage; the later batch wins.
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

// applyMoved puts the batch in the place of the extents that cover it now.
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

// removeRange forgets the places of [source, to), splitting extents that reach beyond, and returns where an extent for the
// range belongs.
func (s *shardIndex) removeRange(from, to record.Offset) int {
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > from })
	if i < len(s.extents) && s.extents[i].from < from && from <= s.start {
		s.extents[i].from = from // what is below the start has no place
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

// extend adds the next batch of the run. A sparse entry is made when the lane's log has grown by indexSpacing since
// the last one, so that a lookup walks no more than that.
func (e *extent) extend(b *Batch, size uint32, pos int64) {
	if n := len(e.entries); n == 0 || pos-int64(e.entries[n-1].block)*blockSize >= indexSpacing {
		e.entries = append(e.entries, indexEntry{b.Base, b.Time, uint32(pos / blockSize), uint32(e.bytes)})
		e.seg.indexEntries++
	}
	e.to = b.End()
	e.bytes += int64(size)
	e.minTime, e.maxTime = min(e.minTime, b.Time), max(e.maxTime, b.Time)
}

// isFrozen says that the extent cannot grow: it was cut, or its sparse index is in the footer.
func (e *extent) isFrozen() bool { return e.entries == nil || e.closed }

// indexSpacing is the distance in log bytes between the sparse index entries of a run. At 48 shards it costs 0.4 % of
// the log, and a lookup reads at most this much to find its batch.
const indexSpacing = 256 << 10

// findExtent returns the extent that holds offset. Caller holds mu.
func (s *shardIndex) findExtent(offset record.Offset) (*extent, bool) {
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to > offset })
	if i == len(s.extents) || s.extents[i].from > offset {
		return nil, false
	}
	return &s.extents[i], true
}

// holeAt returns the damaged range around offset, which no extent holds. Caller holds mu.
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

// recordCount counts the offsets that are not lost. Caller holds mu.
func (s *shardIndex) recordCount() (n uint64) {
	for i := range s.extents {
		n += uint64(s.extents[i].to - max(s.extents[i].from, s.start))
	}
	return n
}

// holes returns every damaged range of the shard. Caller holds mu.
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

// findIndexEntry returns the block of the group to start walking at for offset.
func findIndexEntry(entries []indexEntry, offset record.Offset) (indexEntry, bool) {
	i := sort.Search(len(entries), func(i int) bool { return entries[i].offset > offset })
	if i == 0 {
		return indexEntry{}, false
	}
	return entries[i-1], true
}

// segmentRuns collects what seg holds for its footer, and the sparse entries of these runs one after the other.
// Caller holds mu.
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

// dropSparseIndex forgets the sparse entries of seg, which its footer holds from now on. Caller holds mu for writing.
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

// applyRuns applies the footer of an older segment, in epoch order.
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

// applyCheckpoint takes a checkpoint as the truth about starts, ends and which shards exist. What the fold before it does not
// know of was lost to damage and shows as a hole. lookup finds segments by epoch; nil leaves registers alone.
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
		s.slots = nil // of a segment that was scanned
	}
	for i := range c.slots {
		r := &c.slots[i]
		s := x.ensureShard(r.shard)
		s.slots = append(s.slots, slotLocation{slot: r.slot, dirIndex: r.dirIndex, seg: lookup(r.epoch),
			pos: r.pos, offset: r.offset})
	}
}

// buildCheckpoint returns the lane's shard table for a checkpoint. Caller holds mu.
func (x *index) buildCheckpoint() *checkpoint {
	c := &checkpoint{}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		s := x.shards[id]
		c.shards = append(c.shards, checkpointShard{id, s.start, s.end, s.lastTime})
		for _, r := range s.slots {
			if r.seg != nil {
				c.slots = append(c.slots, checkpointSlot{id, r.slot, r.dirIndex, r.seg.epoch, r.pos, r.offset})
			} else if x.replicaID != 0 { // another copy has it
				c.slots = append(c.slots, checkpointSlot{shard: id, slot: r.slot, offset: r.offset})
			}
		}
	}
	if x.replicaID != 0 {
		c.replicaState = x.appendReplicaState(nil)
	}
	return c
}

// saveSyncedEnd remembers the shard's end before a group that is written without a sync. Caller holds mu for writing.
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

// revertToSynced cuts every shard to what the last sync made durable. The lane is poisoned: readers stop there.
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

// appendShardEnds appends the ends, after a group, of the shards in its directory, each once.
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
