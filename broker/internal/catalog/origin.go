package catalog

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file chooses the shard.Origin of streams and caches. Offsets jump by a different amount for
// each kind of discontinuity:
//
//	multiples of 2^48   a lane was lost (record.OffsetsPerGeneration)
//	multiples of 2^40   an in-memory stream lost its records (shard.InMemoryOffsetsPerTerm)
//	multiples of 2^32   a stream was deleted and created again (recreateOffsetGap)
//
// After a restore or a recovery, they skip to a value that follows the clock; see min_offset.go.

const (
	// recreateOffsetGap is the distance between the base offsets of successive streams or caches with
	// the same name. The base of a stream wraps to 0 after 256 steps.
	recreateOffsetGap record.Offset = 1 << 32
	// rollbackVersionGap is added to the versions of a cache that may have lost its newest changes. It
	// exceeds the number of changes that can have been lost.
	rollbackVersionGap record.Offset = 1 << 40
	// epochZeroUnixSeconds is the start of 2026, from which Entropy.epoch counts.
	epochZeroUnixSeconds = 1_767_225_600
	// maxClockEpoch leaves half of the range of Kafka's leader epochs for counting, whatever the clock shows.
	maxClockEpoch = 1 << 30
	// restoreEpochGap skips the leader epochs of a cluster, which its backup does not record. The clock normally skips
	// far more, so the gap matters only for a young stream or with a wrong clock.
	restoreEpochGap = 1 << 10
)

// Entropy supplies random numbers and the time, from which the catalog derives values that
// distinguish a stream from earlier streams with the same name. The zero value is for tests: both
// values are then 0.
type Entropy struct {
	Random    func() uint64
	NowMicros func() int64 // wall clock, in microseconds since 1970
}

// random returns a random number, or 0 if e has no random source.
func (e Entropy) random() uint64 {
	if e.Random == nil {
		return 0
	}
	return e.Random()
}

// newIncarnation returns a new random incarnation, or 0 if e has no random source.
func (e Entropy) newIncarnation() record.Incarnation {
	return record.Incarnation(e.random() & model.IncarnationMask)
}

// cacheBaseVersion returns the first version of a new durable cache: the current time in
// microseconds, or minBase if that is greater. A shard makes fewer than one change per microsecond,
// so the result exceeds every version of an earlier cache with the same name, even if the catalog
// has forgotten that cache.
func (e Entropy) cacheBaseVersion(minBase record.Offset) record.Offset {
	if e.NowMicros == nil {
		return minBase
	}
	return max(minBase, record.Offset(max(e.NowMicros(), 0)))
}

// epoch returns a shard.Origin.Epoch of at least minEpoch, which orders it after the histories that the catalog
// knows. It also advances by one per second, so that it normally exceeds the epochs that the catalog has forgotten,
// such as those after a backup or in an erased data directory.
func (e Entropy) epoch(minEpoch uint64) uint64 {
	if e.NowMicros == nil {
		return minEpoch
	}
	seconds := e.NowMicros()/1e6 - epochZeroUnixSeconds
	return max(minEpoch, uint64(min(max(seconds, 0), maxClockEpoch)))
}

// newOrigin chooses the incarnation, the epoch and the base offset of a stream or cache that is being created.
func (st *State) newOrigin(cfg *model.StreamConfig, e Entropy) model.Origin {
	o := model.Origin{Incarnation: e.newIncarnation()}
	key := tombstoneKey(cfg.Kind, streamPath(cfg))
	next := st.tombstones.nextBaseOffsets[key]
	switch {
	case cfg.Kind != model.KindCache:
		o.BaseOffset = next
		if cfg.Durable {
			o.MinOffset = st.minOffset
		}
		o.Epoch = e.epoch(st.tombstones.nextEpochs[key])
	// An in-memory cache derives its versions from the clock and needs no base.
	case cfg.Durable:
		o.BaseOffset = e.cacheBaseVersion(next)
	}
	return o
}

