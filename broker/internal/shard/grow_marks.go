package shard

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file locates the growths of a stream in the log of each shard. See "Added shards" in the package
// documentation.

// A growthPhase tells whether a shard still expects records that were routed by the shard count from before
// a growth; see queue_handover.go. The numbers are part of the on-disk format.
type growthPhase uint8

const (
	phaseWindow growthPhase = 0
	phaseLate   growthPhase = 1
	phaseFinal  growthPhase = 2
)

// A growthMark locates one growth in a shard, or several growths of which the leader learned at once.
type growthMark struct {
	shards uint32 // the shard count after the growth
	phase  growthPhase
	grown  record.Offset // the shard's end when its leader learned of the growth
	final  record.Offset // in phaseFinal, the shard's end when that phase began
	since  time.Duration // the loop time from which this leader measures the phase
}

// A growthState is the state of a shard whose stream has grown. It is owned by the shard's loop.
type growthState struct {
	marks         []growthMark // oldest first; at most MaxGrowths
	hasRecentSeek bool         // a seek of a key-ordered group may not have reached the other shards yet
	// version counts the writes of the slot. Moves and Raft snapshots detect a new value by it.
	version   record.Offset
	isUnsaved bool // the log may have other values than the fields above

	isTimed          bool          // the loop times were set after this broker began to serve the shard
	seekEnd          time.Duration // the loop time at which hasRecentSeek ends
	inheritedSeekEnd time.Duration // like seekEnd, for a seek that an earlier leader has executed

	lookup *idLookup // nil unless appends need message IDs of other shards
	// drainedAt has, by shard index, the shard count for which that shard has reported idResponse.Drained.
	drainedAt map[uint32]uint32
}

func (s *Shard) ensureGrowthState() *growthState {
	if s.growth == nil {
		s.growth = new(growthState)
	}
	return s.growth
}

// markOf returns the mark of a growth. ok is false if the shard has not marked it yet.
func (s *Shard) markOf(growth model.Growth) (mark growthMark, ok bool) {
	if s.index >= growth.FromShards {
		return growthMark{phase: phaseFinal}, true // The shard has no record from before the growth.
	}
	if s.growth != nil {
		for i := range s.growth.marks {
			if m := &s.growth.marks[i]; m.shards >= growth.ToShards {
				return *m, true
			}
		}
	}
	return growthMark{}, false
}

// latestMark is like markOf for the latest growth. Without a growth, the phase is phaseFinal.
func (s *Shard) latestMark() (mark growthMark, ok bool) {
	growths := s.stream.Growths()
	if len(growths) == 0 {
		return growthMark{phase: phaseFinal}, true
	}
	return s.markOf(growths[len(growths)-1])
}

// needsGrowthCheck reports whether a later call of advanceGrowth has work to do.
func (s *Shard) needsGrowthCheck() bool {
	mark, _ := s.latestMark()
	return !s.deleted && (mark.phase != phaseFinal || s.growth != nil && (s.growth.isUnsaved || s.growth.hasRecentSeek))
}

// markGrowth marks the latest growth if necessary, and writes changed marks to the log. No record may be
// appended unless it has succeeded. It returns the lane's error.
func (s *Shard) markGrowth(l *core.Loop) error {
	if _, ok := s.latestMark(); !ok {
		g := s.ensureGrowthState()
		mark := growthMark{shards: s.stream.keyHistory().shardCount(), grown: s.appended, since: l.Now()}
		g.marks = append(g.marks[max(len(g.marks)+1-model.MaxGrowths, 0):], mark)
		g.isUnsaved = true
	}
	g := s.growth
	if g == nil || !g.isUnsaved {
		return nil
	}
	if s.log != nil {
		if err := s.writeFirstOffset(); err != nil {
			return err
		}
		ln := s.log.lane
		b := wal.Batch{
			Kind: wal.KindSnapshotSlot, Slot: model.SlotGrowthMarks, Shard: s.log.id, Base: g.version + 1, Records: g.encode(),
		}
		if _, err := ln.Log().Append(&b, wal.None, s.log.writer.Token(lane.TokenNoWaiter)); err != nil {
			return err
		}
		g.version++
		s.host.scheduleCommit(l)
	}
	g.isUnsaved = false
	return nil
}

// advanceGrowth marks the latest growth and ends the phases that have lasted long enough, if this broker
// serves the shard. The periodic retention check calls it until nothing is left to do.
func (s *Shard) advanceGrowth(l *core.Loop) {
	if !s.needsGrowthCheck() || !s.ServedLocally() || s.stream.Deleted() {
		return
	}
	s.ensureGrowthState().advance(l.Now(), s.GroupLimits().HandoverWindow, s.appended)
	_ = s.markGrowth(l) // the next check retries
	s.host.trackRetention(l, s)
}

