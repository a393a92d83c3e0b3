package wal

import (
	"fmt"
	"sync"
	"time"
)

// A zeroState coordinates the zeroing of a new segment with the writer goroutine, so that zeros
// never overwrite a group. Zeros are written ahead of the groups in chunks. The writer waits only
// if its group overlaps the chunk in progress.
type zeroState struct {
	mu        sync.Mutex
	idle      sync.Cond
	zeroedTo  int64 // all blocks before this position have been written
	busyFrom  int64 // [busyFrom, busyTo) is the chunk being zeroed
	busyTo    int64
	groupsEnd int64 // position up to which groups are written or claimed
	limit     int64 // position at which zeroing stops: the seal block
}

func (z *zeroState) init(s *segment) {
	z.idle.L = &z.mu
	z.zeroedTo, z.groupsEnd, z.limit = segmentDataStart, s.pos, s.size-blockSize
	if s.recycled {
		z.zeroedTo = z.limit
	}
}

// claim reserves the bytes [pos, pos+n) for a group, waiting for an overlapping chunk to finish. It
// reports whether all of those blocks had been written before, and whether the zeros are now less
// than distance/2 bytes ahead.
func (z *zeroState) claim(pos, n, distance int64) (zeroed, needsZeroing bool) {
	z.mu.Lock()
	defer z.mu.Unlock()
	z.groupsEnd = pos + n
	for z.busyFrom < z.busyTo && pos+n > z.busyFrom {
		z.idle.Wait()
	}
	zeroed = z.zeroedTo >= pos+n
	z.zeroedTo = max(z.zeroedTo, pos+n)
	return zeroed, z.zeroedTo < z.limit && z.zeroedTo-z.groupsEnd < distance/2
}

// beginChunk reserves and returns the next range to zero, of at most chunk bytes. The range is
// empty if the zeros are already distance bytes ahead of the groups.
func (z *zeroState) beginChunk(distance, chunk int64) (from, to int64) {
	z.mu.Lock()
	defer z.mu.Unlock()
	from = max(z.zeroedTo, z.groupsEnd)
	to = min(from+chunk, z.groupsEnd+distance, z.limit)
	if from >= to {
		return 0, 0
	}
	z.busyFrom, z.busyTo = from, to
	return from, to
}

// finishChunk ends the chunk reserved by beginChunk. If ok is false, zeroing of the segment stops.
func (z *zeroState) finishChunk(ok bool) {
	z.mu.Lock()
	if ok {
		z.zeroedTo = max(z.zeroedTo, z.busyTo)
	} else {
		z.limit = 0
	}
	z.busyFrom, z.busyTo = 0, 0
	z.idle.Broadcast()
	z.mu.Unlock()
}

// bytesAhead returns how far the zeros extend beyond the last group.
func (z *zeroState) bytesAhead() int64 {
	z.mu.Lock()
	defer z.mu.Unlock()
	return z.zeroedTo - z.groupsEnd
}

const (
	// maxSyncBytesForZeroing is the average amount of log per sync above which zeroing no longer
	// pays. Syncing preallocated but unwritten blocks also waits about 100 us for a file system
	// metadata update, which matters for small groups. Large groups are limited by disk bandwidth,
	// and zeroing doubles the bytes written.
	maxSyncBytesForZeroing = 128 << 10
	// zeroResumeDelay is the idle time after which paused zeroing resumes.
	zeroResumeDelay = time.Second
	// syncSizeWindow is the number of syncs over which a syncSizeEstimator averages. A window also
	// ends after syncSizeWindow*maxSyncBytesForZeroing bytes.
	syncSizeWindow = 8
)

// A syncSizeEstimator tracks the average number of log bytes per sync.
type syncSizeEstimator struct {
	bytes           int64 // current estimate; 0 until the first window ends
	syncs, logBytes uint64
}

// update refreshes the estimate from the lane's cumulative counts of syncs and log bytes.
func (s *syncSizeEstimator) update(syncs, bytes uint64) {
	n, grown := syncs-s.syncs, bytes-s.logBytes
	if n >= syncSizeWindow || grown >= syncSizeWindow*maxSyncBytesForZeroing {
		s.bytes = int64(grown / max(n, 1))
		s.syncs, s.logBytes = syncs, bytes
	}
}

// zeroAhead zeroes a chunk ahead of the log's write position. It returns the delay until the next
// call, or 0 if the zeros are far enough ahead.
//
// A group's sync also waits for zeros in the same file, so the active segment is zeroed only when
// the lane is idle or the groups are about to catch up. While syncs exceed maxSyncBytesForZeroing,
// zeroing pauses until the lane is idle.
func (l *Lane) zeroAhead() time.Duration {
	k := &l.manager
	if l.opts.ZeroAheadBytes < 0 || k.noAllocate {
		return 0
	}
	k.mu.Lock()
	active, next := k.segments[len(k.segments)-1], k.next
	k.mu.Unlock()
	pace := time.Duration(int64(time.Second) * zeroChunkBytes / l.opts.ZeroBytesPerSec)
	groups := l.stats.groups.Load()
	busy := groups != k.lastGroupCount
	k.lastGroupCount = groups
	k.syncSize.update(l.stats.syncs.Load(), l.stats.logBytes.Load())
	if k.syncSize.bytes > maxSyncBytesForZeroing {
		now := l.now()
		if busy {
			k.zeroPausedUntil = now.Add(zeroResumeDelay)
		}
		// If the clock was set back, left exceeds zeroResumeDelay and the pause ends.
		if left := k.zeroPausedUntil.Sub(now); left > 0 && left <= zeroResumeDelay {
			return max(left/8, pace)
		}
	}
	distance := max(l.opts.ZeroAheadBytes, l.stats.recentLogBytes(l.now(), l.opts.ZeroAheadBytes))
	target := active
	if busy && active.zero.bytesAhead() >= distance/4 {
		target = nil
	}
	var from, to int64
	if target != nil {
		from, to = target.zero.beginChunk(distance, zeroChunkBytes)
	}
	if from == to {
		target = next
		left := distance - max(0, active.size-active.zero.writtenTo())
		if next == nil || left <= 0 {
			if busy {
				return 4 * pace
			}
			return 0
		}
		from, to = next.zero.beginChunk(left, zeroChunkBytes)
		if from == to {
			return 0
		}
	}
	if len(k.zeros) < int(to-from) {
		k.zeros = make([]byte, to-from)
	}
	err := l.writeZeros(target.name, k.zeros[:to-from], from)
	target.zero.finishChunk(err == nil)
	if err != nil {
		l.logFailureOnce("zero", fmt.Errorf("zero %s at byte %d: %w; the segment is used without zeroing",
			target.name, from, err))
		return 0
	}
	l.stats.zeroedBytes.Add(uint64(to - from))
	return pace
}

// writeZeros writes and syncs zeros through a separate file descriptor. Linux reports a write-back
// failure once per descriptor, and this sync must not consume an error that the writer's next sync
// needs to see.
func (l *Lane) writeZeros(name string, zeros []byte, at int64) error {
	f, err := l.fs.Open(l.dir+"/"+name, false)
	if err != nil {
		return err
	}
	defer f.Close()
	return l.manager.backend.Write(f, [][]byte{zeros}, at, true)
}

// writtenTo returns the position up to which the segment has been written, by groups or zeros.
func (z *zeroState) writtenTo() int64 {
	z.mu.Lock()
	defer z.mu.Unlock()
	return max(z.zeroedTo, z.groupsEnd)
}
