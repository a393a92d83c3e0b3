package wal

import (
	"fmt"
	"sync"
	"sync/atomic"
)

// A segment is a file of a lane's log. Fields belong to the writer goroutine unless they are atomic
// or name a lock.
type segment struct {
	segmentHeader
	name string // file name in the lane's directory
	file *pooledFile

	// pos is the byte position of the next group. It is a multiple of blockSize between
	// segmentDataStart and size - blockSize.
	pos int64
	// footerPos is the byte position of a sealed segment's footer, or 0 if it has no footer.
	footerPos int64
	sealed    bool
	shards    map[uint64]struct{} // shards with records here; guarded by index.mu
	// indexEntries counts the segment's in-memory sparse index entries, from which the footer's
	// maximum size is computed. It is guarded by index.mu.
	indexEntries    int
	lastWriteMicros int64 // write time of the last group
	// contentBytes is the baseline for deciding whether the segment is sparse. It counts appended
	// groups with their padding, and moved batches without padding, so that padding causes a batch
	// to be moved at most once.
	contentBytes int64
	// corrupt is set if part of the segment is unreadable. Such a segment is not freed while any
	// shard has a hole, because a repair may need the file.
	corrupt atomic.Bool

	// refs is the reference count: one for each reader, and one for the lane until it releases the
	// segment. The segment is recycled only after refs reaches zero.
	refs       atomic.Int32
	onReleased func(*segment) // called once, when refs reaches zero

	loadMu      sync.Mutex
	cachedIndex atomic.Pointer[segmentIndex] // sparse index of a sealed segment, read on first use

	zero zeroState
}

func newSegment(h segmentHeader, name string, f *pooledFile) *segment {
	s := &segment{segmentHeader: h, name: name, file: f, pos: segmentDataStart, shards: map[uint64]struct{}{}}
	s.refs.Store(1)
	s.zero.init(s)
	return s
}

// acquire adds a reference, which prevents the segment from being closed or recycled. The caller
// holds index.mu and found s in the index, which guarantees that the lane's own reference still
// exists.
func (s *segment) acquire() { s.refs.Add(1) }

// release drops a reference, and calls onReleased if it was the last.
func (s *segment) release() {
	switch n := s.refs.Add(-1); {
	case n == 0:
		s.onReleased(s)
	case n < 0:
		panic(fmt.Sprintf("BUG: wal: segment %d has reference count %d", s.epoch, n))
	}
}

// addContent adds the group with header h to contentBytes.
func (s *segment) addContent(h *groupHeader) {
	if !h.local {
		s.contentBytes += h.diskLen()
		return
	}
	for i := range h.dir {
		if e := &h.dir[i]; e.flags&flagMoved != 0 {
			s.contentBytes += int64(e.size)
		}
	}
}

// maxFooterBytes returns the maximum size of the footer group after entries more batches are
// written to s. It excludes the footer's prevEnds.
func (s *segment) maxFooterBytes(entries int) int64 {
	n := s.indexEntries + entries
	return alignUp(int64(groupHeadLen(2, 0) + 2*batchHeaderSize + 8 + n*(runSize+indexEntrySize)))
}

// freeBytes returns the space left for groups in s, after allowing for the seal and for a footer
// that covers entries more batches.
func (s *segment) freeBytes(entries int) int64 {
	return s.size - blockSize - s.pos - s.maxFooterBytes(entries)
}

// A segmentIndex is the in-memory form of a sealed segment's footer and sparse index.
type segmentIndex struct {
	runs     map[uint64][]sparseRun
	lastUsed atomic.Int64 // indexCache.tick at the last use, for eviction
}

// A sparseRun is an offset run together with its sparse index entries.
type sparseRun struct {
	offsetRun
	index []indexEntry
}
