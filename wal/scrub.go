package wal

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"felix/core/pace"
)

// This file decides when the scrubber checks which segment. doc.go describes the design.

const (
	// DefaultScrubBytesPerSec is the rate of a lane without Options.ScrubPause.
	DefaultScrubBytesPerSec = 16 << 20
	// suspectCheckInterval is the shortest time between two checks of the suspect segments. A client that
	// keeps reading a bad sector therefore cannot keep the scrubber from its pass.
	suspectCheckInterval = 10 * time.Second
)

// sleepUnlessStopped waits for d. It returns ErrClosed as soon as stop is closed.
func sleepUnlessStopped(d time.Duration, stop <-chan struct{}) error {
	select {
	case <-time.After(d):
		return nil
	case <-stop:
		return ErrClosed
	}
}

// ScrubStats describes the work of a lane's scrubber. The uint64 fields are counters since Open.
type ScrubStats struct {
	// PassBytes is the size of the segments of the current pass, and CheckedBytes is the part that has been
	// checked. Both are 0 between passes.
	PassBytes, CheckedBytes int64
	// CompletedMicros is the end of the last complete pass in Unix microseconds, or 0. It survives a restart.
	CompletedMicros int64
	// Failure is the error of a check that keeps failing for a reason other than corruption, or nil.
	Failure error

	Passes          uint64
	ReadBytes       uint64
	CorruptSegments uint64 // segments in which the scrubber has found corruption
	Errors          uint64 // checks that failed for another reason, and are repeated
}

// EmitMetrics calls emit with the exported name and the value of each metric in s.
func (s ScrubStats) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_storage_scrub_remaining_bytes", float64(s.PassBytes-s.CheckedBytes))
	emit("felix_storage_scrub_completed_timestamp_seconds", float64(s.CompletedMicros/1e6))
	emit("felix_storage_scrub_passes_total", float64(s.Passes))
	emit("felix_storage_scrub_read_bytes_total", float64(s.ReadBytes))
	emit("felix_storage_scrub_corrupt_segments_total", float64(s.CorruptSegments))
	emit("felix_storage_scrub_errors_total", float64(s.Errors))
}

// A scrubber holds the state of the goroutine that verifies a lane's segments.
type scrubber struct {
	wake chan struct{} // signals that a segment is suspect; capacity 1

	mu    sync.Mutex
	stats ScrubStats

	// The remaining fields belong to the scrubber goroutine.
	lane         *Lane
	state        scrubState
	remaining    []*segment       // segments that the current pass has yet to check, in logOrder
	nextPass     <-chan time.Time // nil during a pass, and without Options.ScrubInterval
	suspectPause <-chan time.Time // not nil while suspect segments have to wait
	buf          []byte           // see scrubFile; nil between passes
	checkErr     error            // latest failure of a check since checkSuspects last began

	loggedCheckError, loggedSaveError, loggedCachedReads bool
}

// ScrubStatsOffCore returns the progress of the lane's scrubber.
func (l *Lane) ScrubStatsOffCore() ScrubStats {
	l.scrubber.mu.Lock()
	defer l.scrubber.mu.Unlock()
	return l.scrubber.stats
}

func (c *scrubber) updateStats(change func(*ScrubStats)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.stats)
}

// isBadSector reports whether a read has failed because the device cannot return the stored data. The page cache
// reports EIO. Direct I/O passes on the status of Linux's block layer, which is ENODATA for a medium error and
// EILSEQ for a failed integrity check. ext4 and XFS report a wrong checksum of a file's metadata as EBADMSG.
func isBadSector(err error) bool {
	errno, _ := errors.AsType[syscall.Errno](err)
	return errno == syscall.EIO || errno == syscall.ENODATA || errno == syscall.EILSEQ || errno == syscall.EBADMSG
}

// markIfUnreadable has the scrubber check seg soon if err reports an unreadable sector. Any goroutine may
// call it.
func (c *scrubber) markIfUnreadable(seg *segment, err error) {
	if isBadSector(err) {
		c.markSuspect(seg)
	}
}

// markSuspect has seg checked ahead of the pass. Any goroutine may call it.
func (c *scrubber) markSuspect(seg *segment) {
	seg.suspect.Store(true)
	pace.Wake(c.wake)
}

// run is the scrubber goroutine. It runs until the lane is closed or poisoned.
func (c *scrubber) run() {
	l := c.lane
	if l.opts.ScrubInterval > 0 {
		c.resume()
	}
	for l.Err() == nil && !l.isStopped() {
		wake := c.wake
		if c.suspectPause != nil {
			wake = nil
		}
		var nextSegment <-chan time.Time
		if len(c.remaining) == 0 {
			c.buf = nil
		} else if len(wake) == 0 {
			nextSegment = time.After(0)
		}
		select {
		case <-l.stop:
		case <-c.suspectPause:
			c.suspectPause = nil
		case <-wake:
			c.checkSuspects()
		case <-c.nextPass:
			c.beginPass()
		case <-nextSegment:
			c.advancePass()
		}
	}
}

// segments returns the lane's segments in logOrder. The last is the active segment.
func (c *scrubber) segments() []*segment {
	k := &c.lane.manager
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.Concat(k.defragmentedSegments, k.segments)
}

