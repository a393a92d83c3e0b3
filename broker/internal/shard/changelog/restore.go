package changelog

import (
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file rebuilds the state from the log, and keeps it current across leader changes.

// A Restorer holds the dependencies for restoring shard state from a log. Its reads block on the
// disk.
type Restorer struct {
	Log  *wal.Lane
	Warn func(string) // reports unreadable data to the operator
	// Apply runs a function that modifies shard state: directly at startup, and otherwise on
	// the shard's loop.
	Apply func(func())
}

// Restore loads the checkpoint and replays the changes after it. Unreadable data is reported to the
// state machines with MarkPartitionStale, and to the operator as a warning. It blocks on the disk, so it must not
// run on a loop.
func (cl *Log) Restore(state wal.ShardState, r Restorer) {
	warn := func(err error) {
		if errors.Is(err, record.ErrUnknownFormat) {
			r.Apply(func() { cl.failOnUnknownFormat(err) })
			return
		}
		r.Warn(fmt.Sprintf("lane %d: %s: recent changes may be lost: %v",
			cl.lane.ID(), cl.reader.Name(), cl.reader.ReadError(err)))
	}
	read := func(slot uint8) (value []byte, upTo record.Offset, ok bool) {
		if !slices.Contains(state.Slots, slot) {
			return nil, 0, false
		}
		value, upTo, ok, err := r.Log.ReadSnapshotSlotOffCore(cl.id, slot)
		if err == nil && !ok {
			err = fmt.Errorf("read snapshot slot %d: its segment is missing", slot)
		}
		if err != nil {
			warn(err)
		}
		return value, upTo, ok
	}
	var c checkpoint // the loop may read cl.checkpoint meanwhile
	r.Apply(func() { cl.resetOffsets(state.Start, state.End) })
	for _, slot := range state.Slots {
		if slot >= model.SlotFirstReserved {
			warn(fmt.Errorf("%w: snapshot slot %d", record.ErrUnknownFormat, slot))
		}
	}
	_, c.completeUpTo, _ = read(model.SlotCheckpoint)
	if slices.Contains(state.Slots, model.SlotOldestDeletion) {
		value, _, _ := read(model.SlotOldestDeletion)
		r.Apply(func() { cl.rewrite.restoreOldestDeletion(value) })
	}
	if value, _, ok := read(model.SlotClock); ok {
		r.Apply(func() { cl.clock.restore(value) })
	}
	c.partitions = make([]checkpointPartition, checkpointPartitions)
	first := state.End
	for i := range c.partitions {
		p, machine, partition := &c.partitions[i], cl.stateMachines[i/PartitionsPerMachine], i%PartitionsPerMachine
		slot := uint8(model.SlotFirstPartition + i)
		if KindOf(slot) == KindGroup && cl.id&model.ChangelogIDBit == 0 {
			continue // a cache has no groups
		}
		p.savedUpTo = c.completeUpTo
		if machine == nil {
			if slices.Contains(state.Slots, slot) {
				r.Apply(func() { cl.failOnMissingMachine(KindOf(slot)) })
			}
			first = min(first, p.savedUpTo) // the replay checks for changes after the checkpoint
			continue
		}
		if slices.Contains(state.Slots, slot) {
			value, upTo, ok := read(slot)
			if ok {
				var err error
				r.Apply(func() { err = machine.RestorePartition(partition, value) })
				if errors.Is(err, record.ErrUnknownFormat) {
					err = fmt.Errorf("checkpoint partition %d: %w", partition, err)
					r.Apply(func() { cl.failOnUnknownFormat(err) })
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
			r.Apply(func() { machine.MarkPartitionStale(partition, state.Start) })
			// marked as changed, so the next round saves the loss
			p.savedUpTo, p.changedUpTo = state.Start, state.Start+1
		}
		first = min(first, p.savedUpTo)
	}
	r.Apply(func() { cl.checkpoint = c })
	if first < state.End {
		if err := r.Replay(cl.id, first, state.End, cl.replayBatch, cl.markLost); err != nil {
			warn(err)
		}
	}
	var unreadable error
	r.Apply(func() {
		cl.commitStateMachines(state.End)
		cl.shrink()
		unreadable = cl.formatErr
	})
	if unreadable != nil {
		r.Warn(fmt.Sprintf("lane %d: %s are unavailable and were left unchanged: %v; "+
			"start the version of felix that wrote them", cl.lane.ID(), cl.reader.Name(), unreadable))
	}
}

// failOnUnknownFormat fails the changelog, so that no checkpoint or trim overwrites data in an unknown
// format.
func (cl *Log) failOnUnknownFormat(err error) {
	cl.failed = true
	if cl.formatErr == nil {
		cl.formatErr = err
	}
}

// failOnMissingMachine fails a changelog that stores a kind of state for which Attach was not called. The next
// checkpoint and trim would otherwise delete that state.
func (cl *Log) failOnMissingMachine(kind Kind) {
	cl.failOnUnknownFormat(fmt.Errorf("no service is registered for changes of kind %d", kind))
}

// replayChange applies a stored change, which starts with its slot byte. It stops the changelog if
// the change has an unknown format. micros is the time at which the change was written.
func (cl *Log) replayChange(at record.Offset, change []byte, micros int64) {
	kind := KindOf(change[0])
	if err := cl.stateMachines[kind].CheckChange(change[1:]); err != nil {
		cl.failOnUnknownFormat(fmt.Errorf("change %d: %w", at, err))
	}
	if cl.formatErr == nil && cl.stateMachines[kind].Apply(at, change[1:]) {
		cl.rewrite.recordDeletion(micros)
	}
}

// commitStateMachines passes the commit offset to all state machines.
func (cl *Log) commitStateMachines(upTo record.Offset) {
	for _, machine := range cl.stateMachines {
		if machine != nil {
			machine.Commit(upTo)
		}
	}
}

// replayBatch applies the committed changes in b that the checkpoint does not already include.
func (cl *Log) replayBatch(b *wal.Batch) {
	at := b.Base
	for change := range record.All(b.Records) {
		if len(change) > 0 && change[0] >= model.SlotFirstPartition &&
			int(change[0])-model.SlotFirstPartition < len(cl.checkpoint.partitions) {
			i := int(change[0]) - model.SlotFirstPartition
			p, machine := &cl.checkpoint.partitions[i], cl.stateMachines[i/PartitionsPerMachine]
			if machine == nil {
				cl.failOnMissingMachine(KindOf(change[0]))
			} else if at >= p.savedUpTo {
				cl.replayChange(at, change, b.Time)
				p.changedUpTo = at + 1
			}
		} else if len(change) > 0 && change[0] != model.SlotNoOp {
			cl.failOnUnknownFormat(fmt.Errorf("change %d: %w: slot %d", at, record.ErrUnknownFormat, change[0]))
		}
		at++
	}
	cl.commitStateMachines(at)
}

// markLost reports the loss of changes below upTo for every partition whose snapshot is older.
func (cl *Log) markLost(upTo record.Offset) {
	for i := range cl.checkpoint.partitions {
		p, machine := &cl.checkpoint.partitions[i], cl.stateMachines[i/PartitionsPerMachine]
		if machine != nil && p.savedUpTo < upTo {
			machine.MarkPartitionStale(i%PartitionsPerMachine, upTo)
			p.changedUpTo = upTo
		}
	}
}

// Replay reads the batches in [from, to) of a shard and passes them to apply. It skips each corrupt
// range and passes the range's end offset to the lost callback. It returns the read error that
// stopped the replay, or else the last corruption error.
func (rs Restorer) Replay(
	shard uint64, from, to record.Offset, apply func(*wal.Batch), lost func(upTo record.Offset),
) (failed error) {
	r := rs.Log.NewReaderOffCore(shard, from)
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
			rs.Apply(func() { lost(corrupt.To) })
			r.Seek(corrupt.To)
			continue
		case err != nil:
			rs.Apply(func() { lost(to) })
			return err
		}
		if len(batches) == 0 {
			return failed
		}
		rs.Apply(func() {
			for i := range batches {
				apply(&batches[i])
			}
		})
	}
}

// AffectsState reports whether a follower must pass a batch of a changelog to ApplyReplicated.
func AffectsState(b *wal.Batch) bool {
	return b.Kind == wal.KindRecords ||
		b.Kind == wal.KindSnapshotSlot && (b.Slot == model.SlotOldestDeletion || b.Slot == model.SlotClock)
}

// ApplyReplicated applies a committed batch that another replica appended, and for which AffectsState is true.
func (cl *Log) ApplyReplicated(l *core.Loop, b *wal.Batch) {
	switch {
	case b.Kind == wal.KindRecords:
		cl.checkpoint.allocatePartitions()
		cl.resetOffsets(cl.startOffset, b.End())
		cl.replayBatch(b)
		cl.onUsed(l)
	case b.Slot == model.SlotOldestDeletion:
		cl.rewrite.restoreOldestDeletion(b.Records)
	case b.Slot == model.SlotClock:
		cl.clock.restore(b.Records)
	}
}

// ResumeAsLeader makes the changelog continue from the checkpoint that the previous leader wrote.
func (cl *Log) ResumeAsLeader(l *core.Loop) {
	t, _ := cl.lane.Log().ShardSnapshotOffCore(cl.id)
	var saved [256]record.Offset
	for _, r := range t.Slots {
		saved[r.Slot] = r.Offset
	}
	c := &cl.checkpoint
	c.completeUpTo = saved[model.SlotCheckpoint]
	c.nextPartition = 0
	cl.startOffset = t.Start
	cl.rewrite.savedDeletionMicros = unknownDeletionTime // this node's last write may have been rolled back
	for i := range c.partitions {
		c.partitions[i].savedUpTo = max(c.completeUpTo, saved[model.SlotFirstPartition+i])
	}
	cl.takeOverClock(l)
	cl.Resume(l)
}

// DiscardUncommitted rolls back the uncommitted changes after a loss of leadership, and fails the
// pending requests.
func (cl *Log) DiscardUncommitted(l *core.Loop) {
	// Raft has committed these changes, although they requested no sync
	if cl.completedOffset > cl.committedOffset {
		cl.commit(l, cl.completedOffset)
	}
	cl.lane.Log().Unreserve(cl.reserved.totalBytes)
	cl.rollback()
	cl.durableOffset = cl.committedOffset
	cl.batchesInFlight = 0
	cl.needsSync, cl.needsFsync = false, false
	cl.abortPending(l, model.NotLeader)
	cl.onUsed(l)
}
