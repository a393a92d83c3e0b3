package wal

import (
	"fmt"
	"sync"
	"time"
)

// zeroState keeps the zeroing of a fresh segment and the groups written into it apart. Zeros go strictly ahead of the
// groups, a chunk at a time; the lane's goroutine waits for at most one chunk, and only when its group would meet it.
type zeroState struct {
	mu        sync.Mutex
	idle      sync.Cond
	zeroedTo  int64 // blocks before this were written since the file was made
	busyFrom  int64 // the chunk that is being zeroed, empty when equal
	busyTo    int64
	groupsEnd int64 // groups reach up to here
	limit     int64 // no zeros at or past this: the seal block
}

func (z *zeroState) init(s *segment) {
	z.idle.L = &z.mu
	z.zeroedTo, z.groupsEnd, z.limit = segmentDataStart, s.pos, s.size-blockSize
	if s.recycled {
		z.zeroedTo = z.limit
	}
}

// claim reserves [pos, pos+n) for a group. It reports whether all of its blocks had been written before, and whether
// the zeros are less than half of distance ahead.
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

// beginChunk reserves the next chunk to zero, none when the zeros are distance ahead of the groups.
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

// finishChunk ends the chunk that next gave.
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

// bytesAhead is how far the zeros reach beyond the groups.
func (z *zeroState) bytesAhead() int64 {
	z.mu.Lock()
	defer z.mu.Unlock()
	return z.zeroedTo - z.groupsEnd
}

const (
	// maxSyncBytesForZeroing is how much log a sync may make durable for zeros to be worth writing. A sync of fallocated blocks also
	// waits for the file system to note that they are written: about 100 us, which a small group feels. Above it the
	// disk's bandwidth is what counts, of which zeros take as much as the log itself.
	maxSyncBytesForZeroing = 128 << 10
	// zeroResumeDelay is the idle time after which zeroing resumes.
	zeroResumeDelay = time.Second
	// syncSizeWindow is how many syncs, or how many times maxSyncBytesForZeroing without one, a syncSizeEstimator looks back.
	syncSizeWindow = 8
)

// A syncSizeEstimator follows how much log one sync makes durable.
type syncSizeEstimator struct {
	bytes           int64 // 0 until it is known
	syncs, logBytes uint64
}

// update takes the counts of syncs and of bytes of log so far.
func (s *syncSizeEstimator) update(syncs, bytes uint64) {
	n, grown := syncs-s.syncs, bytes-s.logBytes
	if n >= syncSizeWindow || grown >= syncSizeWindow*maxSyncBytesForZeroing {
		s.bytes = int64(grown / max(n, 1))
		s.syncs, s.logBytes = syncs, bytes
	}
}

// zeroAhead zeroes one chunk where the log will go and returns when to go on, 0 when the zeros are far enough ahead.
// Within the active segment it works in idle time unless the zeros are about to be caught up with, since a sync of a
// group also waits for zeros of the same file. While syncs are of much log each (maxSyncBytesForZeroing) it rests until the lane is
// idle.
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
		if left := k.zeroPausedUntil.Sub(now); left > 0 && left <= zeroResumeDelay { // a clock that was set back ends the rest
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
		if from, to = next.zero.beginChunk(left, zeroChunkBytes); from == to {
			return 0
		}
	}
	if len(k.zeros) < int(to-from) {
		k.zeros = make([]byte, to-from)
	}
	err := l.writeZeros(target.name, k.zeros[:to-from], from)
	target.zero.finishChunk(err == nil)
	if err != nil {
		l.logFailureOnce("zero", fmt.Errorf("zero %s at byte %d, the segment goes on without: %w", target.name, from, err))
		return 0
	}
	l.stats.zeroedBytes.Add(uint64(to - from))
	return pace
}

// writeZeros writes and syncs through a descriptor of its own: a failed write-back is reported once per descriptor, and
// this sync must not take the report that the lane's next one is owed.
func (l *Lane) writeZeros(name string, zeros []byte, at int64) error {
	f, err := l.fs.Open(l.dir+"/"+name, false)
	if err != nil {
		return err
	}
	defer f.Close()
	return l.manager.backend.Write(f, [][]byte{zeros}, at, true)
}

// writtenTo is how far the segment has been written, by groups or zeros.
func (z *zeroState) writtenTo() int64 {
	z.mu.Lock()
	defer z.mu.Unlock()
	return max(z.zeroedTo, z.groupsEnd)
}
