package shard

import (
	"felix/broker/internal/base/model"
	"felix/wal"
)

// SetPlacements sets the placements of the shards that have one, by index. It must be called before the
// stream is opened, and does not keep the map beyond that.
func (s *Stream) SetPlacements(placements map[uint32]model.Placement) {
	s.placementsAtOpen = placements
}

// Placement returns the shard's placement. Any goroutine may call it.
func (s *Shard) Placement() (p model.Placement) {
	if s.placement != nil {
		p = *s.placement
	}
	p.LastMove = s.Move.lastMove.Load()
	return p
}

// PlacementAfter returns the placement that the shard has once the move with the given generation
// has switched it to target, at the given catalog revision. Any goroutine may call it.
func (m *Move) PlacementAfter(target *Lane, generation uint32, revision uint64) model.Placement {
	s := m.shard
	epoch := max(s.LeaderEpoch(s.Lane().link.Leader().Term), s.creationTerm)
	return model.Placement{
		Generation: generation, LastMove: generation, Revision: revision, HashSeed: s.hashSeed(),
		TermBase: int64(epoch) + model.EpochsPerMove - int64(target.link.Leader().Term),
	}
}

// LeaderEpoch converts a Raft term of the shard's lane to a number that increases with each new leader
// of the shard, even if the shard moves to a lane with a lower term. Any goroutine may call it.
func (s *Shard) LeaderEpoch(term wal.Term) wal.Term {
	return wal.Term(max(int64(term)+s.Placement().TermBase, 0))
}

// LeaderGeneration returns a number that increases with each new leader of s, so that clients can
// ignore outdated leader announcements. The stream's ID forms the high bits and the leader's epoch the
// low bits, so it also increases when a stream is deleted and recreated.
func LeaderGeneration(s *Shard, term wal.Term) uint64 {
	return s.Stream().ID<<24 + uint64(s.LeaderEpoch(term))
}

// EpochsSinceCreation returns the amount by which LeaderEpoch has increased between the shard's creation and a Raft
// term of its lane. Any goroutine may call it.
func (s *Shard) EpochsSinceCreation(term wal.Term) uint64 {
	epoch := s.LeaderEpoch(term)
	return uint64(epoch - min(s.creationTerm, epoch))
}

// hashSeed returns the secret from which the hashes of the shard's changelog are derived.
func (s *Shard) hashSeed() uint64 {
	if s.placement != nil {
		return s.placement.HashSeed
	}
	return s.Lane().LogID()
}

// Lane returns the lane that serves the shard, or nil for an in-memory shard of a standalone broker.
// Any goroutine may call it.
func (s *Shard) Lane() *Lane {
	if ln := s.raftLane.Load(); ln != nil || s.log == nil {
		return ln
	}
	return s.log.lane
}

// IsObsolete reports whether the given generation of a shard will never be served again, because its
// move was rolled back or a later move has replaced it. The result is false while this broker's catalog
// does not know the outcome. Any goroutine may call it.
func (s *Stream) IsObsolete(index, generation uint32) bool {
	shards := s.Shards()
	if int(index) >= len(shards) {
		return false
	}
	p := shards[index].Placement()
	return generation != p.Generation && generation <= p.LastMove
}
