package shard

import (
	"errors"
	"fmt"
	"slices"

	"felix/broker/inner/queue"
	"felix/wal"
	"felix/wal/record"
)

// The state of a ledger outlives the process in parts: a register for each that was ever changed, and one that says
// from where on the log has to be read for the others. They are written one after the other while changes go on, by
// distance in the lane: what they take is bounded, and so is what a start reads. The registers:
//
//	slotFirstPart+n  a part of a fold as it was at the register's offset
//	slotCheckpoint   no part has changed between its own register, if it is older, and the offset of this one
type checkpoint struct {
	parts        []checkpointPart // of all folds; nil before the first change
	completeUpTo record.Offset    // the offset of slotCheckpoint
	nextPart     int              // which part comes next
	roundStart   record.Offset    // what was committed when the first part was looked at
	dueLaneBytes uint64           // lane.bytes at which the next part is written
}

type checkpointPart struct {
	changedUpTo record.Offset // one past the newest change
	savedUpTo   record.Offset // up to where its register holds
}

// A change begins with the slot of the register that its part has.
const (
	slotNoOp       = 0 // a change of nothing
	slotCheckpoint = 4
	slotFirstPart  = 10 // and the checkpointParts-1 behind it

	checkpointParts = int(changeWriter)*partsPerMachine + 1
)

// kindOf returns the kind of a change that begins with a slot.
func kindOf(slot uint8) changeKind { return changeKind((slot - slotFirstPart) / partsPerMachine) }

func slotOf(kind changeKind, part int) uint8 {
	return uint8(slotFirstPart + int(kind)*partsPerMachine + part)
}

// checkpointSpacingFactor is how many bytes the lane grows for each byte of a part, before the next one is written.
const checkpointSpacingFactor = 8

// markChanged notes that the part with a slot has changed up to end.
func (c *checkpoint) markChanged(slot uint8, end record.Offset) {
	if slot < slotFirstPart {
		return
	}
	c.allocateParts()
	c.parts[slot-slotFirstPart].changedUpTo = end
}

func (c *checkpoint) allocateParts() {
	if c.parts == nil {
		c.parts = make([]checkpointPart, checkpointParts)
	}
}

// save writes the next part of a checkpoint if it is due.
func (cl *changelog) checkpointIfDue() {
	if c := &cl.checkpoint; cl.lane.appendedBytes >= c.dueLaneBytes && !cl.lane.Log().CompactionPaused() && cl.writeNextPart() != nil {
		c.dueLaneBytes = cl.lane.appendedBytes + 1 // the lane is busy until it has taken something
	}
}

// writeNextPart writes the next part that has changed, or ends the round.
func (cl *changelog) writeNextPart() error {
	c, h := &cl.checkpoint, cl.host
	if !cl.shard.ServedLocally() || cl.committed == c.completeUpTo || cl.failed || cl.closed {
		return nil
	}
	if c.nextPart == 0 {
		c.roundStart = cl.committed
	}
	for c.nextPart < len(c.parts) && c.parts[c.nextPart].changedUpTo <= c.parts[c.nextPart].savedUpTo {
		c.nextPart++
	}
	if c.nextPart == len(c.parts) {
		err := cl.writeSlot(slotCheckpoint, c.roundStart, nil)
		if err == nil {
			c.completeUpTo, c.nextPart, c.dueLaneBytes = c.roundStart, 0, cl.lane.appendedBytes+snapshotIntervalBytes
			cl.trim()
		}
		return err
	}
	h.snapshotBuf = cl.machines[c.nextPart/partsPerMachine].AppendPart(h.snapshotBuf[:0], c.nextPart%partsPerMachine)
	err := cl.writeSlot(uint8(slotFirstPart+c.nextPart), cl.committed, h.snapshotBuf)
	if err == nil {
		c.parts[c.nextPart].savedUpTo = cl.committed
		c.nextPart++
		cl.lane.appendedBytes += uint64(len(h.snapshotBuf))
		c.dueLaneBytes = cl.lane.appendedBytes + checkpointSpacingFactor*uint64(len(h.snapshotBuf))
	}
	if cap(h.snapshotBuf) > maxScratchBytes {
		h.snapshotBuf = nil
	}
	return err
}

func (cl *changelog) writeSlot(slot uint8, upTo record.Offset, value []byte) error {
	ln := cl.lane
	ln.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: cl.id, Base: upTo, Records: value}
	_, err := ln.Log().Append(&ln.batch, wal.None, ln.token(cl.shard, tokenOther))
	ln.batch.Records = nil
	return err
}

// trim moves the start of the log up to what checkpoints and folds still need. Checkpoints call it; so does a fold that
// has let go of old changes.
func (cl *changelog) trim() {
	if cl.lane == nil || cl.failed || cl.closed || !cl.shard.ServedLocally() || cl.lane.Log().CompactionPaused() {
		return
	}
	start := min(cl.checkpoint.completeUpTo, cl.committed)
	for _, f := range cl.machines {
		if f != nil {
			start = min(start, f.Oldest())
		}
	}
	if start > cl.start && cl.lane.Log().SetStart(cl.id, start, wal.None, cl.lane.token(cl.shard, tokenOther)) == nil {
		cl.start = start
	}
}