// usedEpochs returns the number of leader epochs that must be skipped after the streams which e deletes or rolls back.
// Like a move, it leaves a margin for the elections that this broker has not heard of.
func (st *State) usedEpochs(e *entry) (used uint64) {
	if st.layout == nil {
		return 0
	}
	count := func(s *stream) {
		for _, sh := range s.Shards() {
			leader, _ := sh.Route()
			used = max(used, sh.EpochsSinceCreation(leader.Term)+model.EpochsPerMove)
		}
	}
	switch e.Op {
	case opDeleteStream:
		count(st.streams[e.StreamID])
	case opDeleteNamespace, opDeleteTenant:
		for _, s := range st.streams {
			if s.Config.Tenant == e.Tenant && (e.Op == opDeleteTenant || s.Config.Namespace == e.Namespace) {
				count(s)
			}
		}
	case opChangeLayout:
		for _, lane := range rolledBackLanes(st.layout, e.LayoutStep) {
			for _, s := range st.streams {
				if slices.Contains(s.shardLaneIDs, lane.ID) {
					count(s)
				}
			}
		}
		if used > 0 {
			used += restoreEpochGap // The lost replicas may have held many elections without this broker.
		}
	}
	return used
}

// successorBaseOffset returns the base offset for a stream or cache that is created under the same
// name after s has been deleted.
func (s *stream) successorBaseOffset() record.Offset {
	next := s.Origin().BaseOffset + recreateOffsetGap
	if s.Config.Kind == model.KindCache {
		return next
	}
	return next % shard.InMemoryOffsetsPerTerm
}

// renewInMemoryOrigins gives the in-memory streams of a standalone broker a new origin at startup,
// because their records are gone. The offset range is chosen at random rather than from a counter,
// so that startup needs no write to the journal. It must run before the streams are opened.
func (st *State) renewInMemoryOrigins(e Entropy) {
	if e.Random == nil {
		return
	}
	for _, s := range st.streams {
		if s.Config.Durable || s.Config.Kind == model.KindCache {
			continue
		}
		term := record.Offset(1 + e.Random()%(shard.InMemoryTermsBeforeWrap-1))
		base := term*shard.InMemoryOffsetsPerTerm + s.Origin().BaseOffset%shard.InMemoryOffsetsPerTerm
		s.SetOrigin(model.Origin{Incarnation: e.newIncarnation(), BaseOffset: base, Epoch: s.Origin().Epoch})
	}
}

// renewRestoredOrigins gives every stream and cache a new origin after a restore from a backup,
// because clients may have seen offsets and versions that were assigned after the backup was made.
func (st *State) renewRestoredOrigins(e Entropy) {
	for _, s := range st.streams {
		o := model.Origin{Incarnation: e.newIncarnation(), BaseOffset: s.Origin().BaseOffset}
		o.MinOffset = s.Origin().MinOffset
		o.Epoch = e.epoch(s.Origin().Epoch + 1)
		if st.layout != nil {
			o.Epoch += restoreEpochGap
		}
		if s.Config.Kind == model.KindCache && s.Config.Durable {
			o.BaseOffset = e.after(o.BaseOffset, e.cacheBaseVersion(0))
		}
		s.SetOrigin(o)
	}
}

// renewRolledBackOrigins handles a layout step that forces lanes to recover from a single replica.
// That replica may lack committed entries, so the streams and caches in those lanes get a new
// origin, which lets clients detect the rollback. A lane that restarts empty needs no new origins,
// because its offsets jump. No randomness is used, because every node must compute the same result.
func (st *State) renewRolledBackOrigins(step *placement.Step, usedEpochs uint64) {
	for _, lane := range rolledBackLanes(st.layout, step) {
		for _, s := range st.streams {
			if !s.Config.Durable || !slices.Contains(s.shardLaneIDs, lane.ID) {
				continue
			}
			o := s.Origin()
			o.Epoch += usedEpochs + 1
			o.Incarnation = (s.Incarnation() + record.Incarnation(lane.BootstrapRevision)) & model.IncarnationMask
			if s.Config.Kind == model.KindCache {
				o.BaseOffset += rollbackVersionGap
			}
			s.SetOrigin(o)
		}
	}
}
