package catalog

import (
	"slices"

	"felix/broker/inner/shard"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file chooses the shard.Origin of streams and caches. Offsets jump by a different amount for
// each kind of discontinuity:
//
//	multiples of 2^48   a lane was lost (record.GenerationOffsets)
//	multiples of 2^40   an in-memory stream lost its records (shard.InMemoryOffsetsPerTerm)
//	multiples of 2^32   a stream was deleted and created again (recreateStep)

const (
	// recreateStep is the distance between the base offsets of successive streams or caches with
	// the same name. The base of a stream wraps to 0 after 256 steps.
	recreateStep record.Offset = 1 << 32
	// rollbackStep is added to the versions of a cache that may have lost its newest changes. It
	// exceeds the number of changes that can have been lost.
	rollbackStep record.Offset = 1 << 40
	// originVersion is the first version of the peer protocol whose entries have an origin.
	originVersion = 3
	// incarnationMask keeps incarnations exact in JSON readers that use float64.
	incarnationMask = 1<<53 - 1
)

// Entropy supplies the values that differ even between brokers with identical catalogs. The zero
// value is for tests: it yields no random incarnation and the time 0.
type Entropy struct {
	Random    func() uint64
	NowMicros func() int64 // wall clock, in microseconds since 1970
}

// incarnation returns a new random incarnation, or 0 if e has no random source.
func (e Entropy) incarnation() record.Incarnation {
	if e.Random == nil {
		return 0
	}
	return record.Incarnation(e.Random() & incarnationMask)
}

// cacheBase returns a version base of at least minBase for a durable cache. A shard makes fewer
// than one change per microsecond, so the wall clock exceeds the versions of any earlier cache
// whose tombstone is gone.
func (e Entropy) cacheBase(minBase record.Offset) record.Offset {
	if e.NowMicros == nil {
		return minBase
	}
	return max(minBase, record.Offset(max(e.NowMicros(), 0)))
}

// newOrigin returns the origin of a stream or cache that is being created. The caller holds c.mu.
func (c *Catalog) newOrigin(cfg *shard.StreamConfig) shard.Origin {
	if layout := c.state.layout; layout != nil && layout.Version < originVersion {
		return shard.Origin{} // A rolling upgrade is in progress, and older nodes would reject it.
	}
	o := shard.Origin{Incarnation: c.cfg.Entropy.incarnation()}
	next := c.state.tombstones.nextBase(tombstoneKey(cfg.Kind, streamPath(cfg)))
	switch {
	case cfg.Kind != shard.KindCache:
		o.BaseOffset = next
	// An in-memory cache derives its versions from the clock and needs no base.
	case cfg.Durable:
		o.BaseOffset = c.cfg.Entropy.cacheBase(next)
	}
	return o
}

// successorBase returns the base for the next stream or cache with the name of s.
func (s *stream) successorBase() record.Offset {
	next := s.Origin().BaseOffset + recreateStep
	if s.Config.Kind == shard.KindCache {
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
		if s.Config.Durable || s.Config.Kind == shard.KindCache {
			continue
		}
		epoch := record.Offset(1 + e.Random()%(shard.InMemoryTermsBeforeWrap-1))
		base := epoch*shard.InMemoryOffsetsPerTerm + s.Origin().BaseOffset%shard.InMemoryOffsetsPerTerm
		s.SetOrigin(shard.Origin{Incarnation: e.incarnation(), BaseOffset: base})
	}
}

// renewRestoredOrigins gives every stream and cache a new origin after a restore from a backup,
// because clients may have seen offsets and versions that were assigned after the backup was made.
func (st *State) renewRestoredOrigins(e Entropy) {
	for _, s := range st.streams {
		o := shard.Origin{Incarnation: e.incarnation(), BaseOffset: s.Origin().BaseOffset}
		if s.Config.Kind == shard.KindCache && s.Config.Durable {
			o.BaseOffset = e.cacheBase(o.BaseOffset + recreateStep)
		}
		s.SetOrigin(o)
	}
}

// renewRolledBackOrigins gives a new origin to the streams and caches in each lane that step forces
// to continue from a single replica, which may be missing committed entries. A lane that restarts
// empty needs no new origins, because its offsets jump. Every node must compute the same result, so
// no randomness is used.
func (st *State) renewRolledBackOrigins(step *placement.Step) {
	if st.layout == nil {
		return
	}
	for _, lane := range step.Lanes {
		before := st.layout.Lane(lane.ID)
		if before == nil || before.BootstrapRevision == lane.BootstrapRevision || lane.BootstrapEmpty {
			continue
		}
		for _, s := range st.streams {
			if !s.Config.Durable || !slices.Contains(s.lanes, lane.ID) {
				continue
			}
			o := s.Origin()
			o.Incarnation = (s.Incarnation() + record.Incarnation(lane.BootstrapRevision)) & incarnationMask
			if s.Config.Kind == shard.KindCache {
				o.BaseOffset += rollbackStep
			}
			s.SetOrigin(o)
		}
	}
}
