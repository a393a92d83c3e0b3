package wal

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// segmentManager is what the keeper goroutine owns: segments before and after their life at the tail. It makes the next one
// while the present one fills, zeroes ahead, and recycles what retention has emptied.
type segmentManager struct {
	mu       sync.Mutex
	segments []*segment // that hold log, by epoch; the active one is last
	next     *segment   // ready for the lane to go on in
	sealing  bool       // the lane has taken next. No other is made before the seal, which skipLostOffsets relies on
	retired  []*segment // released and no longer held; recycle makes spares of them
	closed   bool       // files are closed as they are let go
	// missingEpochs are the epochs of segments that should be there and are not, or whose headers do not read. They stay in
	// the checkpoints while any shard misses offsets, so that a file that is put back is known and not taken for a
	// released one.
	missingEpochs []uint64

	wake          chan struct{} // there is work; holds one
	reclaimNeeded atomic.Bool   // some shard's start moved, so segments may be free

	// Only the keeper goroutine, and Open before it starts.
	pool            *filePool
	backend         Backend // writes zeros; one of its own, since the lane's belongs to the lane's goroutine
	spares          []string
	lastEpoch       uint64
	logID           uint64 // see segmentHeader
	reserveBytes    int64
	noAllocate      bool
	failing         map[string]bool // troubles that last, each of which is logged once
	zeros           []byte
	lastGroupCount  uint64 // groups written at the last look, to tell idle time
	syncSize        syncSizeEstimator
	zeroPausedUntil time.Time // no zeros before it, while syncs are of much log each
}

func (k *segmentManager) wakeUp() {
	select {
	case k.wake <- struct{}{}:
	default:
	}
}

func (k *segmentManager) addActive(s *segment) {
	k.mu.Lock()
	k.segments, k.sealing = append(k.segments, s), false
	k.mu.Unlock()
}

