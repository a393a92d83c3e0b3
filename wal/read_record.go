package wal

import (
	"fmt"
	"sort"
	"sync"

	"felix/wal/record"
)

// This file implements point reads, which fetch a single batch and read only the group headers
// needed to find it.

const (
	// pointReadSizeBytes is the read size, in bytes, while searching for a group. It covers eight
	// groups of one small batch each.
	pointReadSizeBytes = 32 << 10
	// maxPooledBufferBytes is the size in bytes of the largest scanner buffer that is kept for reuse.
	maxPooledBufferBytes = 256 << 10
)

var pointReadScannerPool = sync.Pool{New: func() any { return &scanner{buf: make([]byte, pointReadSizeBytes)} }}

// withPooledScanner calls f with a pooled scanner for the segment.
func (s *segment) withPooledScanner(f func(sc *scanner) error) error {
	return s.file.withFile(func(file File) error {
		sc := pointReadScannerPool.Get().(*scanner)
		sc.file, sc.header = file, &s.segmentHeader
		sc.endPos = s.size - blockSize
		sc.bufPos, sc.bufLen = 0, 0
		err := f(sc)
		sc.file, sc.header = nil, nil
		if len(sc.buf) <= maxPooledBufferBytes {
			pointReadScannerPool.Put(sc)
		}
		return err
	})
}

// ReadRecordOffCore returns a copy of the payload of the record at the given offset. For a single
// record it is cheaper than a Reader, which reads ahead (see BenchmarkReadRecord). It blocks on
// disk I/O.
//
// It returns a *TrimmedError for an offset below the shard's start, a *CorruptionError,
// ErrUnknownShard, or an I/O error.
func (l *Lane) ReadRecordOffCore(shard uint64, at record.Offset) ([]byte, error) {
	if payload := l.tryPointRead(shard, at); payload != nil {
		return payload, nil
	}
	// Fall back to a Reader, which either reports the precise error or finds the record after
	// compaction has moved it.
	r := l.NewReaderOffCore(shard, at)
	defer r.Close()
	batches, err := r.Read(ReadLimits{Records: 1, To: at + 1})
	if err != nil {
		return nil, err
	}
	if len(batches) == 0 {
		return nil, fmt.Errorf("wal: shard %d has no record at offset %d yet", shard, at)
	}
	payload, _ := record.Next(batches[0].Records)
	return append([]byte{}, payload...), nil
}

// tryPointRead is the fast path of ReadRecordOffCore. It returns nil if it cannot read the record for
// any reason.
func (l *Lane) tryPointRead(shard uint64, at record.Offset) (payload []byte) {
	x := l.idx
	x.mu.RLock()
	s := x.shards[shard]
	var e *extent
	if s != nil && at >= s.start && at < s.end {
		e, _ = s.findExtent(at)
	}
	if e == nil {
		x.mu.RUnlock()
		return nil
	}
	seg := e.seg
	indexedPos, estimatedPos := estimatePosition(e.sparseIndex, at)
	seg.acquire()
	x.mu.RUnlock()
	defer seg.release()
	if indexedPos == 0 {
		entries, err := l.sealedIndexEntries(seg, shard, at)
		if err != nil {
			return nil
		}
		indexedPos, estimatedPos = estimatePosition(entries, at)
	}
	_ = seg.withPooledScanner(func(sc *scanner) error {
		var b Batch
		var ok bool
		var err error
		for back := int64(pointReadSizeBytes / 2); !ok && err == nil; back *= 4 {
			pos := sc.findGroupStart(max(estimatedPos-back, indexedPos))
			b, ok, err = sc.findBatch(pos, shard, at)
			if pos <= indexedPos {
				break
			}
		}
		if ok && b.clipToOffsets(at, at+1) == nil {
			found, _ := record.Next(b.Records)
			payload = append([]byte{}, found...)
		}
		return err
	})
	return payload
}

