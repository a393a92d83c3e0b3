package shard

import (
	"errors"
	"fmt"

	"felix/wal"
	"felix/wal/record"
)

// A batchFold is state that follows from the batches of a durable shard. It is owned by the shard's loop.
type batchFold interface {
	// apply takes up the next batch of the log. Reads are bounded, so that a large one comes in parts, one after the
	// other.
	apply(b *wal.Batch)
	// appendSnapshot appends the state to dst. restore reads it back into an empty fold, which is empty after an error,
	// too.
	appendSnapshot(dst []byte) []byte
	restore(snapshot []byte) error
	// size is about the length of a snapshot.
	size() int
}

// A keptFold is a fold whose state outlives the process: a snapshot in a register of the lane, and the batches behind
// it. A shard whose batches change nothing must not have to be read for that, so a mark in a second register says where
// the first one since the snapshot is that does:
//
//	mark at m, batches, snapshot up to s (m <= s)        nothing to read
//	snapshot up to s, batches, mark at m (m >= s)        read [m, end)
//
// Between mark and snapshot the lane grows by snapshotEvery, or by snapshotShare times the snapshot if that is more:
// what a start reads is bounded, whoever's batches are there, and so is what snapshots cost. Before retention takes
// what a start would read, there is a snapshot, too (keep).
type keptFold struct {
	batchFold
	shard *Shard
	slot  uint8 // of the snapshot's register; the next one is the mark's

	// place is that in lane.folds, from 1. It is 0 while the snapshot lacks nothing.
	place int
	due   uint64        // lane.bytes at which the next snapshot is written
	from  record.Offset // where the batches begin that the snapshot lacks
	owed  bool          // another leader has left it, so that nobody knows what the snapshot lacks
}

// The registers of a shard. They are on disk. A fold has the slot of its snapshot and the one behind it. Those of
// ledgers are in checkpoint.go.
const (
	slotProducers   = 1
	SlotDescription = 3 // of the first shard: see Stream.Describe
)

const (
	snapshotEvery = 16 << 20
	snapshotShare = 16
	// maxKeptSnapshot bounds the memory for the next snapshot that a host keeps.
	maxKeptSnapshot = 1 << 20
)

// mark says in the lane that the snapshot is behind from here on. It is written before the first batch that changes the
// fold.
func (f *keptFold) mark() error {
	if f.place > 0 {
		return nil
	}
	if f.owed {
		if err := f.save(wal.None); err != nil {
			return err
		}
	}
	if err := f.write(f.slot+1, nil, wal.None); err != nil {
		return err
	}
	f.from = f.shard.appended
	f.due = f.shard.log.lane.bytes + max(snapshotEvery, snapshotShare*uint64(f.size()))
	f.fallBehind()
	return nil
}

func (f *keptFold) fallBehind() {
	hl := f.shard.log.lane
	hl.folds = append(hl.folds, f)
	f.place = len(hl.folds)
}

// catchUp notes that the snapshot lacks nothing any more, or is not needed.
func (f *keptFold) catchUp() {
	if f.place == 0 {
		return
	}
	hl := f.shard.log.lane
	last := len(hl.folds) - 1
	hl.folds[f.place-1], hl.folds[last].place = hl.folds[last], f.place
	hl.folds[last], f.place = nil, 0
	hl.folds = hl.folds[:last]
}

// keep writes a snapshot when records before start are to go that it lacks: after a kill nothing else would have them.
// Since it starts over at the log's end, there is one at most for each time that retention goes through the log. It
// returns false when the lane is busy. On a full disk the records go without: retention makes the room.
func (f *keptFold) keep(start record.Offset) bool {
	return !f.owed && (f.place == 0 || start <= f.from) || !errors.Is(f.save(wal.None), wal.ErrBusy)
}

// changed writes a snapshot when one is due.
func (f *keptFold) changed() {
	if f.shard.log.lane.bytes >= f.due {
		_ = f.save(wal.None) // busy: the next batch tries again
	}
}

// save writes a snapshot.
func (f *keptFold) save(mode wal.Mode) error {
	h := f.shard.host
	h.snapshot = f.appendSnapshot(h.snapshot[:0])
	err := f.write(f.slot, h.snapshot, mode)
	if err == nil {
		f.catchUp()
		f.owed = false
		f.shard.log.lane.bytes += uint64(len(h.snapshot))
	}
	if cap(h.snapshot) > maxKeptSnapshot {
		h.snapshot = nil
	}
	return err
}

func (f *keptFold) write(slot uint8, value []byte, mode wal.Mode) error {
	s := f.shard
	hl := s.log.lane
	hl.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: s.log.id, Base: s.appended, Records: value}
	_, err := hl.Log().Append(&hl.batch, mode, hl.token(s, tokenOther))
	hl.batch.Records = nil
	return err
}

// A restorer reads state back from a log, and waits for the disk.
type restorer struct {
	log    *wal.Lane
	notice func(string) // is told what cannot be read
	do     func(func()) // runs what changes the state: at once before the loops run, later on the shard's
}

// load restores the snapshot, and applies the batches that it lacks. What cannot be read is missing in the fold.
func (f *keptFold) load(state wal.ShardState, r restorer) {
	s := f.shard
	complain := func(err error) {
		if err != nil {
			r.notice(fmt.Sprintf("lane %d: %s: what it knows of its log may be incomplete, such as idempotent producers: %v",
				s.log.lane.id, s.stream.ShardName(s.index), s.readError(0, err)))
		}
	}
	value, end, saved, failed := r.log.ReadSnapshotSlotOffCore(s.log.id, f.slot)
	if failed == nil && saved {
		r.do(func() { failed = f.restore(value) })
	}
	saved = saved && failed == nil
	_, mark, marked, err := r.log.ReadSnapshotSlotOffCore(s.log.id, f.slot+1)
	if err != nil {
		mark, marked = end, true
	}
	if complain(errors.Join(failed, err)); !marked || saved && mark < end {
		return
	}
	from := max(mark, state.Start)
	r.do(func() {
		f.catchUp()
		f.from = from
		f.fallBehind() // and due at once
	})
	if from < state.End {
		complain(r.replay(s.log.id, from, state.End, f.apply, func(record.Offset) {}))
	}
}
