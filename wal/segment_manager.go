package wal

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/core/pace"
)

// A segmentManager holds the state of the goroutine that manages a lane's segment files. The
// goroutine creates the next segment while the active segment fills, writes zeros ahead of the log,
// and recycles segments that retention has emptied.
type segmentManager struct {
	lane *Lane

	mu                   sync.Mutex
	segments             []*segment // segments of the log by epoch; the last is active
	nextSegment          *segment   // preallocated successor of the active segment, or nil
	rollingSegment       *segment   // the former nextSegment, until it has become the active segment
	rollInProgress       bool       // no segment may be created now; see isLastSegmentLost
	recycleQueue         []*segment // released and unreferenced, waiting to be recycled
	defragmentedSegments []*segment // by number
	retiredSegments      []*segment // released, but their files still exist
	removals             []removal  // files that wait for the remover goroutine, or that it is removing
	unstoredIndexes      []*segment // sealed segments whose index file is yet to be written
	closed               bool       // the lane is closed; files are closed on release
	// missingEpochs lists the segments that are absent or whose headers are unreadable. Checkpoints
	// keep listing them while any shard has missing offsets, so that a file restored from a backup
	// is not mistaken for a released segment.
	missingEpochs []uint64

	wake          chan struct{} // signals that there is work; capacity 1
	reclaimNeeded atomic.Bool   // data was trimmed or deleted, so segments may be freeable
	// usedBytes determines the size of new segments. It counts the bytes written to sealed segments,
	// including those that Open has found, and the batches that have needed a larger segment.
	usedBytes atomic.Int64
	// isLoadLight is set if the segment that was sealed last holds mostly padding.
	isLoadLight atomic.Bool
	// spareBudgetBytes is the space for spares beyond Options.SpareSegments. The defragmenter sets it.
	spareBudgetBytes atomic.Int64
	zeroSavings      zeroSavings

	// The remaining fields belong to the manager goroutine, or to Open before it starts.
	pool              *filePool
	backend           Backend // writes zeros; separate because a Backend is single-threaded
	spareFiles        []spareFile
	lastEpoch         uint64
	logID             uint64 // see segmentHeader
	minFreeDiskBytes  int64
	cannotPreallocate bool
	diskErrors        int              // see countDiskError
	failingTasks      map[string]bool  // tasks whose ongoing failure has been logged
	headroomLoggedAt  time.Time        // see setHeadroomError
	recheckPause      <-chan time.Time // not nil while recheckFreeSpace has to wait
	lastGroupCount    uint64           // groups written at the last check, to detect idleness
}

// wakeUp wakes the manager goroutine. It does not block.
func (k *segmentManager) wakeUp() { pace.Wake(k.wake) }

// addActiveSegment appends s to the log's segments as the new active segment, which completes a
// segment roll.
func (k *segmentManager) addActiveSegment(s *segment) {
	k.mu.Lock()
	k.segments = append(k.segments, s)
	k.rollingSegment = nil
	k.rollInProgress = false
	k.mu.Unlock()
}

// beginRoll reports whether there is a next segment, and keeps the manager from replacing it.
func (k *segmentManager) beginRoll() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.rollInProgress = k.nextSegment != nil
	return k.rollInProgress
}

// segmentsInUse returns the defragmented segments, the segments of the log, and the next segment.
func (k *segmentManager) segmentsInUse() []*segment {
	k.mu.Lock()
	defer k.mu.Unlock()
	all := slices.Concat(k.defragmentedSegments, k.segments)
	if k.nextSegment != nil {
		all = append(all, k.nextSegment)
	}
	return all
}

// acquireIfInUse acquires a segment, unless the lane has already released it.
func (k *segmentManager) acquireIfInUse(s *segment) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	inUse := slices.Contains(k.segments, s) || slices.Contains(k.defragmentedSegments, s)
	if inUse {
		s.acquire()
	}
	return inUse
}

// hasEmptySealedSegmentFrom reports whether a sealed segment with at least the given epoch has data, all
// of which is dead.
func (k *segmentManager) hasEmptySealedSegmentFrom(epoch uint64) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.ContainsFunc(k.segments[:len(k.segments)-1], func(s *segment) bool {
		return s.epoch >= epoch && s.hasDeadData() && s.liveBytes.Load() == 0
	})
}

