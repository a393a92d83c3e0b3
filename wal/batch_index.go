package wal

import (
	"fmt"
	"maps"
	"slices"
	"sort"

	"felix/wal/record"
)

// This file implements the second level of the index, which finds batches within a segment. It lists
// every batch of records that was written to the segment, including dead batches, so a lookup is
// valid only for offsets that an extent assigns to the segment.

// A batchLocation is the position, size and checksum of an encoded batch in its segment. It is
// enough to read and verify the batch without its group's header.
type batchLocation struct {
	pos, size uint32 // in bytes
	crc       uint32
}

// end returns the byte position after the batch.
func (at batchLocation) end() int64 { return int64(at.pos) + int64(at.size) }

// A batchRef states that the records [from, from+count) of a shard are in a certain batch. The batch
// may also hold other records.
type batchRef struct {
	shard      uint64
	from       record.Offset
	timeMicros int64 // append time of the batch
	// maxTimestampMillis is an upper bound of the records' timestamps; see record.Timestamps.
	maxTimestampMillis int64
	count              uint32 // 0 for a gap; see indexedOffsets
	batchLocation
}

// newBatchRef returns the reference to all records of b.
func newBatchRef(b *Batch, at batchLocation) batchRef {
	return batchRef{b.Shard, b.Base, b.Time, b.maxTimestampMillis(), b.Count, at}.withGap(b.Gap)
}

// withGap returns the reference to a whole batch, given the reference to its records and its Batch.Gap.
func (r batchRef) withGap(gap record.Offset) batchRef {
	if gap > 0 {
		r.count, r.maxTimestampMillis = 0, int64(gap+1)
	}
	return r
}

// extent returns the extent of r in seg.
func (r *batchRef) extent(seg *segment) extent {
	return extent{r.from, r.count, r.size, seg, r.maxTimestampMillis}
}

func (r *batchRef) to() record.Offset { return r.from + indexedOffsets(r.count, r.maxTimestampMillis) }

// clip returns the part of r within [from, to), which must overlap r.
func (r batchRef) clip(from, to record.Offset) batchRef {
	to = min(to, r.to())
	r.from = max(from, r.from)
	if r.count == 0 {
		r.maxTimestampMillis = int64(to - r.from)
	} else {
		r.count = uint32(to - r.from)
	}
	return r
}

// A memoryIndex holds a segment's batch references by shard. Each list is sorted, disjoint and not
// empty.
type memoryIndex map[uint64]*[]batchRef

// add inserts ref. It replaces earlier references to the same offsets, which belong to a Raft entry
// that was rolled back or to a batch that was repaired.
func (m memoryIndex) add(ref batchRef) {
	list := m[ref.shard]
	if list == nil {
		m[ref.shard] = &[]batchRef{ref}
		return
	}
	refs := *list
	if refs[len(refs)-1].to() <= ref.from {
		*list = append(refs, ref)
		return
	}
	i := searchRefs(refs, ref.shard, ref.from)
	j := sort.Search(len(refs), func(j int) bool { return refs[j].from >= ref.to() })
	var replacement []batchRef
	if i < j && refs[i].from < ref.from {
		replacement = append(replacement, refs[i].clip(0, ref.from))
	}
	replacement = append(replacement, ref)
	if i < j && refs[j-1].to() > ref.to() {
		replacement = append(replacement, refs[j-1].clip(ref.to(), refs[j-1].to()))
	}
	*list = slices.Replace(refs, i, j, replacement...)
}

// remove deletes the references to the batch of ref.
func (m memoryIndex) remove(ref batchRef) {
	list := m[ref.shard]
	if list == nil {
		return
	}
	*list = slices.DeleteFunc(*list, func(other batchRef) bool { return other.pos == ref.pos })
	if len(*list) == 0 {
		delete(m, ref.shard)
	}
}

// batchBytes returns the total size of the batches that hold the offsets [from, to) of a shard.
func (m memoryIndex) batchBytes(shard uint64, from, to record.Offset) (bytes int64) {
	list := m[shard]
	if list == nil {
		return 0
	}
	for _, ref := range (*list)[searchRefs(*list, shard, from):] {
		if ref.from >= to {
			break
		}
		bytes += int64(ref.size)
	}
	return bytes
}

// sorted returns all references, sorted by shard and offset.
func (m memoryIndex) sorted() []batchRef {
	var lists [][]batchRef
	for _, shard := range slices.Sorted(maps.Keys(m)) {
		lists = append(lists, *m[shard])
	}
	return slices.Concat(lists...)
}

// searchRefs returns the position of the first of the sorted refs that ends after the given offset of
// the given shard, or that belongs to a higher shard.
func searchRefs(refs []batchRef, shard uint64, offset record.Offset) int {
	return sort.Search(len(refs), func(i int) bool {
		return refs[i].shard > shard || refs[i].shard == shard && refs[i].to() > offset
	})
}