// advance ends the phases that are over at the loop time now. end is the shard's end offset.
func (g *growthState) advance(now, window time.Duration, end record.Offset) {
	for i := range g.marks {
		switch m := &g.marks[i]; {
		case !g.isTimed:
			m.since = now
		case m.phase == phaseWindow && now-m.since >= window:
			m.phase, m.since = phaseLate, now
			g.isUnsaved = true
		case m.phase == phaseLate && now-m.since >= (latePeriodWindows-1)*window:
			m.phase, m.final = phaseFinal, end
			g.isUnsaved = true
		}
	}
	switch {
	case !g.hasRecentSeek:
	case !g.isTimed:
		g.seekEnd = now + window
		g.inheritedSeekEnd = g.seekEnd
	case now >= g.seekEnd:
		g.hasRecentSeek = false
		g.isUnsaved = true
	}
	g.isTimed = true
}

// markSeek records a seek of a key-ordered group in the log, so that a new leader also waits for it.
func (s *Shard) markSeek(l *core.Loop) {
	g, window := s.ensureGrowthState(), s.GroupLimits().HandoverWindow
	g.advance(l.Now(), window, s.appended)
	g.isUnsaved = g.isUnsaved || !g.hasRecentSeek
	g.hasRecentSeek = true
	g.seekEnd = l.Now() + window
	s.advanceGrowth(l)
}

// inheritedSeekWait returns how long all groups must still wait for a seek that an earlier leader has executed.
func (s *Shard) inheritedSeekWait(l *core.Loop) time.Duration {
	if s.growth == nil || !s.growth.hasRecentSeek {
		return 0
	}
	s.advanceGrowth(l)
	return max(s.growth.inheritedSeekEnd-l.Now(), 0)
}

// rollBack discards the offsets above the commit offset when the broker stops serving the shard. g may be nil.
func (g *growthState) rollBack(committed record.Offset) {
	if g == nil {
		return
	}
	g.marks = slices.DeleteFunc(g.marks, func(m growthMark) bool { return m.grown > committed })
	for i := range g.marks {
		if m := &g.marks[i]; m.final > committed {
			m.phase, m.final = phaseLate, 0
		}
	}
	g.lookup = nil
	g.isTimed = false
	g.isUnsaved = true // the last write may not be committed
}

// encode returns the value of SlotGrowthMarks. It consists of uvarints: flags(has recent seek), and then the
// shard count, the phase and the two offsets of each mark.
func (g *growthState) encode() []byte {
	value := record.AppendUvarints(nil, record.PackFlags(g.hasRecentSeek))
	for _, m := range g.marks {
		value = record.AppendUvarints(value, uint64(m.shards), uint64(m.phase), uint64(m.grown), uint64(m.final))
	}
	return value
}

// applyGrowthMarks applies a value of SlotGrowthMarks. After an error, the shard is unchanged.
func (s *Shard) applyGrowthMarks(value []byte, version record.Offset) error {
	g, f := &growthState{version: version}, record.NewDecoder(value)
	f.UnpackFlags(&g.hasRecentSeek)
	for len(f.Rest()) > 0 && len(g.marks) < model.MaxGrowths {
		m := growthMark{shards: uint32(f.Uvarint()), phase: growthPhase(f.Uvarint()), grown: f.Offset(), final: f.Offset()}
		g.marks = append(g.marks, m)
	}
	if !f.Done() || slices.ContainsFunc(g.marks, func(m growthMark) bool { return m.phase > phaseFinal }) {
		return errors.New("the stored offsets are malformed")
	}
	s.growth = g
	return nil
}

// loadGrowthMarks restores the marks of a durable shard. If they are unreadable, it logs a warning, and the
// shard marks the growths again at its end.
func (s *Shard) loadGrowthMarks(state wal.ShardState, r restorer) {
	if !slices.Contains(state.Slots, model.SlotGrowthMarks) {
		return
	}
	value, version, found, err := r.log.ReadSnapshotSlotOffCore(s.log.id, model.SlotGrowthMarks)
	if found {
		r.applyChange(func() { err = s.applyGrowthMarks(value, version) })
	}
	if err != nil {
		r.warn(s.growthMarksWarning(err))
	}
}

func (s *Shard) growthMarksWarning(cause error) string {
	return fmt.Sprintf("lane %d: %s: key-ordered groups may reorder records from before and after shards were added: %v",
		s.log.lane.ID(), s.stream.ShardName(s.index), cause)
}
