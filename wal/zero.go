package wal

import (
	"fmt"
	"sync"
	"time"

	"felix/core/pace"
)

// A zeroFillState coordinates the zeroing of a new segment with the writer goroutine, so that zeros
// never overwrite a group. Zeros are written ahead of the groups in chunks. The writer waits only
// if its group overlaps the chunk in progress.
type zeroFillState struct {
	mu           sync.Mutex
	chunkDone    sync.Cond
	zeroedTo     int64 // all blocks before this position have been written
	chunkStart   int64 // [chunkStart, chunkEnd) is the chunk being zeroed
	chunkEnd     int64
	groupsEndPos int64 // position up to which groups are written or claimed
	limitPos     int64 // position at which zeroing stops: the seal block
}

func (z *zeroFillState) init(s *segment) {
	z.chunkDone.L = &z.mu
	z.zeroedTo, z.groupsEndPos, z.limitPos = segmentDataStart, s.writePos, s.size-blockSize
	if s.recycled {
		z.zeroedTo = z.limitPos
	}
}

// reserveForGroup reserves the bytes [pos, pos+n) for a commit group. If some of them are being
// zeroed, ok is false, and the caller must repeat the call after awaitChunk. No further chunk then
// overlaps the group. zeroed reports whether all of the group's blocks had been written before.
// needsZeroing reports whether less than half of aheadBytes remains zeroed after the group.
func (z *zeroFillState) reserveForGroup(pos, n, aheadBytes int64) (ok, zeroed, needsZeroing bool) {
	z.mu.Lock()
	defer z.mu.Unlock()
	z.groupsEndPos = pos + n
	if z.chunkOverlapsGroups() {
		return false, false, false
	}
	zeroed = z.zeroedTo >= pos+n
	z.zeroedTo = max(z.zeroedTo, pos+n)
	return true, zeroed, z.zeroedTo < z.limitPos && z.zeroedTo-z.groupsEndPos < aheadBytes/2
}

// awaitChunk blocks while zeros are being written to bytes that a group has asked for.
func (z *zeroFillState) awaitChunk() {
	z.mu.Lock()
	defer z.mu.Unlock()
	for z.chunkOverlapsGroups() {
		z.chunkDone.Wait()
	}
}

func (z *zeroFillState) chunkOverlapsGroups() bool {
	return z.chunkStart < z.chunkEnd && z.groupsEndPos > z.chunkStart
}

// beginChunk reserves and returns the next byte range to fill with zeros, which has at most
// maxBytes. The range is empty if the zeros already extend aheadBytes beyond the last commit group.
func (z *zeroFillState) beginChunk(aheadBytes, maxBytes int64) (from, to int64) {
	z.mu.Lock()
	defer z.mu.Unlock()
	from = max(z.zeroedTo, z.groupsEndPos)
	to = min(from+maxBytes, z.groupsEndPos+aheadBytes, z.limitPos)
	if from >= to {
		return 0, 0
	}
	z.chunkStart, z.chunkEnd = from, to
	return from, to
}

// finishChunk ends the chunk reserved by beginChunk. If ok is false, zeroing of the segment stops.
func (z *zeroFillState) finishChunk(ok bool) {
	z.mu.Lock()
	if ok {
		z.zeroedTo = max(z.zeroedTo, z.chunkEnd)
	} else {
		z.limitPos = 0
	}
	z.chunkStart, z.chunkEnd = 0, 0
	z.chunkDone.Broadcast()
	z.mu.Unlock()
}

// bytesAhead returns how far the zeros extend beyond the last group.
func (z *zeroFillState) bytesAhead() int64 {
	z.mu.Lock()
	defer z.mu.Unlock()
	return z.zeroedTo - z.groupsEndPos
}

const (
	// maxSyncBytesForZeroing is the average number of bytes per sync above which the lane stops
	// filling segments with zeros in advance. Zeroing saves a file system metadata update of about
	// 100 us per sync, which matters for small commit groups. Large groups are limited by disk
	// bandwidth, and zeroing doubles the bytes written.
	maxSyncBytesForZeroing = 128 << 10
	// zeroResumeDelay is the idle time after which paused zeroing resumes.
	zeroResumeDelay = time.Second
	// syncSizeWindow is the number of syncs over which a syncSizeEstimator averages. A window also
	// ends after syncSizeWindow*maxSyncBytesForZeroing bytes.
	syncSizeWindow = 8
)

