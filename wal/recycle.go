package wal

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"felix/core/pace"
)

const (
	// maxSpareAge is the time after which a spare file that was not reused is removed. A lane that writes
	// 20 kB/s fills a segment of the default size in that time.
	maxSpareAge = time.Hour
	// maxSpareAgeIfShortOfSpace replaces maxSpareAge on a nearly full disk, where other lanes need the space.
	maxSpareAgeIfShortOfSpace = 30 * time.Second
	// maxExtraSpares limits the spares beyond Options.SpareSegments. They cover retention that frees
	// several segments at once.
	maxExtraSpares = 3
)

// maxSpares returns the number of spare files that the lane may have now. Any goroutine may call it.
func (k *segmentManager) maxSpares() int {
	opts := &k.lane.opts
	if opts.SpareSegments < 0 {
		return 0
	}
	return opts.SpareSegments + int(min(k.spareBudgetBytes.Load()/opts.SegmentBytes, maxExtraSpares))
}

// setSpareBudget sets the space for extra spares, and has the segment manager remove those beyond it.
func (k *segmentManager) setSpareBudget(bytes int64) {
	before := k.maxSpares()
	k.spareBudgetBytes.Store(bytes)
	if k.maxSpares() < before {
		k.wakeUp()
	}
}

// A spareFile is a released segment file that is kept so that its blocks can be reused.
type spareFile struct {
	name          string
	bytes         int64 // 0 for a file that Open has found
	createdMicros int64 // time at which it became a spare
	expiresMicros int64 // time at which it is removed
}

// isSpareUsable reports whether a spare file may still be reused. After the clock was set back, its
// age is unknown.
func (k *segmentManager) isSpareUsable(f spareFile, nowMicros int64) bool {
	return f.createdMicros <= nowMicros && nowMicros < f.expiresMicros && f.bytes == k.fullSegmentBytes() &&
		k.lane.defragmenter.requests.Load() == 0
}

// openSpare opens a spare segment file of size h.size for reuse, sets h.recycled, and returns the
// file and its path. It returns a nil File if there is no such file.
func (k *segmentManager) openSpare(h *segmentHeader) (File, string) {
	k.removeExpiredSpares()
	last := len(k.spareFiles) - 1
	if last < 0 || h.size != k.spareFiles[last].bytes {
		return nil, ""
	}
	path := k.lane.dir + "/" + k.spareFiles[last].name
	f, err := k.lane.fs.Open(path, false)
	if err != nil {
		return nil, "" // the file is removed when it expires
	}
	k.spareFiles = k.spareFiles[:last]
	h.recycled = true
	k.lane.stats.recycledSegments.Add(1)
	return f, path
}

// removeExpiredSpares removes the spare files that may no longer be reused, and the oldest ones beyond
// maxSpares. It returns the time until the next check, or 0 if none is left.
func (k *segmentManager) removeExpiredSpares() (wait time.Duration) {
	if len(k.spareFiles) > 0 {
		now := k.lane.now().UnixMicro()
		surplus := len(k.spareFiles) - k.maxSpares()
		k.spareFiles = slices.DeleteFunc(k.spareFiles, func(f spareFile) bool {
			isInTheWay := now-f.createdMicros >= maxSpareAgeIfShortOfSpace.Microseconds() && k.lane.isShortOfSpace()
			if surplus <= 0 && !isInTheWay && k.isSpareUsable(f, now) {
				wait = earlier(wait, min(time.Duration(f.expiresMicros-now)*time.Microsecond, freeSpaceCheckInterval))
				return false
			}
			surplus--
			_, err := k.removeOrDefer(removal{name: f.name, bytes: f.bytes})
			k.logFailureOnce("retire", err)
			return true
		})
	}
	k.lane.stats.spareSegments.Store(int64(len(k.spareFiles)))
	return wait
}

// earlier returns the shorter of two delays, where 0 means never.
func earlier(a, b time.Duration) time.Duration {
	if a == 0 || b != 0 && b < a {
		return b
	}
	return a
}

