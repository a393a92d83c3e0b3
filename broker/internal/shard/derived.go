package shard

import (
	"fmt"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/wal"
	"felix/wal/record"
)

// A derivedState is state that every replica derives from the records and snapshot slots of a shard. The leader
// updates it as it appends, and these methods cover every other event. All except load run on the shard's loop. An
// in-memory shard calls only reset and memoryBytes. See "Derived state" in the package documentation.
type derivedState interface {
	// load fills the empty state from the log: at startup, on a new replica, and after a move. It blocks on the
	// disk, and may access the state only through r. It skips unreadable data with a warning.
	load(log wal.ShardState, r changelog.Restorer)
	// apply applies a committed batch on a follower. The batch holds records or the value of any snapshot slot.
	apply(b *wal.Batch)
	// resume is called when this broker takes the shard over. Its own earlier writes to a slot may have been
	// lost or overwritten by then.
	resume()
	// rollBack undoes the effects of the records from the offset committed on, when this broker stops serving the
	// shard. Their appends are still in shardLog.awaitingDisk. If they commit later, they are passed to apply.
	rollBack(committed record.Offset)
	// reset empties the state and frees its memory.
	reset()
	// memoryBytes returns, in constant time, the memory that the shard must charge to its tenant for the state.
	memoryBytes() int64
}

// derivedStates holds one field for each derivedState of a shard.
type derivedStates struct {
	producers producerState
	ids       idState
	growth    GrowthMarks
	delays    delayMarker
}

func newDerivedStates(s *Shard) derivedStates {
	return derivedStates{
		producers: producerState{shard: s, Producers: s.host.Producers.NewProducers(s.tenant)},
		ids:       idState{shard: s},
		growth:    GrowthMarks{shard: s},
	}
}

// allDerived lists the fields of d. It returns an array, so that it does not allocate.
func (d *derivedStates) allDerived() [4]derivedState {
	return [...]derivedState{&d.producers, &d.ids, &d.growth, &d.delays}
}

// loadLog restores the state of one of the shard's two logs, which hold its records and its changelog. It reports
// which of them log describes. It blocks on the disk.
func (s *Shard) loadLog(log wal.ShardState, r changelog.Restorer) (isChangelog bool) {
	if log.Shard == s.log.id && s.stream.Config.Kind != model.KindCache {
		r.Apply(func() { s.setBounds(log.Start, log.End) })
		for _, d := range s.allDerived() {
			d.load(log, r)
		}
		return false
	}
	var cl *changelog.Log
	r.Apply(func() { cl = s.Changelog() })
	if cl != nil {
		cl.Restore(log, r)
	}
	return true
}

// warnAbout returns a function that passes an error in reading derived state to warn, together with its impact.
// The function ignores nil.
func (s *Shard) warnAbout(warn func(string), impact string) func(error) {
	return func(err error) {
		if err != nil {
			warn(fmt.Sprintf("lane %d: %s: %s: %v", s.log.lane.ID(), s.Log().Name(), impact, s.Log().ReadError(err)))
		}
	}
}
