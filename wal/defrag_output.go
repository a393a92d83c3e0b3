package wal

import (
	"errors"
	"fmt"
)

// A defragmented segment has the layout of a log segment, so the same code scans, verifies and indexes both.
// Its groups are local and numbered from 1, and its footer also lists its snapshot slots.

// smallGroupBytes is the size of the defragmenter's groups while the lane is in use. The defragmenter reads,
// writes and syncs one group at a time, and a sync of the log may have to wait for that I/O. With groups of
// 1 MiB, such a wait took up to 2 ms, which is three times the usual 99th percentile (2026-12-26).
const smallGroupBytes = 64 << 10

// minGroupBytes returns the lowest value of nextGroupBytes during the current defragmentation.
func (c *defragmenter) minGroupBytes() int {
	if c.isUrgent {
		return c.lane.opts.MaxGroupBytes
	}
	return min(smallGroupBytes, c.lane.opts.MaxGroupBytes)
}

// nextGroupBytes returns the size limit of the defragmenter's next group. The group may be as large as the
// log's own writes during the previous group, because the defragmenter must keep up with them.
func (c *defragmenter) nextGroupBytes() int {
	if c.lane.isIdle() {
		return c.lane.opts.MaxGroupBytes
	}
	return max(int(min(c.lastCreditBytes, int64(c.lane.opts.MaxGroupBytes))), c.minGroupBytes())
}

// maxOutputBytes returns an upper bound on the size of the defragmented segment for input.
func (c *defragmenter) maxOutputBytes(input *defrag) int64 {
	batches := int64(len(input.batches))
	// A group ends when it has maxGroupBatches, or when the next batch does not fit. Two consecutive
	// groups of the second kind hold more than minGroupBytes.
	groups := min(batches, 2*input.batchBytes/int64(c.minGroupBytes())+batches/maxGroupBatches+1)
	data := input.batchBytes + batches*dirEntrySize + groups*groupOverhead
	return segmentDataStart + alignToBlock(data) + footerGroupBytes(0, len(input.batches)) + blockSize
}

// A defragmentedWriter writes a defragmented segment.
type defragmentedWriter struct {
	l        *Lane
	header   segmentHeader
	file     File
	writePos int64
	sequence uint64

	input  batchBuffer
	group  groupBuffer
	footer footer
	refs   memoryIndex
}

// writeDefragmentedSegment copies the batches of input, which are sorted, into a new file, and makes the file and
// its name durable. Corrupt batches are left out. It uses the RESERVE file if the output might exceed
// freeBytes.
func (c *defragmenter) writeDefragmentedSegment(
	h segmentHeader, input *defrag, freeBytes int64,
) (*segment, *footer, error) {
	l := c.lane
	name := defragmentedName(h.epoch)
	path := l.dir + "/" + name
	temp := fmt.Sprintf("%s/%016x%s", l.dir, h.epoch, tempSuffix)
	w := defragmentedWriter{l: c.lane, header: h, writePos: segmentDataStart, refs: memoryIndex{}}
	var err error
	w.file, err = c.createOutputFile(temp, c.maxOutputBytes(input), freeBytes)
	if err != nil {
		_ = l.fs.Remove(temp) // if that fails, the next Open removes the file
		return nil, nil, err
	}
	footerPos, err := w.writeAll(input.batches)
	w.file.Close()
	if err == nil {
		err = l.fs.Rename(temp, path)
	}
	if err == nil {
		err = l.fs.SyncDir(l.dir)
	}
	if err != nil {
		// Either file is redundant, and the next Open deals with it if it cannot be removed.
		_ = l.fs.Remove(temp)
		_ = l.fs.Remove(path)
		return nil, nil, err
	}

	seg := newSegment(w.header, name, l.manager.pool.adopt(path, nil, false))
	seg.onReleased = l.manager.queueForRecycling
	seg.sealed = true
	seg.footerPos, seg.writePos = footerPos, w.writePos
	seg.batchRefs = w.refs
	seg.dataBytes.Store(w.footer.dataBytes)
	seg.dataBatches.Store(w.footer.dataBatches)
	return seg, &w.footer, nil
}

// createOutputFile creates a file with size bytes of preallocated space.
func (c *defragmenter) createOutputFile(path string, size, freeBytes int64) (File, error) {
	if size > freeBytes {
		return c.takeReserve(path)
	}
	f, err := c.lane.fs.Create(path)
	if err != nil {
		return nil, err
	}
	err = f.Allocate(size)
	if err == nil || errors.Is(err, ErrPreallocateUnsupported) {
		return f, nil
	}
	f.Close()
	if IsOutOfSpace(err) && size <= c.lane.reserve.bytes.Load() {
		return c.takeReserve(path) // another writer has taken the free space
	}
	return nil, err
}

