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

// requestHeadroom records that a write has found no space, and reports whether the write should wait for the headroom.
// The segment manager of a full lane polls for that request, which limits how fast the lane can use the headroom.
func (l *Lane) requestHeadroom(bytes int64, priority spacePriority) (mayWait bool) {
	if priority == priorityRecords || !l.opts.KeepsHeadroom || !l.diskFull.Load() {
		return false
	}
	l.rejectedWrite.Store(&rejectedWrite{bytes, priority})
	return !l.isHeadroomUsedUp.Load()
}

// marginBytes returns the disk space that a segment for writes of the given priority must leave free.
func (k *segmentManager) marginBytes(priority spacePriority) int64 {
	margin := k.minFreeDiskBytes
	switch {
	case priority == priorityControl:
		return margin / 2 // remains for the catalog
	case priority == priorityMaintenance:
		return margin / 4 * 3 // a lagging replica must still be able to store a snapshot
	case k.lane.opts.KeepsHeadroom:
		return margin + max(margin, minHeadroomSegments*k.minSegmentBytes())
	}
	return margin
}

// rollIntoHeadroom gives a full lane a new active segment if a write has requested it. The lane stays full.
func (k *segmentManager) rollIntoHeadroom() error {
	l := k.lane
	if write := l.rejectedWrite.Swap(nil); write != nil {
		defer l.opts.Notify() // the write has got ErrBusy
		err := k.createHeadroomSegment(write)
		l.isHeadroomUsedUp.Store(err != nil)
		if errors.Is(err, ErrDiskFull) {
			return nil // the lane has already reported the full disk
		}
		if err != nil {
			return err
		}
	}
	if l.nextSegmentFreeBytes.Load() == 0 {
		return nil
	}
	// Only a lane without a next segment notices that the disk has space again.
	_ = l.writer.submitJob(&writeJob{kind: jobRoll, reply: make(chan error, 1)}) // is repeated, or has stopped the lane
	return nil
}

// createHeadroomSegment gives the lane a next segment with space for write, unless it has a next segment.
func (k *segmentManager) createHeadroomSegment(write *rejectedWrite) error {
	l := k.lane
	if !k.needsNextSegment() {
		return nil
	}
	free, err := l.fs.FreeBytes(l.dir)
	if err != nil {
		return err
	}
	margin := k.marginBytes(write.priority)
	share := min(max(free-margin, 0)/minHeadroomSegments, l.opts.SegmentBytes)
	// The lane can roll only to a segment that also holds the reserved appends. The checkpoint may have doubled.
	minBytes := k.minSegmentBytes() + k.segmentSizeFor(write.bytes+l.reservedBytes.Load())
	s, err := k.createSegmentWithin(minBytes, max(alignToBlock(share), minBytes), margin)
	if err == nil {
		k.setNextSegment(s)
	}
	return err
}
