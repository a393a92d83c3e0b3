package derived

import (
	"encoding/binary"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file keeps the table of message IDs consistent with the log, and expires its entries. See "Message IDs" in
// package dedup.

// MaxResendGrace limits how long an ID stays in the table after its window; see IDs.Lifetime.
const MaxResendGrace = 10 * time.Second

// errIDMemoryFull is the error of a batch whose new IDs exceed the memory of its tenant.
var errIDMemoryFull error = model.RejectedError{Outcome: model.IDMemoryFull}

// IDs is the State for message IDs.
type IDs struct {
	Shard  Shard
	Table  *dedup.IDs    // nil while the shard remembers no ID
	Remote *dedup.Remote // nil until this leader receives an ID after a growth
}

// Insert returns the duplicates in b and inserts its other IDs, whose records the shard is about to append. The
// caller must then call Keep or Discard. After an error, which is a model.RejectedError at the tenant's memory
// limit or an error of the lane, nothing was inserted.
func (d *IDs) Insert(
	l *core.Loop, b *dedup.Batch, tenant *quota.Tenant,
) (duplicates record.Duplicates, added dedup.Span, err error) {
	s := d.Shard
	from := d.WindowStart(l)
	if !d.Table.Admits(b, from, tenant) {
		return nil, added, errIDMemoryFull
	}
	if d.Table == nil {
		d.Table = new(dedup.IDs)
		d.Table.RaiseFloor(s.Offsets().Appended)
		s.ScheduleChecks(l)
	}
	if s.Writer() != nil && !d.Table.IsFloorSaved {
		if err := d.saveFloor(); err != nil {
			s.UpdateUsage()
			return nil, added, err
		}
	}
	duplicates, added = d.Table.Insert(b, d.Remote, from, s.Offsets().Appended, l.Now())
	return duplicates, added, nil
}

// Keep completes Insert after the records have been appended.
func (d *IDs) Keep(added dedup.Span) {
	d.Table.AddSpan(added)
	d.Shard.UpdateUsage()
}

// Discard undoes Insert after the lane has rejected the records.
func (d *IDs) Discard(records []byte) {
	b := d.Shard.Core().Splitter.Split(records, nil)
	d.Table.Discard(&b, d.Shard.Offsets().Appended)
	d.Shard.UpdateUsage()
}

// WindowStart returns the offset of the oldest record that can be the original of a new message.
func (d *IDs) WindowStart(l *core.Loop) record.Offset {
	return max(d.oldestOffset(l, d.Shard.Stream().DedupWindow()), d.Shard.Offsets().Start)
}

// Lifetime returns how long an ID stays in the table. That is longer than the window, so that a batch
// that was deduplicated at the end of the window gets the same response when it is resent.
func (d *IDs) Lifetime() time.Duration {
	window := d.Shard.Stream().DedupWindow()
	return window + min(window, MaxResendGrace)
}

// oldestOffset returns the offset of the oldest ID that is at most maxAge old, or the end of the shard.
// The age is measured on the monotonic clock. For an ID that was loaded from the log, that is only
// a lower bound, so its append time counts too, unless this broker's wall clock is suspect.
func (d *IDs) oldestOffset(l *core.Loop, maxAge time.Duration) record.Offset {
	s := d.Shard
	return d.Table.Oldest(s.Offsets().Appended, func(addedAt time.Duration, appendMicros int64) bool {
		heldFor := l.Now() - addedAt
		isOldByWallClock := appendMicros != 0 && s.IsOlderThan(maxAge, appendMicros, heldFor)
		return heldFor <= maxAge && !isOldByWallClock
	})
}

// Expire removes the expired IDs of a shard that this broker serves. It runs about once a second.
func (d *IDs) Expire(l *core.Loop) {
	s := d.Shard
	t := d.Table
	if t == nil || !s.ServedLocally() {
		return
	}
	t.RaiseFloor(min(d.oldestOffset(l, d.Lifetime()), s.Offsets().Committed))
	var err error
	switch {
	case s.Writer() == nil:
	case t.Len() == 0:
		err = writeSlot(s, model.SlotMessageIDs, s.Offsets().Appended, nil, wal.None)
		l.WakeOffCore() // the next loop pass commits the write
	case !t.IsFloorSaved || t.SavedFloor != t.Floor():
		err = d.saveFloor()
		l.WakeOffCore() // the next loop pass commits the write
	}
	if err == nil && t.Len() == 0 { // after an error, the next call retries
		d.Table = nil
	}
	s.UpdateUsage()
}

// saveFloor writes the replay offset of the IDs to the lane, and returns the lane's error.
func (d *IDs) saveFloor() error {
	t := d.Table
	value := binary.LittleEndian.AppendUint64(nil, uint64(t.Floor()))
	if err := writeSlot(d.Shard, model.SlotMessageIDs, t.Floor()+1, value, wal.None); err != nil {
		return err
	}
	t.SavedFloor, t.IsFloorSaved = t.Floor(), true
	return nil
}

// applyFloor applies a value of SlotMessageIDs that the leader has written.
func (d *IDs) applyFloor(value []byte) {
	if len(value) < 8 {
		d.Table = nil
	} else {
		if d.Table == nil {
			d.Table = new(dedup.IDs)
		}
		d.Table.RaiseFloor(record.Offset(binary.LittleEndian.Uint64(value)))
	}
	d.Shard.UpdateUsage()
}

// Load restores the IDs of a durable shard from its records. Unreadable data is skipped with a warning.
func (d *IDs) Load(state wal.ShardState, r changelog.Restorer) {
	s := d.Shard
	if !slices.Contains(state.Slots, model.SlotMessageIDs) {
		return
	}
	warn := warnAbout(s, r.Warn, "the message IDs for deduplication may be incomplete")
	value, writtenAt, _, err := r.Log.ReadSnapshotSlotOffCore(s.Writer().ID, model.SlotMessageIDs)
	warn(err)
	if err != nil {
		value = binary.LittleEndian.AppendUint64(nil, uint64(min(writtenAt, state.End)))
	}
	if len(value) < 8 {
		return
	}
	r.Apply(func() { d.applyFloor(value) })
	if from := max(record.Offset(binary.LittleEndian.Uint64(value)), state.Start); from < state.End {
		apply := func(b *wal.Batch) { d.applyRecords(b, b.Time) }
		warn(r.Replay(s.Writer().ID, from, state.End, apply, func(record.Offset) {}))
	}
}

// Apply implements State.
func (d *IDs) Apply(b *wal.Batch) {
	if b.Kind == wal.KindRecords {
		d.applyRecords(b, 0)
	} else if b.Slot == model.SlotMessageIDs {
		d.applyFloor(b.Records)
	}
}

// applyRecords adds the IDs of a batch from the log. See dedup.Span for appendMicros.
func (d *IDs) applyRecords(b *wal.Batch, appendMicros int64) {
	if s := d.Shard; d.Table != nil { // the leader writes SlotMessageIDs before the first ID
		d.Table.Apply(&s.Core().Splitter, b, s.Offsets().Start, s.Writer().Lane.Core().Loop().Now(), appendMicros)
		s.UpdateUsage()
	}
}

// Resume implements State.
func (d *IDs) Resume() {
	if d.Table != nil {
		d.Table.IsFloorSaved = false
	}
}

// RollBack implements State. It also abandons the lookup in flight, and forgets which shards are drained.
func (d *IDs) RollBack(committed record.Offset) {
	d.Remote = nil
	if d.Table != nil {
		d.Table.RollBack(committed)
		d.Shard.UpdateUsage()
	}
}

// Reset implements State.
func (d *IDs) Reset() { d.Table, d.Remote = nil, nil }

// MemoryBytes implements State.
func (d *IDs) MemoryBytes() int64 { return d.Table.MemoryBytes() }