// estimatePosition uses a sparse index to find the byte position of an offset. indexedPos is the
// position of the last indexed group at or before the offset. estimatedPos is interpolated between
// two index entries, assuming evenly spaced records. Both are 0 if no entry precedes the offset.
func estimatePosition(entries []indexEntry, offset record.Offset) (indexedPos, estimatedPos int64) {
	i := sort.Search(len(entries), func(i int) bool { return entries[i].offset > offset })
	if i == 0 {
		return 0, 0
	}
	e := &entries[i-1]
	indexedPos = int64(e.groupBlock) * blockSize
	if i == len(entries) {
		return indexedPos, indexedPos
	}
	blocks, part := float64(entries[i].groupBlock-e.groupBlock),
		float64(offset-e.offset)/float64(entries[i].offset-e.offset)
	return indexedPos, indexedPos + int64(blocks*part)*blockSize
}

// findGroupStart returns the position of the first commit group that starts in the
// pointReadSizeBytes bytes after pos. If there is no such group, it returns pos.
func (s *scanner) findGroupStart(pos int64) int64 {
	for near := pos; near < pos+pointReadSizeBytes; near += blockSize {
		head, _, err := s.readRawHeader(near)
		if err != nil {
			break
		}
		if head != nil && parseGroupHeader(head, &s.group.groupHeader) == nil &&
			s.group.segmentEpoch == s.header.epoch && s.group.salt == s.header.salt {
			return near
		}
	}
	return pos
}

// findBatch searches the groups from pos onward for the batch that contains the shard's record at
// the given offset. It verifies checksums only for the matching group. ok is false if the search
// reaches a later record of the shard or the end of the groups.
func (s *scanner) findBatch(pos int64, shard uint64, at record.Offset) (b Batch, ok bool, err error) {
	for {
		head, bodyLen, err := s.readRawHeader(pos)
		if head == nil {
			return b, false, err
		}
		for i := range int(le.Uint16(head[60:])) {
			e := head[groupHeaderSize+i*dirEntrySize:]
			base, count := record.Offset(le.Uint64(e[8:])), record.Offset(le.Uint32(e[16:]))
			switch {
			case le.Uint64(e) != shard || count == 0:
			case at-base < count:
				return s.readBatch(pos, i)
			case at < base:
				return b, false, nil
			}
		}
		pos += alignToBlock(int64(len(head)) + int64(bodyLen))
	}
}

// readRawHeader returns the encoded header of the group at pos without verifying its checksum. head
// is nil if no group starts at pos.
func (s *scanner) readRawHeader(pos int64) (head []byte, bodyLen uint32, err error) {
	b, err := s.readBytes(pos, blockSize)
	if err != nil {
		return nil, 0, err
	}
	n, bodyLen, perr := peekGroupHeader(b)
	if perr != nil {
		return nil, 0, nil
	}
	if len(b) < n {
		b, err = s.readBytes(pos, n)
		if len(b) < n {
			return nil, 0, err
		}
	}
	return b[:n], bodyLen, nil
}

// readBatch reads and verifies batch i of the group at pos, without reading the group's other
// batches. ok is false if the header or the batch is corrupt, or if the group also truncates the
// batch's shard. err reports only I/O errors. The batch is valid until the scanner's next read.
func (s *scanner) readBatch(pos int64, i int) (b Batch, ok bool, err error) {
	head, _, err := s.readRawHeader(pos)
	g := &s.group
	if head == nil || parseGroupHeader(head, &g.groupHeader) != nil ||
		g.segmentEpoch != s.header.epoch || g.salt != s.header.salt ||
		i >= len(g.directory) {
		return b, false, err
	}
	e := &g.directory[i]
	body, err := s.readBytes(pos+g.batchPosition(i), int(e.size))
	if len(body) < int(e.size) || checksum(body) != e.crc || parseBatch(body, &b) != nil ||
		b.Kind.hasOffsets() && g.truncatesShard(e.shard) {
		return b, false, err
	}
	return b, true, nil
}
