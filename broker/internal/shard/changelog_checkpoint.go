package shard

import (
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/changelog"
	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/wal"
	"felix/wal/record"
)

// A checkpoint tracks the incremental saving of a changelog's state. Each partition of the state is
// saved in its own snapshot slot. A checkpoint round writes the changed partitions one at a time
// while new changes continue to arrive. The writes are paced by the growth of the lane, which
// limits both their cost and the amount of log that recovery must replay. The slots are:
//
//	SlotFirstPartition+n  the state of partition n at the slot's offset
//	SlotCheckpoint        an offset up to which the saved partitions include all changes
//	SlotOldestDeletion    the time of the oldest deletion whose data may still be on disk
//	SlotClock             the clockAnchor of the changelog's deadlines
type checkpoint struct {
	partitions           []checkpointPartition // the partitions of all state machines; nil before the first change
	completeUpTo         record.Offset         // the offset stored in SlotCheckpoint
	nextPartition        int                   // the next partition to consider in the current round
	roundStartOffset     record.Offset         // the commit offset when the current round started
	nextWriteAtLaneBytes uint64                // the value of lane.AppendedBytes at which the next partition is written
}

// A checkpointPartition tracks whether one partition has changed since it was saved.
type checkpointPartition struct {
	changedUpTo record.Offset // end offset of the partition's last change
	savedUpTo   record.Offset // the partition's snapshot includes the changes below this offset
}

// checkpointPartitions is the number of partitions of all state machines together.
const checkpointPartitions = int(changelog.KindIdempotentWrite)*changelog.PartitionsPerMachine + 1

// kindOf returns the kind of a change from its slot byte.
func kindOf(slot uint8) changelog.Kind {
	return changelog.Kind((slot - model.SlotFirstPartition) / changelog.PartitionsPerMachine)
}

// slotOf returns the snapshot slot of a partition of a state machine.
func slotOf(kind changelog.Kind, partition int) uint8 {
	return uint8(model.SlotFirstPartition + int(kind)*changelog.PartitionsPerMachine + partition)
}

// checkpointSpacingFactor paces checkpoint writes. After a partition of n bytes, the lane must grow by
// this factor times n before the next partition is written.
const checkpointSpacingFactor = 8

// markPartitionChanged records that the partition with the given slot has changed. end is the
// offset after the change.
func (c *checkpoint) markPartitionChanged(slot uint8, end record.Offset) {
	if slot < model.SlotFirstPartition {
		return
	}
	c.allocatePartitions()
	c.partitions[slot-model.SlotFirstPartition].changedUpTo = end
}

func (c *checkpoint) allocatePartitions() {
	if c.partitions == nil {
		c.partitions = make([]checkpointPartition, checkpointPartitions)
	}
}

// checkpointIfDue writes the next checkpoint partition if the lane has grown enough.
func (cl *ChangelogLog) checkpointIfDue() {
	c := &cl.checkpoint
	if cl.lane.AppendedBytes < c.nextWriteAtLaneBytes || cl.lane.Log().CompactionPaused() {
		return
	}
	if err := cl.writeNextPartition(); err != nil {
		c.nextWriteAtLaneBytes = cl.lane.AppendedBytes + 1 // retry once the lane accepts writes again
	}
}

// writeNextPartition saves the next changed partition. If none is left, it completes the round and
// trims the log.
func (cl *ChangelogLog) writeNextPartition() error {
	c, h := &cl.checkpoint, cl.host
	if !cl.shard.ServedLocally() || cl.committedOffset == c.completeUpTo || cl.failed || cl.closed {
		return nil
	}
	// Recovery does not replay the deletions that a checkpoint includes, so their time is saved first.
	if err := cl.saveOldestDeletion(); err != nil {
		return err
	}
	if c.nextPartition == 0 {
		c.roundStartOffset = cl.committedOffset
	}
	for c.nextPartition < len(c.partitions) &&
		c.partitions[c.nextPartition].changedUpTo <= c.partitions[c.nextPartition].savedUpTo {
		c.nextPartition++
	}
	if c.nextPartition == len(c.partitions) {
		err := cl.writeSlot(model.SlotCheckpoint, c.roundStartOffset, nil)
		if err == nil {
			c.completeUpTo = c.roundStartOffset
			c.nextPartition = 0
			c.nextWriteAtLaneBytes = cl.lane.AppendedBytes + snapshotIntervalBytes
			cl.trim()
		}
		return err
	}
	machine := cl.stateMachines[c.nextPartition/changelog.PartitionsPerMachine]
	h.snapshotBuf = machine.AppendPartition(h.snapshotBuf[:0], c.nextPartition%changelog.PartitionsPerMachine)
	err := cl.writeSlot(uint8(model.SlotFirstPartition+c.nextPartition), cl.committedOffset, h.snapshotBuf)
	if err == nil {
		c.partitions[c.nextPartition].savedUpTo = cl.committedOffset
		c.nextPartition++
		cl.lane.AppendedBytes += uint64(len(h.snapshotBuf))
		c.nextWriteAtLaneBytes = cl.lane.AppendedBytes + checkpointSpacingFactor*uint64(len(h.snapshotBuf))
	}
	if cap(h.snapshotBuf) > maxScratchBytes {
		h.snapshotBuf = nil
	}
	return err
}

