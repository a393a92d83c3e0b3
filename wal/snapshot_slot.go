package wal

import (
	"fmt"

	"felix/wal/record"
)

// ReadSnapshotSlotOffCore returns a copy of the latest value in a shard's snapshot slot, and the
// offset up to which the value reflects the shard's records. ok is false if the lane has no value
// for the slot. It blocks on disk I/O, and returns a *CorruptionError if the value is corrupt.
func (l *Lane) ReadSnapshotSlotOffCore(shard uint64, slot uint8) (value []byte, offset record.Offset, ok bool, err error) {
	l.idx.mu.RLock()
	s := l.idx.shards[shard]
	var at slotLocation
	if s != nil {
		for _, r := range s.slots {
			if r.slot == slot && r.seg != nil {
				at = r
				at.seg.acquire()
				ok = true
			}
		}
	}
	l.idx.mu.RUnlock()
	if !ok {
		return nil, 0, false, nil
	}
	defer at.seg.release()
	value, good, err := at.read(shard)
	l.scrubber.markIfUnreadable(at.seg, err)
	if err == nil && !good {
		at.seg.corrupt.Store(true)
		l.rememberCorruptRange(MissingRange{Shard: shard, From: at.offset, Slot: slot})
		err = &CorruptionError{Shard: shard, From: at.offset, To: at.offset, Segment: at.seg.name, Position: int64(at.pos),
			Reason: fmt.Sprintf("snapshot slot %d is unreadable", slot)}
	}
	if err != nil {
		return nil, 0, false, err
	}
	return value, at.offset, true, nil
}

// read returns a copy of the slot's value. valid is false if the value is corrupt.
func (r *slotLocation) read(shard uint64) (value []byte, valid bool, err error) {
	var buf batchBuffer
	refs := []batchRef{{shard: shard, from: r.offset, batchLocation: r.batchLocation}}
	err = r.seg.file.withFile(func(f File) error {
		prefetchBatches(f, refs)
		return buf.load(r.seg, f, refs)
	})
	if err != nil {
		return nil, false, err
	}
	var b Batch
	if ok, err := buf.decodeIfIntact(&buf.batches[0], &b); !ok || b.Kind != KindSnapshotSlot || b.Slot != r.slot {
		return nil, false, err
	}
	return b.Records, true, nil
}

// ReadSnapshotSlots returns the value of a snapshot slot for every shard in dir, keyed by shard ID.
// Like Inspect, it works offline. Corrupt values are omitted. If fsys is nil, it uses OSFS.
func ReadSnapshotSlots(fsys FS, dir string, slot uint8) (values map[uint64][]byte, err error) {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		return nil, err
	}
	defer done()
	values = make(map[uint64][]byte)
	for shard, s := range r.idx.shards {
		for i := range s.slots {
			at := &s.slots[i]
			if at.slot != slot || at.seg == nil {
				continue
			}
			value, good, err := at.read(shard)
			if err != nil {
				return nil, err
			}
			if good {
				values[shard] = value
			}
		}
	}
	return values, nil
}
