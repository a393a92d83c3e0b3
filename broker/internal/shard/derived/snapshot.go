package derived

import (
	"errors"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/lane"
	"felix/core/poison"
	"felix/wal"
	"felix/wal/record"
)

// A BatchStateMachine is state derived from the record batches of a durable shard, such as the
// producer table. It is owned by the shard's loop.
type BatchStateMachine interface {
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

// A Snapshotter persists a BatchStateMachine as a snapshot in a slot of the lane, plus the batches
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
type Snapshotter struct {
	Name    string // names the state in warnings
	Machine BatchStateMachine
	Shard   Shard
	Slot    uint8 // the snapshot's slot; the replay offset uses Slot+1

	// staleListPosition is the 1-based index in Core.StaleSnapshots, or 0 if the snapshot is current.
	staleListPosition int
	// nextSaveAtLaneBytes is the value of lane.AppendedBytes at which the next snapshot is written.
	nextSaveAtLaneBytes uint64
	replayFrom          record.Offset // offset of the first batch that the snapshot does not include
	fromPreviousLeader  bool          // taken over from another leader, so the snapshot's age is unknown
	// formatErr is set if the stored snapshot has an unknown format. All writes then fail, so that it is kept.
	formatErr error
}

const (
	// snapshotIntervalBytes is the minimum growth of a lane between two snapshots of the same
	// state.
	snapshotIntervalBytes = 16 << 20
	// snapshotSpacingFactor is the minimum growth of a lane between two snapshots, as a multiple of
	// the snapshot's size.
	snapshotSpacingFactor = 16
)

// WriteReplayOffset records in the lane that recovery must replay the batches from the current
// offset on. It does nothing if the snapshot is already stale. It must be called before appending a
// batch that changes the state.
func (sn *Snapshotter) WriteReplayOffset() error {
	if sn.formatErr != nil || sn.staleListPosition > 0 {
		return sn.formatErr
	}
	if sn.fromPreviousLeader {
		if err := sn.Save(wal.None); err != nil {
			return err
		}
	}
	if err := writeSlot(sn.Shard, sn.Slot+1, sn.Shard.Offsets().Appended, nil, wal.None); err != nil {
		return err
	}
	sn.replayFrom = sn.Shard.Offsets().Appended
	interval := max(snapshotIntervalBytes, snapshotSpacingFactor*uint64(sn.Machine.SnapshotBytes()))
	sn.nextSaveAtLaneBytes = sn.Shard.Writer().Lane.AppendedBytes + interval
	sn.markStale()
	return nil
}

// IsCurrent reports whether the last snapshot is known to include all batches.
func (sn *Snapshotter) IsCurrent() bool { return sn.staleListPosition == 0 && !sn.fromPreviousLeader }

// Reset forgets the last snapshot, when the state is discarded or taken over from another leader. If hasState is
// set, the next change or trim writes a snapshot first.
func (sn *Snapshotter) Reset(hasState bool) {
	sn.markCurrent()
	sn.fromPreviousLeader = hasState
}

// markStale adds sn to the core's list of stale snapshots.
func (sn *Snapshotter) markStale() {
	c := sn.Shard.Core()
	c.StaleSnapshots = append(c.StaleSnapshots, sn)
	sn.staleListPosition = len(c.StaleSnapshots)
}

// markCurrent removes sn from the core's list of stale snapshots, because its snapshot is current
// or no longer needed.
func (sn *Snapshotter) markCurrent() {
	if sn.staleListPosition == 0 {
		return
	}
	c := sn.Shard.Core()
	last := len(c.StaleSnapshots) - 1
	moved := c.StaleSnapshots[last]
	c.StaleSnapshots[sn.staleListPosition-1] = moved
	moved.staleListPosition = sn.staleListPosition
	c.StaleSnapshots[last], sn.staleListPosition = nil, 0
	c.StaleSnapshots = c.StaleSnapshots[:last]
}

// SaveBeforeTrim writes a snapshot if trimming the log to start would delete batches that recovery
// needs. The snapshot covers the whole log, so this happens at most once per retention cycle. It
// returns false if the lane is busy. On a full disk the trim proceeds without a snapshot, because
// it frees space.
func (sn *Snapshotter) SaveBeforeTrim(start record.Offset) bool {
	return !errors.Is(sn.SaveIfNeeded(start), wal.ErrBusy)
}

// SaveIfNeeded is like SaveBeforeTrim, but returns every error of the lane.
func (sn *Snapshotter) SaveIfNeeded(start record.Offset) error {
	if !sn.fromPreviousLeader && (sn.staleListPosition == 0 || start <= sn.replayFrom) {
		return nil
	}
	return sn.Save(wal.None)
}

// SaveIfDue writes a snapshot if the lane has grown enough since the last snapshot became stale.
func (sn *Snapshotter) SaveIfDue() {
	if sn.Shard.Writer().Lane.AppendedBytes >= sn.nextSaveAtLaneBytes {
		_ = sn.Save(wal.None) // if the lane is busy, the next batch retries
	}
}

// Save writes a snapshot of the current state.
func (sn *Snapshotter) Save(mode wal.Mode) error {
	if sn.formatErr != nil {
		return sn.formatErr
	}
	c := sn.Shard.Core()
	c.snapshotBuf = sn.Machine.AppendSnapshot(c.snapshotBuf[:0])
	err := writeSlot(sn.Shard, sn.Slot, sn.Shard.Offsets().Appended, c.snapshotBuf, mode)
	if err == nil {
		sn.markCurrent()
		sn.fromPreviousLeader = false
		sn.Shard.Writer().Lane.AppendedBytes += uint64(len(c.snapshotBuf))
	}
	poison.Fill(c.snapshotBuf)
	if cap(c.snapshotBuf) > model.MaxScratchBytes {
		c.snapshotBuf = nil
	}
	return err
}

// SaveSnapshots writes the stale snapshots of a lane that is about to close.
func (c *Core) SaveSnapshots(ln *lane.Lane) {
	for _, sn := range slices.Clone(c.StaleSnapshots) {
		if sn.Shard.Writer().Lane == ln && sn.Shard.ServedLocally() { // a shard that is moving may be incomplete
			_ = sn.Save(wal.OnCommit) // on failure, recovery replays the batches instead
		}
	}
}

// Load restores the snapshot and replays the batches after it. Unreadable data is skipped with a
// warning.
func (sn *Snapshotter) Load(state wal.ShardState, r changelog.Restorer) {
	s := sn.Shard
	warn := warnAbout(s, r.Warn, "the state of "+sn.Name+" may be incomplete")
	value, end, saved, failed := r.Log.ReadSnapshotSlotOffCore(s.Writer().ID, sn.Slot)
	if failed == nil && saved {
		r.Apply(func() { failed = sn.Machine.Restore(value) })
	}
	if errors.Is(failed, record.ErrUnknownFormat) {
		r.Apply(func() { sn.formatErr = failed })
		warnAbout(s, r.Warn, sn.Name+" are unavailable; start the version of felix that wrote their state")(failed)
		return
	}
	saved = saved && failed == nil
	_, mark, marked, err := r.Log.ReadSnapshotSlotOffCore(s.Writer().ID, sn.Slot+1)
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
		warn(r.Replay(s.Writer().ID, from, state.End, sn.Machine.Apply, func(record.Offset) {}))
	}
}
