package wal

import (
	"errors"
	"fmt"
	"time"
)

// This file lets a lane continue its maintenance on a full disk; see "Headroom" in doc.go.

// minHeadroomSegments is the least headroom, in segments of the smallest size. That size includes a checkpoint, so the
// headroom grows with the number of shards.
const minHeadroomSegments = 8

// headroomLogInterval is how often a lane logs that the headroom is used up.
const headroomLogInterval = time.Minute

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
	case priority >= priorityControl:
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
		k.setHeadroomError(err)
		if errors.Is(err, ErrDiskFull) {
			return nil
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

// setHeadroomError records the result of the last request for headroom, and logs when the headroom runs out.
func (k *segmentManager) setHeadroomError(err error) {
	k.lane.isHeadroomUsedUp.Store(err != nil)
	if now := k.lane.now(); errors.Is(err, ErrDiskFull) && now.Sub(k.headroomLoggedAt).Abs() >= headroomLogInterval {
		k.headroomLoggedAt = now
		k.lane.opts.Log(fmt.Sprintf("lane %d: consumer groups cannot continue, because the headroom for a full disk is "+
			"used up, usually by the files of another program; delete them or enlarge the disk: %v",
			k.lane.opts.Lane, err))
	}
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

// DiskSpaceOffCore returns the free disk space that segments for records may still take, and the size of the reserve
// and the headroom, which they may not take. It may block on the file system.
func (l *Lane) DiskSpaceOffCore() (freeBytes, reserveBytes int64, err error) {
	if l.IsPlaceholderOffCore() {
		return 0, 0, ErrClosed
	}
	free, err := l.fs.FreeBytes(l.dir)
	if err != nil {
		return 0, 0, fmt.Errorf("get free space of %s: %w", l.dir, err)
	}
	margin := l.manager.marginBytes(priorityRecords)
	return max(free-margin, 0), margin, nil
}