// removeFile removes a file from the lane's directory, if it exists.
func (l *Lane) removeFile(name string) error {
	if err := l.fs.Remove(l.dir + "/" + name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove %s/%s: %w", l.dir, name, err)
	}
	return nil
}

// queueForRecycling queues a segment for recycling after its last reference is released. It may run on a
// reader's goroutine.
func (k *segmentManager) queueForRecycling(s *segment) {
	k.mu.Lock()
	closed := k.closed
	if !closed {
		k.recycleQueue = append(k.recycleQueue, s)
	}
	k.mu.Unlock()
	if closed {
		s.closeFiles()
		return
	}
	k.wakeUp()
}

// recycleSegments renames the segments in the recycle queue to spare files, or removes them if they
// cannot be reused. The log already records their release. The directory is synced only once for
// all segments, because appends may be waiting for the next segment, which is created afterwards.
func (k *segmentManager) recycleSegments() {
	l := k.lane
	k.mu.Lock()
	queue := k.recycleQueue
	k.recycleQueue = nil
	k.mu.Unlock()
	if len(queue) == 0 {
		return
	}
	before := len(k.spareFiles)
	isGone := map[*segment]bool{}
	for _, s := range queue {
		deferred, err := k.recycleSegment(s)
		isGone[s] = !deferred
		if err != nil {
			k.logFailureOnce("retire", err)
		}
	}
	// The renames must be durable before the files get new headers.
	if err := l.fs.SyncDir(l.dir); err != nil {
		for i := range k.spareFiles[before:] {
			k.spareFiles[before+i].expiresMicros = 0
		}
		k.logFailureOnce("retire", fmt.Errorf("retire segments of %s: %w", l.dir, err))
	}
	l.stats.spareSegments.Store(int64(len(k.spareFiles)))
	k.mu.Lock()
	k.retiredSegments = slices.DeleteFunc(k.retiredSegments, func(s *segment) bool { return isGone[s] })
	k.mu.Unlock()
	pace.Wake(l.defragmenter.wake) // a defragmentation may be waiting for the space
}

// recycleSegment turns the file of s into a spare or removes it, and removes its index file.
// deferred is true if the removal is left to the remover goroutine.
func (k *segmentManager) recycleSegment(s *segment) (deferred bool, err error) {
	l := k.lane
	s.closeFiles()
	indexErr := l.removeFile(s.name + indexSuffix)

	now := l.now().UnixMicro()
	oldest := now
	if since := l.oldestDeadMicros(s); since != 0 {
		oldest = min(since, now)
	}
	spare := spareFile{
		name:          fmt.Sprintf("%016x%s", s.epoch, spareSuffix),
		bytes:         s.size,
		createdMicros: now,
		expiresMicros: min(now+maxSpareAge.Microseconds(), oldest+l.maxReuseDelayMicros()),
	}
	isReusable := !s.defragmented && !k.cannotPreallocate && s.fullyWritten()
	// Purging a recycled file seals segments without data. If they were recycled in turn, an idle lane
	// would roll forever.
	isReusable = isReusable && s.dataBytes.Load() > 0 && !s.purgeRequested.Load()
	isReusable = isReusable && !s.owesReserve.Load()
	if !isReusable || len(k.spareFiles) >= k.maxSpares() || !k.isSpareUsable(spare, now) {
		deferred, err = k.removeOrDefer(removal{s.name, s.size, s})
		return deferred, errors.Join(indexErr, err)
	}
	if err := l.fs.Rename(l.dir+"/"+s.name, l.dir+"/"+spare.name); err != nil {
		return false, fmt.Errorf("retire %s/%s: %w", l.dir, s.name, err)
	}
	k.spareFiles = append(k.spareFiles, spare)
	return false, indexErr
}

// fullyWritten reports whether nearly every block of the segment has been written, so that it needs no
// zeroing when it is reused.
func (s *segment) fullyWritten() bool {
	s.zeroFill.mu.Lock()
	defer s.zeroFill.mu.Unlock()
	return s.zeroFill.zeroedTo >= s.size-blockSize || s.sealed && s.gapBytes() <= maxZeroedGapBytes
}