// resume continues from the SCRUB file. Without that file, the age of the oldest segment decides when the
// first pass is due.
func (c *scrubber) resume() {
	segments := c.segments()
	state, ok := c.readState()
	if !ok {
		byAge := func(a, b *segment) int { return cmp.Compare(a.createdMicros, b.createdMicros) }
		state = scrubState{startedMicros: slices.MinFunc(segments, byAge).createdMicros}
	}
	c.state = state
	for _, seg := range segments {
		if slices.Contains(state.suspects, seg.logOrder()) {
			c.markSuspect(seg)
		}
	}
	c.updateStats(func(s *ScrubStats) { s.CompletedMicros = state.completedMicros })
	if state.lastEpoch == 0 {
		c.schedulePass()
		return
	}
	c.listRemaining(segments)
}

// schedulePass sets the timer for the next pass. If the clock was set back, the age of the previous pass is
// unknown, and the next pass starts at once.
func (c *scrubber) schedulePass() {
	var wait time.Duration
	if age := c.lane.now().Sub(time.UnixMicro(c.state.startedMicros)); age >= 0 {
		wait = c.lane.opts.ScrubInterval - age
	}
	c.nextPass = time.After(wait)
}

func (c *scrubber) beginPass() {
	segments := c.segments()
	c.nextPass = nil
	c.loggedCheckError = false
	c.state.startedMicros = c.lane.now().UnixMicro()
	c.state.lastEpoch = segments[len(segments)-1].epoch
	c.state.checkedOrder = 0
	c.listRemaining(segments)
}

// listRemaining selects the segments that the current pass has yet to check.
func (c *scrubber) listRemaining(segments []*segment) {
	var passBytes, checkedBytes int64
	for _, seg := range segments {
		epoch := seg.epoch
		if seg.defragmented {
			epoch = seg.activeEpoch()
		}
		if epoch > c.state.lastEpoch {
			continue
		}
		passBytes += seg.size
		if seg.logOrder() <= c.state.checkedOrder {
			checkedBytes += seg.size
		} else {
			c.remaining = append(c.remaining, seg)
		}
	}
	c.updateStats(func(s *ScrubStats) { s.PassBytes, s.CheckedBytes = passBytes, checkedBytes })
	c.recordProgress()
}

// advancePass checks the next segment of the current pass.
func (c *scrubber) advancePass() {
	seg := c.remaining[0]
	if !c.check(seg) {
		return
	}
	c.remaining = c.remaining[1:]
	c.state.checkedOrder = seg.logOrder()
	c.updateStats(func(s *ScrubStats) { s.CheckedBytes += seg.size })
	c.recordProgress()
}

// recordProgress saves the position of the current pass, and ends the pass if no segment remains.
func (c *scrubber) recordProgress() {
	if len(c.remaining) > 0 {
		c.save()
		return
	}
	c.remaining = nil
	c.state.lastEpoch = 0
	c.state.completedMicros = c.lane.now().UnixMicro()
	c.save()
	c.updateStats(func(s *ScrubStats) {
		s.PassBytes, s.CheckedBytes = 0, 0
		s.CompletedMicros = c.state.completedMicros
		s.Passes++
	})
	c.schedulePass()
}

func (c *scrubber) checkSuspects() {
	c.checkErr = nil
	for _, seg := range c.segments() {
		if seg.suspect.Swap(false) && !c.check(seg) {
			return
		}
	}
	c.updateStats(func(s *ScrubStats) { s.Failure = c.checkErr })
	c.suspectPause = time.After(suspectCheckInterval)
	if c.lane.opts.ScrubInterval > 0 {
		c.save()
	}
}

// check verifies seg, unless the lane has released it. A check that fails is repeated later. check returns
// false if the lane has been closed.
func (c *scrubber) check(seg *segment) bool {
	if !c.lane.manager.acquireIfInUse(seg) {
		return true
	}
	defer seg.release()
	err := c.verifySegment(seg)
	if errors.Is(err, ErrClosed) {
		return false
	}
	if err != nil && !errors.Is(err, errSegmentReleased) {
		c.updateStats(func(s *ScrubStats) { s.Errors++ })
		c.checkErr = fmt.Errorf("scrub %s: %w", seg.name, err)
		c.logOnce(&c.loggedCheckError, "%v; the check will be repeated", c.checkErr)
		c.markSuspect(seg)
	}
	return true
}

// save writes the SCRUB file. After a failure, the scrubber continues from its state in memory.
func (c *scrubber) save() {
	c.state.suspects = nil
	for _, seg := range c.segments() {
		if (seg.failedScrub || seg.suspect.Load()) && len(c.state.suspects) < maxStoredSuspects {
			c.state.suspects = append(c.state.suspects, seg.logOrder())
		}
	}
	if err := c.writeState(&c.state); err != nil {
		c.logOnce(&c.loggedSaveError, "save the scrubber's position: %v; a restart will repeat its work", err)
		return
	}
	c.loggedSaveError = false
}

// logOnce logs a message unless *logged is set, and sets it.
func (c *scrubber) logOnce(logged *bool, format string, args ...any) {
	if !*logged {
		c.lane.opts.Log(fmt.Sprintf("lane %d: %s", c.lane.opts.Lane, fmt.Sprintf(format, args...)))
	}
	*logged = true
}