// writeAll writes and syncs the whole file, and returns the position of its footer.
func (w *defragmentedWriter) writeAll(batches []liveBatch) (footerPos int64, err error) {
	w.l.defragmenter.resetPace()
	for len(batches) > 0 {
		start := w.l.now()
		maxBytes := w.l.defragmenter.nextGroupBytes()
		n, bytes := 1, int(batches[0].size)
		for n < min(len(batches), maxGroupBatches) && bytes+int(batches[n].size) <= maxBytes {
			bytes += int(batches[n].size)
			n++
		}
		if err := w.copyGroup(batches[:n]); err != nil {
			return 0, err
		}
		if err := w.l.defragmenter.pace(int64(bytes), start); err != nil {
			return 0, err
		}
		batches = batches[n:]
	}

	footerPos = w.writePos
	w.group.reset(w.l.opts.MaxGroupBytes)
	w.group.add(&Batch{Kind: kindFooter, Time: w.header.createdMicros, Records: appendFooter(nil, &w.footer)}, None, 0)
	if _, err := w.writeGroup(); err != nil {
		return 0, err
	}
	h := &w.header
	h.size = w.writePos + blockSize
	seal := appendSeal(nil, &segmentSeal{epoch: h.epoch, salt: h.salt, footerPos: footerPos, lastSequence: w.sequence})
	if err := w.file.Writev([][]byte{seal, zeros[:blockSize-len(seal)]}, w.writePos); err != nil {
		return 0, err
	}
	if err := w.file.Truncate(h.size); err != nil {
		return 0, err
	}
	return footerPos, writeSegmentHeader(w.file, h)
}

// copyGroup copies the given batches as one group.
func (w *defragmentedWriter) copyGroup(batches []liveBatch) error {
	if err := w.readBatches(batches); err != nil {
		return err
	}
	w.group.reset(w.l.opts.MaxGroupBytes)
	copied := make([]Batch, 0, len(batches))
	for i := range w.input.batches {
		at := &w.input.batches[i]
		var b Batch
		ok, err := w.input.decodeIfIntact(at, &b)
		if err != nil {
			return err
		}
		if !ok {
			continue // Lane.reportUncopiedData requests the repair of this batch.
		}
		w.group.add(&b, None, 0)
		copied = append(copied, b)
	}
	if len(copied) == 0 {
		return nil
	}
	pos, err := w.writeGroup()
	if err != nil {
		return err
	}
	for i, e := range w.group.directory {
		w.indexBatch(&copied[i], batchLocation{uint32(pos), e.size, e.crc})
		pos += int64(e.size)
	}
	// Sync each group, so that no large amount of dirty pages delays the syncs of the log.
	return w.file.Datasync()
}

// readBatches replaces the content of w.input with the given batches, in the same order.
func (w *defragmentedWriter) readBatches(batches []liveBatch) error {
	w.input.reset()
	var refs []batchRef
	for len(batches) > 0 {
		seg := batches[0].seg
		refs = refs[:0]
		for len(batches) > 0 && batches[0].seg == seg {
			refs = append(refs, batches[0].batchRef)
			batches = batches[1:]
		}
		err := seg.file.withFile(func(f File) error {
			prefetchBatches(f, refs)
			return w.input.load(seg, f, refs)
		})
		if isBadSector(err) {
			// A bad sector must not keep the other segments from being defragmented.
			seg.corrupt.Store(true)
			seg.uncopyableBytes.Store(seg.liveBytes.Load())
			w.l.scrubber.markSuspect(seg)
		}
		if err != nil {
			return err
		}
	}
	w.l.stats.defragReadBytes.Add(uint64(len(w.input.data)))
	return nil
}

// writeGroup appends w.group to the file, and returns the position of its first batch.
func (w *defragmentedWriter) writeGroup() (bodyPos int64, err error) {
	g := &w.group
	setChecksums(g.directory, g.body)
	w.sequence++
	h := groupHeader{lane: w.header.lane, segmentEpoch: w.header.epoch, salt: w.header.salt, sequence: w.sequence,
		writtenMicros: w.header.createdMicros, bodyLen: uint32(len(g.body)), localOnly: true, directory: g.directory}
	head := appendGroupHeader(nil, &h)
	padding := zeros[:h.diskLen()-int64(len(head)+len(g.body))]
	if err := w.file.Writev([][]byte{head, g.body, padding}, w.writePos); err != nil {
		return 0, err
	}
	bodyPos = w.writePos + int64(len(head))
	w.writePos += h.diskLen()
	w.l.stats.defragWrittenBytes.Add(uint64(h.diskLen()))
	return bodyPos, nil
}

// indexBatch adds a written batch to the footer and to the index.
func (w *defragmentedWriter) indexBatch(b *Batch, at batchLocation) {
	w.footer.dataBytes += int64(at.size)
	w.footer.dataBatches++
	w.l.stats.relocatedBatches.Add(1)
	if b.Kind == KindSnapshotSlot {
		w.footer.slots = append(w.footer.slots, storedSlot{shard: b.Shard, slot: b.Slot, offset: b.Base, batchLocation: at})
		return
	}
	ref := newBatchRef(b, at)
	w.refs.add(ref)
	w.footer.addToRuns(ref, savingRateOf(b, at.size))
}

// addToRuns adds a batch to the footer's runs. Batches must be added by shard and offset.
func (f *footer) addToRuns(ref batchRef, saving savingRate) {
	if n := len(f.runs); n > 0 {
		last := &f.runs[n-1]
		if e := last.extent(nil); last.shard == ref.shard && e.canAbsorb(new(ref.extent(nil))) {
			last.saving = last.saving.mixedWith(last.bytes, saving, ref.size)
			last.count += ref.count
			last.bytes += ref.size
			last.maxTimestampMillis = max(last.maxTimestampMillis, ref.maxTimestampMillis)
			return
		}
	}
	f.runs = append(f.runs, offsetRun{ref.shard, ref.from, ref.count, ref.size, ref.maxTimestampMillis, saving})
}
