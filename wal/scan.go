package wal

import (
	"errors"
	"fmt"
	"io"

	"felix/wal/record"
)

// A scanner iterates over the commit groups of a segment, reading the file through a buffer. After
// unreadable data, it resumes at the next block that starts a valid group.
type scanner struct {
	file      io.ReaderAt
	header    *segmentHeader
	endPos    int64 // position at which groups must end: the seal block or the end of file
	buf       []byte
	bufPos    int64 // file position of buf[0]
	bufLen    int   // number of valid bytes in buf
	bytesRead int64 // total, for statistics

	group scannedGroup // the current group
}

// A scannedGroup is a commit group parsed by a scanner. It is valid until the scanner's next read.
type scannedGroup struct {
	groupHeader
	pos               int64
	body              []byte // nil if the file ends before the body
	corruptBatchCount int    // number of batches with a checksum mismatch
	// skippedBytes is the number of unreadable bytes that precede pos.
	skippedBytes int64
}

// scanReadSizeBytes is the read size of a sequential scan, in bytes.
const scanReadSizeBytes = 1 << 20

func newScanner(f io.ReaderAt, h *segmentHeader, fileSize int64) *scanner {
	return &scanner{file: f, header: h, endPos: min(h.size-blockSize, fileSize),
		buf: make([]byte, min(scanReadSizeBytes, alignToBlock(h.size/8)))}
}

func (s *segment) newScanner() (*scanner, error) {
	size, err := s.file.Size()
	if err != nil {
		return nil, fmt.Errorf("wal: size of segment %s: %w", s.name, err)
	}
	return newScanner(s.file, &s.segmentHeader, size), nil
}

// readBytes returns the n bytes at position pos, reading them into the buffer if necessary. It
// returns fewer bytes at the end of the segment.
func (s *scanner) readBytes(pos int64, n int) ([]byte, error) {
	n = int(min(int64(n), s.endPos-pos))
	if n <= 0 {
		return nil, nil
	}
	if pos >= s.bufPos && pos+int64(n) <= s.bufPos+int64(s.bufLen) {
		return s.buf[pos-s.bufPos:][:n], nil
	}
	// Move the part that is already buffered to the front, so that a group that crosses the end of
	// the buffer is read only once.
	kept := 0
	if pos >= s.bufPos && pos < s.bufPos+int64(s.bufLen) {
		kept = int(s.bufPos + int64(s.bufLen) - pos)
	}
	from := s.buf[s.bufLen-kept : s.bufLen]
	if n > len(s.buf) {
		s.buf = make([]byte, alignToBlock(int64(n)))
	}
	copy(s.buf, from)
	want := int(min(int64(len(s.buf)), s.endPos-pos))
	got, err := s.file.ReadAt(s.buf[kept:want], pos+int64(kept))
	if err != nil && !errors.Is(err, io.EOF) {
		s.bufLen = 0
		return nil, err
	}
	s.bufPos, s.bufLen = pos, kept+got
	s.bytesRead += int64(got)
	return s.buf[:min(n, s.bufLen)], nil
}

// readGroup reads the group at pos and counts its corrupt batches. ok is false if no valid group
// header is there. err reports only I/O errors and record.ErrUnknownFormat.
func (s *scanner) readGroup(pos int64) (g *scannedGroup, ok bool, err error) {
	g = &s.group
	b, err := s.readBytes(pos, blockSize)
	if err != nil {
		return nil, false, err
	}
	headLen, bodyLen, perr := peekGroupHeader(b)
	if perr != nil {
		return nil, false, nil
	}
	total := int64(headLen) + int64(bodyLen)
	if alignToBlock(total) > s.header.size-blockSize-pos {
		return nil, false, nil
	}
	if len(b) < headLen {
		b, err = s.readBytes(pos, headLen)
		if err != nil {
			return nil, false, err
		}
	}
	err = parseGroupHeader(b, &g.groupHeader)
	// Without the salt, a payload that imitates a header could keep the lane from opening.
	isOwnGroup := g.lane == s.header.lane && g.segmentEpoch == s.header.epoch && g.salt == s.header.salt
	if isOwnGroup && errors.Is(err, record.ErrUnknownFormat) {
		return nil, false, fmt.Errorf("byte %d: %w", pos, err)
	}
	if err != nil || !isOwnGroup {
		return nil, false, nil
	}
	g.pos, g.body = pos, nil
	g.corruptBatchCount, g.skippedBytes = 0, 0
	b, err = s.readBytes(pos, int(total))
	if err != nil {
		return nil, false, err
	}
	if len(b) > headLen || bodyLen == 0 {
		g.body = b[headLen:]
	}
	off := 0
	for i := range g.directory {
		if !g.isBatchValid(i, off) {
			g.corruptBatchCount++
		}
		off += int(g.directory[i].size)
	}
	return g, true, nil
}

