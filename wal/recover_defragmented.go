package wal

import (
	"fmt"
	"slices"

	"felix/wal/record"
)

// applyDefragmentedSegments points the index at the data in the defragmented segments, after the log has been
// replayed. doc.go explains why that is correct after a crash at any step of a defragmentation.
func (r *recovery) applyDefragmentedSegments() error {
	extents := map[uint64][]ratedExtent{} // by shard, oldest segment first
	for _, seg := range r.defragmentedSegments {
		content, err := r.readDefragmentedFooter(seg)
		if err != nil {
			return err
		}
		for _, run := range content.runs {
			extents[run.shard] = append(extents[run.shard], run.extent(seg))
		}
		for _, slot := range content.slots {
			r.applyDefragmentedSlot(seg, slot)
		}
	}
	for id, list := range extents {
		r.applyDefragmentedExtents(id, list)
	}
	return nil
}

// readDefragmentedFooter returns the footer of a defragmented segment. If the footer is unreadable, it is
// reconstructed by a scan.
func (r *recovery) readDefragmentedFooter(seg *segment) (*footer, error) {
	seg.sealed = true
	content, err := r.readFooter(seg)
	if content != nil || err != nil {
		return content, err
	}
	scanned, err := scanBatches(seg)
	if err != nil {
		return nil, err
	}
	r.result.ScannedBytes += scanned.scannedBytes
	if !slices.Contains(r.incompleteSegments, seg) {
		r.incompleteSegments = append(r.incompleteSegments, seg)
	}
	seg.dataBytes.Store(scanned.dataBytes)
	seg.dataBatches.Store(scanned.dataBatches)
	content = &footer{slots: scanned.slots}
	for _, ref := range scanned.refs.sorted() {
		content.addToRuns(ref, 0) // the references have no saving rates, so the shard reports too few saved bytes
	}
	return content, nil
}

// applyDefragmentedSlot points a snapshot slot at its copy in seg, if that is the current version.
func (r *recovery) applyDefragmentedSlot(seg *segment, slot storedSlot) {
	if r.shardListLost {
		// Without a checkpoint, the newest copy is the best that remains.
		s := r.idx.ensureShard(slot.shard)
		if have := s.slot(slot.slot); have == nil || have.seg != nil && have.seg.defragmented {
			s.putSlot(slot.location(seg))
		}
	}
	if s := r.idx.shards[slot.shard]; s != nil {
		s.putDefragmentedSlot(slot.location(seg))
	}
}

// applyDefragmentedExtents adds a shard's extents in the defragmented segments to the index. list is sorted by
// segment, oldest first.
func (r *recovery) applyDefragmentedExtents(id uint64, list []ratedExtent) {
	from, to := list[0].from, record.Offset(0)
	minEnd := record.Offset(0)
	for _, e := range list {
		from, to = min(from, e.from), max(to, e.to())
		// A checkpoint that was written after the defragmented records knows the shard's end. That end is
		// lower than theirs if the shard was deleted and then written again.
		if r.shardListLost || r.checkpointEpoch < e.seg.activeEpoch() {
			minEnd = max(minEnd, e.to())
		}
	}
	s := r.idx.shards[id]
	if s == nil && !r.shardListLost {
		return // the shard was deleted
	}
	s = r.idx.ensureShard(id)
	if r.shardListLost && s.start == 0 {
		// The start is unknown. Trimmed records may reappear, but no retained record is dropped.
		if first, ok := s.extentAtOrAfter(0); ok {
			from = min(from, first.from)
		}
		s.setStart(from)
	}
	if minEnd > s.end {
		// These offsets were committed, so they must not be used again.
		r.warnf("%s: the log ends at offset %d of %s, but a defragmented segment holds its records up to offset %d",
			r.dir, s.end, defaultShardName(id), minEnd)
		r.result.RaftStateLost = true
		s.end = minEnd
	}

	// Set the later extents aside, so that each insertion does not have to move them.
	i := len(s.overlappingExtents(0, to))
	later := slices.Clone(s.extents[i:])
	s.extents = s.extents[:i]
	laterSavings := s.savings.cut(i)
	for _, e := range list {
		s.putDefragmentedExtent(e)
	}
	for k, rate := range laterSavings {
		s.savings.set(len(s.extents)+k, rate)
	}
	s.extents = slices.Concat(s.extents, later)
}

// readFooter reads the footer of a sealed segment and fills in the segment's fields from it. It returns nil
// and adds a warning if the footer is unreadable, in which case the caller scans the segment.
func (r *recovery) readFooter(s *segment) (*footer, error) {
	if err := r.reportProgress(); err != nil {
		return nil, err
	}
	size, err := s.file.Size()
	if err != nil {
		return nil, fmt.Errorf("wal: size of segment %s: %w", s.name, err)
	}
	content, g, ok := readFooter(s.file, &s.segmentHeader, size)
	if !ok {
		r.warnf("%s has no readable footer, so the whole segment was scanned; no action is needed", s.name)
		return nil, nil
	}
	s.lastWriteMicros = g.writtenMicros
	s.writePos = g.pos + g.diskLen()
	s.markSealed(g.pos)
	s.dataBytes.Store(content.dataBytes)
	s.dataBatches.Store(content.dataBatches)
	r.result.ScannedBytes += int64(len(g.body))
	return content, nil
}
