package shard

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/derived"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
)

// derivedStates holds one field for each derived.State of a shard.
type derivedStates struct {
	transactions derived.Transactions // comes first, because it protects producers from eviction
	producers    producerState
	ids          idState
	growth       derived.GrowthMarks
	delays       delayMarker
}

func newDerivedStates(s *Shard) derivedStates {
	return derivedStates{
		transactions: derived.Transactions{Shard: derivedOwner{s}},
		producers:    producerState{shard: s, Producers: s.host.Producers.NewProducers(s.tenant)},
		ids:          idState{shard: s, IDs: derived.IDs{Shard: derivedOwner{s}}},
		growth:       derived.GrowthMarks{Shard: derivedOwner{s}},
	}
}

// allDerived lists the fields of d. It returns an array, so that it does not allocate.
func (d *derivedStates) allDerived() [5]derived.State {
	return [...]derived.State{&d.transactions, &d.producers, &d.ids, &d.growth, &d.delays}
}

// snapshotters holds one field for each derived.State of a durable shard that must outlive its records.
type snapshotters struct {
	producerSnapshotter derived.Snapshotter
}

func newSnapshotters(s *Shard) snapshotters {
	return snapshotters{
		producerSnapshotter: derived.Snapshotter{
			Name: "idempotent producers", Machine: &s.producers.Producers, Shard: derivedOwner{s}, Slot: model.SlotProducers,
		},
	}
}

// allSnapshotters lists the snapshotters that are in use. Each saves its state before a trim and before a move.
func (log *DurableLog) allSnapshotters() []*derived.Snapshotter {
	if sn := log.shard.transactions.Snapshotter(); sn != nil {
		return []*derived.Snapshotter{&log.producerSnapshotter, sn}
	}
	return []*derived.Snapshotter{&log.producerSnapshotter}
}

// load restores the state of one of the shard's two logs, which hold its records and its changelog. It reports
// which of them stored describes. It blocks on the disk.
func (log *DurableLog) load(stored wal.ShardState, r changelog.Restorer) (isChangelog bool) {
	s := log.shard
	if stored.Shard == log.id && s.stream.Config.Kind != model.KindCache {
		r.Apply(func() { log.setBounds(stored.Start, stored.End) })
		for _, d := range s.allDerived() {
			d.Load(stored, r)
		}
		if s.Transactions().HasOpen() {
			r.Apply(func() { s.delivered = s.VisibleEnd() })
		}
		return false
	}
	if stored.Shard&model.CleanedLogIDBit != 0 {
		return false
	}
	var cl *changelog.Log
	r.Apply(func() { cl = s.Changelog() })
	if cl != nil {
		cl.Restore(stored, r)
	}
	return true
}

// Growth returns the shard's growth marks.
func (s *Shard) Growth() *derived.GrowthMarks { return &s.growth }

// derivedOwner adapts a Shard to derived.Shard.
type derivedOwner struct{ *Shard }

func (s derivedOwner) Stream() derived.Stream      { return s.stream }
func (s derivedOwner) Core() *derived.Core         { return &s.host.derived }
func (s derivedOwner) GrowthWindow() time.Duration { return s.host.limits.Load().growthWindow }
func (s derivedOwner) WriteFirstOffset() error     { return s.log.writeFirstOffset() }
func (s derivedOwner) ScheduleChecks(l *core.Loop) { s.host.retention.track(l, s.Shard) }
func (s derivedOwner) Warn(message string)         { s.host.peers.Warn(message) }

func (s derivedOwner) PinProducers(isPinned func(uint64) bool) { s.producers.IsPinned = isPinned }

func (s derivedOwner) Writer() *lane.Writer {
	if s.log == nil {
		return nil
	}
	return &s.log.writer
}

func (s derivedOwner) Offsets() derived.Offsets {
	offsets := derived.Offsets{Committed: s.committed, Appended: s.appended}
	if s.log != nil {
		offsets.Start = s.log.startOffset
	}
	return offsets
}

func (s derivedOwner) IsOlderThan(maxAge time.Duration, appendMicros int64, heldFor time.Duration) bool {
	h := s.host
	return !h.clockUnreliable.Load() &&
		h.AppendMicros(h.Loop())-appendMicros > (maxAge+s.host.SkewAllowance(maxAge, heldFor)).Microseconds()
}
