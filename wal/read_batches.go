package wal

import (
	"errors"
	"fmt"
	"io"
	"slices"

	"felix/affinity/platform"
	"felix/core/poison"
	"felix/wal/record"
)

// A batchBuffer holds encoded batches that were read from segments. Readers and the defragmenter use it.
type batchBuffer struct {
	data    []byte
	batches []bufferedBatch
}

// A bufferedBatch is a batch in a batchBuffer. Its checksum has not been verified.
type bufferedBatch struct {
	batchRef
	segmentName string
	dataPos     int // position in batchBuffer.data
}

// reset empties the buffer, which invalidates the batches that decode has returned.
func (b *batchBuffer) reset() {
	poison.Fill(b.data)
	b.data = b.data[:0]
	b.batches = b.batches[:0]
}

// load reads the batches of refs from seg and appends them to the buffer. Neighbouring batches share
// a system call if the bytes between them add at most a quarter.
func (b *batchBuffer) load(seg *segment, f File, refs []batchRef) error {
	totalBytes := 0
	for i := range refs {
		totalBytes += int(refs[i].size)
	}
	b.data = slices.Grow(b.data, totalBytes)
	sharesReads := true
	for len(refs) > 0 {
		start, end := int64(refs[0].pos), refs[0].end()
		n := 1
		for ; sharesReads && n < len(refs); n++ {
			gap := int64(refs[n].pos) - end
			if gap < 0 || gap > int64(refs[n].size)/4 {
				break
			}
			end = refs[n].end()
		}
		dataPos := len(b.data)
		b.data = slices.Grow(b.data, int(end-start))[:dataPos+int(end-start)]
		got, err := f.ReadAt(b.data[dataPos:], start)
		if n > 1 && isBadSector(err) {
			sharesReads = false // the bad sector may be in a later batch, or between two batches
			b.data = b.data[:dataPos]
			continue
		}
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("wal: read %s at byte %d: %w", seg.name, start, err)
		}
		clear(b.data[dataPos+got:]) // the batches beyond the end of a truncated file fail their checksums
		for _, ref := range refs[:n] {
			b.batches = append(b.batches, bufferedBatch{ref, seg.name, dataPos + int(int64(ref.pos)-start)})
		}
		refs = refs[n:]
	}
	return nil
}

// encoded returns the bytes of a batch in the buffer.
func (b *batchBuffer) encoded(at *bufferedBatch) []byte { return b.data[at.dataPos:][:at.size] }

// isIntact reports whether a batch in the buffer matches its checksum.
func (b *batchBuffer) isIntact(at *bufferedBatch) bool { return checksum(b.encoded(at)) == at.crc }

// decode parses an intact batch into out, which then points into the buffer. A batch of records is
// reduced to the offsets of its reference.
func (b *batchBuffer) decode(at *bufferedBatch, out *Batch) error {
	if err := parseBatch(b.encoded(at), out); err != nil {
		return err
	}
	if out.Shard != at.shard || out.Base > at.from || out.End() < at.to() {
		return errBadBatch
	}
	return out.clipToOffsets(at.from, at.to())
}

// corruptionError returns the error for a batch that cannot be verified or decoded.
func (at *bufferedBatch) corruptionError(reason string) *CorruptionError {
	return &CorruptionError{Shard: at.shard, From: at.from, To: at.to(), Segment: at.segmentName,
		Position: int64(at.pos), Reason: reason}
}

// prefetchBatches asks the kernel to read the pages of the given batches. The disk then works on all
// of them in parallel. It also keeps the kernel's own read-ahead, which would mostly fetch the data of
// other shards, from starting.
func prefetchBatches(f File, refs []batchRef) {
	for len(refs) > 0 {
		start, end := int64(refs[0].pos), refs[0].end()
		n := 1
		for ; n < len(refs); n++ {
			pos := int64(refs[n].pos)
			if pos < start || pos >= alignToBlock(end)+blockSize {
				break
			}
			end = max(end, refs[n].end())
		}
		prefetch(f, start, end-start)
		refs = refs[n:]
	}
}

// prefetch asks the kernel to read n bytes of f at pos into the page cache. It does not wait for the
// disk. Errors are ignored, because the read itself fetches any missing pages.
func prefetch(f File, pos, n int64) {
	if fd, ok := f.Fd(); ok {
		_ = platform.Prefetch(fd, pos, n)
	}
}

// decodeIfIntact verifies and decodes a batch. ok is false if the batch is corrupt. The only error is
// record.ErrUnknownFormat.
func (b *batchBuffer) decodeIfIntact(at *bufferedBatch, out *Batch) (ok bool, err error) {
	if !b.isIntact(at) {
		return false, nil
	}
	err = b.decode(at, out)
	if errors.Is(err, record.ErrUnknownFormat) {
		return false, fmt.Errorf("wal: read shard %d at offset %d: %w", at.shard, at.from, err)
	}
	return err == nil, nil
}
