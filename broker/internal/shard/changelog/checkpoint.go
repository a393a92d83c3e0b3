package changelog

import (
	"unsafe"

	"felix/broker/internal/base/model"
	"felix/core/poison"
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
const checkpointPartitions = int(KindIdempotentWrite)*PartitionsPerMachine + 1

// KindOf returns the kind of a change from its slot byte.
func KindOf(slot uint8) Kind {
	return Kind((slot - model.SlotFirstPartition) / PartitionsPerMachine)
}

// slotOf returns the snapshot slot of a partition of a state machine.
func slotOf(kind Kind, partition int) uint8 {
	return uint8(model.SlotFirstPartition + int(kind)*PartitionsPerMachine + partition)
}

// CheckpointIntervalBytes is the growth of the lane between two checkpoint rounds.
const CheckpointIntervalBytes = 16 << 20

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
func (cl *Log) checkpointIfDue() {
	c := &cl.checkpoint
	if cl.lane.AppendedBytes < c.nextWriteAtLaneBytes {
		return
	}
	if err := cl.writeNextPartition(); err != nil {
		c.nextWriteAtLaneBytes = cl.lane.AppendedBytes + 1 // retry once the lane accepts writes again
	}
}

// writeNextPartition saves the next changed partition. If none is left, it completes the round and
// trims the log.
func (cl *Log) writeNextPartition() error {
	c, sc := &cl.checkpoint, cl.scheduler
	if !cl.owner.ServedLocally() || cl.committedOffset == c.completeUpTo || cl.failed || cl.closed {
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
		err := cl.writer.WriteSlot(cl.id, model.SlotCheckpoint, c.roundStartOffset, nil, wal.None)
		if err == nil {
			c.completeUpTo = c.roundStartOffset
			c.nextPartition = 0
			c.nextWriteAtLaneBytes = cl.lane.AppendedBytes + CheckpointIntervalBytes
			cl.trim()
		}
		return err
	}
	machine := cl.stateMachines[c.nextPartition/PartitionsPerMachine]
	sc.snapshotBuf = machine.AppendPartition(sc.snapshotBuf[:0], c.nextPartition%PartitionsPerMachine)
	slot := uint8(model.SlotFirstPartition + c.nextPartition)
	err := cl.writer.WriteSlot(cl.id, slot, cl.committedOffset, sc.snapshotBuf, wal.None)
	if err == nil {
		c.partitions[c.nextPartition].savedUpTo = cl.committedOffset
		c.nextPartition++
		cl.lane.AppendedBytes += uint64(len(sc.snapshotBuf))
		c.nextWriteAtLaneBytes = cl.lane.AppendedBytes + checkpointSpacingFactor*uint64(len(sc.snapshotBuf))
	}
	poison.Fill(sc.snapshotBuf)
	if cap(sc.snapshotBuf) > model.MaxScratchBytes {
		sc.snapshotBuf = nil
	}
	return err
}

// trim advances the start of the log to the oldest change that recovery or a state machine still
// needs. It is called after a checkpoint round and after a rewrite.
func (cl *Log) trim() {
	if cl.lane == nil || cl.failed || cl.closed || !cl.owner.ServedLocally() {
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
	if err := cl.writer.SetStart(cl.id, start, wal.None); err == nil {
		cl.startOffset = start
	}
}

// WriteFullCheckpoint saves all changed partitions before the lane is closed. It stops early if the
// lane rejects a write.
func (cl *Log) WriteFullCheckpoint() {
	for !cl.failed && cl.committedOffset != cl.checkpoint.completeUpTo {
		if cl.writeNextPartition() != nil {
			return
		}
	}
}

// checkpointBytes is the memory that the first change of a durable changelog allocates.
const checkpointBytes = int64(checkpointPartitions) * int64(unsafe.Sizeof(checkpointPartition{}))

// MemoryBytes returns the memory that the changelog has allocated to track its checkpoint.
func (cl *Log) MemoryBytes() int64 {
	if cl.checkpoint.partitions == nil {
		return 0
	}
	return checkpointBytes
}

// HasMemoryForChange reports whether the tenant has the memory that the changelog itself needs for another change.
// Only the first change needs any.
func (cl *Log) HasMemoryForChange() bool {
	return cl.lane == nil || cl.checkpoint.partitions != nil || cl.reader.Tenant.AllowsState(checkpointBytes)
}
