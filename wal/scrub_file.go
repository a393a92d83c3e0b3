package wal

import (
	"errors"
	"io"
	"io/fs"

	"felix/affinity/platform"
)

// scrubReadBytes limits a read of the scrubber, because a write to the same file may have to wait for it. The
// Go runtime aligns a buffer of this size to a page, which direct I/O requires.
const scrubReadBytes = 128 << 10

var errSegmentReleased = errors.New("wal: segment was released")

// A scrubFile reads a segment from the device at the scrubber's rate. Blocks that are unreadable or missing
// read as zeros, so that a scan continues after them.
type scrubFile struct {
	scrubber *scrubber
	seg      *segment
	file     File  // nil if the file has disappeared
	size     int64 // bytes in the file's complete blocks

	// lostBlocks has the positions of the blocks that could not be read. They may have held zeros, so a
	// checksum does not always reveal them.
	lostBlocks map[int64]bool
	err        error // the first failure that is not corruption
}

// openFile opens seg by its name, because the lane's own descriptor would hide that the file was removed.
func (c *scrubber) openFile(seg *segment) (*scrubFile, error) {
	if c.buf == nil {
		c.buf = make([]byte, scrubReadBytes)
	}
	f := &scrubFile{scrubber: c, seg: seg, lostBlocks: map[int64]bool{}}
	file, err := c.lane.fs.Open(c.lane.dir+"/"+seg.name, true)
	if errors.Is(err, fs.ErrNotExist) || isBadSector(err) {
		return f, nil
	}
	if err != nil {
		return nil, err
	}
	size, err := file.Size()
	if err != nil {
		file.Close()
		return nil, err
	}
	f.file = file
	f.size = blockStart(size)
	if fd, ok := file.Fd(); ok {
		if err := platform.BypassPageCache(fd); err != nil {
			c.logOnce(&c.loggedCachedReads, "the scrubber reads through the page cache, so it finds corruption "+
				"only in data that is not cached: enable direct I/O: %v", err)
		}
	}
	return f, nil
}

// blockStart returns the position of the block that contains pos.
func blockStart(pos int64) int64 { return pos &^ (blockSize - 1) }

func (f *scrubFile) close() {
	if f.file != nil {
		f.file.Close()
	}
}

// ReadAt implements io.ReaderAt. It returns errSegmentReleased once the lane wants to free the segment.
func (f *scrubFile) ReadAt(p []byte, pos int64) (n int, err error) {
	end := alignToBlock(pos + int64(len(p)))
	for start := blockStart(pos); start < end && f.err == nil; start += scrubReadBytes {
		blocks := f.scrubber.buf[:min(end-start, scrubReadBytes)]
		f.err = f.readBlocks(blocks, start)
		if f.err == nil {
			n += copy(p[n:], blocks[max(pos-start, 0):])
		}
	}
	return n, f.err
}

// readBlocks fills p with the whole blocks at pos. If that fails, it reads each block separately.
func (f *scrubFile) readBlocks(p []byte, pos int64) error {
	l := f.scrubber.lane
	if f.seg.released.Load() {
		return errSegmentReleased
	}
	if pos+int64(len(p)) <= f.size {
		if err := sleepUnlessStopped(l.opts.ScrubPause(len(p)), l.stop); err != nil {
			return err
		}
		n, err := f.file.ReadAt(p, pos)
		f.scrubber.updateStats(func(s *ScrubStats) { s.ReadBytes += uint64(n) })
		if !isBadSector(err) && !errors.Is(err, io.EOF) {
			return err
		}
	}
	if len(p) == blockSize {
		clear(p)
		f.lostBlocks[pos] = true
		return nil
	}
	for at := 0; at < len(p); at += blockSize {
		if err := f.readBlocks(p[at:at+blockSize], pos+int64(at)); err != nil {
			return err
		}
	}
	return nil
}

// hasLostBlock reports whether an earlier read has failed within r.
func (f *scrubFile) hasLostBlock(r byteRange) bool {
	for pos := blockStart(r.from); pos < r.to; pos += blockSize {
		if f.lostBlocks[pos] {
			return true
		}
	}
	return false
}
