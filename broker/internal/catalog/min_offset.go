package catalog

import (
	"iter"
	"slices"

	"felix/broker/internal/base/model"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// This file chooses the Origin.MinOffset at which streams continue after the catalog or their logs have lost changes.
// See "Gaps" in package shard.
//
// The lost offsets are unknown, and the same backup may have been restored before. Only the clock distinguishes these
// histories, so the result is a count of microseconds. It stays ahead of every shard that averages fewer than a million
// records per second. The clock merely spaces the histories: a wrong clock never causes a lower offset.

const (
	// clockOffsets is where the count of microseconds wraps around, after 6.7 years. It leaves a quarter of each
	// generation of offsets for records and for random steps.
	clockOffsets = record.OffsetsPerGeneration / 4 * 3
	// randomStepOffsets limits the random part of a step. Two histories with a million lost records each overlap with
	// a probability of 2^-15, and a generation has room for a thousand steps after the clock's range.
	randomStepOffsets = 1 << 36
)

// after returns a number that exceeds known, and that differs from the results of earlier calls. It is clock if
// possible, and otherwise a random step beyond known.
func (e Entropy) after(known, clock record.Offset) record.Offset {
	if clock > known {
		return clock
	}
	return known + recreateOffsetGap + record.Offset(e.random()%randomStepOffsets)
}

// nextMinOffset returns a MinOffset above the earlier values in st, and above the ends of the given logs.
func (e Entropy) nextMinOffset(st *State, logs []wal.SnapshotShard) record.Offset {
	known := st.minOffset
	for _, s := range st.streams {
		known = max(known, s.Origin().MinOffset)
	}
	for _, log := range logs {
		id, _, _ := model.ParseStorageID(log.ID)
		if s := st.streams[id]; s != nil && s.hasDurableRecords() && log.ID&model.LogIDBits == 0 {
			known = max(known, s.OffsetInGeneration(log.End))
		}
	}
	var clock record.Offset
	if e.NowMicros != nil {
		clock = record.Offset(max(e.NowMicros()-epochZeroUnixSeconds*1e6, 0)) % clockOffsets
	}
	return min(e.after(known, clock), record.OffsetsPerGeneration-1)
}

func (s *stream) hasDurableRecords() bool {
	return s.Config.Durable && s.Config.Kind != model.KindCache
}

// SkipForgottenOffsets makes future streams skip the offsets of the streams that st may have forgotten. The caller must
// store a snapshot of st.
func (st *State) SkipForgottenOffsets(e Entropy) { st.minOffset = e.nextMinOffset(st, nil) }

// SkipLostOffsets makes all present and future streams of a restored catalog skip the offsets that were used after the
// backup. logs lists the restored logs of all lanes.
func (st *State) SkipLostOffsets(e Entropy, logs []wal.SnapshotShard) {
	st.minOffset = e.nextMinOffset(st, logs)
	for _, s := range st.streams {
		s.raiseMinOffset(st.minOffset)
	}
}

// MinEnds returns the wal.Options.MinEnds of a standalone broker's lane. They include Origin.MinOffset, because a lost
// tail may have held the gap that skips to it.
func MinEnds(st *State, lane uint64) iter.Seq2[uint64, record.Offset] {
	return func(yield func(uint64, record.Offset) bool) {
		for stream, index := range st.ShardsIn(lane) {
			id := model.StorageID(stream, index, st.PlacementOf(stream, index).Generation)
			if !yield(id, st.FirstOffset(stream)+st.streams[stream].Origin().MinOffset) {
				return
			}
		}
	}
}

// rolledBackLanes returns the lanes that a layout step forces to continue from a single replica. It omits a lane
// that restarts empty, whose offsets jump to a new generation.
func rolledBackLanes(layout *placement.Layout, step *placement.Step) (lanes []placement.Lane) {
	if layout == nil {
		return nil
	}
	for _, lane := range step.Lanes {
		before := layout.Lane(lane.ID)
		if before != nil && before.BootstrapRevision != lane.BootstrapRevision && !lane.BootstrapEmpty {
			lanes = append(lanes, lane)
		}
	}
	return lanes
}

// skipRolledBackOffsets raises the MinOffset of the streams in the rolledBackLanes of a step, before it is applied. If
// the catalog's lane is among them, that concerns all streams, because any of them may have lost added shards.
func (st *State) skipRolledBackOffsets(step *placement.Step) {
	for _, lane := range rolledBackLanes(st.layout, step) {
		for _, s := range st.streams {
			if lane.ID == replicate.CatalogLane || slices.Contains(s.shardLaneIDs, lane.ID) {
				s.raiseMinOffset(st.minOffset)
			}
		}
	}
}

// raiseMinOffset makes a durable stream skip the offsets below minOffset.
func (s *stream) raiseMinOffset(minOffset record.Offset) {
	if o := s.Origin(); s.hasDurableRecords() {
		o.MinOffset = max(o.MinOffset, minOffset)
		s.SetOrigin(o)
	}
}

// localLogs lists the logs in this broker's replicas of the data lanes. The caller holds c.mu.
func (c *Catalog) localLogs() (logs []wal.SnapshotShard) {
	for _, s := range c.state.streams {
		for _, sh := range s.Shards() {
			if s.hasDurableRecords() {
				logs = append(logs, wal.SnapshotShard{ID: sh.ID(), End: sh.Log().Contents().End})
			}
		}
	}
	return logs
}
