package wal

import (
	"fmt"
	"sync/atomic"
)

// A segment is a file of a lane's log, or a defragmented segment. Only the writer goroutine accesses the
// fields of the active segment, and they do not change after the seal. The exceptions are the atomic
// fields, and the fields whose comment names a lock or an owner.
type segment struct {
	segmentHeader
	name string // file name in the lane's directory
	file *pooledFile

	// writePos is the byte position of the next group. It is a multiple of blockSize between
	// segmentDataStart and size - blockSize.
	writePos int64
	// footerPos is the byte position of a sealed segment's footer, or 0 if it has no footer.
	footerPos       int64
	sealed          bool
	lastWriteMicros int64 // write time of the last group
	capacityBytes   int64 // space that appends may reserve while this is the next segment

	// dataBytes and dataBatches count the batches of records and snapshot slots that were written to
	// the segment. liveBytes is the part of dataBytes that the index still refers to.
	dataBytes, dataBatches atomic.Int64
	liveBytes              atomic.Int64
	extentCount            atomic.Int64 // upper bound on the extents here, and thus on the footer's runs

	// index.mu guards these fields.
	slotCounts map[uint64]int // number of live snapshot slots here, by shard
	batchRefs  memoryIndex    // nil once the segment is sealed and has an index file
	indexFile  *pooledFile    // opened on first use, so the file may be missing

	indexBytes atomic.Int64 // size of the index file

	// corrupt is set if part of the segment is unreadable. Such a segment is not freed while any
	// shard has missing offsets, because a repair may need the file.
	corrupt atomic.Bool
	// suspect is set while the segment waits for a check by the scrubber outside of a pass.
	suspect atomic.Bool
	// failedScrub is set if the last check has found corruption. The scrubber owns it.
	failedScrub bool
	// released is set once the lane has dropped its reference in order to free the segment.
	released atomic.Bool
	// hasOldBlocks is set while a recycled file may hold data from its previous use.
	hasOldBlocks atomic.Bool
	// deadSinceMicros is the time at which the segment's first data died, or 0.
	deadSinceMicros atomic.Int64
	purgeRequested  atomic.Bool // set by DefragmentOffCore, by the scrubber, and by a rollback after the seal
	// owesReserve is set if the live data was defragmented while the RESERVE file was in use. The segment's space must
	// refill that file, or the next defragmentation would stall.
	owesReserve atomic.Bool
	// uncopyableBytes is the value of liveBytes after a defragmentation could not empty the segment
	// because of corruption. The segment is not defragmented again until liveBytes changes.
	uncopyableBytes atomic.Int64
	// The defragmenter owns these fields: liveBytes at its last survey, and the time of the last change.
	surveyedLiveBytes, changedMicros int64

	// refCount counts one reference for each read in progress and each pin, and one for the lane until it
	// releases the segment. The segment is recycled only after the count reaches zero.
	refCount   atomic.Int32
	onReleased func(*segment) // called once, when refCount reaches zero

	zeroFill zeroFillState
}

func newSegment(h segmentHeader, name string, f *pooledFile) *segment {
	s := &segment{segmentHeader: h, name: name, file: f, writePos: segmentDataStart}
	s.indexFile = f.pool.adopt(f.path+indexSuffix, nil, false)
	s.hasOldBlocks.Store(h.recycled)
	s.refCount.Store(1)
	s.zeroFill.init(s)
	return s
}

// acquire adds a reference, which prevents the segment from being closed or recycled. The caller
// must know that the lane's own reference still exists: it found s in the index while holding
// index.mu, or in a list of the segment manager while holding the manager's lock. A pin's
// reference serves the same purpose while the caller holds pinSet.mu.
func (s *segment) acquire() { s.refCount.Add(1) }

// release drops a reference, and calls onReleased if it was the last.
func (s *segment) release() {
	switch n := s.refCount.Add(-1); {
	case n == 0:
		s.onReleased(s)
	case n < 0:
		panic(fmt.Sprintf("BUG: wal: segment %d has reference count %d", s.epoch, n))
	}
}

// closeFiles closes the files of a segment that has no readers.
func (s *segment) closeFiles() {
	s.file.Close()
	s.indexFile.Close()
}

