package wal

import (
	"fmt"
	"sync"
	"sync/atomic"
)

// segment is one file of a lane. The lane's goroutine owns the fields without a lock note.
type segment struct {
	segmentHeader
	name string // file name in the lane's directory
	file *pooledFile

	// pos is where the next group goes. Invariant: a multiple of blockSize, segmentDataStart <= pos <= size -
	// blockSize.
	pos int64
	// footerPos is the footer's place in a sealed segment, 0 without one.
	footerPos int64
	sealed    bool
	shards    map[uint64]struct{} // shards with runs here; under index.mu
	// indexEntries counts sparse entries of this segment in memory, to bound the footer; under index.mu.
	indexEntries    int
	lastWriteMicros int64 // written time of its last group
	// contentBytes is what it held when it was sealed: the owner's groups with their padding, and batches that were moved here
	// without. So a batch is moved for the padding around it once and not again and again.
	contentBytes int64
	// corrupt says that part of it did not read back. It is not freed while any shard misses offsets: the file is what
	// a repair would start from.
	corrupt atomic.Bool

	// refs counts readers; a segment is recycled only when it is retired and nobody holds it. Starts at 1 for the
	// lane.
	refs       atomic.Int32
	onReleased func(*segment) // called once by whoever lets go last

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

// acquire keeps the file open and unrecycled. It is called under index.mu while an extent still points here, so the lane's
// own hold is not gone yet.
func (s *segment) acquire() { s.refs.Add(1) }

func (s *segment) release() {
	switch n := s.refs.Add(-1); {
	case n == 0:
		s.onReleased(s)
	case n < 0:
		panic(fmt.Sprintf("BUG: wal: segment %d has %d holders", s.epoch, n))
	}
}

// addContent adds a group to what the segment holds.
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

// maxFooterBytes bounds what the footer of s can take when entries more directory entries are written to it, without the
// echo of the group before.
func (s *segment) maxFooterBytes(entries int) int64 {
	n := s.indexEntries + entries
	return alignUp(int64(groupHeadLen(2, 0) + 2*batchHeaderSize + 8 + n*(runSize+indexEntrySize)))
}

// freeBytes is what groups may still take in s when the footer and the seal must fit behind them.
func (s *segment) freeBytes(entries int) int64 {
	return s.size - blockSize - s.pos - s.maxFooterBytes(entries)
}

// segmentIndex is the footer of a sealed segment in memory.
type segmentIndex struct {
	runs     map[uint64][]sparseRun
	lastUsed atomic.Int64 // tick of last use, for eviction
}

type sparseRun struct {
	offsetRun
	index []indexEntry
}
