package shard

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A delayMarker is the derived.State that tells whether a shard has stored a record with a delivery time.
type delayMarker struct {
	isSet     bool // the log may have SlotHasDelays
	isWritten bool // this broker has written the slot since it began to serve the shard
}

// HasDelays reports whether the shard may have stored a record with a delivery time. It runs on the shard's loop.
func (s *Shard) HasDelays() bool { return s.delays.isSet }

// mark writes SlotHasDelays ahead of the first batch of s that has a delivery time. Each leader writes it
// once, because it does not know whether an earlier write was committed.
func (d *delayMarker) mark(s *Shard, records []byte) error {
	if d.isWritten {
		return nil
	}
	// A malformed time was rejected by the broker that received it, and is otherwise ignored.
	if latest, err := record.LatestDeliveryMicros(records); latest == 0 && err == nil {
		return nil
	}
	if err := s.log.writeSlot(model.SlotHasDelays, s.appended, nil, wal.None); err != nil {
		return err
	}
	d.isSet, d.isWritten = true, true
	return nil
}

func (d *delayMarker) Load(log wal.ShardState, r changelog.Restorer) {
	if slices.Contains(log.Slots, model.SlotHasDelays) {
		r.Apply(func() { d.isSet = true })
	}
}

func (d *delayMarker) Apply(b *wal.Batch) {
	if b.Kind == wal.KindSnapshotSlot && b.Slot == model.SlotHasDelays {
		d.isSet = true
	}
}

func (d *delayMarker) Resume()                { d.isWritten = false }
func (d *delayMarker) RollBack(record.Offset) {} // a needless marker only makes groups scan the records
func (d *delayMarker) Reset()                 { *d = delayMarker{} }
func (d *delayMarker) MemoryBytes() int64     { return 0 }

// DeliveryClockMicros returns the Unix time with which delivery times are compared. Publishers choose those times, so
// it is the slowest wall clock of the cluster. While the local clock may be wrong, no delayed record is due.
func (h *Host) DeliveryClockMicros(l *core.Loop) int64 {
	if h.clockUnreliable.Load() {
		return 0
	}
	return h.cfg.Clocks.SlowestWallMicros(h.AppendMicros(l), l.Now())
}