// writeSlot writes value, the state at offset upTo, to a snapshot slot without requesting a sync.
func (cl *ChangelogLog) writeSlot(slot uint8, upTo record.Offset, value []byte) error {
	ln := cl.lane
	ln.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: cl.id, Base: upTo, Records: value}
	_, err := ln.Log().Append(&ln.batch, wal.None, cl.shard.log.writer.Token(lane.TokenNoWaiter))
	ln.batch.Records = nil
	return err
}

// trim advances the start of the log to the oldest change that recovery or a state machine still
// needs. It is called after a checkpoint round and after compaction.
func (cl *ChangelogLog) trim() {
	if cl.lane == nil || cl.failed || cl.closed || !cl.shard.ServedLocally() || cl.lane.Log().CompactionPaused() {
		return
	}
	start := min(cl.checkpoint.completeUpTo, cl.committedOffset)
	for _, f := range cl.stateMachines {
		if f != nil {
			start = min(start, f.OldestNeededOffset())
		}
	}
	if start <= cl.startOffset {
		return
	}
	if err := cl.shard.log.writer.SetStart(cl.id, start, wal.None); err == nil {
		cl.startOffset = start
	}
}

// writeFullCheckpoint saves all changed partitions before the lane is closed. It stops early if the
// lane rejects a write.
func (cl *ChangelogLog) writeFullCheckpoint() {
	for !cl.failed && cl.committedOffset != cl.checkpoint.completeUpTo {
		if cl.writeNextPartition() != nil {
			return
		}
	}
}

// restore loads the checkpoint and replays the changes after it. Unreadable data is reported to the
// state machines with MarkPartitionStale, and to the operator as a warning.
func (cl *ChangelogLog) restore(state wal.ShardState, r restorer) {
	warn := func(err error) {
		r.warn(fmt.Sprintf("lane %d: %s: recent changes may be lost: %v",
			cl.lane.ID(), cl.reader.Name(), cl.reader.ReadError(err)))
	}
	read := func(slot uint8) (value []byte, upTo record.Offset, ok bool) {
		if !slices.Contains(state.Slots, slot) {
			return nil, 0, false
		}
		value, upTo, ok, err := r.log.ReadSnapshotSlotOffCore(cl.id, slot)
		if err == nil && !ok {
			err = fmt.Errorf("read snapshot slot %d: its segment is missing", slot)
		}
		if err != nil {
			warn(err)
		}
		return value, upTo, ok
	}
	var c checkpoint // the loop may read cl.checkpoint meanwhile
	r.applyChange(func() { cl.resetOffsets(state.Start, state.End) })
	_, c.completeUpTo, _ = read(model.SlotCheckpoint)
	if slices.Contains(state.Slots, model.SlotOldestDeletion) {
		value, _, _ := read(model.SlotOldestDeletion)
		r.applyChange(func() { cl.compaction.restoreOldestDeletion(value) })
	}
	if value, _, ok := read(model.SlotClock); ok {
		r.applyChange(func() { cl.clock.restore(value) })
	}
	c.partitions = make([]checkpointPartition, checkpointPartitions)
	first := state.End
	for i := range c.partitions {
		p, machine, partition := &c.partitions[i], cl.stateMachines[i/changelog.PartitionsPerMachine], i%changelog.PartitionsPerMachine
		if machine == nil {
			continue
		}
		p.savedUpTo = c.completeUpTo
		if slot := uint8(model.SlotFirstPartition + i); slices.Contains(state.Slots, slot) {
			value, upTo, ok := read(slot)
			if ok {
				var err error
				r.applyChange(func() { err = machine.RestorePartition(partition, value) })
				if errors.Is(err, queue.ErrUnknownFormat) {
					r.applyChange(func() { cl.failOnUnknownFormat(fmt.Errorf("checkpoint partition %d: %w", partition, err)) })
				} else if err != nil {
					warn(err)
					ok = false
				}
			}
			p.savedUpTo = max(p.savedUpTo, upTo)
			if !ok {
				p.savedUpTo = 0
			}
		}
		if p.savedUpTo < state.Start {
			r.applyChange(func() { machine.MarkPartitionStale(partition, state.Start) })
			// marked as changed, so the next round saves the loss
			p.savedUpTo, p.changedUpTo = state.Start, state.Start+1
		}
		first = min(first, p.savedUpTo)
	}
	r.applyChange(func() { cl.checkpoint = c })
	if first < state.End {
		if err := r.replay(cl.id, first, state.End, cl.replayBatch, cl.markLost); err != nil {
			warn(err)
		}
	}
	var unreadable error
	r.applyChange(func() {
		cl.commitStateMachines(state.End)
		cl.shrink()
		unreadable = cl.formatErr
	})
	if unreadable != nil {
		r.warn(fmt.Sprintf("lane %d: %s are unavailable and were left unchanged: %v; "+
			"start the version of felix that wrote them", cl.lane.ID(), cl.reader.Name(), unreadable))
	}
}

