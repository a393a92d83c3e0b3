package wal

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"felix/wal/record"
)

// An index maps each shard's offsets to segments. It is derived from the log: recovery builds it
// from a checkpoint, the footers and a scan, and the writer goroutine applies each group after
// writing it and, if its Mode requires, syncing it.
//
// The writer goroutine modifies the index with mu held, and so does the defragmenter when it has moved
// data. Readers hold mu for lookups only, never during a disk read.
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
	corruptRanges  []corruptRange  // found by readers and the scrubber, which lock mu to add a range
	// rolledBackFrom has the first offset that was rolled back after a segment's seal. See recover_replaced.go.
	rolledBackFrom map[segmentShard]record.Offset

	capture       *capture // the pin that is being created, or nil
	captureCount  uint64
	barrier       atomic.Pointer[Barrier] // waits for its capture to begin; the owner sets it without mu
	writtenGroups uint64                  // see position
}

// A shardIndex is the index of a single shard.
//
// Invariants: start <= end, and the extents are sorted, disjoint and within [start, end). Offsets in
// that range that no extent covers form a hole.
type shardIndex struct {
	id                uint64
	start, end        record.Offset
	lastAppendMicros  int64
	extents           []extent
	storedRecords     int64 // sum over the extents
	gapOffsets        int64 // sum over the extents that are gaps
	storedBytes       int64 // sum over the extents
	savedBytes        int64 // sum over the extents
	savings           savingRates
	slots             []slotLocation
	lastListedInGroup uint64 // sequence of the last group whose shard ends list this shard
	lastPendingGroup  uint64 // sequence of the last group whose pendingEntry lists this shard
	maxPendingIndex   uint64 // no pendingEntry with a higher Raft index lists this shard
	lastCapture       uint64 // number of the last capture that has copied this shard, or that preceded it

	// estimatedAt has an offset of each extent whose size is an estimate, in ascending order.
	estimatedAt []record.Offset

	// These fields remember earlier lookups, so that a retention check of an unchanged shard does
	// not access the disk. They need no lock.
	firstRecord   atomic.Pointer[recordTime]
	lastSizeCheck atomic.Pointer[sizeCheck]
}

func newIndex() *index {
	return &index{shards: map[uint64]*shardIndex{}, syncedEnds: map[uint64]record.Offset{},
		rolledBackFrom: map[segmentShard]record.Offset{}}
}

// ensureShard returns the index of shard id for a change, creating it if necessary. The caller holds
// x.mu for writing.
func (x *index) ensureShard(id uint64) *shardIndex {
	s := x.shards[id]
	if s == nil {
		s = &shardIndex{id: id, lastCapture: x.captureCount}
		if n := len(x.pendingEntries); n > 0 { // They may list a deleted shard with this ID.
			s.maxPendingIndex = x.pendingEntries[n-1].Index
		}
		x.shards[id] = s
	}
	x.beforeChange(s)
	return s
}

// deleteShard removes a shard, which makes all its data dead. The caller holds x.mu for writing.
func (x *index) deleteShard(id uint64) {
	if s := x.shards[id]; s != nil {
		x.beforeChange(s)
		s.truncateExtents(0)
		s.clearSlots()
	}
	delete(x.shards, id)
	delete(x.syncedEnds, id)
}

// apply updates the index with b, which is stored in seg. Recovery and the writer goroutine both use
// it, so it alone defines the effect of each batch kind. The caller holds x.mu for writing.
func (x *index) apply(b *Batch, seg *segment, at batchLocation) {
	if b.backfilled {
		x.markRepaired(b)
	}
	switch b.Kind {
	case KindRecords:
		x.ensureShard(b.Shard).applyRecords(b, seg, at)
	case KindSnapshotSlot:
		x.ensureShard(b.Shard).putSlot(slotLocation{b.Slot, b.Base, seg, at})
	case kindSetStart:
		x.ensureShard(b.Shard).setStart(b.Base)
	case kindDelete:
		x.deleteShard(b.Shard)
	case kindMembers:
		x.members = b.Records
	case kindBecomeReplica:
		x.becomeReplica(b.Shard, Term(b.Base), b.Records)
	case kindInstallSnapshot:
		if to, err := ParseSnapshot(b.Records); err == nil { // validated before it was stored
			x.installSnapshot(to)
		}
	}
}