// requestPurge sets purgeRequested in the segments for which shouldPurge returns true. It returns all
// segments with that flag whose files still exist.
func (k *segmentManager) requestPurge(shouldPurge func(s *segment, sealed bool) bool) (requested []*segment) {
	k.mu.Lock()
	defer k.mu.Unlock()
	consider := func(s *segment, sealed bool) {
		if s.purgeRequested.Load() || shouldPurge(s, sealed) {
			s.purgeRequested.Store(true)
			requested = append(requested, s)
		}
	}
	for i, s := range k.segments {
		consider(s, i < len(k.segments)-1)
	}
	for _, s := range slices.Concat(k.defragmentedSegments, k.retiredSegments) {
		consider(s, true)
	}
	for _, s := range []*segment{k.rollingSegment, k.nextSegment} {
		if s != nil {
			consider(s, false)
		}
	}
	return requested
}

// segmentEpochs returns the numbers of the segments to list in a checkpoint, oldest first. Segments
// whose files are missing are included while any shard has missing offsets.
func (k *segmentManager) segmentEpochs() []uint64 {
	k.mu.Lock()
	missing := len(k.missingEpochs) > 0
	k.mu.Unlock()
	if missing && !k.lane.idx.hasHoles() {
		k.mu.Lock()
		k.missingEpochs = nil
		k.mu.Unlock()
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	out := slices.Clone(k.missingEpochs)
	for _, s := range k.segments {
		out = append(out, s.epoch)
	}
	slices.Sort(out)
	return out
}

// takeNextSegment hands the preallocated next segment to the writer goroutine. It returns nil if no
// segment is ready.
func (k *segmentManager) takeNextSegment() *segment {
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.nextSegment
	k.nextSegment = nil
	k.rollingSegment = s
	k.rollInProgress = true
	k.lane.nextSegmentFreeBytes.Store(0)
	return s
}

// setNextSegment makes s the next segment and notifies the owner of the new capacity.
func (k *segmentManager) setNextSegment(s *segment) {
	l := k.lane
	k.mu.Lock()
	k.nextSegment = s
	s.capacityBytes = max(s.freeBytes(0)-l.controlReserveBytes()-l.checkpointBytes.Load(), 1)
	l.nextSegmentFreeBytes.Store(s.capacityBytes)
	k.mu.Unlock()
	if s.recycled {
		pace.Wake(l.defragmenter.wake) // the file's old data has a purge deadline
	}
	l.opts.Notify()
}

// run is the segment manager goroutine. It runs until the lane is closed.
func (k *segmentManager) run() {
	// The writer goroutine already logs a fallback to another backend.
	k.backend = newBackend(k.lane.opts.Backend, func(string) {})
	defer k.backend.Close()
	timer := stoppedTimer()
	defer timer.Stop()
	for {
		if wait := k.maintainSegments(); wait > 0 {
			timer.Reset(wait)
		}
		select {
		case <-k.lane.stop:
			return
		case <-k.wake:
		case <-timer.C:
		}
	}
}

const (
	managerRetryInterval = 200 * time.Millisecond // delay before failed maintenance is retried
	replaceRetryInterval = 5 * time.Millisecond   // the same while a batch waits for a larger segment
	zeroChunkBytes       = 1 << 20                // bytes zeroed per sync; limits how long a group can wait
)

// maintainSegments reclaims, recycles, creates and zeroes segments as needed. It returns the delay
// until it should run again, or zero to wait for wakeUp.
func (k *segmentManager) maintainSegments() time.Duration {
	l := k.lane
	var wait time.Duration
	retryAfter := func(d time.Duration) { wait = earlier(wait, d) }
	if l.Err() != nil {
		return 0
	}
	k.recycleSegments()
	if k.reclaimNeeded.Swap(false) {
		if err := k.releaseEmptySegments(); err != nil {
			k.reclaimNeeded.Store(true)
			if !errors.Is(err, ErrBusy) && !errors.Is(err, ErrClosed) {
				k.logFailureOnce("reclaim", err)
			}
			retryAfter(managerRetryInterval)
		} else {
			k.logFailureOnce("reclaim", nil)
		}
		k.recycleSegments()
	}
	retryAfter(k.revokePins())
	k.logFailureOnce("reserve", k.refillReserve())
	if k.needsNextSegment() {
		k.recycleSegments() // free a next segment that was too small
		s, err := k.createSegment()
		k.countDiskError(err)
		if err != nil {
			full := errors.Is(err, ErrDiskFull)
			want := l.neededSegmentBytes.Swap(0) // an oversized batch must not block normal segments
			if full {
				l.stats.diskFullErrors.Add(1)
			}
			diskFull := full && want == 0
			changed := l.diskFull.Swap(diskFull) != diskFull
			if minBytes := l.minRejectedBytes.Load(); full && want > 0 && (minBytes == 0 || want < minBytes) {
				l.minRejectedBytes.Store(want)
				k.recheckPause = time.After(managerRetryInterval)
				changed = true
			}
			if changed {
				l.opts.Notify() // appends that got ErrBusy now get ErrDiskFull
			}
			if full && !diskFull {
				k.wakeUp() // a segment of normal size may still fit
			}
			k.logFailureOnce("next", err)
			retryAfter(managerRetryInterval)
		} else {
			l.diskFull.Store(false)
			l.rejectedWrite.Store(nil)
			k.setHeadroomError(nil)
			k.logFailureOnce("next", nil)
			k.setNextSegment(s)
		}
	}
	if l.diskFull.Load() {
		k.logFailureOnce("headroom", k.rollIntoHeadroom())
		retryAfter(managerRetryInterval)
	}
	if l.neededSegmentBytes.Load() > 0 {
		retryAfter(replaceRetryInterval)
	}
	if l.minRejectedBytes.Load() > 0 && !k.recheckFreeSpace() {
		retryAfter(managerRetryInterval)
	}
	retryAfter(k.removeExpiredSpares())
	err := k.storeIndexFiles()
	k.logFailureOnce("index", err)
	if err != nil {
		retryAfter(defragRetryInterval)
	}
	retryAfter(k.zeroAhead())
	return wait
}

// logFailureOnce logs err unless the previous attempt of the same task also failed. A nil err
// records that the task has succeeded again, which is logged only for segment creation.
func (k *segmentManager) logFailureOnce(task string, err error) {
	if k.failingTasks[task] == (err != nil) {
		return
	}
	if k.failingTasks == nil {
		k.failingTasks = map[string]bool{}
	}
	k.failingTasks[task] = err != nil
	switch {
	case err != nil:
		k.lane.opts.Log(fmt.Sprintf("lane %d: %v", k.lane.opts.Lane, err))
	case task == "next":
		k.lane.opts.Log(fmt.Sprintf("lane %d: segments can be created again; appends resume", k.lane.opts.Lane))
	}
}

// needsNextSegment reports whether a next segment must be created. If the existing next segment is
// too small for a waiting batch and no reservation depends on it, that segment is queued for
// recycling and the result is true.
func (k *segmentManager) needsNextSegment() bool {
	l := k.lane
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.nextSegment == nil {
		return !k.rollInProgress
	}
	if k.rollInProgress {
		return false
	}
	capacity := k.nextSegment.capacityBytes
	want := l.neededSegmentBytes.Load()
	if want <= capacity {
		l.neededSegmentBytes.CompareAndSwap(want, 0) // keeps a request that has just arrived
		return false
	}
	// The second check below notifies the owner, whose retry wakes this goroutine again. This first check
	// avoids that cycle while a reservation is held. maintainSegments tries again after replaceRetryInterval.
	if k.isNextSegmentReserved() {
		return false
	}
	// reserveSpace adds to reservedBytes and then reads nextSegmentFreeBytes. This code clears
	// nextSegmentFreeBytes and then reads reservedBytes. Either the append sees that the capacity is
	// gone, or this code sees the reservation.
	l.nextSegmentFreeBytes.Store(0)
	if k.isNextSegmentReserved() {
		l.nextSegmentFreeBytes.Store(capacity)
		l.opts.Notify()
		return false
	}
	k.recycleQueue = append(k.recycleQueue, k.nextSegment)
	k.nextSegment = nil
	k.usedBytes.Add(want) // more batches of this size are likely
	return true
}

// isNextSegmentReserved reports whether the reserved bytes may need the next segment. activeSegmentFreeBytes is
// negative if control batches have used the reserve. The next segment is still unneeded then, provided that nothing is reserved.
func (k *segmentManager) isNextSegmentReserved() bool {
	return k.lane.reservedBytes.Load() > max(0, k.lane.activeSegmentFreeBytes.Load())
}

// IsOutOfSpace reports whether err was caused by a full disk or an exceeded quota.
func IsOutOfSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, ErrDiskFull)
}