// isBatchValid reports whether batch i, which starts at byte off of the body, is complete and matches
// its checksum.
func (g *scannedGroup) isBatchValid(i, off int) bool {
	e := &g.directory[i]
	end := off + int(e.size)
	return end <= len(g.body) && checksum(g.body[off:end]) == e.crc
}

// next returns the first group at or after pos, or nil at the end of the segment. It sets the
// group's skippedBytes to its distance from pos.
func (s *scanner) next(pos int64) (*scannedGroup, error) {
	for from := pos; pos < s.endPos; pos += blockSize {
		g, ok, err := s.readGroup(pos)
		if err != nil {
			return nil, err
		}
		if ok {
			g.skippedBytes = pos - from
			return g, nil
		}
	}
	return nil, nil
}

// forEachBatch calls fn for each valid batch of g and onCorrupt for each corrupt batch, passing the
// batch's position in the group. It stops at the first error.
func (g *scannedGroup) forEachBatch(
	fn func(i int, b *Batch, at batchLocation) error, onCorrupt func(i int) error,
) error {
	var b Batch
	bodyPos := g.pos + int64(g.encodedLen())
	off := 0
	for i := range g.directory {
		e := &g.directory[i]
		from := off
		off += int(e.size)
		if g.corruptBatchCount > 0 && !g.isBatchValid(i, from) || off > len(g.body) ||
			parseBatch(g.body[from:off], &b) != nil ||
			b.Shard != e.shard || b.Base != e.baseOffset || b.Count != e.recordCount || b.Gap != e.gap ||
			b.Kind != e.kind {
			if err := onCorrupt(i); err != nil {
				return err
			}
			continue
		}
		if err := fn(i, &b, batchLocation{uint32(bodyPos + int64(from)), e.size, e.crc}); err != nil {
			return err
		}
	}
	return nil
}

// readSegmentHeader reads both copies of a segment's header. It returns the first valid copy and
// the number of invalid copies.
func readSegmentHeader(f io.ReaderAt) (h segmentHeader, invalidCount int, err error) {
	buf := make([]byte, blockSize+segmentHeaderSize)
	n, err := f.ReadAt(buf, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return h, 2, err
	}
	found := false
	for _, at := range []int{0, blockSize} {
		var c segmentHeader
		if n < at+segmentHeaderSize || parseSegmentHeader(buf[at:], &c) != nil {
			invalidCount++
			continue
		}
		if !found {
			h, found = c, true
		}
	}
	if !found {
		return h, invalidCount, errBadSegmentHeader
	}
	return h, invalidCount, nil
}

// readFooter returns the footer of a sealed segment and the group that contains it.
// ok is false if the seal or the footer is unreadable, in which case the caller must scan the
// segment.
func readFooter(f io.ReaderAt, h *segmentHeader, fileSize int64) (content *footer, g *scannedGroup, ok bool) {
	if fileSize < h.size {
		return nil, nil, false
	}
	var b [sealSize]byte
	if _, err := f.ReadAt(b[:], h.size-blockSize); err != nil {
		return nil, nil, false
	}
	var s segmentSeal
	if parseSeal(b[:], &s) != nil || s.epoch != h.epoch || s.salt != h.salt || s.footerPos < segmentDataStart ||
		s.footerPos%blockSize != 0 {
		return nil, nil, false
	}
	sc := scanner{file: f, header: h, endPos: min(h.size-blockSize, fileSize), buf: make([]byte, blockSize)}
	g, found, err := sc.readGroup(s.footerPos)
	if err != nil || !found || g.sequence != s.lastSequence || g.corruptBatchCount > 0 || !g.isFooter() {
		return nil, nil, false
	}
	err = g.forEachBatch(func(_ int, b *Batch, _ batchLocation) error {
		content, err = parseFooter(b.Records)
		return err
	}, func(int) error { return errBadMetadata })
	return content, g, err == nil
}
