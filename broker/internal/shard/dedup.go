package shard

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/dedup"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file drops the messages of a batch whose IDs the shard has already stored. See "Message IDs" in
// package dedup.

const (
	// DefaultDedupWindow is how long a shard remembers a message ID if its stream sets no window. NATS
	// JetStream has the same default.
	DefaultDedupWindow = 2 * time.Minute
	// MaxDedupWindow is the longest window. A shard reads the records of one window when it is loaded.
	MaxDedupWindow = 24 * time.Hour
	// maxResendGrace limits how long an ID stays in the table after its window; see idState.lifetime.
	maxResendGrace = 10 * time.Second
)

// DedupWindow returns how long the stream's shards remember a message ID. Any goroutine may call it.
func (s *Stream) DedupWindow() time.Duration {
	return cmp.Or(s.settings.Load().DedupWindow, DefaultDedupWindow)
}

// ShardForID returns the shard for a message that has an ID and no key. Added shards do not change the
// result, so that a retry finds the original.
func (s *Stream) ShardForID(id []byte) *Shard {
	return s.Shards()[record.ShardOf(s.Config.Routing, id, true, s.InitialShardCount())]
}

// errIDMemoryFull is the error of a batch whose new IDs exceed the memory of its tenant.
var errIDMemoryFull error = model.RejectedError{Outcome: model.IDMemoryFull}

// An idState is the derivedState for message IDs.
type idState struct {
	shard  *Shard
	table  *dedup.IDs    // nil while the shard remembers no ID
	remote *dedup.Remote // nil until this leader receives an ID after a growth
}

// insert sets a.Duplicates, inserts the other IDs of a into the table, and returns the records to store
// at the shard's end. The caller must then call keep or discard. After an error, which is errIDMemoryFull
// or an error of the lane, nothing was inserted.
func (d *idState) insert(l *core.Loop, a *Append) (records []byte, added dedup.Span, err error) {
	s := d.shard
	b := s.host.splitter.Split(a.Records, a.Key)
	from := d.windowStart(l)
	if !d.table.Admits(&b, from, s.tenant) {
		return nil, added, errIDMemoryFull
	}
	if d.table == nil {
		d.table = new(dedup.IDs)
		d.table.RaiseFloor(s.appended)
		s.host.trackRetention(l, s)
	}
	if s.log != nil && !d.table.IsFloorSaved {
		if err := d.saveFloor(); err != nil {
			s.UpdateUsage()
			return nil, added, err
		}
	}
	a.Duplicates, added = d.table.Insert(&b, d.remote, from, s.appended, l.Now())
	return s.host.withoutDuplicates(a, &b), added, nil
}

// keep completes insert after the records have been appended.
func (d *idState) keep(added dedup.Span) {
	d.table.AddSpan(added)
	d.shard.UpdateUsage()
}

// discard undoes insert after the lane has rejected the records.
func (d *idState) discard(a *Append) {
	b := d.shard.host.splitter.Split(a.Records, a.Key)
	d.table.Discard(&b, d.shard.appended)
	a.Duplicates = nil
	d.shard.UpdateUsage()
}

// windowStart returns the offset of the oldest record that can be the original of a new message.
func (d *idState) windowStart(l *core.Loop) record.Offset {
	s := d.shard
	from := d.oldestOffset(l, s.stream.DedupWindow())
	if s.log != nil {
		from = max(from, s.log.startOffset)
	}
	return from
}

// lifetime returns how long an ID stays in the table. That is longer than the window, so that a batch
// that was deduplicated at the end of the window gets the same response when it is resent.
func (d *idState) lifetime() time.Duration {
	window := d.shard.stream.DedupWindow()
	return window + min(window, maxResendGrace)
}

