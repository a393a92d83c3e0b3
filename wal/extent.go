package wal

import (
	"math"
	"slices"
	"sort"

	"felix/wal/record"
)

// This file maintains a shard's extents and snapshot slots, and with them the live bytes of the
// shard and of each segment. Callers hold index.mu, for writing if the method modifies the shard.

// An extent is a range of a shard's offsets that a single segment holds. A lane of 1 TiB with 256
// busy shards has four million extents, so the size of this struct matters.
type extent struct {
	from  record.Offset
	count uint32 // number of records; 0 for a gap, see indexedOffsets
	bytes uint32 // encoded size of the batches; never 0; see shardIndex.isEstimated
	seg   *segment
	// maxTimestampMillis is an upper bound of the records' timestamps. Removing records does not lower it.
	maxTimestampMillis int64
}

// to returns the offset after the extent's last record.
func (e *extent) to() record.Offset { return e.from + indexedOffsets(e.count, e.maxTimestampMillis) }

// canAbsorb reports whether next can become a part of e. A gap is always an extent of its own.
func (e *extent) canAbsorb(next *extent) bool {
	return e.seg == next.seg && e.count > 0 && next.count > 0 && e.to() == next.from
}

// clip returns the part of e within [from, to), which must overlap e. The size is reduced in
// proportion to the number of records.
func (e extent) clip(from, to record.Offset) extent {
	from = max(from, e.from)
	if e.count == 0 {
		return extent{from: from, bytes: e.bytes, seg: e.seg, maxTimestampMillis: int64(min(to, e.to()) - from)}
	}
	count := uint32(min(to, e.to()) - from)
	bytes := uint32(uint64(e.bytes) * uint64(count) / uint64(e.count))
	return extent{from: from, count: count, bytes: max(bytes, 1), seg: e.seg, maxTimestampMillis: e.maxTimestampMillis}
}

// searchExtents returns the position of the first extent that ends after offset.
func (s *shardIndex) searchExtents(offset record.Offset) int {
	return sort.Search(len(s.extents), func(i int) bool { return s.extents[i].to() > offset })
}

// extentAtOrAfter returns the extent that contains offset, or else the next extent.
func (s *shardIndex) extentAtOrAfter(offset record.Offset) (extent, bool) {
	i := s.searchExtents(offset)
	if i == len(s.extents) {
		return extent{}, false
	}
	return s.extents[i], true
}

// overlappingExtents returns the extents that overlap [from, to), as a part of s.extents.
func (s *shardIndex) overlappingExtents(from, to record.Offset) []extent {
	rest := s.extents[s.searchExtents(from):]
	return rest[:sort.Search(len(rest), func(i int) bool { return rest[i].from >= to })]
}

// account adds the extent at position i to the totals of the shard and of its segment if sign is 1, or
// subtracts it if sign is -1.
func (s *shardIndex) account(i int, sign int64) {
	e := &s.extents[i]
	s.savedBytes += sign * s.savings.at(i).savedBytes(e.bytes)
	s.accountStored(e, sign)
}

// accountStored is like account, but omits the saved bytes.
func (s *shardIndex) accountStored(e *extent, sign int64) {
	s.storedRecords += sign * int64(e.count)
	if e.count == 0 {
		s.gapOffsets += sign * int64(e.to()-e.from)
	}
	s.storedBytes += sign * int64(e.bytes)
	e.seg.liveBytes.Add(sign * int64(e.bytes))
}

// putExtent makes e the location of its offsets, replacing any other location.
func (s *shardIndex) putExtent(e ratedExtent) {
	i := len(s.extents)
	if i > 0 && s.extents[i-1].to() > e.from {
		s.removeRange(e.from, e.to())
		i = s.searchExtents(e.from)
	}
	if i > 0 {
		if prev := &s.extents[i-1]; prev.canAbsorb(&e.extent) {
			s.accountStored(&e.extent, 1)
			if old := s.savings.at(i - 1); old != 0 || e.saving != 0 {
				mixed := old.mixedWith(prev.bytes, e.saving, e.bytes)
				s.savings.set(i-1, mixed)
				s.savedBytes += mixed.savedBytes(prev.bytes+e.bytes) - old.savedBytes(prev.bytes)
			}
			prev.count += e.count
			prev.bytes += e.bytes
			prev.maxTimestampMillis = max(prev.maxTimestampMillis, e.maxTimestampMillis)
			return
		}
	}
	s.insertExtent(i, e)
}

// putClippedExtent is like putExtent for the part of e within [from, to), which must overlap e.
func (s *shardIndex) putClippedExtent(e ratedExtent, from, to record.Offset) {
	part := e.clip(from, to)
	s.putExtent(ratedExtent{part, e.saving})
	if part.count < e.count {
		s.markEstimated(part.from)
	}
}

// markEstimated records that the size of the extent that contains offset is an estimate.
func (s *shardIndex) markEstimated(offset record.Offset) {
	if i, found := slices.BinarySearch(s.estimatedAt, offset); !found {
		s.estimatedAt = slices.Insert(s.estimatedAt, i, offset)
	}
}

// isEstimated reports whether the size of e, which is one of the shard's extents, is an estimate. That is
// the case after a part of it was removed. The exact size is then known only to the segment's index.
func (s *shardIndex) isEstimated(e extent) bool {
	i, _ := slices.BinarySearch(s.estimatedAt, e.from)
	return i < len(s.estimatedAt) && s.estimatedAt[i] < e.to()
}

