package wal

import (
	"fmt"
	"sync"
	"sync/atomic"
)

// A segment is a file of a lane's log. Only the writer goroutine accesses its fields, unless they
// are atomic or their comment names a lock.
type segment struct {
	segmentHeader
	name string // file name in the lane's directory
	file *pooledFile

	// writePos is the byte position of the next group. It is a multiple of blockSize between
	// segmentDataStart and size - blockSize.
	writePos int64
	// footerPos is the byte position of a sealed segment's footer, or 0 if it has no footer.
	footerPos int64
	sealed    bool
	shards    map[uint64]struct{} // shards with records here; guarded by index.mu
	// indexEntryCount counts the segment's in-memory sparse index entries, from which the footer's
	// maximum size is computed. It is guarded by index.mu.
	indexEntryCount int
	lastWriteMicros int64 // write time of the last group
	// contentBytes is the size with which the segment's live bytes are compared to decide whether
	// to compact it. Appended groups count with their padding. Batches that compaction has already
	// copied count without padding, so that padding alone cannot cause them to be copied again.
	contentBytes int64
	// corrupt is set if part of the segment is unreadable. Such a segment is not freed while any
	// shard has missing offsets, because a repair may need the file.
	corrupt atomic.Bool

	// refCount counts one reference for each reader, and one for the lane until it releases the
	// segment. The segment is recycled only after the count reaches zero.
	refCount   atomic.Int32
	onReleased func(*segment) // called once, when refCount reaches zero

	indexLoadMu sync.Mutex
	cachedIndex atomic.Pointer[segmentIndex] // sparse index of a sealed segment, read on first use

	zeroFill zeroFillState
}

func newSegment(h segmentHeader, name string, f *pooledFile) *segment {
	s := &segment{segmentHeader: h, name: name, file: f, writePos: segmentDataStart, shards: map[uint64]struct{}{}}
	s.refCount.Store(1)
	s.zeroFill.init(s)
	return s
}

// acquire adds a reference, which prevents the segment from being closed or recycled. The caller
// holds index.mu and found s in the index, which guarantees that the lane's own reference still
// exists.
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

// addContentBytes adds the group with header h to contentBytes.
func (s *segment) addContentBytes(h *groupHeader) {
	if !h.localOnly {
		s.contentBytes += h.diskLen()
		return
	}
	for i := range h.directory {
		if e := &h.directory[i]; e.flags&flagRelocated != 0 {
			s.contentBytes += int64(e.size)
		}
	}
}

// maxFooterBytes returns the maximum size of the segment's footer if extraBatches more batches are
// written to the segment. The size excludes the shard ends in the footer's group header.
func (s *segment) maxFooterBytes(extraBatches int) int64 {
	n := s.indexEntryCount + extraBatches
	return alignToBlock(int64(groupHeaderLen(2, 0) + 2*batchHeaderSize + 8 + n*(offsetRunSize+indexEntrySize)))
}

// freeBytes returns the space left for commit groups in s. It excludes the space needed for the
// seal block and for the footer, assuming that extraBatches more batches are written.
func (s *segment) freeBytes(extraBatches int) int64 {
	return s.size - blockSize - s.writePos - s.maxFooterBytes(extraBatches)
}

// A segmentIndex is the in-memory form of a sealed segment's footer and sparse index.
type segmentIndex struct {
	runs     map[uint64][]indexedRun
	lastUsed atomic.Int64 // indexCache.accessCounter at the last use, for eviction
}

// A indexedRun is an offset run together with its sparse index entries.
type indexedRun struct {
	offsetRun
	sparseIndex []indexEntry
}