// maxSegmentDiskErrors is the number of consecutive disk errors in createSegment that stops the lane. They take
// about a second.
const maxSegmentDiskErrors = 5

// countDiskError takes the result of createSegment, and stops the lane if the disk keeps failing. Appends would
// otherwise get ErrBusy indefinitely once the active segment is full, and no failed write would reveal the fault.
func (k *segmentManager) countDiskError(err error) {
	if !errors.Is(err, syscall.EIO) && !errors.Is(err, syscall.EROFS) {
		k.diskErrors = 0
		return
	}
	k.diskErrors++
	if k.diskErrors == maxSegmentDiskErrors {
		_ = k.lane.poison(err)
		k.lane.opts.Notify()
	}
}

// segmentGrowthFactor is the growth of a new segment for each byte that the lane has used. With the default
// options, the sixth segment has the full size, so a burst on a new lane meets only four additional rolls.
const segmentGrowthFactor = 4

// grownSegmentBytes returns the size of a new segment according to the lane's use. The active segment's
// content does not count, so the result does not depend on when the segment manager runs.
func (k *segmentManager) grownSegmentBytes() int64 {
	opts := &k.lane.opts
	size := min(opts.FirstSegmentBytes, opts.SegmentBytes)
	if k.lastEpoch > 0 {
		// The additional half lets the second segment hold a full commit group, with the default options.
		size += size/2 + segmentGrowthFactor*k.usedBytes.Load()
	}
	return min(alignToBlock(size), k.fullSegmentBytes())
}

