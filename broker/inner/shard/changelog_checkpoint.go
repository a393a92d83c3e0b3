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
//	slotParts+n  a part of a fold as it was at the register's offset
//	slotLedger   no part has changed between its own register, if it is older, and the offset of this one
type checkpoint struct {
	parts []ledgerPart  // of all folds; nil before the first change
	saved record.Offset // the offset of slotLedger
	next  int           // which part comes next
	round record.Offset // what was committed when the first part was looked at
	due   uint64        // lane.bytes at which the next part is written
}

type ledgerPart struct {
	changed record.Offset // one past the newest change
	saved   record.Offset // up to where its register holds
}

// A change begins with the slot of the register that its part has.
const (
	slotNothing = 0 // a change of nothing
	slotLedger  = 4
	slotParts   = 10 // and the ledgerSlots-1 behind it

	ledgerSlots = int(changeWriter)*ledgerParts + 1
)

// kindOf returns the kind of a change that begins with a slot.
func kindOf(slot uint8) changeKind { return changeKind((slot - slotParts) / ledgerParts) }

func slotOf(kind changeKind, part int) uint8 { return uint8(slotParts + int(kind)*ledgerParts + part) }

// partShare is how many bytes the lane grows for each byte of a part, before the next one is written.
const partShare = 8

// note notes that the part with a slot has changed up to end.
func (c *checkpoint) note(slot uint8, end record.Offset) {
	if slot < slotParts {
		return
	}
	c.makeParts()
	c.parts[slot-slotParts].changed = end
}

func (c *checkpoint) makeParts() {
	if c.parts == nil {
		c.parts = make([]ledgerPart, ledgerSlots)
	}
}

// save writes the next part of a checkpoint if it is due.
func (g *ledger) save() {
	if c := &g.checkpoint; g.lane.bytes >= c.due && !g.lane.Log().CompactionPaused() && g.saveNext() != nil {
		c.due = g.lane.bytes + 1 // the lane is busy until it has taken something
	}
}

// saveNext writes the next part that has changed, or ends the round.
func (g *ledger) saveNext() error {
	c, h := &g.checkpoint, g.host
	if !g.shard.Here() || g.committed == c.saved || g.failed || g.gone {
		return nil
	}
	if c.next == 0 {
		c.round = g.committed
	}
	for c.next < len(c.parts) && c.parts[c.next].changed <= c.parts[c.next].saved {
		c.next++
	}
	if c.next == len(c.parts) {
		err := g.register(slotLedger, c.round, nil)
		if err == nil {
			c.saved, c.next, c.due = c.round, 0, g.lane.bytes+snapshotEvery
			g.trim()
		}
		return err
	}
	h.snapshot = g.folds[c.next/ledgerParts].AppendPart(h.snapshot[:0], c.next%ledgerParts)
	err := g.register(uint8(slotParts+c.next), g.committed, h.snapshot)
	if err == nil {
		c.parts[c.next].saved = g.committed
		c.next++
		g.lane.bytes += uint64(len(h.snapshot))
		c.due = g.lane.bytes + partShare*uint64(len(h.snapshot))
	}
	if cap(h.snapshot) > maxKeptSnapshot {
		h.snapshot = nil
	}
	return err
}

func (g *ledger) register(slot uint8, upTo record.Offset, value []byte) error {
	hl := g.lane
	hl.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: g.id, Base: upTo, Records: value}
	_, err := hl.Log().Append(&hl.batch, wal.None, hl.token(g.shard, tokenOther))
	hl.batch.Records = nil
	return err
}

// trim moves the start of the log up to what checkpoints and folds still need. Checkpoints call it; so does a fold that
// has let go of old changes.
func (g *ledger) trim() {
	if g.lane == nil || g.failed || g.gone || !g.shard.Here() || g.lane.Log().CompactionPaused() {
		return
	}
	start := min(g.checkpoint.saved, g.committed)
	for _, f := range g.folds {
		if f != nil {
			start = min(start, f.Oldest())
		}
	}
	if start > g.start && g.lane.Log().SetStart(g.id, start, wal.None, g.lane.token(g.shard, tokenOther)) == nil {
		g.start = start
	}
}

// finish writes what was noted and a whole checkpoint, as far as the lane takes it at once, before the lane is closed.
func (g *ledger) finish() {
	for !g.failed && g.committed != g.checkpoint.saved {
		if g.saveNext() != nil {
			return
		}
	}
}

