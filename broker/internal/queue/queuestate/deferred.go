package queuestate

import (
	"cmp"
	"iter"
	"slices"
	"unsafe"

	"felix/wal/record"
)

// blockOffsets is the number of consecutive offsets that one deferredBlock covers. A full block takes
// 384 KiB of memory and about 100 KiB in a checkpoint. The number is part of the on-disk format.
const blockOffsets = 1 << 14

// A deferredRecord is a record that a group has passed, but that may not be delivered yet.
type deferredRecord struct {
	offset    record.Offset
	dueMicros int64  // the delivery time or, if attempts is not 0, the end of the retry delay; may be 0
	keyHash   uint64 // 0 if the record is not ordered
	attempts  uint16 // number of deliveries so far
}

// A deferredEntry is the form in which a block stores a deferredRecord.
type deferredEntry struct {
	dueMicros int64
	keyHash   uint64
	index     uint16 // the record's offset minus the block's base
	attempts  uint16
	isLive    bool // false for a tombstone
}

// A deferredBlock holds the deferred records of one group in [base, base+blockOffsets), sorted by offset.
type deferredBlock struct {
	base      record.Offset
	entries   []deferredEntry
	liveCount int
}

// A deferredSet holds the deferred records of one group. A nil set is empty.
//
// A set may have millions of records, so its blocks are spread over all checkpoint partitions. Recovery
// restores the partitions independently, which is why a set is not part of its Group.
type deferredSet struct {
	name         string
	blocks       []*deferredBlock // sorted by base; none is empty
	count        int
	delayedCount int // records that have a due time
	capacity     int // the total capacity of the blocks, in entries
	chargedBytes int64
}

// blockBase returns the base of the block that covers o.
func blockBase(o record.Offset) record.Offset { return o - o%blockOffsets }

// blockPartition returns the checkpoint partition of the block that covers o, for a group in groupPartition.
func blockPartition(groupPartition int, o record.Offset) int {
	return (groupPartition + int(o/blockOffsets%Partitions)) % Partitions
}

func (b *deferredBlock) record(e deferredEntry) deferredRecord {
	return deferredRecord{b.base + record.Offset(e.index), e.dueMicros, e.keyHash, e.attempts}
}

// find returns the index of the entry for o, or the index at which it would be inserted.
func (b *deferredBlock) find(o record.Offset) (index int, ok bool) {
	wanted := uint16(o - b.base)
	if n := len(b.entries); n == 0 || wanted > b.entries[n-1].index {
		return n, false
	}
	return slices.BinarySearchFunc(b.entries, wanted, func(e deferredEntry, index uint16) int {
		return cmp.Compare(e.index, index)
	})
}

// all iterates over the block's records in offset order.
func (b *deferredBlock) all() iter.Seq[deferredRecord] {
	return func(yield func(deferredRecord) bool) {
		for _, e := range b.entries {
			if e.isLive && !yield(b.record(e)) {
				return
			}
		}
	}
}

func (b *deferredBlock) clone() *deferredBlock {
	return &deferredBlock{b.base, slices.Clone(b.entries), b.liveCount}
}

func (d *deferredSet) len() int {
	if d == nil {
		return 0
	}
	return d.count
}

// memoryBytes returns the allocated memory of the set.
func (d *deferredSet) memoryBytes() int64 {
	const entryBytes, blockBytes = unsafe.Sizeof(deferredEntry{}), unsafe.Sizeof(deferredBlock{}) + 16
	fixed := int64(unsafe.Sizeof(*d)) + mapSlotBytes + int64(len(d.name))
	return fixed + int64(d.capacity)*int64(entryBytes) + int64(len(d.blocks))*int64(blockBytes)
}

// findBlock returns the index of the block that covers o, or the index at which it would be inserted.
func (d *deferredSet) findBlock(o record.Offset) (index int, ok bool) {
	return slices.BinarySearchFunc(d.blocks, blockBase(o), func(b *deferredBlock, base record.Offset) int {
		return cmp.Compare(b.base, base)
	})
}

// blocksIn returns the blocks that overlap [from, to). The result is valid until the next change.
func (d *deferredSet) blocksIn(from, to record.Offset) []*deferredBlock {
	if d == nil || to <= from {
		return nil
	}
	first, _ := d.findBlock(from)
	end, ok := d.findBlock(to - 1)
	if ok {
		end++
	}
	return d.blocks[first:end]
}