// lightSegmentBytes limits new segments under a light load. It holds 2,000 groups of one block, so fewer than one
// group in a thousand waits for a roll.
const lightSegmentBytes = 8 << 20

// fullSegmentBytes returns the size at which segments stop growing. Only files of this size are reused.
func (k *segmentManager) fullSegmentBytes() int64 {
	if k.isLoadLight.Load() {
		return min(lightSegmentBytes, k.lane.opts.SegmentBytes)
	}
	return k.lane.opts.SegmentBytes
}

// countSealed adjusts the size of later segments to the use of s.
func (k *segmentManager) countSealed(s *segment) {
	k.usedBytes.Add(s.writePos)
	if !s.defragmented {
		k.isLoadLight.Store(s.dataBytes.Load()*100 < s.writePos*(100-sparseGainPercent))
	}
}

// createSegment creates the next segment and makes its header and name durable. It reuses a spare
// of the right size if possible. A new file takes at most an eighth of the free space, unless a
// single batch needs more, and never uses the disk reserve.
func (k *segmentManager) createSegment() (*segment, error) {
	l := k.lane
	minBytes := k.minSegmentBytes()
	// With very many shards, the checkpoint must not take most of each segment.
	size := max(k.grownSegmentBytes(), alignToBlock(2*l.checkpointBytes.Load()))
	if want := l.neededSegmentBytes.Load(); want > 0 {
		minBytes = k.segmentSizeFor(want)
		size = max(size, minBytes)
	}
	return k.createSegmentWithin(minBytes, size, k.marginBytes(priorityRecords))
}

// createSegmentWithin is like createSegment for a segment of minBytes to maxBytes that leaves marginBytes free.
func (k *segmentManager) createSegmentWithin(minBytes, maxBytes, marginBytes int64) (*segment, error) {
	l := k.lane
	h := segmentHeader{version: formatVersion, lane: l.opts.Lane, epoch: k.lastEpoch + 1, salt: l.opts.Rand(),
		size: maxBytes, createdMicros: l.now().UnixMicro(), logID: k.logID}
	name := segmentName(h.epoch)
	f, temp := k.openSpare(&h)
	if f == nil {
		free, err := l.fs.FreeBytes(l.dir)
		if err != nil {
			return nil, fmt.Errorf("get free space of %s: %w", l.dir, err)
		}
		h.size = max(min(maxBytes, free/8&^(blockSize-1)), minBytes)
		if free < h.size+marginBytes {
			return nil, fmt.Errorf("%w: %s has %d bytes free, but needs %d for a segment and %d in reserve; "+
				"free some space or lower retention", ErrDiskFull, l.dir, free, h.size, marginBytes)
		}
		temp = l.dir + "/" + fmt.Sprintf("%016x%s", h.epoch, tempSuffix)
		f, err = k.allocateFile(temp, h.size)
		if err != nil {
			return nil, err
		}
	}
	err := writeSegmentHeader(f, &h)
	if err == nil {
		err = l.fs.Rename(temp, l.dir+"/"+name)
	}
	if err == nil {
		err = l.fs.SyncDir(l.dir)
	}
	if err != nil {
		f.Close()
		// The temporary file holds no data. If removing it fails, the next Open removes it.
		_ = l.fs.Remove(temp)
		if IsOutOfSpace(err) {
			return nil, fmt.Errorf("%w: create segment %s: %w", ErrDiskFull, name, err)
		}
		return nil, fmt.Errorf("create segment %s: %w", name, err)
	}
	k.lastEpoch = h.epoch
	s := newSegment(h, name, k.pool.adopt(l.dir+"/"+name, f, true))
	s.onReleased = k.queueForRecycling
	return s, nil
}