// A syncSizeEstimator tracks the average number of log bytes per sync.
type syncSizeEstimator struct {
	bytesPerSync                          int64 // current estimate; 0 until the first window ends
	windowStartSyncs, windowStartLogBytes uint64
}

// update refreshes the estimate from the lane's cumulative counts of syncs and log bytes.
func (s *syncSizeEstimator) update(syncs, bytes uint64) {
	n, grown := syncs-s.windowStartSyncs, bytes-s.windowStartLogBytes
	if n >= syncSizeWindow || grown >= syncSizeWindow*maxSyncBytesForZeroing {
		s.bytesPerSync = int64(grown / max(n, 1))
		s.windowStartSyncs, s.windowStartLogBytes = syncs, bytes
	}
}

// zeroAhead zeroes a chunk ahead of the log's write position. It returns the delay until the next
// call, or 0 if the zeros are far enough ahead.
//
// A group's sync also waits for zeros in the same file, so the active segment is zeroed only when
// the lane is idle or the groups are about to catch up. While syncs exceed maxSyncBytesForZeroing,
// zeroing pauses until the lane is idle.
func (k *segmentManager) zeroAhead() time.Duration {
	l := k.lane
	if l.opts.ZeroAheadBytes < 0 || k.cannotPreallocate {
		return 0
	}
	k.mu.Lock()
	active, next := k.segments[len(k.segments)-1], k.nextSegment
	k.mu.Unlock()
	pause := pace.Cost(zeroChunkBytes, l.opts.ZeroBytesPerSec)
	groups := l.stats.groups.Load()
	busy := groups != k.lastGroupCount
	k.lastGroupCount = groups
	k.syncSize.update(l.stats.syncs.Load(), l.stats.logBytes.Load())
	if k.syncSize.bytesPerSync > maxSyncBytesForZeroing {
		now := l.now()
		if busy {
			k.zeroPausedUntil = now.Add(zeroResumeDelay)
		}
		// If the clock was set back, left exceeds zeroResumeDelay and the pause ends.
		if left := k.zeroPausedUntil.Sub(now); left > 0 && left <= zeroResumeDelay {
			return max(left/8, pause)
		}
	}
	distance := max(l.opts.ZeroAheadBytes, l.stats.recentLogBytes(l.now(), l.opts.ZeroAheadBytes))
	target := active
	if busy && active.zeroFill.bytesAhead() >= distance/4 {
		target = nil
	}
	var from, to int64
	if target != nil {
		from, to = target.zeroFill.beginChunk(distance, zeroChunkBytes)
	}
	if from == to {
		target = next
		left := distance - max(0, active.size-active.zeroFill.writtenTo())
		if next == nil || left <= 0 {
			if busy {
				return 4 * pause
			}
			return 0
		}
		from, to = next.zeroFill.beginChunk(left, zeroChunkBytes)
		if from == to {
			return 0
		}
	}
	if len(k.zeroBuf) < int(to-from) {
		k.zeroBuf = make([]byte, to-from)
	}
	err := k.writeZeros(target.name, k.zeroBuf[:to-from], from)
	target.zeroFill.finishChunk(err == nil)
	if err != nil {
		k.logFailureOnce("zero", fmt.Errorf("zero %s at byte %d: %w; the segment is used without zeroing",
			target.name, from, err))
		return 0
	}
	l.stats.zeroedBytes.Add(uint64(to - from))
	return pause
}

// writeZeros writes and syncs zeros through a separate file descriptor. Linux reports a write-back
// failure once per descriptor, and this sync must not consume an error that the writer's next sync
// needs to see.
func (k *segmentManager) writeZeros(name string, zeros []byte, at int64) error {
	f, err := k.lane.fs.Open(k.lane.dir+"/"+name, false)
	if err != nil {
		return err
	}
	defer f.Close()
	return k.backend.Write(f, [][]byte{zeros}, at, true)
}

// writtenTo returns the position up to which the segment has been written, by groups or zeros.
func (z *zeroFillState) writtenTo() int64 {
	z.mu.Lock()
	defer z.mu.Unlock()
	return max(z.zeroedTo, z.groupsEndPos)
}
