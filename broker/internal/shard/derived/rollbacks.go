package derived

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// RollbackMarks is the State that locates the restores and recoveries of a stream in one durable shard. See
// "Rollbacks" in the package documentation.
type RollbackMarks struct {
	Shard Shard
	state *rollbackState // nil unless the shard was rolled back
}

type rollbackState struct {
	list      model.Rollbacks
	version   record.Offset // counts the writes of the slot
	isUnsaved bool          // the log may have another list
}

// List returns the shard's rollbacks.
func (d *RollbackMarks) List() model.Rollbacks {
	if d.state == nil {
		return nil
	}
	return d.state.list
}

// MarkRecovery marks the shard's end as the start of the current incarnation, unless that incarnation has a mark. No
// record may be appended to a shard of a recovered lane unless it has succeeded. It returns the lane's error.
func (d *RollbackMarks) MarkRecovery(l *core.Loop, current record.Incarnation) error {
	if d.state == nil {
		d.state = new(rollbackState)
	}
	s, r := d.Shard, d.state
	previous := (current - 1) & model.IncarnationMask
	if len(r.list.Since(previous)) == 0 {
		r.list = r.list.With(model.Rollback{Last: previous, End: s.Offsets().Appended})
		r.isUnsaved = true
	}
	if !r.isUnsaved {
		return nil
	}
	if err := s.WriteFirstOffset(); err != nil {
		return err
	}
	if err := writeSlot(s, model.SlotRollbacks, r.version+1, r.list.Encode(), wal.None); err != nil {
		return err
	}
	r.version++
	r.isUnsaved = false
	l.WakeOffCore() // the next loop pass commits the write
	return nil
}

const lostRollbacksImpact = "Kafka consumer groups with offsets from before a restore or recovery may skip records"

// decode applies a value of SlotRollbacks. After an error, the shard is unchanged.
func (d *RollbackMarks) decode(value []byte, version record.Offset) error {
	list, err := model.DecodeRollbacks(value)
	if err == nil {
		d.state = &rollbackState{list: list, version: version}
	}
	return err
}

// Load implements State.
func (d *RollbackMarks) Load(state wal.ShardState, r changelog.Restorer) {
	if !slices.Contains(state.Slots, model.SlotRollbacks) {
		return
	}
	value, version, found, err := r.Log.ReadSnapshotSlotOffCore(d.Shard.Writer().ID, model.SlotRollbacks)
	if found {
		r.Apply(func() { err = d.decode(value, version) })
	}
	warnAbout(d.Shard, r.Warn, lostRollbacksImpact)(err)
}

// Apply implements State.
func (d *RollbackMarks) Apply(b *wal.Batch) {
	if b.Kind == wal.KindSnapshotSlot && b.Slot == model.SlotRollbacks {
		warnAbout(d.Shard, d.Shard.Warn, lostRollbacksImpact)(d.decode(b.Records, b.Base))
	}
}

// RollBack implements State.
func (d *RollbackMarks) RollBack(committed record.Offset) {
	if r := d.state; r != nil {
		r.list = slices.DeleteFunc(slices.Clone(r.list), func(m model.Rollback) bool { return m.End > committed })
		r.isUnsaved = true // the last write may not be committed
	}
}

// Resume implements State.
func (d *RollbackMarks) Resume() {}

// Reset implements State.
func (d *RollbackMarks) Reset() { d.state = nil }

// MemoryBytes implements State.
func (d *RollbackMarks) MemoryBytes() int64 { return 0 } // the list is too small to charge
