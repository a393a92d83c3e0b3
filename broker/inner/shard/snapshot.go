package shard

import (
	"errors"
	"fmt"

	"felix/wal"
	"felix/wal/record"
)

// A batchStateMachine is state that follows from the batches of a durable shard. It is owned by the shard's loop.
type batchStateMachine interface {
	// apply takes up the next batch of the log. Reads are bounded, so that a large one comes in parts, one after the
	// other.
	apply(b *wal.Batch)
	// appendSnapshot appends the state to dst. restore reads it back into an empty fold, which is empty after an error,
	// too.
	appendSnapshot(dst []byte) []byte
	restore(snapshot []byte) error
	// snapshotBytes is about the length of a snapshot.
	snapshotBytes() int
}

// A snapshotter is a fold whose state outlives the process: a snapshot in a register of the lane, and the batches behind
// it. A shard whose batches change nothing must not have to be read for that, so a mark in a second register says where
// the first one since the snapshot is that does:
//
//	mark at m, batches, snapshot up to s (m <= s)        nothing to read
//	snapshot up to s, batches, mark at m (m >= s)        read [m, end)
//
// Between mark and snapshot the lane grows by snapshotIntervalBytes, or by snapshotSpacingFactor times the snapshot if that is more:
// what a start reads is bounded, whoever's batches are there, and so is what snapshots cost. Before retention takes
// what a start would read, there is a snapshot, too (keep).
type snapshotter struct {
	batchStateMachine
	shard *Shard
	slot  uint8 // of the snapshot's register; the next one is the mark's

	// staleIndex is that in lane.folds, from 1. It is 0 while the snapshot lacks nothing.
	staleIndex   int
	dueLaneBytes uint64        // lane.bytes at which the next snapshot is written
	replayFrom   record.Offset // where the batches begin that the snapshot lacks
	inherited    bool          // another leader has left it, so that nobody knows what the snapshot lacks
}

// The registers of a shard. They are on disk. A fold has the slot of its snapshot and the one behind it. Those of
// ledgers are in checkpoint.go.
const (
	slotProducers   = 1
	SlotDescription = 3 // of the first shard: see Stream.Describe
)

const (
	snapshotIntervalBytes = 16 << 20
	snapshotSpacingFactor = 16
	// maxScratchBytes bounds the memory for the next snapshot that a host keeps.
	maxScratchBytes = 1 << 20
)

// mark says in the lane that the snapshot is behind from here on. It is written before the first batch that changes the
// fold.
func (sn *snapshotter) writeReplayMark() error {
	if sn.staleIndex > 0 {
		return nil
	}
	if sn.inherited {
		if err := sn.save(wal.None); err != nil {
			return err
		}
	}
	if err := sn.writeSlot(sn.slot+1, nil, wal.None); err != nil {
		return err
	}
	sn.replayFrom = sn.shard.appended
	sn.dueLaneBytes = sn.shard.log.lane.appendedBytes + max(snapshotIntervalBytes, snapshotSpacingFactor*uint64(sn.snapshotBytes()))
	sn.markStale()
	return nil
}

func (sn *snapshotter) markStale() {
	ln := sn.shard.log.lane
	ln.staleSnapshots = append(ln.staleSnapshots, sn)
	sn.staleIndex = len(ln.staleSnapshots)
}

// markCurrent notes that the snapshot lacks nothing any more, or is not needed.
func (sn *snapshotter) markCurrent() {
	if sn.staleIndex == 0 {
		return
	}
	ln := sn.shard.log.lane
	last := len(ln.staleSnapshots) - 1
	ln.staleSnapshots[sn.staleIndex-1], ln.staleSnapshots[last].staleIndex = ln.staleSnapshots[last], sn.staleIndex
	ln.staleSnapshots[last], sn.staleIndex = nil, 0
	ln.staleSnapshots = ln.staleSnapshots[:last]
}

// keep writes a snapshot when records before start are to go that it lacks: after a kill nothing else would have them.
// Since it starts over at the log's end, there is one at most for each time that retention goes through the log. It
// returns false when the lane is busy. On a full disk the records go without: retention makes the room.
func (sn *snapshotter) saveBeforeTrim(start record.Offset) bool {
	return !sn.inherited && (sn.staleIndex == 0 || start <= sn.replayFrom) || !errors.Is(sn.save(wal.None), wal.ErrBusy)
}

// changed writes a snapshot when one is due.
func (sn *snapshotter) saveIfDue() {
	if sn.shard.log.lane.appendedBytes >= sn.dueLaneBytes {
		_ = sn.save(wal.None) // busy: the next batch tries again
	}
}

// save writes a snapshot.
func (sn *snapshotter) save(mode wal.Mode) error {
	h := sn.shard.host
	h.snapshotBuf = sn.appendSnapshot(h.snapshotBuf[:0])
	err := sn.writeSlot(sn.slot, h.snapshotBuf, mode)
	if err == nil {
		sn.markCurrent()
		sn.inherited = false
		sn.shard.log.lane.appendedBytes += uint64(len(h.snapshotBuf))
	}
	if cap(h.snapshotBuf) > maxScratchBytes {
		h.snapshotBuf = nil
	}
	return err
}

func (sn *snapshotter) writeSlot(slot uint8, value []byte, mode wal.Mode) error {
	s := sn.shard
	ln := s.log.lane
	ln.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: s.log.id, Base: s.appended, Records: value}
	_, err := ln.Log().Append(&ln.batch, mode, ln.token(s, tokenOther))
	ln.batch.Records = nil
	return err
}

// A restorer reads state back from a log, and waits for the disk.
type restorer struct {
	log    *wal.Lane
	warn   func(string) // is told what cannot be read
	mutate func(func()) // runs what changes the state: at once before the loops run, later on the shard's
}

// load restores the snapshot, and applies the batches that it lacks. What cannot be read is missing in the fold.
func (sn *snapshotter) load(state wal.ShardState, r restorer) {
	s := sn.shard
	warn := func(err error) {
		if err != nil {
			r.warn(fmt.Sprintf("lane %d: %s: what it knows of its log may be incomplete, such as idempotent producers: %v",
				s.log.lane.id, s.stream.ShardName(s.index), s.readError(0, err)))
		}
	}
	value, end, saved, failed := r.log.ReadSnapshotSlotOffCore(s.log.id, sn.slot)
	if failed == nil && saved {
		r.mutate(func() { failed = sn.restore(value) })
	}
	saved = saved && failed == nil
	_, mark, marked, err := r.log.ReadSnapshotSlotOffCore(s.log.id, sn.slot+1)
	if err != nil {
		mark, marked = end, true
	}
	if warn(errors.Join(failed, err)); !marked || saved && mark < end {
		return
	}
	from := max(mark, state.Start)
	r.mutate(func() {
		sn.markCurrent()
		sn.replayFrom = from
		sn.markStale() // and due at once
	})
	if from < state.End {
		warn(r.replay(s.log.id, from, state.End, sn.apply, func(record.Offset) {}))
	}
}