// addBatchRef adds ref to the segment's in-memory index. The caller holds index.mu for writing.
func (s *segment) addBatchRef(ref batchRef) {
	if s.batchRefs == nil {
		s.batchRefs = memoryIndex{}
	}
	s.batchRefs.add(ref)
}

// visitRefs calls visit for the batches of seg that hold the shard's offsets [from, to), in order and
// clipped to that range, until visit returns false. It skips offsets whose group header was
// unreadable when the index was rebuilt. It may block on disk I/O. visit may be called with index.mu
// held, and the caller holds a reference to seg.
func (l *Lane) visitRefs(seg *segment, shard uint64, from, to record.Offset, visit func(batchRef) bool) error {
	// visitList returns true if the range may continue after refs. It advances from, so that a
	// lookup that is repeated after a rebuild visits no batch twice.
	visitList := func(refs []batchRef) bool {
		for _, ref := range refs[searchRefs(refs, shard, from):] {
			if ref.shard != shard || ref.from >= to || !visit(ref.clip(from, to)) {
				return false
			}
			from = ref.to()
			if from >= to {
				return false
			}
		}
		return true
	}
	inMemory := func(m memoryIndex) {
		if list := m[shard]; list != nil {
			visitList(*list)
		}
	}
	onDisk := func(file *pooledFile) error {
		return l.indexCache.visitLeaves(seg, file, shard, from, visitList)
	}
	return l.useBatchIndex(seg, inMemory, onDisk)
}

// allRefs returns all batch references of a sealed segment, sorted by shard and offset. It bypasses
// the index cache. The caller holds a reference to seg.
func (l *Lane) allRefs(seg *segment) (refs []batchRef, err error) {
	var index memoryIndex
	inMemory := func(m memoryIndex) { index = m }
	onDisk := func(file *pooledFile) (err error) {
		refs, err = readIndexFile(file, &seg.segmentHeader)
		return err
	}
	err = l.useBatchIndex(seg, inMemory, onDisk)
	if index != nil {
		refs = index.sorted() // the index of a sealed segment does not change, so this needs no lock
	}
	return refs, err
}

// useBatchIndex calls inMemory or onDisk, depending on where the index of seg is. If onDisk fails, it
// rebuilds the index from the segment and calls inMemory.
func (l *Lane) useBatchIndex(seg *segment, inMemory func(memoryIndex), onDisk func(*pooledFile) error) error {
	// try returns the error of onDisk.
	try := func() error {
		l.idx.mu.RLock()
		if seg.batchRefs != nil {
			defer l.idx.mu.RUnlock()
			inMemory(seg.batchRefs)
			return nil
		}
		file := seg.indexFile
		l.idx.mu.RUnlock()
		return onDisk(file)
	}
	if try() == nil {
		return nil
	}

	select {
	case l.rebuildSlot <- struct{}{}:
		defer func() { <-l.rebuildSlot }()
	case <-l.stop:
		return ErrClosed
	}
	cause := try() // another reader may have rebuilt the index in the meantime
	if cause == nil {
		return nil
	}
	scanned, err := scanBatches(seg)
	if err != nil {
		l.scrubber.markIfUnreadable(seg, err)
		return err
	}
	l.stats.indexRebuilds.Add(1)
	l.opts.Log(fmt.Sprintf("lane %d: rebuilt the index of %s from the segment; no action is needed (%v)",
		l.opts.Lane, seg.name, cause))
	inMemory(scanned.refs)
	l.idx.mu.Lock()
	seg.batchRefs = scanned.refs
	l.idx.mu.Unlock()
	l.manager.scheduleIndexFile(seg)
	return nil
}

// scannedBatches is the result of scanBatches.
type scannedBatches struct {
	refs                   memoryIndex
	slots                  []storedSlot // the readable snapshot slots, in file order
	dataBytes, dataBatches int64
	scannedBytes           int64
}

