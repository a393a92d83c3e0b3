package wal

import (
	"fmt"
	"slices"
	"time"

	"felix/core/pace"
)

// Removing a large file can stall the device, above all on a file system that discards freed blocks. On
// ext4 with the discard option, removing 16 MiB took 8 ms, and the log's syncs waited for it (2026-12-26).
// The remover goroutine therefore unlinks a file while it is open, and then shrinks it step by step.
const (
	shrinkStepBytes = 256 << 10
	// idleShrinkStepBytes is the step while the lane is idle. Such steps have no pauses.
	idleShrinkStepBytes = 4 << 20
	// maxDirectRemovalBytes is the size up to which a file is removed in one step.
	maxDirectRemovalBytes = 1 << 20
	// shrinkPauseFactor is the pause after a step, as a multiple of the step's duration. The device is
	// then free at least three quarters of the time.
	shrinkPauseFactor = 3
	// minFreeSegmentsToShrink is the free disk space, in segments, below which files are removed at once.
	minFreeSegmentsToShrink = 8
)

// A remover holds the state of the goroutine that removes large files. Its queue is
// segmentManager.removals, so that one lock covers all of the lane's files.
type remover struct {
	lane  *Lane
	wake  chan struct{} // signals that there are removals; capacity 1
	timer *time.Timer   // belongs to the remover goroutine
}

// A removal is a file that waits for the remover goroutine.
type removal struct {
	name  string
	bytes int64
	seg   *segment // the retired segment, or nil for a spare file
}

// removeOrDefer removes a file at once if it is small or if disk space is short, and otherwise passes it to
// the remover goroutine. It runs on the segment manager goroutine.
func (k *segmentManager) removeOrDefer(r removal) (deferred bool, err error) {
	if r.bytes <= maxDirectRemovalBytes || k.lane.isShortOfSpace() {
		return false, k.lane.removeFile(r.name)
	}
	k.mu.Lock()
	k.removals = append(k.removals, r)
	k.mu.Unlock()
	pace.Wake(k.lane.remover.wake)
	return true, nil
}

func (l *Lane) isShortOfSpace() bool {
	free, err := l.fs.FreeBytes(l.dir)
	return err != nil || free < minFreeSegmentsToShrink*l.opts.SegmentBytes
}

// run is the remover goroutine. It runs until the lane is closed.
func (m *remover) run() {
	m.timer = stoppedTimer()
	defer m.timer.Stop()
	for {
		select {
		case <-m.lane.stop:
			return
		case <-m.wake:
			m.removeDeferredFiles()
		}
	}
}

// removeDeferredFiles removes the files that removeOrDefer has queued. Once the lane is closed, it removes
// them without pauses and does not use the timer.
func (m *remover) removeDeferredFiles() {
	l := m.lane
	k := &l.manager
	for {
		k.mu.Lock()
		if len(k.removals) == 0 {
			k.mu.Unlock()
			return
		}
		r := k.removals[0]
		k.mu.Unlock()

		if err := m.removeGradually(r); err != nil {
			l.opts.Log(fmt.Sprintf("lane %d: %v", l.opts.Lane, err))
		}
		k.mu.Lock()
		k.removals = slices.Delete(k.removals, 0, 1)
		k.retiredSegments = slices.DeleteFunc(k.retiredSegments, func(s *segment) bool { return s == r.seg })
		k.mu.Unlock()
		if l.diskFull.Load() {
			k.wakeUp()
		}
		pace.Wake(l.defragmenter.wake) // a defragmentation may be waiting for the space
	}
}

// removeGradually removes a file and frees its blocks in small steps. A step needs no pause if the lane has
// written as much in the meantime, so removal keeps up with any write rate.
func (m *remover) removeGradually(r removal) error {
	l := m.lane
	f, err := l.fs.Open(l.dir+"/"+r.name, false)
	if err != nil {
		return l.removeFile(r.name)
	}
	defer f.Close() // frees any remaining blocks
	if err := l.removeFile(r.name); err != nil {
		return err
	}
	// Recovery must not find a segment that has been shrunk.
	if err := l.fs.SyncDir(l.dir); err != nil {
		return fmt.Errorf("remove %s/%s: %w", l.dir, r.name, err)
	}
	if l.isShortOfSpace() {
		return nil
	}
	paidLogBytes := l.stats.logBytes.Load()
	for size := r.bytes; size > 0 && !l.isStopped(); {
		isIdle := l.isIdle()
		if isIdle {
			size -= idleShrinkStepBytes
		} else {
			size -= shrinkStepBytes
		}
		start := l.now()
		if err := f.Truncate(max(size, 0)); err != nil {
			return fmt.Errorf("shrink the removed file %s/%s: %w", l.dir, r.name, err)
		}
		if isIdle {
			continue
		}
		if l.stats.logBytes.Load() >= paidLogBytes+shrinkStepBytes {
			paidLogBytes += shrinkStepBytes
			continue
		}
		const maxPause = 10 * time.Millisecond // in case the clock has jumped
		m.timer.Reset(min(shrinkPauseFactor*l.now().Sub(start), maxPause))
		select {
		case <-l.stop:
		case <-m.timer.C:
		}
	}
	return nil
}

// removingSpareCount returns the number of spare files that wait for the remover goroutine. The caller
// holds k.mu.
func (k *segmentManager) removingSpareCount() (n int64) {
	for _, r := range k.removals {
		if r.seg == nil {
			n++
		}
	}
	return n
}

// hasSpareFiles reports whether any spare file still exists.
func (k *segmentManager) hasSpareFiles() bool {
	if k.lane.stats.spareSegments.Load() > 0 { // read first, because a spare is queued before it is uncounted
		return true
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.removingSpareCount() > 0
}
