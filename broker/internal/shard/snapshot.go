package shard

import (
	"errors"
	"slices"

	"felix/broker/internal/changelog"
	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/wal"
	"felix/wal/record"
)

// A batchStateMachine is state derived from the record batches of a durable shard, such as the
// producer table. It is owned by the shard's loop.
type batchStateMachine interface {
	// Apply applies the next batch of the log. Reads are limited in size, so a large batch may
	// arrive in consecutive pieces.
	Apply(b *wal.Batch)
	// AppendSnapshot appends the encoded state to dst.
	AppendSnapshot(dst []byte) []byte
	// Restore loads a snapshot into an empty state machine. After an error it is still empty.
	Restore(snapshot []byte) error
	// SnapshotBytes returns the approximate size of a snapshot.
	SnapshotBytes() int
}

// A snapshotter persists a batchStateMachine as a snapshot in a slot of the lane, plus the batches
// after the snapshot. Recovery should not have to read a shard whose batches left the state
// unchanged. A replay offset in a second slot therefore records the offset of the first batch that
// changed the state after the snapshot:
//
//	mark at m, batches, snapshot up to s (m <= s)        nothing to replay
//	snapshot up to s, batches, mark at m (m >= s)        replay [m, end)
//
// The next snapshot is written when the whole lane has grown by snapshotIntervalBytes since the
// mark, or by snapshotSpacingFactor times the snapshot's size if that is more. This limits both the
// log that recovery reads and the cost of snapshots. A snapshot is also written before retention
// deletes batches that recovery would need.
type snapshotter struct {
	batchStateMachine
	shard *Shard
	slot  uint8 // the snapshot's slot; the replay offset uses slot+1

	// staleListPosition is the 1-based index in host.staleSnapshots, or 0 if the snapshot is current.
	staleListPosition int
	// nextSaveAtLaneBytes is the value of lane.AppendedBytes at which the next snapshot is written.
	nextSaveAtLaneBytes uint64
	replayFrom          record.Offset // offset of the first batch that the snapshot does not include
	fromPreviousLeader  bool          // taken over from another leader, so the snapshot's age is unknown
}

const (
	// snapshotIntervalBytes is the minimum growth of a lane between two snapshots of the same
	// state.
	snapshotIntervalBytes = 16 << 20
	// snapshotSpacingFactor is the minimum growth of a lane between two snapshots, as a multiple of
	// the snapshot's size.
	snapshotSpacingFactor = 16
)

// writeReplayOffset records in the lane that recovery must replay the batches from the current
// offset on. It does nothing if the snapshot is already stale. It must be called before appending a
// batch that changes the state.
func (sn *snapshotter) writeReplayOffset() error {
	if sn.staleListPosition > 0 {
		return nil
	}
	if sn.fromPreviousLeader {
		if err := sn.save(wal.None); err != nil {
			return err
		}
	}
	if err := sn.shard.writeSlot(sn.slot+1, sn.shard.appended, nil, wal.None); err != nil {
		return err
	}
	sn.replayFrom = sn.shard.appended
	interval := max(snapshotIntervalBytes, snapshotSpacingFactor*uint64(sn.SnapshotBytes()))
	sn.nextSaveAtLaneBytes = sn.shard.log.lane.AppendedBytes + interval
	sn.markStale()
	return nil
}

// markStale adds sn to the host's list of stale snapshots.
func (sn *snapshotter) markStale() {
	h := sn.shard.host
	h.staleSnapshots = append(h.staleSnapshots, sn)
	sn.staleListPosition = len(h.staleSnapshots)
}

// markCurrent removes sn from the host's list of stale snapshots, because its snapshot is current
// or no longer needed.
func (sn *snapshotter) markCurrent() {
	if sn.staleListPosition == 0 {
		return
	}
	h := sn.shard.host
	last := len(h.staleSnapshots) - 1
	moved := h.staleSnapshots[last]
	h.staleSnapshots[sn.staleListPosition-1] = moved
	moved.staleListPosition = sn.staleListPosition
	h.staleSnapshots[last], sn.staleListPosition = nil, 0
	h.staleSnapshots = h.staleSnapshots[:last]
}

// saveBeforeTrim writes a snapshot if trimming the log to start would delete batches that recovery
// needs. The snapshot covers the whole log, so this happens at most once per retention cycle. It
// returns false if the lane is busy. On a full disk the trim proceeds without a snapshot, because
// it frees space.
func (sn *snapshotter) saveBeforeTrim(start record.Offset) bool {
	if !sn.fromPreviousLeader && (sn.staleListPosition == 0 || start <= sn.replayFrom) {
		return true
	}
	return !errors.Is(sn.save(wal.None), wal.ErrBusy)
}

// saveIfDue writes a snapshot if the lane has grown enough since the last snapshot became stale.
func (sn *snapshotter) saveIfDue() {
	if sn.shard.log.lane.AppendedBytes >= sn.nextSaveAtLaneBytes {
		_ = sn.save(wal.None) // if the lane is busy, the next batch retries
	}
}

// save writes a snapshot of the current state.
func (sn *snapshotter) save(mode wal.Mode) error {
	h := sn.shard.host
	h.snapshotBuf = sn.AppendSnapshot(h.snapshotBuf[:0])
	err := sn.shard.writeSlot(sn.slot, sn.shard.appended, h.snapshotBuf, mode)
	if err == nil {
		sn.markCurrent()
		sn.fromPreviousLeader = false
		sn.shard.log.lane.AppendedBytes += uint64(len(h.snapshotBuf))
	}
	if cap(h.snapshotBuf) > model.MaxScratchBytes {
		h.snapshotBuf = nil
	}
	return err
}

// saveSnapshots writes the stale snapshots of a lane that is about to close.
func (h *Host) saveSnapshots(ln *Lane) {
	for _, sn := range slices.Clone(h.staleSnapshots) {
		if sn.shard.log.lane == ln && sn.shard.ServedLocally() { // a shard that is moving may be incomplete
			_ = sn.save(wal.OnCommit) // on failure, recovery replays the batches instead
		}
	}
}

// writeSlot writes value to one of the shard's snapshot slots. See wal.SnapshotSlot for offset.
func (s *Shard) writeSlot(slot uint8, offset record.Offset, value []byte, mode wal.Mode) error {
	ln := s.log.lane
	ln.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: s.log.id, Base: offset, Records: value}
	_, err := ln.Log().Append(&ln.batch, mode, s.log.writer.Token(lane.TokenNoWaiter))
	ln.batch.Records = nil
	return err
}

// load restores the snapshot and replays the batches after it. Unreadable data is skipped with a
// warning.
func (sn *snapshotter) load(state wal.ShardState, r changelog.Restorer) {
	s := sn.shard
	warn := s.warnAbout(r.Warn, "the state of idempotent producers may be incomplete")
	value, end, saved, failed := r.Log.ReadSnapshotSlotOffCore(s.log.id, sn.slot)
	if failed == nil && saved {
		r.Apply(func() { failed = sn.Restore(value) })
	}
	saved = saved && failed == nil
	_, mark, marked, err := r.Log.ReadSnapshotSlotOffCore(s.log.id, sn.slot+1)
	if err != nil {
		mark, marked = end, true
	}
	warn(errors.Join(failed, err))
	if !marked || saved && mark < end {
		return
	}
	from := max(mark, state.Start)
	r.Apply(func() {
		sn.markCurrent()
		sn.replayFrom = from
		sn.markStale() // the next change writes a snapshot immediately
	})
	if from < state.End {
		warn(r.Replay(s.log.id, from, state.End, sn.Apply, func(record.Offset) {}))
	}
}