// applyRecords adds a batch of records. An appended batch extends the shard, and a backfilled batch
// replaces missing or corrupt records.
func (s *shardIndex) applyRecords(b *Batch, seg *segment, at batchLocation) {
	ref := newBatchRef(b, at)
	seg.addBatchRef(ref)
	e := ratedExtent{ref.extent(seg), savingRateOf(b, at.size)}
	if b.backfilled {
		if max(b.Base, s.start) < min(b.End(), s.end) {
			s.putClippedExtent(e, s.start, s.end)
		}
		return
	}
	if b.Base < s.end {
		// The batch replaces uncommitted records whose rollback was not replayed.
		s.truncateExtents(b.Base)
	}
	s.end = b.End()
	s.start = min(s.start, b.Base)
	s.lastAppendMicros = max(s.lastAppendMicros, b.Time)
	s.putExtent(e)
}

// buildFooter returns the footer of seg, which is the active segment. The caller holds x.mu.
func (x *index) buildFooter(seg *segment) *footer {
	f := &footer{dataBytes: seg.dataBytes.Load(), dataBatches: seg.dataBatches.Load()}
	for _, id := range slices.Sorted(maps.Keys(seg.batchRefs)) {
		s := x.shards[id]
		if s == nil {
			continue
		}
		for _, e := range s.extentsIn(seg, *seg.batchRefs[id]) {
			if s.isEstimated(e) {
				e.bytes = uint32(seg.batchRefs.batchBytes(id, e.from, e.to()))
			}
			saving := s.savings.at(s.searchExtents(e.from))
			f.runs = append(f.runs, offsetRun{id, e.from, e.count, e.bytes, e.maxTimestampMillis, saving})
		}
	}
	return f
}

// extentsIn returns a copy of the shard's extents in seg. refs are the shard's batches in seg, and must
// not be empty. The caller holds index.mu.
func (s *shardIndex) extentsIn(seg *segment, refs []batchRef) []extent {
	var out []extent
	for _, e := range s.overlappingExtents(refs[0].from, refs[len(refs)-1].to()) {
		if e.seg == seg {
			out = append(out, e)
		}
	}
	return out
}

// applyFooterRuns adds the offset runs from the footer of a log segment to the index. It skips
// shards for which includeShard returns false. Segments must be applied oldest first. Runs that were
// rolled back after the seal are replaced by later runs or removed by the checkpoint.
func (x *index) applyFooterRuns(seg *segment, runs []offsetRun, includeShard func(shard uint64) bool) {
	for _, run := range runs {
		if !includeShard(run.shard) {
			continue
		}
		s := x.ensureShard(run.shard)
		e := run.extent(seg)
		s.putExtent(e)
		s.end = max(s.end, e.to())
	}
}

// applyCheckpoint replaces the list of shards and their start and end offsets with the values in c.
// Offsets for which recovery has found no batch are then treated as missing. lookup returns the
// segment with a given epoch. If lookup is nil, the snapshot slots are left unchanged.
func (x *index) applyCheckpoint(c *checkpoint, lookup func(epoch uint64) *segment) {
	listed := make(map[uint64]bool, len(c.shards))
	for i := range c.shards {
		t := &c.shards[i]
		listed[t.id] = true
		s := x.ensureShard(t.id)
		s.truncateExtents(t.end)
		s.end = t.end
		s.start = 0
		s.setStart(t.start)
		s.lastAppendMicros = t.lastAppendMicros
	}
	for id := range x.shards {
		if !listed[id] {
			x.deleteShard(id)
		}
	}
	if lookup == nil {
		return
	}
	for _, s := range x.shards {
		s.clearSlots() // drop slots found while scanning an older segment
	}
	for _, slot := range c.slots {
		x.ensureShard(slot.shard).putSlot(slot.location(lookup(slot.segmentEpoch)))
	}
}

// buildCheckpoint returns a checkpoint of the index, without the list of segments. The caller holds
// x.mu.
func (x *index) buildCheckpoint() *checkpoint {
	c := &checkpoint{}
	for _, id := range slices.Sorted(maps.Keys(x.shards)) {
		s := x.shards[id]
		c.shards = append(c.shards, checkpointShard{id, s.start, s.end, s.lastAppendMicros})
		for _, at := range s.slots {
			if at.seg == nil && x.replicaID == 0 {
				continue // the value is lost, and there is no other replica to fetch it from
			}
			slot := storedSlot{shard: id, slot: at.slot, offset: at.offset, batchLocation: at.batchLocation}
			if at.seg != nil && !at.seg.defragmented {
				slot.segmentEpoch = at.seg.epoch
			}
			c.slots = append(c.slots, slot)
		}
	}
	if x.replicaID != 0 {
		c.replicaState = x.appendReplicaState(nil)
	}
	return c
}

// hasHoles reports whether any shard has missing offsets. It locks x.mu.
func (x *index) hasHoles() bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, s := range x.shards {
		if s.hasHoles() {
			return true
		}
	}
	return false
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