// failOnUnknownFormat fails the changelog, so that no checkpoint or trim overwrites data in an unknown
// format.
func (cl *ChangelogLog) failOnUnknownFormat(err error) {
	cl.failed = true
	if cl.formatErr == nil {
		cl.formatErr = err
	}
}

// replayChange applies a stored change, which starts with its slot byte. It stops the changelog if
// the change has an unknown format. micros is the time at which the change was written.
func (cl *ChangelogLog) replayChange(at record.Offset, change []byte, micros int64) {
	kind := kindOf(change[0])
	if err := cl.stateMachines[kind].CheckChange(change[1:]); err != nil {
		cl.failOnUnknownFormat(fmt.Errorf("change %d: %w", at, err))
	}
	if cl.formatErr == nil && cl.stateMachines[kind].Apply(at, change[1:]) {
		cl.compaction.recordDeletion(micros)
	}
}

// commitStateMachines passes the commit offset to all state machines.
func (cl *ChangelogLog) commitStateMachines(upTo record.Offset) {
	for _, machine := range cl.stateMachines {
		if machine != nil {
			machine.Commit(upTo)
		}
	}
}

// replayBatch applies the committed changes in b that the checkpoint does not already include.
func (cl *ChangelogLog) replayBatch(b *wal.Batch) {
	at := b.Base
	for change := range record.All(b.Records) {
		if len(change) > 0 && change[0] >= model.SlotFirstPartition &&
			int(change[0])-model.SlotFirstPartition < len(cl.checkpoint.partitions) {
			i := int(change[0]) - model.SlotFirstPartition
			p, machine := &cl.checkpoint.partitions[i], cl.stateMachines[i/changelog.PartitionsPerMachine]
			if at >= p.savedUpTo && machine != nil {
				cl.replayChange(at, change, b.Time)
				p.changedUpTo = at + 1
			}
		}
		at++
	}
	cl.commitStateMachines(at)
}

// markLost reports the loss of changes below upTo for every partition whose snapshot is older.
func (cl *ChangelogLog) markLost(upTo record.Offset) {
	for i := range cl.checkpoint.partitions {
		p, machine := &cl.checkpoint.partitions[i], cl.stateMachines[i/changelog.PartitionsPerMachine]
		if machine != nil && p.savedUpTo < upTo {
			machine.MarkPartitionStale(i%changelog.PartitionsPerMachine, upTo)
			p.changedUpTo = upTo
		}
	}
}

// replay reads the batches in [from, to) of a shard and passes them to apply. It skips each corrupt
// range and passes the range's end offset to the lost callback. It returns the read error that
// stopped the replay, or else the last corruption error.
func (rs restorer) replay(
	shard uint64, from, to record.Offset, apply func(*wal.Batch), lost func(upTo record.Offset),
) (failed error) {
	r := rs.log.NewReaderOffCore(shard, from)
	defer r.Close()
	for {
		batches, err := r.Read(wal.ReadLimits{Bytes: 1 << 20, Records: 1 << 20, To: to})
		var trimmed *wal.TrimmedError
		var corrupt *wal.CorruptionError
		switch {
		case errors.As(err, &trimmed):
			r.Seek(trimmed.Start)
			continue
		case errors.As(err, &corrupt) && corrupt.To > r.Offset():
			failed = err
			rs.applyChange(func() { lost(corrupt.To) })
			r.Seek(corrupt.To)
			continue
		case err != nil:
			rs.applyChange(func() { lost(to) })
			return err
		}
		if len(batches) == 0 {
			return failed
		}
		rs.applyChange(func() {
			for i := range batches {
				apply(&batches[i])
			}
		})
	}
}