// get returns the record at o, and whether it is deferred.
func (d *deferredSet) get(o record.Offset) (deferredRecord, bool) {
	if d == nil {
		return deferredRecord{}, false
	}
	blockIndex, ok := d.findBlock(o)
	if !ok {
		return deferredRecord{}, false
	}
	b := d.blocks[blockIndex]
	i, ok := b.find(o)
	if !ok || !b.entries[i].isLive {
		return deferredRecord{}, false
	}
	return b.record(b.entries[i]), true
}

// first returns the lowest deferred offset, and false if the set is empty.
func (d *deferredSet) first() (record.Offset, bool) {
	if d.len() > 0 {
		for r := range d.blocks[0].all() {
			return r.offset, true
		}
	}
	return 0, false
}

// countIn returns the number of deferred records in [from, to).
func (d *deferredSet) countIn(from, to record.Offset) (count int) {
	for _, b := range d.blocksIn(from, to) {
		if from <= b.base && b.base+blockOffsets <= to {
			count += b.liveCount
			continue
		}
		for r := range b.all() {
			if r.offset >= to {
				break
			}
			if r.offset >= from {
				count++
			}
		}
	}
	return count
}

// add inserts r, which must not be in the set.
func (d *deferredSet) add(r deferredRecord) {
	blockIndex, ok := d.findBlock(r.offset)
	if !ok {
		d.blocks = slices.Insert(d.blocks, blockIndex, &deferredBlock{base: blockBase(r.offset)})
	}
	b := d.blocks[blockIndex]
	e := deferredEntry{r.dueMicros, r.keyHash, uint16(r.offset - b.base), r.attempts, true}
	d.capacity -= cap(b.entries)
	if i, isTombstone := b.find(r.offset); isTombstone {
		b.entries[i] = e
	} else {
		b.entries = slices.Insert(b.entries, i, e)
	}
	d.capacity += cap(b.entries)
	b.liveCount++
	d.adjustCounts(e, 1)
}

// remove deletes the record at o and returns it. ok is false if the record was not deferred.
func (d *deferredSet) remove(o record.Offset) (r deferredRecord, ok bool) {
	blockIndex, ok := d.findBlock(o)
	if !ok {
		return r, false
	}
	b := d.blocks[blockIndex]
	i, ok := b.find(o)
	if !ok || !b.entries[i].isLive {
		return r, false
	}
	r = b.record(b.entries[i])
	d.adjustCounts(b.entries[i], -1)
	b.entries[i].isLive = false
	b.liveCount--
	switch {
	case b.liveCount == 0:
		d.removeBlock(b.base)
	case len(b.entries) > b.liveCount*3/2+tombstoneSlack:
		d.capacity -= cap(b.entries)
		b.entries = slices.Clone(slices.DeleteFunc(b.entries, func(e deferredEntry) bool { return !e.isLive }))
		d.capacity += cap(b.entries)
	}
	return r, true
}

// addBlock inserts b. The set must have no block with the same base.
func (d *deferredSet) addBlock(b *deferredBlock) {
	i, _ := d.findBlock(b.base)
	d.blocks = slices.Insert(d.blocks, i, b)
	d.adjustBlockCounts(b, 1)
}

// merge adds the blocks of other, none of which may be in the set.
func (d *deferredSet) merge(other *deferredSet) {
	d.blocks = append(d.blocks, other.blocks...)
	slices.SortFunc(d.blocks, func(a, b *deferredBlock) int { return cmp.Compare(a.base, b.base) })
	for _, b := range other.blocks {
		d.adjustBlockCounts(b, 1)
	}
}

// removeBlock deletes the existing block with the given base.
func (d *deferredSet) removeBlock(base record.Offset) {
	i, _ := d.findBlock(base)
	d.adjustBlockCounts(d.blocks[i], -1)
	d.blocks = slices.Delete(d.blocks, i, i+1)
}

func (d *deferredSet) adjustBlockCounts(b *deferredBlock, delta int) {
	d.capacity += delta * cap(b.entries)
	for _, e := range b.entries {
		if e.isLive {
			d.adjustCounts(e, delta)
		}
	}
}

func (d *deferredSet) adjustCounts(e deferredEntry, delta int) {
	d.count += delta
	if e.dueMicros != 0 {
		d.delayedCount += delta
	}
}