// finish writes what was noted and a whole checkpoint, as far as the lane takes it at once, before the lane is closed.
func (cl *changelog) writeFullCheckpoint() {
	for !cl.failed && cl.committed != cl.checkpoint.completeUpTo {
		if cl.writeNextPart() != nil {
			return
		}
	}
}

// restore reads the state back. The folds are told what cannot be read.
func (cl *changelog) restore(state wal.ShardState, r restorer) {
	warn := func(err error) {
		r.warn(fmt.Sprintf("lane %d: %s: what changed last may be lost: %v", cl.lane.id, cl.displayName(), cl.readError(err)))
	}
	read := func(slot uint8) (value []byte, upTo record.Offset, ok bool) {
		if !slices.Contains(state.Slots, slot) {
			return nil, 0, false
		}
		value, upTo, ok, err := r.log.ReadSnapshotSlotOffCore(cl.id, slot)
		if err == nil && !ok {
			err = fmt.Errorf("register %d is in a segment that is missing", slot)
		}
		if err != nil {
			warn(err)
		}
		return value, upTo, ok
	}
	c := &cl.checkpoint
	r.mutate(func() { cl.resetOffsets(state.Start, state.End) })
	_, c.completeUpTo, _ = read(slotCheckpoint)
	c.parts = make([]checkpointPart, checkpointParts)
	first := state.End
	for i := range c.parts {
		p, machine, part := &c.parts[i], cl.machines[i/partsPerMachine], i%partsPerMachine
		if machine == nil {
			continue
		}
		p.savedUpTo = c.completeUpTo
		if slot := uint8(slotFirstPart + i); slices.Contains(state.Slots, slot) {
			value, upTo, ok := read(slot)
			if ok {
				var err error
				r.mutate(func() { err = machine.RestorePart(part, value) })
				if errors.Is(err, queue.ErrUnknownFormat) {
					r.mutate(func() { cl.stopUnreadable(fmt.Errorf("checkpoint part %d: %w", part, err)) })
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
			r.mutate(func() { machine.Lose(part, state.Start) })
			p.savedUpTo, p.changedUpTo = state.Start, state.Start+1 // the next round keeps the doubt
		}
		first = min(first, p.savedUpTo)
	}
	if first < state.End {
		if err := r.replay(cl.id, first, state.End, cl.replayBatch, cl.markLost); err != nil {
			warn(err)
		}
	}
	var unreadable error
	r.mutate(func() {
		cl.commitMachines(state.End)
		unreadable = cl.formatErr
	})
	if unreadable != nil {
		r.warn(fmt.Sprintf("lane %d: %s are unavailable and were left unchanged: %v; "+
			"start the version of felix that wrote them", cl.lane.id, cl.displayName(), unreadable))
	}
}

// stopUnreadable stops the ledger, so that no checkpoint or trim replaces data in an unknown format.
func (cl *changelog) stopUnreadable(err error) {
	cl.failed = true
	if cl.formatErr == nil {
		cl.formatErr = err
	}
}

// replayChange applies a stored change, which begins with its slot, unless its format is unknown.
func (cl *changelog) replayChange(at record.Offset, change []byte) {
	kind := kindOf(change[0])
	if kind == changeGroup {
		err := queue.CheckChange(change[1:])
		if err != nil {
			cl.stopUnreadable(fmt.Errorf("change %d: %w", at, err))
		}
	}
	if cl.formatErr == nil {
		cl.machines[kind].Apply(at, change[1:])
	}
}

// stand tells the folds what is committed.
func (cl *changelog) commitMachines(upTo record.Offset) {
	for _, machine := range cl.machines {
		if machine != nil {
			machine.Commit(upTo)
		}
	}
}

// reapply gives the changes of a batch to the folds that lack them.
func (cl *changelog) replayBatch(b *wal.Batch) {
	at := b.Base
	for change := range record.All(b.Records) {
		if len(change) > 0 && change[0] >= slotFirstPart && int(change[0])-slotFirstPart < len(cl.checkpoint.parts) {
			i := int(change[0]) - slotFirstPart
			p, machine := &cl.checkpoint.parts[i], cl.machines[i/partsPerMachine]
			if at >= p.savedUpTo && machine != nil {
				cl.replayChange(at, change)
				p.changedUpTo = at + 1
			}
		}
		at++
	}
	cl.commitMachines(at)
}

// lose tells the folds that the changes up to an offset are lost, where no part has them.
func (cl *changelog) markLost(upTo record.Offset) {
	for i := range cl.checkpoint.parts {
		p, machine := &cl.checkpoint.parts[i], cl.machines[i/partsPerMachine]
		if machine != nil && p.savedUpTo < upTo {
			machine.Lose(i%partsPerMachine, upTo)
			p.changedUpTo = upTo
		}
	}
}

// replay reads the batches [replayFrom, to) of a shard. lost is told the end of each range that is damaged; the error is the
// last such damage, or what has ended the reading.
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
			rs.mutate(func() { lost(corrupt.To) })
			r.Seek(corrupt.To)
			continue
		case err != nil:
			rs.mutate(func() { lost(to) })
			return err
		}
		if len(batches) == 0 {
			return failed
		}
		rs.mutate(func() {
			for i := range batches {
				apply(&batches[i])
			}
		})
	}
}