// oldestOffset returns the offset of the oldest ID that is at most maxAge old, or the end of the shard.
// The age is measured on the monotonic clock. For an ID that was loaded from the log, that is only
// a lower bound, so its append time counts too, unless this broker's wall clock is suspect.
func (d *idState) oldestOffset(l *core.Loop, maxAge time.Duration) record.Offset {
	s := d.shard
	h := s.host
	return d.table.Oldest(s.appended, func(addedAt time.Duration, appendMicros int64) bool {
		heldFor := l.Now() - addedAt
		isOldByWallClock := appendMicros != 0 && !h.clockUnreliable.Load() &&
			h.AppendMicros(l)-appendMicros > (maxAge+s.SkewAllowance(maxAge, heldFor)).Microseconds()
		return heldFor <= maxAge && !isOldByWallClock
	})
}

// expire removes the expired IDs of a shard that this broker serves. It runs once per retentionInterval.
func (d *idState) expire(l *core.Loop) {
	s := d.shard
	t := d.table
	if t == nil || !s.ServedLocally() {
		return
	}
	t.RaiseFloor(min(d.oldestOffset(l, d.lifetime()), s.committed))
	var err error
	switch {
	case s.log == nil:
	case t.Len() == 0:
		err = s.writeSlot(model.SlotMessageIDs, s.appended, nil, wal.None)
		s.host.scheduleCommit(l)
	case !t.IsFloorSaved || t.SavedFloor != t.Floor():
		err = d.saveFloor()
		s.host.scheduleCommit(l)
	}
	if err == nil && t.Len() == 0 { // after an error, the next call retries
		d.table = nil
	}
	s.UpdateUsage()
}

// saveFloor writes the replay offset of the IDs to the lane, and returns the lane's error.
func (d *idState) saveFloor() error {
	t := d.table
	value := binary.LittleEndian.AppendUint64(nil, uint64(t.Floor()))
	if err := d.shard.writeSlot(model.SlotMessageIDs, t.Floor()+1, value, wal.None); err != nil {
		return err
	}
	t.SavedFloor, t.IsFloorSaved = t.Floor(), true
	return nil
}

// applyFloor applies a value of SlotMessageIDs that the leader has written.
func (d *idState) applyFloor(value []byte) {
	if len(value) < 8 {
		d.table = nil
	} else {
		if d.table == nil {
			d.table = new(dedup.IDs)
		}
		d.table.RaiseFloor(record.Offset(binary.LittleEndian.Uint64(value)))
	}
	d.shard.UpdateUsage()
}

// load restores the IDs of a durable shard from its records. Unreadable data is skipped with a warning.
func (d *idState) load(state wal.ShardState, r changelog.Restorer) {
	s := d.shard
	if !slices.Contains(state.Slots, model.SlotMessageIDs) {
		return
	}
	warn := s.warnAbout(r.Warn, "the message IDs for deduplication may be incomplete")
	value, writtenAt, _, err := r.Log.ReadSnapshotSlotOffCore(s.log.id, model.SlotMessageIDs)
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
		warn(r.Replay(s.log.id, from, state.End, apply, func(record.Offset) {}))
	}
}

func (d *idState) apply(b *wal.Batch) {
	if b.Kind == wal.KindRecords {
		d.applyRecords(b, 0)
	} else if b.Slot == model.SlotMessageIDs {
		d.applyFloor(b.Records)
	}
}

// applyRecords adds the IDs of a batch from the log. See dedup.Span for appendMicros.
func (d *idState) applyRecords(b *wal.Batch, appendMicros int64) {
	if s := d.shard; d.table != nil { // the leader writes SlotMessageIDs before the first ID
		d.table.Apply(&s.host.splitter, b, s.log.startOffset, s.host.loop.Now(), appendMicros)
		s.UpdateUsage()
	}
}

func (d *idState) resume() {
	if d.table != nil {
		d.table.IsFloorSaved = false
	}
}

func (d *idState) rollBack(committed record.Offset) {
	d.remote = nil
	if d.table != nil {
		d.table.RollBack(committed)
		d.shard.UpdateUsage()
	}
}

func (d *idState) reset()             { d.table, d.remote = nil, nil }
func (d *idState) memoryBytes() int64 { return d.table.MemoryBytes() }
