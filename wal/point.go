package wal

import (
	"fmt"
	"sort"
	"sync"

	"felix/wal/record"
)

// Point reads take one batch of the log and no more than what leads to it.

const (
	// pointReadWindow is how much is read at once on the way to a group: eight groups of one small batch each.
	pointReadWindow = 32 << 10
	// maxPooledWindow bounds the window that is kept for the next read.
	maxPooledWindow = 256 << 10
)

var pointScanners = sync.Pool{New: func() any { return &scanner{window: make([]byte, pointReadWindow)} }}

// withPointScanner runs f with a scanner of the segment for a point read.
func (s *segment) withPointScanner(f func(sc *scanner) error) error {
	return s.file.withFile(func(file File) error {
		sc := pointScanners.Get().(*scanner)
		sc.f, sc.header, sc.end, sc.windowPos, sc.windowLen = file, &s.segmentHeader, s.size-blockSize, 0, 0
		err := f(sc)
		sc.f, sc.header = nil, nil
		if len(sc.window) <= maxPooledWindow {
			pointScanners.Put(sc)
		}
		return err
	})
}

// ReadRecordOffCore returns the payload of one record, which is the caller's. BenchmarkReadRecord compares it with a
// Reader, which prepares to go on. It blocks for the disk.
//
// Errors: *TrimmedError below the start, *CorruptionError, ErrUnknownShard, or the failed read.
func (l *Lane) ReadRecordOffCore(shard uint64, at record.Offset) ([]byte, error) {
	if payload := l.readPoint(shard, at); payload != nil {
		return payload, nil
	}
	// A Reader finds out what is wrong, if anything is: retention may have moved the record meanwhile.
	r := l.NewReaderOffCore(shard, at)
	defer r.Close()
	batches, err := r.Read(ReadLimits{Records: 1, To: at + 1})
	if err != nil {
		return nil, err
	}
	if len(batches) == 0 {
		return nil, fmt.Errorf("wal: shard %d has no record %d yet", shard, at)
	}
	payload, _ := record.Next(batches[0].Records)
	return append([]byte{}, payload...), nil
}

// readPoint returns nil when it does not find the record.
func (l *Lane) readPoint(shard uint64, at record.Offset) (payload []byte) {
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
	indexedPos, estimatedPos := estimatePosition(e.entries, at)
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
	_ = seg.withPointScanner(func(sc *scanner) error {
		var b Batch
		var ok bool
		var err error
		for back := int64(pointReadWindow / 2); !ok && err == nil; back *= 4 {
			pos := sc.findGroupStart(max(estimatedPos-back, indexedPos))
			b, ok, err = sc.findBatch(pos, shard, at)
			if pos <= indexedPos {
				break
			}
		}
		if ok && b.clip(at, at+1) == nil {
			found, _ := record.Next(b.Records)
			payload = append([]byte{}, found...)
		}
		return err
	})
	return payload
}

// estimatePosition returns the position of the group that a sparse index names for an offset, which is that of the offset or one
// before it, and where the offset is if records are spread evenly. Both are 0 when the index does not name one.
func estimatePosition(entries []indexEntry, offset record.Offset) (known, likely int64) {
	i := sort.Search(len(entries), func(i int) bool { return entries[i].offset > offset })
	if i == 0 {
		return 0, 0
	}
	e := &entries[i-1]
	known = int64(e.block) * blockSize
	if i == len(entries) {
		return known, known
	}
	blocks, part := float64(entries[i].block-e.block), float64(offset-e.offset)/float64(entries[i].offset-e.offset)
	return known, known + int64(blocks*part)*blockSize
}

// findGroupStart returns the position of the first group that begins at pos or in the window behind it, else pos.
func (s *scanner) findGroupStart(pos int64) int64 {
	for near := pos; near < pos+pointReadWindow; near += blockSize {
		head, _, err := s.readRawHeader(near)
		if err != nil {
			break
		}
		if head != nil && parseGroupHeader(head, &s.g.groupHeader) == nil && s.g.epoch == s.header.epoch && s.g.salt == s.header.salt {
			return near
		}
	}
	return pos
}

// findBatch returns the batch with a shard's record, from the group at pos on. On the way it takes directories as they are;
// the group that it stops at is checked. It gives up where it sees a later record of the shard.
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
		pos += alignUp(int64(len(head)) + int64(bodyLen))
	}
}

// readRawHeader returns the encoded header of the group at pos, unchecked; nil when there is none.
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
		if b, err = s.readBytes(pos, n); len(b) < n {
			return nil, 0, err
		}
	}
	return b[:n], bodyLen, nil
}

// readBatch reads one batch of the group at pos: that of directory entry i. The header and the batch are read and checked,
// the rest of the group is not. ok is false when they do not read back; err is a failed read only. The batch lives
// until the scanner moves on.
func (s *scanner) readBatch(pos int64, i int) (b Batch, ok bool, err error) {
	head, _, err := s.readRawHeader(pos)
	g := &s.g
	if head == nil || parseGroupHeader(head, &g.groupHeader) != nil || g.epoch != s.header.epoch || g.salt != s.header.salt ||
		i >= len(g.dir) {
		return b, false, err
	}
	e := &g.dir[i]
	body, err := s.readBytes(pos+g.entryOffset(i), int(e.size))
	if len(body) < int(e.size) || checksum(body) != e.crc || parseBatch(body, &b) != nil ||
		b.Kind.hasOffsets() && g.truncatesShard(e.shard) {
		return b, false, err
	}
	return b, true, nil
}