// countData adds the records and snapshot slots of a group to dataBytes and dataBatches.
func (s *segment) countData(dir []dirEntry) {
	var bytes, batches int64
	for i := range dir {
		if dir[i].kind < kindSetStart {
			bytes += int64(dir[i].size)
			batches++
		}
	}
	s.dataBytes.Add(bytes)
	s.dataBatches.Add(batches)
}

// defragmentedNumberShift divides a defragmented segment's number into two parts. The high bits are the epoch
// of the segment that was active when the defragmentation began, and the low bits count the defragmentations
// during that epoch.
const defragmentedNumberShift = 24

// activeEpoch returns the epoch of the segment that was active when the defragmentation that produced s began.
func (s *segment) activeEpoch() uint64 { return s.epoch >> defragmentedNumberShift }

// supersedes reports whether a batch in s takes precedence over its copy in a defragmented segment. That is
// the case if s may have been written after the defragmentation began.
func (s *segment) supersedes(defragmented *segment) bool {
	return !s.defragmented && s.epoch >= defragmented.activeEpoch()
}

// logOrder returns a key that sorts segments approximately by the age of their data.
func (s *segment) logOrder() uint64 {
	if s.defragmented {
		return s.epoch
	}
	return 1<<63 | s.epoch
}

// hasDeadData reports whether the index no longer refers to some of the segment's data. The snapshot
// slots of uncommitted entries count as dead until their commit.
func (s *segment) hasDeadData() bool {
	data := s.dataBytes.Load() // loaded first, because a write raises liveBytes before dataBytes
	return s.liveBytes.Load() < data
}

// liveShare returns the live fraction of the segment's data, from 0 to 1.
func (s *segment) liveShare() float64 {
	return min(float64(s.liveBytes.Load())/float64(max(s.dataBytes.Load(), 1)), 1)
}

// neededBytes estimates the disk space that the segment's live data would take after a defragmentation,
// which removes dead data and the padding of small groups.
func (s *segment) neededBytes() int64 {
	packedBytes := s.size
	if !s.defragmented {
		packedBytes = min(s.size, s.dataBytes.Load()+s.dataBatches.Load()*dirEntrySize)
	}
	return int64(float64(packedBytes) * s.liveShare())
}

// maxFooterBytes returns the maximum size of the segment's footer if extraBatches more batches are
// written to the segment. The size excludes the shard ends in the footer's group header.
func (s *segment) maxFooterBytes(extraBatches int) int64 {
	return footerGroupBytes(int(s.extentCount.Load())+extraBatches, 0)
}

// freeBytes returns the space left for commit groups in s. It excludes the space needed for the
// seal block and for the footer, assuming that extraBatches more batches are written.
func (s *segment) freeBytes(extraBatches int) int64 {
	return s.size - blockSize - s.writePos - s.maxFooterBytes(extraBatches)
}

// maxZeroedGapBytes limits the space between a recycled segment's footer and its seal that is
// zeroed during the seal. A full segment normally leaves less than one commit group unused.
const maxZeroedGapBytes = 2 << 20

// zeros is a read-only source of zero bytes.
var zeros [maxZeroedGapBytes]byte

// gapBytes returns the unused space before the seal block of a segment whose footer is written.
func (s *segment) gapBytes() int64 { return s.size - blockSize - s.writePos }

// sealWrite returns the buffers and the position of the write that seals a segment whose footer is
// written. In a recycled file it also zeroes the old data after the footer, if there is little.
func (s *segment) sealWrite(footerPos int64, lastSequence uint64) (bufs [][]byte, pos int64) {
	seal := appendSeal(nil, &segmentSeal{epoch: s.epoch, salt: s.salt, footerPos: footerPos, lastSequence: lastSequence})
	seal = append(seal, zeros[:blockSize-len(seal)]...)
	if gap := s.gapBytes(); s.recycled && gap > 0 && gap <= maxZeroedGapBytes {
		return [][]byte{zeros[:gap], seal}, s.writePos
	}
	return [][]byte{seal}, s.size - blockSize
}

// markSealed records that the segment's footer and seal are on disk.
func (s *segment) markSealed(footerPos int64) {
	s.footerPos = footerPos
	s.hasOldBlocks.Store(s.recycled && s.gapBytes() > maxZeroedGapBytes)
}