// insertExtent inserts and accounts e at position i. A long list grows by a sixteenth, because append would leave
// up to a quarter of the lane's largest data structure unused.
func (s *shardIndex) insertExtent(i int, e ratedExtent) {
	if n := len(s.extents); n == cap(s.extents) && n >= 256 {
		s.extents = append(make([]extent, 0, n+n/16), s.extents...)
	}
	s.extents = slices.Insert(s.extents, i, e.extent)
	s.savings.insert(i, e.saving)
	s.account(i, 1)
	e.seg.extentCount.Add(1)
}

// removeRange removes the offsets [from, to) from the extents, splitting an extent if necessary.
func (s *shardIndex) removeRange(from, to record.Offset) {
	if from >= to {
		return
	}
	i := s.searchExtents(from)
	j := i + len(s.overlappingExtents(from, to))
	if i == j {
		return
	}
	first, last := s.extents[i], s.extents[j-1]
	for k := i; k < j; k++ {
		s.account(k, -1)
	}
	isAffected := func(at record.Offset) bool { return first.from <= at && at < last.to() }
	s.estimatedAt = slices.DeleteFunc(s.estimatedAt, isAffected)
	if first.from < from {
		s.markEstimated(first.from)
		s.extents[i] = first.clip(first.from, from)
		s.account(i, 1)
		i++
	}
	if last.to() > to {
		s.markEstimated(to)
		rest := last.clip(to, last.to())
		if i == j { // the range was inside a single extent
			s.insertExtent(i, ratedExtent{rest, s.savings.at(i - 1)})
			return
		}
		j--
		s.extents[j] = rest
		s.account(j, 1)
	}
	s.savings.remove(i, j)
	switch {
	case i == 0 && j == len(s.extents):
		s.extents = nil
	case i == 0: // retention is the common case, and need not move the remaining extents
		clear(s.extents[:j])
		s.extents = s.extents[j:]
	default:
		s.extents = slices.Delete(s.extents, i, j)
	}
}

// truncateExtents removes all offsets at or above newEnd from the extents. It does not change s.end.
func (s *shardIndex) truncateExtents(newEnd record.Offset) { s.removeRange(newEnd, math.MaxUint64) }

// setStart raises the shard's first retained offset to start. If start is beyond the shard's end,
// the end is raised too.
func (s *shardIndex) setStart(start record.Offset) {
	if start <= s.start {
		return
	}
	s.start = start
	s.end = max(s.end, start)
	s.removeRange(0, start)
}

// putDefragmentedExtent makes e, which is in a defragmented segment, the location of its retained offsets.
// Offsets that were backfilled after the defragmentation began keep their location.
func (s *shardIndex) putDefragmentedExtent(e ratedExtent) {
	end := min(e.to(), s.end)
	for from := max(e.from, s.start); from < end; {
		to, next := end, end
		for _, other := range s.overlappingExtents(from, end) {
			if other.seg.supersedes(e.seg) {
				to, next = other.from, other.to()
				break
			}
		}
		if from < to {
			s.putClippedExtent(e, from, to)
		}
		from = next
	}
}

// hasHoles reports whether any offset between the shard's start and end is in no segment.
func (s *shardIndex) hasHoles() bool { return s.storedRecords+s.gapOffsets != int64(s.end-s.start) }

// holes returns the ranges between the shard's start and end that no segment holds.
func (s *shardIndex) holes() []ShardRange {
	if !s.hasHoles() {
		return nil
	}
	var out []ShardRange
	at := s.start
	for i := range s.extents {
		e := &s.extents[i]
		if e.from > at {
			out = append(out, newShardRange(s.id, at, e.from))
		}
		at = e.to()
	}
	if at < s.end {
		out = append(out, newShardRange(s.id, at, s.end))
	}
	return out
}

// A slotLocation is the location of a snapshot slot's latest value. seg is nil if the value is
// missing.
type slotLocation struct {
	slot   uint8
	offset record.Offset
	seg    *segment
	batchLocation
}

// slot returns the location of a snapshot slot, or nil if the shard has no such slot.
func (s *shardIndex) slot(number uint8) *slotLocation {
	for i := range s.slots {
		if s.slots[i].slot == number {
			return &s.slots[i]
		}
	}
	return nil
}

// putSlot makes at the location of its snapshot slot.
func (s *shardIndex) putSlot(at slotLocation) {
	s.accountSlot(&at, 1)
	if old := s.slot(at.slot); old != nil {
		s.accountSlot(old, -1)
		*old = at
		return
	}
	s.slots = append(s.slots, at)
}

// putDefragmentedSlot moves a snapshot slot to its copy in a defragmented segment. It does nothing if the
// slot has a different value by now, or has been backfilled after the defragmentation began.
func (s *shardIndex) putDefragmentedSlot(at slotLocation) {
	old := s.slot(at.slot)
	if old == nil || old.offset != at.offset || old.size != at.size || old.crc != at.crc {
		return
	}
	if old.seg == nil || !old.seg.supersedes(at.seg) {
		s.putSlot(at)
	}
}

// clearSlots removes all snapshot slots and returns their former locations.
func (s *shardIndex) clearSlots() []slotLocation {
	slots := s.slots
	for i := range slots {
		s.accountSlot(&slots[i], -1)
	}
	s.slots = nil
	return slots
}

// accountSlot is like account for a snapshot slot.
func (s *shardIndex) accountSlot(at *slotLocation, sign int) {
	seg := at.seg
	if seg == nil {
		return
	}
	seg.liveBytes.Add(int64(sign) * int64(at.size))
	if seg.slotCounts == nil {
		seg.slotCounts = map[uint64]int{}
	}
	seg.slotCounts[s.id] += sign
	if seg.slotCounts[s.id] == 0 {
		delete(seg.slotCounts, s.id)
	}
	if len(seg.slotCounts) == 0 {
		seg.slotCounts = nil // an empty map keeps its buckets
	}
}