// restore reads the state back. The folds are told what cannot be read.
func (g *ledger) restore(state wal.ShardState, r restorer) {
	complain := func(err error) {
		r.notice(fmt.Sprintf("lane %d: %s: what changed last may be lost: %v", g.lane.id, g.name(), g.readError(err)))
	}
	read := func(slot uint8) (value []byte, upTo record.Offset, ok bool) {
		if !slices.Contains(state.Slots, slot) {
			return nil, 0, false
		}
		value, upTo, ok, err := r.log.ReadSnapshotSlotOffCore(g.id, slot)
		if err == nil && !ok {
			err = fmt.Errorf("register %d is in a segment that is missing", slot)
		}
		if err != nil {
			complain(err)
		}
		return value, upTo, ok
	}
	c := &g.checkpoint
	r.do(func() { g.begin(state.Start, state.End) })
	_, c.saved, _ = read(slotLedger)
	c.parts = make([]ledgerPart, ledgerSlots)
	first := state.End
	for i := range c.parts {
		p, fold, part := &c.parts[i], g.folds[i/ledgerParts], i%ledgerParts
		if fold == nil {
			continue
		}
		p.saved = c.saved
		if slot := uint8(slotParts + i); slices.Contains(state.Slots, slot) {
			value, upTo, ok := read(slot)
			if ok {
				var err error
				r.do(func() { err = fold.RestorePart(part, value) })
				if errors.Is(err, queue.ErrUnknownFormat) {
					r.do(func() { g.stopUnreadable(fmt.Errorf("checkpoint part %d: %w", part, err)) })
				} else if err != nil {
					complain(err)
					ok = false
				}
			}
			p.saved = max(p.saved, upTo)
			if !ok {
				p.saved = 0
			}
		}
		if p.saved < state.Start {
			r.do(func() { fold.Lose(part, state.Start) })
			p.saved, p.changed = state.Start, state.Start+1 // the next round keeps the doubt
		}
		first = min(first, p.saved)
	}
	if first < state.End {
		if err := r.replay(g.id, first, state.End, g.reapply, g.lose); err != nil {
			complain(err)
		}
	}
	var unreadable error
	r.do(func() {
		g.stand(state.End)
		unreadable = g.unreadable
	})
	if unreadable != nil {
		r.notice(fmt.Sprintf("lane %d: %s are unavailable and were left unchanged: %v; "+
			"start the version of felix that wrote them", g.lane.id, g.name(), unreadable))
	}
}

// stopUnreadable stops the ledger, so that no checkpoint or trim replaces data in an unknown format.
func (g *ledger) stopUnreadable(err error) {
	g.failed = true
	if g.unreadable == nil {
		g.unreadable = err
	}
}

// replayChange applies a stored change, which begins with its slot, unless its format is unknown.
func (g *ledger) replayChange(at record.Offset, change []byte) {
	kind := kindOf(change[0])
	if kind == changeGroup {
		err := queue.CheckChange(change[1:])
		if err != nil {
			g.stopUnreadable(fmt.Errorf("change %d: %w", at, err))
		}
	}
	if g.unreadable == nil {
		g.folds[kind].Apply(at, change[1:])
	}
}

// stand tells the folds what is committed.
func (g *ledger) stand(upTo record.Offset) {
	for _, fold := range g.folds {
		if fold != nil {
			fold.Commit(upTo)
		}
	}
}

// reapply gives the changes of a batch to the folds that lack them.
func (g *ledger) reapply(b *wal.Batch) {
	at := b.Base
	for change := range record.All(b.Records) {
		if len(change) > 0 && change[0] >= slotParts && int(change[0])-slotParts < len(g.checkpoint.parts) {
			i := int(change[0]) - slotParts
			p, fold := &g.checkpoint.parts[i], g.folds[i/ledgerParts]
			if at >= p.saved && fold != nil {
				g.replayChange(at, change)
				p.changed = at + 1
			}
		}
		at++
	}
	g.stand(at)
}

// lose tells the folds that the changes up to an offset are lost, where no part has them.
func (g *ledger) lose(upTo record.Offset) {
	for i := range g.checkpoint.parts {
		p, fold := &g.checkpoint.parts[i], g.folds[i/ledgerParts]
		if fold != nil && p.saved < upTo {
			fold.Lose(i%ledgerParts, upTo)
			p.changed = upTo
		}
	}
}

// replay reads the batches [from, to) of a shard. lost is told the end of each range that is damaged; the error is the
// last such damage, or what has ended the reading.
func (of restorer) replay(
	shard uint64, from, to record.Offset, apply func(*wal.Batch), lost func(upTo record.Offset),
) (failed error) {
	r := of.log.NewReaderOffCore(shard, from)
	defer r.Close()
	for {
		batches, err := r.Read(wal.ReadLimits{Bytes: 1 << 20, Records: 1 << 20, To: to})
		var trimmed *wal.TrimmedError
		var damaged *wal.CorruptionError
		switch {
		case errors.As(err, &trimmed):
			r.Seek(trimmed.Start)
			continue
		case errors.As(err, &damaged) && damaged.To > r.Offset():
			failed = err
			of.do(func() { lost(damaged.To) })
			r.Seek(damaged.To)
			continue
		case err != nil:
			of.do(func() { lost(to) })
			return err
		}
		if len(batches) == 0 {
			return failed
		}
		of.do(func() {
			for i := range batches {
				apply(&batches[i])
			}
		})
	}
}
