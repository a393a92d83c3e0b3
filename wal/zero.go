package wal

import (
	"fmt"
	"sync"
	"sync/atomic"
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
	// journalBytesPerSync is what ext4 writes to its journal when a sync covers blocks that were never
	// written: a descriptor block, the inode's block and a commit block. XFS writes less, but its syncs
	// wait for the journal too.
	journalBytesPerSync = 3 * blockSize
	// maxZeroSavingsBytes limits a zeroSavings in both directions, and thus how long an earlier load has an
	// effect. After large groups, zeroing resumes within 256 syncs of one block.
	maxZeroSavingsBytes = 2 << 20
)

// A zeroSavings decides whether zeroing is worthwhile. It is the running sum of the journal bytes that
// zeroing saves the lane's groups, less the zeros that those groups need. Unlike an average over the last
// few syncs, it does not let a short lull in a heavy load start megabytes of zeroing.
type zeroSavings struct{ bytes atomic.Int64 }

// addGroup accounts for a written group of size bytes. The caller holds writer.mu.
func (z *zeroSavings) addGroup(size int64, synced bool) {
	sum := z.bytes.Load() - size
	if synced {
		sum += journalBytesPerSync
	}
	z.bytes.Store(min(max(sum, -maxZeroSavingsBytes), maxZeroSavingsBytes))
}

// isWorthwhile reports whether the lane should zero ahead. Any goroutine may call it.
func (z *zeroSavings) isWorthwhile() bool { return z.bytes.Load() >= 0 }

// zeroAhead zeroes a chunk ahead of the log's write position. It returns the delay until the next
// call, or 0 if the zeros are far enough ahead or not worthwhile.
//
// A group's sync also waits for zeros in the same file, so the active segment is zeroed only when
// the lane is idle or the groups are about to catch up.
func (k *segmentManager) zeroAhead() time.Duration {
	l := k.lane
	if l.opts.ZeroAheadBytes < 0 || k.cannotPreallocate || !k.zeroSavings.isWorthwhile() {
		return 0
	}
	k.mu.Lock()
	active, next := k.segments[len(k.segments)-1], k.nextSegment
	k.mu.Unlock()
	pause := pace.Cost(zeroChunkBytes, l.opts.ZeroBytesPerSec)
	groups := l.stats.groups.Load()
	busy := groups != k.lastGroupCount
	k.lastGroupCount = groups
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
	err := k.writeZeros(target.name, zeros[:to-from], from)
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