// segmentEpochs lists the segments for a checkpoint, oldest first.
func (l *Lane) segmentEpochs() []uint64 {
	k := &l.manager
	k.mu.Lock()
	missing := len(k.missingEpochs) > 0
	k.mu.Unlock()
	if missing && !l.idx.hasHoles() {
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

// takeNextSegment gives the next segment to the lane's goroutine, nil when none is ready.
func (l *Lane) takeNextSegment() *segment {
	k := &l.manager
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.next
	k.next, k.sealing = nil, true
	l.nextCapacity.Store(0)
	return s
}

func (l *Lane) setNextSegment(s *segment) {
	k := &l.manager
	k.mu.Lock()
	k.next = s
	l.nextCapacity.Store(s.freeBytes(0) - l.controlReserve())
	k.mu.Unlock()
	l.opts.Notify()
}

// managerLoop is the keeper goroutine.
func (l *Lane) managerLoop() {
	defer l.goroutines.Done()
	l.manager.backend = newBackend(l.opts.Backend, func(string) {}) // the lane's says so where there is no ring
	defer l.manager.backend.Close()
	timer := stoppedTimer()
	defer timer.Stop()
	for {
		if wait := l.maintainSegments(); wait > 0 {
			timer.Reset(wait)
		}
		select {
		case <-l.stop:
			return
		case <-l.manager.wake:
		case <-timer.C:
		}
	}
}

const (
	managerRetryInterval = 200 * time.Millisecond // how soon a full disk is looked at again
	zeroChunkBytes       = 1 << 20                // bytes zeroed and synced at once; bounds what a group may wait for
)

// maintainSegments does the work there is and returns when to run again. Zero means after the next poke.
func (l *Lane) maintainSegments() time.Duration {
	var wait time.Duration
	retryAfter := func(d time.Duration) {
		if wait == 0 || d < wait {
			wait = d
		}
	}
	if l.Err() != nil {
		return 0
	}
	l.recycle()
	if l.manager.reclaimNeeded.Swap(false) {
		if err := l.reclaimSegments(); err != nil {
			l.manager.reclaimNeeded.Store(true)
			if !errors.Is(err, ErrBusy) && !errors.Is(err, ErrClosed) {
				l.logFailureOnce("reclaim", err)
			}
			retryAfter(managerRetryInterval)
		} else {
			l.logFailureOnce("reclaim", nil)
		}
		l.recycle()
	}
	if l.needsNextSegment() {
		l.recycle() // a next segment that was too small makes room for the larger one
		s, err := l.createSegment()
		if err != nil {
			full := errors.Is(err, ErrDiskFull)
			want := l.wantedCapacity.Swap(0) // one large batch must not keep an ordinary segment from being made
			if full {
				l.stats.diskFull.Add(1)
			}
			diskFull := full && want == 0
			changed := l.diskFull.Swap(diskFull) != diskFull
			if minBytes := l.minRejectedCost.Load(); full && want > 0 && (minBytes == 0 || want < minBytes) {
				l.minRejectedCost.Store(want)
				changed = true
			}
			if changed {
				l.opts.Notify() // whoever waits as busy is refused now
			}
			if full && !diskFull {
				l.manager.wakeUp() // for an ordinary segment there may be room
			}
			l.logFailureOnce("next", err)
			retryAfter(managerRetryInterval)
		} else {
			l.diskFull.Store(false)
			l.logFailureOnce("next", nil)
			l.setNextSegment(s)
		}
	}
	if l.wantedCapacity.Load() > 0 {
		retryAfter(managerRetryInterval)
	}
	if l.minRejectedCost.Load() > 0 && !l.recheckFreeSpace() {
		retryAfter(managerRetryInterval)
	}
	if d := l.zeroAhead(); d > 0 {
		retryAfter(d)
	}
	return wait
}

// logFailureOnce logs a failure when it begins, and the end of a shortage of segments. Retries in between are not logged.
func (l *Lane) logFailureOnce(task string, err error) {
	k := &l.manager
	if k.failing[task] == (err != nil) {
		return
	}
	if k.failing == nil {
		k.failing = map[string]bool{}
	}
	k.failing[task] = err != nil
	switch {
	case err != nil:
		l.opts.Log(fmt.Sprintf("lane %d: %v", l.opts.Lane, err))
	case task == "next":
		l.opts.Log(fmt.Sprintf("lane %d: there is room for segments again, appends go on", l.opts.Lane))
	}
}

// needsNextSegment says whether a next segment is missing, dropping one that is too small for a batch that waits.
func (l *Lane) needsNextSegment() bool {
	k := &l.manager
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.next == nil {
		return !k.sealing
	}
	capacity := k.next.freeBytes(0) - l.controlReserve()
	if want := l.wantedCapacity.Load(); want > capacity {
		// promise adds first and then reads the room; here the room goes first and then promised is read. So either the
		// append sees that the room is gone, or we see the append.
		l.nextCapacity.Store(0)
		// activeCapacity is below 0 where control records have used the reserve. Without promises nobody needs the room.
		if reserved := l.reservedBytes.Load(); reserved <= max(0, l.activeCapacity.Load()) {
			k.retired = append(k.retired, k.next)
			k.next = nil
			return true
		}
		l.nextCapacity.Store(capacity)
		l.opts.Notify()
		return false
	}
	l.wantedCapacity.Store(0)
	return false
}

// IsOutOfSpace reports whether err comes of a full disk or quota.
func IsOutOfSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, ErrDiskFull)
}

