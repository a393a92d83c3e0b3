package wal

import "errors"

// This file lets a lane continue its maintenance on a full disk; see "Headroom" in doc.go.

// minHeadroomSegments is the least headroom, in segments of the smallest size. That size includes a checkpoint, so the
// headroom grows with the number of shards.
const minHeadroomSegments = 8

// A rejectedWrite is a write above priorityRecords for which a full lane had no space.
type rejectedWrite struct {
	bytes    int64
	priority spacePriority
}

// SetHeadroomOffCore sets whether the lane keeps disk space from records, and uses that space to continue its maintenance
// on a full disk. All lanes of a disk should have the same setting. It is not stored, and the call does not block.
func (l *Lane) SetHeadroomOffCore(isKept bool) { l.keepsHeadroom.Store(isKept) }

// requestHeadroom records that a write has found no space. The segment manager of a full lane polls for that request,
// which limits how fast the lane can use the headroom.
func (l *Lane) requestHeadroom(bytes int64, priority spacePriority) {
	if priority != priorityRecords && l.keepsHeadroom.Load() && l.diskFull.Load() {
		l.rejectedWrite.Store(&rejectedWrite{bytes, priority})
	}
}

// marginBytes returns the disk space that a segment for writes of the given priority must leave free.
func (k *segmentManager) marginBytes(priority spacePriority) int64 {
	margin := k.minFreeDiskBytes
	switch {
	case priority == priorityControl:
		return margin / 2 // remains for the catalog
	case priority == priorityMaintenance:
		return margin / 4 * 3 // a lagging replica must still be able to store a snapshot
	case k.lane.keepsHeadroom.Load():
		return margin + max(margin, minHeadroomSegments*k.minSegmentBytes())
	}
	return margin
}

// rollIntoHeadroom gives a full lane a new active segment if a write has requested it. The lane stays full.
func (k *segmentManager) rollIntoHeadroom() error {
	l := k.lane
	if write := l.rejectedWrite.Swap(nil); write != nil && k.needsNextSegment() {
		free, err := l.fs.FreeBytes(l.dir)
		if err != nil {
			return err
		}
		margin := k.marginBytes(write.priority)
		share := min(max(free-margin, 0)/minHeadroomSegments, l.opts.SegmentBytes)
		minBytes := k.minSegmentBytes() + k.segmentSizeFor(write.bytes) // the checkpoint may have doubled
		s, err := k.createSegmentWithin(minBytes, max(alignToBlock(share), minBytes), margin)
		if errors.Is(err, ErrDiskFull) {
			return nil // the lane has already reported the full disk
		}
		if err != nil {
			return err
		}
		k.setNextSegment(s)
	}
	if l.nextSegmentFreeBytes.Load() == 0 {
		return nil
	}
	// Only a lane without a next segment notices that the disk has space again.
	_ = l.writer.submitJob(&writeJob{kind: jobRoll, reply: make(chan error, 1)}) // is repeated, or has stopped the lane
	return nil
}
