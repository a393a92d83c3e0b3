package shard

import (
	"cmp"
	"slices"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
)

// InitialShardCount returns the number of shards with which the stream was created. The shards with
// this index or a higher index were added later. Any goroutine may call it.
func (s *Stream) InitialShardCount() uint32 { return cmp.Or(s.Config.InitialShards, s.Config.Shards) }

// HasGrown reports whether shards were added to the stream. Any goroutine may call it.
func (s *Stream) HasGrown() bool {
	return len(s.Growths()) > 0 || s.ShardCount() != s.InitialShardCount()
}

// Growths returns the latest MaxGrowths growths of the stream, oldest first. Any goroutine may call it.
// The caller must not modify the slice.
func (s *Stream) Growths() []model.Growth {
	if growths := s.growths.Load(); growths != nil {
		return *growths
	}
	return nil
}

// KeyHistory returns the routing of the stream's keys across its growths. Any goroutine may call it.
func (s *Stream) KeyHistory() model.KeyHistory {
	return model.KeyHistory{Routing: s.Config.Routing, Growths: s.Growths()}
}

// SetGrowths replaces the result of Growths. It must be called before the shards are added.
func (s *Stream) SetGrowths(growths []model.Growth) {
	if len(growths) > 0 {
		s.growths.Store(&growths)
	}
}

// Grow adds shards to an open stream of a standalone broker, until it has count shards. lanes is as
// for Open, and covers all shards. Calls that change the stream's shards must not be concurrent.
func (s *Stream) Grow(hosts []*Host, lanes []uint64, count uint32) {
	shards := slices.Clone(s.Shards())
	for i := len(shards); i < int(count); i++ {
		if s.Config.Durable {
			ln := FindLane(hosts, lanes[i])
			shards = append(shards, s.openShard(i, ln.host, ln, model.Placement{}))
		} else {
			h := hosts[AssignRoundRobin(s.ID, i, len(hosts))]
			shards = append(shards, s.openShard(i, h, nil, model.Placement{}))
		}
		shards[i].loaded = true
		s.requestGapOffCore(shards[i])
	}
	s.shards.Store(&shards)
	s.announceGrowth()
}

// GrowInCluster is like Grow for a cluster. It adds one shard in each of the given lanes.
// creationTerms is empty, or holds the current term of each of these lanes.
func (s *Stream) GrowInCluster(addedLanes []*Lane, creationTerms []wal.Term) {
	shards := slices.Clone(s.Shards())
	for i, ln := range addedLanes {
		shard := s.openShard(len(shards), ln.host, ln, model.Placement{})
		shard.notServing.Store(true)
		if i < len(creationTerms) {
			shard.creationTerm = creationTerms[i]
		}
		shard.raftLane.Store(ln)
		shard.host.EnqueueOffCore(func(l *core.Loop) { ln.addShard(l, shard) })
		shards = append(shards, shard)
	}
	s.shards.Store(&shards)
	s.announceGrowth()
}

// announceGrowth makes the shards that this broker serves mark the latest growth. It does not block.
func (s *Stream) announceGrowth() {
	for _, shard := range s.Shards() {
		shard.host.EnqueueOffCore(shard.growth.Advance)
	}
}