// createSegment makes a segment that is durable under its name, from a spare when one fits. It takes at most an eighth of
// the free space unless a single batch needs more, and leaves the reserve.
func (l *Lane) createSegment() (*segment, error) {
	k := &l.manager
	size := l.opts.SegmentBytes
	minBytes := max(64<<10, l.segmentSizeFor(minSegmentCapacity))
	if want := l.wantedCapacity.Load(); want > 0 {
		minBytes = l.segmentSizeFor(want)
		size = max(size, minBytes)
	}
	h := segmentHeader{version: formatVersion, lane: l.opts.Lane, epoch: k.lastEpoch + 1, salt: l.opts.Rand(),
		size: size, createdMicros: l.now().UnixMicro(), logID: k.logID}
	if l.replicated.Load() {
		h.version = replicaFormatVersion
	}
	name := segmentName(h.epoch)
	f, temp, err := l.openSpare(&h)
	if err != nil {
		return nil, err
	}
	if f == nil {
		free, err := l.fs.FreeBytes(l.dir)
		if err != nil {
			return nil, fmt.Errorf("free space of %s: %w", l.dir, err)
		}
		h.size = max(min(size, free/8&^(blockSize-1)), minBytes)
		if free < h.size+k.reserveBytes {
			return nil, fmt.Errorf("%w: %s has %d bytes free, a segment of %d and the reserve of %d do not fit; "+
				"free some space or lower retention", ErrDiskFull, l.dir, free, h.size, k.reserveBytes)
		}
		temp = l.dir + "/" + fmt.Sprintf("%016x%s", h.epoch, tempSuffix)
		if f, err = l.allocateFile(temp, h.size); err != nil {
			return nil, err
		}
	}
	block := make([]byte, blockSize)
	copy(block, appendSegmentHeader(nil, &h))
	err = f.Writev([][]byte{block, block}, 0)
	if err == nil {
		err = f.Datasync()
	}
	if err == nil {
		err = l.fs.Rename(temp, l.dir+"/"+name)
	}
	if err == nil {
		err = l.fs.SyncDir(l.dir)
	}
	if err != nil {
		f.Close()
		// The temporary file holds nothing; the next open removes it if this does not.
		_ = l.fs.Remove(temp)
		if IsOutOfSpace(err) {
			return nil, fmt.Errorf("%w: make segment %s: %w", ErrDiskFull, name, err)
		}
		return nil, fmt.Errorf("make segment %s: %w", name, err)
	}
	k.lastEpoch = h.epoch
	s := newSegment(h, name, k.pool.adopt(l.dir+"/"+name, f, true))
	s.onReleased = l.retire
	return s, nil
}

// minFooterBytes is the footer of an empty segment.
const minFooterBytes = 2 * blockSize

// minSegmentCapacity is what the smallest segment takes besides control records. A segment without room for a batch would be
// made and dropped for ever.
const minSegmentCapacity = 4 * blockSize

// segmentSizeFor is the smallest segment that takes a batch of the given cost.
func (l *Lane) segmentSizeFor(cost int64) int64 {
	return alignUp(cost + l.controlReserve() + segmentDataStart + 2*blockSize + minFooterBytes)
}

// recheckFreeSpace checks whether there is space again for the segment that could not be allocated, and lets the refused
// appends try. Otherwise a batch that does not fit the next segment would be refused as busy for ever.
func (l *Lane) recheckFreeSpace() bool {
	free, err := l.fs.FreeBytes(l.dir)
	l.manager.mu.Lock()
	if l.manager.next != nil {
		free += l.manager.next.size // makes way for the larger one
	}
	l.manager.mu.Unlock()
	const margin = 64 << 10 // for what a file system takes besides the blocks of a file
	if err != nil || free < l.segmentSizeFor(l.minRejectedCost.Load())+l.manager.reserveBytes+margin {
		return false
	}
	l.minRejectedCost.Store(0)
	l.opts.Notify()
	return true
}

func (l *Lane) allocateFile(name string, size int64) (File, error) {
	f, err := l.fs.Create(name)
	if err != nil {
		if IsOutOfSpace(err) {
			return nil, fmt.Errorf("%w: create %s: %w", ErrDiskFull, name, err)
		}
		return nil, fmt.Errorf("create %s: %w", name, err)
	}
	err = f.Allocate(size)
	if errors.Is(err, ErrNoAllocate) {
		if !l.manager.noAllocate {
			l.manager.noAllocate = true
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