// scanBatches reads a whole sealed segment and lists its batches. A batch of records with a checksum
// mismatch is listed too, so that reading it reports the corruption.
func scanBatches(seg *segment) (*scannedBatches, error) {
	sc, err := seg.newScanner()
	if err != nil {
		return nil, err
	}
	out := &scannedBatches{refs: memoryIndex{}}

	// An unreadable group may have replaced the Raft entries that were uncommitted before it. Their
	// records are left out, so that they are reported as corrupt and fetched from another replica.
	type uncommittedRef struct {
		entryIndex uint64
		batchRef
	}
	var uncommitted []uncommittedRef
	dropUncommitted := func() {
		for _, u := range uncommitted {
			out.refs.remove(u.batchRef)
		}
		uncommitted = nil
	}

	for pos := int64(segmentDataStart); ; {
		g, err := sc.next(pos)
		if err != nil {
			return nil, fmt.Errorf("wal: read segment %s: %w", seg.name, err)
		}
		if g == nil {
			if seg.footerPos != 0 && pos < seg.footerPos {
				dropUncommitted()
			}
			break
		}
		if g.skippedBytes > 0 {
			dropUncommitted()
		}
		uncommitted = slices.DeleteFunc(uncommitted, func(u uncommittedRef) bool { return u.entryIndex <= g.commitIndex })
		addRef := func(i int, timeMicros, maxTimestampMillis int64, at batchLocation) {
			e := &g.directory[i]
			if e.kind < kindSetStart {
				out.dataBytes += int64(e.size)
				out.dataBatches++
			}
			if !e.kind.hasOffsets() || e.recordCount == 0 {
				return
			}
			ref := batchRef{e.shard, e.baseOffset, timeMicros, maxTimestampMillis, e.recordCount, at}.withGap(e.gap)
			out.refs.add(ref)
			if g.replicated && !g.localOnly {
				uncommitted = append(uncommitted, uncommittedRef{g.entryIndex, ref})
			}
		}
		_ = g.forEachBatch(func(i int, b *Batch, at batchLocation) error {
			addRef(i, b.Time, b.maxTimestampMillis(), at)
			if b.Kind == KindSnapshotSlot {
				out.slots = append(out.slots, storedSlot{shard: b.Shard, slot: b.Slot, offset: b.Base, batchLocation: at})
			}
			return nil
		}, func(i int) error {
			e := &g.directory[i]
			addRef(i, unknownTime, unknownTimestamp, batchLocation{uint32(g.pos + g.batchPosition(i)), e.size, e.crc})
			return nil
		})
		if g.isFooter() {
			break
		}
		pos = g.pos + g.diskLen()
	}
	out.scannedBytes = sc.bytesRead
	return out, nil
}

// unknownTime is the batchRef.timeMicros of a corrupt batch.
const unknownTime = -1

// maxUnstoredIndexes limits the indexes of sealed segments that wait in memory for their file to be
// written, for example on a full disk. At the limit, the oldest is dropped and later rebuilt on demand.
const maxUnstoredIndexes = 8

// scheduleIndexFile asks the segment manager to write the in-memory index of a sealed segment to its
// index file.
func (k *segmentManager) scheduleIndexFile(seg *segment) {
	var dropped *segment
	k.mu.Lock()
	if !slices.Contains(k.unstoredIndexes, seg) {
		k.unstoredIndexes = append(k.unstoredIndexes, seg)
	}
	if len(k.unstoredIndexes) > maxUnstoredIndexes {
		dropped = k.unstoredIndexes[0]
		k.unstoredIndexes = slices.Delete(k.unstoredIndexes, 0, 1)
	}
	k.mu.Unlock()
	if dropped != nil {
		k.lane.idx.mu.Lock()
		dropped.batchRefs = nil
		k.lane.idx.mu.Unlock()
	}
	k.wakeUp()
}

// storeIndexFiles writes the scheduled index files and frees their memory. It runs on the segment
// manager goroutine, which also removes segments, so it never writes the index of a removed segment.
func (k *segmentManager) storeIndexFiles() error {
	k.mu.Lock()
	waiting := k.unstoredIndexes
	k.unstoredIndexes = nil
	k.mu.Unlock()
	for i, seg := range waiting {
		if err := k.storeIndexFile(seg); err != nil {
			k.mu.Lock()
			k.unstoredIndexes = append(waiting[i:], k.unstoredIndexes...)
			k.mu.Unlock()
			return fmt.Errorf("write the index of %s: %w; the index stays in memory", seg.name, err)
		}
	}
	return nil
}

func (k *segmentManager) storeIndexFile(seg *segment) error {
	l := k.lane
	l.idx.mu.RLock()
	index := seg.batchRefs
	l.idx.mu.RUnlock()
	if index == nil || seg.refCount.Load() == 0 {
		return nil
	}
	content := encodeIndexFile(&seg.segmentHeader, index.sorted())
	path := seg.file.path + indexSuffix
	f, err := l.fs.Create(path)
	if err != nil {
		return err
	}
	err = f.Writev([][]byte{content}, 0)
	f.Close()
	if err != nil {
		_ = l.fs.Remove(path) // a partial file fails its checksums, and only wastes space
		return err
	}
	seg.indexBytes.Store(int64(len(content)))
	// A new pooledFile keeps readers from using cached pages of the previous file.
	l.idx.mu.Lock()
	previous := seg.indexFile
	seg.indexFile = k.pool.adopt(path, nil, false)
	seg.batchRefs = nil
	l.idx.mu.Unlock()
	previous.Close()
	return nil
}