// writeSegmentHeader writes both copies of a segment's header and syncs the file.
func writeSegmentHeader(f File, h *segmentHeader) error {
	block := make([]byte, blockSize)
	copy(block, appendSegmentHeader(nil, h))
	if err := f.Writev([][]byte{block, block}, 0); err != nil {
		return err
	}
	return f.Datasync()
}

// minFooterBytes is the space allowed for the footer of an empty segment.
const minFooterBytes = 2 * blockSize

// minSegmentCapacity is the number of bytes available for records in the smallest segment. A
// segment too small for any batch would be created and retired in an endless loop.
const minSegmentCapacity = 4 * blockSize

// minSegmentBytes returns the size of the smallest segment.
func (k *segmentManager) minSegmentBytes() int64 {
	return max(64<<10, k.segmentSizeFor(minSegmentCapacity))
}

// segmentSizeFor returns the size of the smallest segment that can hold a batch of cost bytes.
func (k *segmentManager) segmentSizeFor(cost int64) int64 {
	l := k.lane
	overhead := segmentDataStart + 2*blockSize + minFooterBytes + l.controlReserveBytes() + l.checkpointBytes.Load()
	return alignToBlock(cost + overhead)
}

// recheckFreeSpace reports whether the disk now has space for an oversized segment that could not
// be allocated earlier. If so, it makes the lane accept large batches again and calls
// Options.Notify.
func (k *segmentManager) recheckFreeSpace() bool {
	// A disk quota can leave space that is free but cannot be allocated. Without this pause, a waiting
	// batch would request one segment after another and never get ErrDiskFull.
	if k.recheckPause != nil {
		select {
		case <-k.recheckPause:
			k.recheckPause = nil
		default:
			return false
		}
	}
	l := k.lane
	free, err := l.fs.FreeBytes(l.dir)
	k.mu.Lock()
	if k.nextSegment != nil {
		free += k.nextSegment.size // the larger segment would replace it
	}
	k.mu.Unlock()
	const margin = 64 << 10 // file system overhead beyond the data blocks
	if err != nil || free < k.segmentSizeFor(l.minRejectedBytes.Load())+k.marginBytes(priorityRecords)+margin {
		return false
	}
	l.minRejectedBytes.Store(0)
	l.opts.Notify()
	return true
}

// allocateFile creates a file of size bytes, preallocated if the file system supports it.
func (k *segmentManager) allocateFile(name string, size int64) (File, error) {
	l := k.lane
	f, err := l.fs.Create(name)
	if err != nil {
		if IsOutOfSpace(err) {
			return nil, fmt.Errorf("%w: create %s: %w", ErrDiskFull, name, err)
		}
		return nil, fmt.Errorf("create %s: %w", name, err)
	}
	err = f.Allocate(size)
	if errors.Is(err, ErrPreallocateUnsupported) {
		if !k.cannotPreallocate {
			k.cannotPreallocate = true
			l.opts.Log(fmt.Sprintf("lane %d: the file system of %s cannot preallocate; "+
				"segments grow as they are written and syncs are slower", l.opts.Lane, l.dir))
		}
		err = f.Truncate(size)
	}
	if err != nil {
		f.Close()
		_ = l.fs.Remove(name)
		if IsOutOfSpace(err) {
			return nil, fmt.Errorf("%w: allocate %s of %d bytes: %w", ErrDiskFull, name, size, err)
		}
		return nil, fmt.Errorf("allocate %s of %d bytes: %w", name, size, err)
	}
	return f, nil
}
