package derived

import (
	"errors"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file locates the growths of a stream in the log of each shard. See "Added shards" in the package
// documentation.

// A GrowthPhase tells whether a shard still expects records that were routed by the shard count from before
// a growth; see handover.go in package queue. The numbers are part of the on-disk format.
type GrowthPhase uint8

// The phases of a growth, in their order.
const (
	PhaseWindow GrowthPhase = 0
	PhaseLate   GrowthPhase = 1
	PhaseFinal  GrowthPhase = 2
)

// DefaultGrowthWindow exceeds the 6 s within which clients refresh the shard count.
const DefaultGrowthWindow = 7 * time.Second

// latePeriodWindows is the length of the late period in windows. By default the period exceeds the
// 30 s for which the Go client resends a batch.
const latePeriodWindows = 10

// A GrowthMark locates one growth in a shard, or several growths of which the leader learned at once.
type GrowthMark struct {
	shards uint32 // the shard count after the growth
	Phase  GrowthPhase
	Grown  record.Offset // the shard's end when its leader learned of the growth
	Final  record.Offset // in PhaseFinal, the shard's end when that phase began
	since  time.Duration // the loop time from which this leader measures the phase
}

// GrowthMarks is the State that locates the growths of a stream in one shard. It is owned by the shard's loop.
type GrowthMarks struct {
	Shard Shard
	state *growthState // nil unless the stream has grown
}

// A growthState is the state of a shard whose stream has grown. It is owned by the shard's loop.
type growthState struct {
	marks         []GrowthMark // oldest first; at most MaxGrowths
	hasRecentSeek bool         // a seek of a key-ordered group may not have reached the other shards yet
	// version counts the writes of the slot. Moves and Raft snapshots detect a new value by it.
	version   record.Offset
	isUnsaved bool // the log may have other values than the fields above

	isTimed          bool          // the loop times were set after this broker began to serve the shard
	seekEnd          time.Duration // the loop time at which hasRecentSeek ends
	inheritedSeekEnd time.Duration // like seekEnd, for a seek that an earlier leader has executed
}

func (d *GrowthMarks) ensureState() *growthState {
	if d.state == nil {
		d.state = new(growthState)
	}
	return d.state
}

// MarkOf returns the mark of a growth. ok is false if the shard has not marked it yet.
func (d *GrowthMarks) MarkOf(growth model.Growth) (mark GrowthMark, ok bool) {
	if d.Shard.Index() >= growth.FromShards {
		return GrowthMark{Phase: PhaseFinal}, true // The shard has no record from before the growth.
	}
	if d.state != nil {
		for i := range d.state.marks {
			if m := &d.state.marks[i]; m.shards >= growth.ToShards {
				return *m, true
			}
		}
	}
	return GrowthMark{}, false
}

// Latest is like MarkOf for the latest growth. Without a growth, the phase is PhaseFinal.
func (d *GrowthMarks) Latest() (mark GrowthMark, ok bool) {
	growths := d.Shard.Stream().KeyHistory().Growths
	if len(growths) == 0 {
		return GrowthMark{Phase: PhaseFinal}, true
	}
	return d.MarkOf(growths[len(growths)-1])
}

// NeedsCheck reports whether a later call of Advance has work to do.
func (d *GrowthMarks) NeedsCheck() bool {
	mark, _ := d.Latest()
	g := d.state
	return (mark.Phase != PhaseFinal || g != nil && (g.isUnsaved || g.hasRecentSeek)) && !d.Shard.Stream().Deleted()
}

// Save marks the latest growth if necessary, and writes changed marks to the log. No record may be
// appended unless it has succeeded. It returns the lane's error.
func (d *GrowthMarks) Save(l *core.Loop) error {
	s := d.Shard
	if _, ok := d.Latest(); !ok {
		g := d.ensureState()
		mark := GrowthMark{shards: s.Stream().KeyHistory().ShardCount(), Grown: s.Offsets().Appended, since: l.Now()}
		g.marks = append(g.marks[max(len(g.marks)+1-model.MaxGrowths, 0):], mark)
		g.isUnsaved = true
	}
	g := d.state
	if g == nil || !g.isUnsaved {
		return nil
	}
	if s.Writer() != nil {
		if err := s.WriteFirstOffset(); err != nil {
			return err
		}
		if err := writeSlot(s, model.SlotGrowthMarks, g.version+1, g.encode(), wal.None); err != nil {
			return err
		}
		g.version++
		l.WakeOffCore() // the next loop pass commits the write
	}
	g.isUnsaved = false
	return nil
}

// Advance marks the latest growth and ends the phases that have lasted long enough, if this broker
// serves the shard. The periodic retention check calls it until nothing is left to do.
func (d *GrowthMarks) Advance(l *core.Loop) {
	s := d.Shard
	if !d.NeedsCheck() || !s.ServedLocally() {
		return
	}
	d.ensureState().advance(l.Now(), s.GrowthWindow(), s.Offsets().Appended)
	_ = d.Save(l) // the next check retries
	s.ScheduleChecks(l)
}

// advance ends the phases that are over at the loop time now. end is the shard's end offset.
func (g *growthState) advance(now, window time.Duration, end record.Offset) {
	for i := range g.marks {
		switch m := &g.marks[i]; {
		case !g.isTimed:
			m.since = now
		case m.Phase == PhaseWindow && now-m.since >= window:
			m.Phase, m.since = PhaseLate, now
			g.isUnsaved = true
		case m.Phase == PhaseLate && now-m.since >= (latePeriodWindows-1)*window:
			m.Phase, m.Final = PhaseFinal, end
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

// MarkSeek records a seek of a key-ordered group in the log, so that a new leader also waits for it.
func (d *GrowthMarks) MarkSeek(l *core.Loop) {
	s := d.Shard
	g, window := d.ensureState(), s.GrowthWindow()
	g.advance(l.Now(), window, s.Offsets().Appended)
	g.isUnsaved = g.isUnsaved || !g.hasRecentSeek
	g.hasRecentSeek = true
	g.seekEnd = l.Now() + window
	d.Advance(l)
}

// InheritedSeekWait returns how long all groups must still wait for a seek that an earlier leader has executed.
func (d *GrowthMarks) InheritedSeekWait(l *core.Loop) time.Duration {
	if d.state == nil || !d.state.hasRecentSeek {
		return 0
	}
	d.Advance(l)
	return max(d.state.inheritedSeekEnd-l.Now(), 0)
}

// RollBack discards the offsets above the commit offset when the broker stops serving the shard.
func (d *GrowthMarks) RollBack(committed record.Offset) {
	g := d.state
	if g == nil {
		return
	}
	g.marks = slices.DeleteFunc(g.marks, func(m GrowthMark) bool { return m.Grown > committed })
	for i := range g.marks {
		if m := &g.marks[i]; m.Final > committed {
			m.Phase, m.Final = PhaseLate, 0
		}
	}
	g.isUnsaved = true // the last write may not be committed
}

// encode returns the value of SlotGrowthMarks. It consists of uvarints: flags(has recent seek), and then the
// shard count, the phase and the two offsets of each mark.
func (g *growthState) encode() []byte {
	value := record.AppendUvarints(nil, record.PackFlags(g.hasRecentSeek))
	for _, m := range g.marks {
		value = record.AppendUvarints(value, uint64(m.shards), uint64(m.Phase), uint64(m.Grown), uint64(m.Final))
	}
	return value
}

// decode applies a value of SlotGrowthMarks. After an error, the shard is unchanged.
func (d *GrowthMarks) decode(value []byte, version record.Offset) error {
	g, f := &growthState{version: version}, record.NewDecoder(value)
	f.UnpackFlags(&g.hasRecentSeek)
	for len(f.Rest()) > 0 && len(g.marks) < model.MaxGrowths {
		m := GrowthMark{
			shards: uint32(f.Uvarint()), Phase: GrowthPhase(f.Uvarint()), Grown: f.Offset(), Final: f.Offset(),
		}
		g.marks = append(g.marks, m)
	}
	if !f.Done() || slices.ContainsFunc(g.marks, func(m GrowthMark) bool { return m.Phase > PhaseFinal }) {
		return errors.New("the stored offsets are malformed or have an unknown format")
	}
	d.state = g
	return nil
}

// Load restores the marks of a durable shard. If they are unreadable, it logs a warning, and the
// shard marks the growths again at its end.
func (d *GrowthMarks) Load(state wal.ShardState, r changelog.Restorer) {
	s := d.Shard
	if !slices.Contains(state.Slots, model.SlotGrowthMarks) {
		return
	}
	value, version, found, err := r.Log.ReadSnapshotSlotOffCore(s.Writer().ID, model.SlotGrowthMarks)
	if found {
		r.Apply(func() { err = d.decode(value, version) })
	}
	warnAbout(s, r.Warn, lostMarksImpact)(err)
}

const lostMarksImpact = "key-ordered groups may reorder records from before and after shards were added"

// Apply implements State.
func (d *GrowthMarks) Apply(b *wal.Batch) {
	if b.Kind == wal.KindSnapshotSlot && b.Slot == model.SlotGrowthMarks {
		err := d.decode(b.Records, b.Base)
		warnAbout(d.Shard, d.Shard.Warn, lostMarksImpact)(err)
	}
}

// Resume implements State.
func (d *GrowthMarks) Resume() {
	if d.state != nil {
		d.state.isTimed = false
	}
}

// Reset implements State.
func (d *GrowthMarks) Reset() { d.state = nil }

// MemoryBytes implements State.
func (d *GrowthMarks) MemoryBytes() int64 { return 0 } // MaxGrowths marks are too small to charge
