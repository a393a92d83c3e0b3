package shard

import (
	"felix/wal"
)

// A Placement holds the results of a shard's moves. It is zero for a shard that no move has concerned.
// The catalog stores it.
type Placement struct {
	// Generation identifies the move that brought the shard to its lane, or is 0. Each attempt to move a
	// shard has a higher generation than all earlier attempts.
	Generation uint32 `json:"generation,omitempty"`
	// LastMove is the generation of the latest move that has ended, by a switch or by a rollback.
	LastMove uint32 `json:"last_move,omitempty"`
	// Revision is the catalog revision that switched the shard to its lane.
	Revision uint64 `json:"revision,omitempty"`
	// HashSeed is the seed of the lane in which the shard was created. Its checkpoints depend on that seed.
	HashSeed uint64 `json:"hash_seed,omitempty"`
	// TermBase is added to the lane's Raft term, so that Shard.LeaderEpoch increases across moves.
	TermBase int64 `json:"term_base,omitempty"`
}

// A storage ID has the shard's index in its low 10 bits, followed by 33 bits for the stream's ID, 20 bits
// for the generation, and ChangelogIDBit.
const (
	generationShift = 43
	// MaxGeneration limits the attempts to move one shard.
	MaxGeneration = 1<<20 - 1
)

// StorageID returns the ID under which a lane stores one generation of a shard. A shard that returns
// to a lane therefore never meets the remains of its earlier stay.
func StorageID(stream uint64, index, generation uint32) uint64 {
	return walShardID(stream, index) | uint64(generation)<<generationShift
}

// ParseStorageID reverses StorageID. It ignores ChangelogIDBit. Stream 0 stands for the lane's own state.
func ParseStorageID(id uint64) (stream uint64, index, generation uint32) {
	shard := id & (1<<generationShift - 1)
	return shard / MaxShards, uint32(shard % MaxShards), uint32(id >> generationShift & MaxGeneration)
}

// SetPlacements sets the placements of the shards that have one, by index. It must be called before the
// stream is opened, and does not keep the map beyond that.
func (s *Stream) SetPlacements(placements map[uint32]Placement) { s.placementsAtOpen = placements }

// Placement returns the shard's placement. Any goroutine may call it.
func (s *Shard) Placement() (p Placement) {
	if s.placement != nil {
		p = *s.placement
	}
	p.LastMove = s.lastMove.Load()
	return p
}

func (s *Shard) setPlacement(p Placement) {
	if p.Generation != 0 {
		s.placement = &p
	}
	s.lastMove.Store(p.LastMove)
	s.announcedMove = p.LastMove
}

// epochsPerMove is the amount by which a move increases Shard.LeaderEpoch. The margin covers the elections in
// the source lane that this broker has not heard of, or whose winners do not know of the move yet. They
// would otherwise serve an in-memory shard at the same offsets as the destination.
const epochsPerMove = 8

// PlacementAfterMove returns the placement that the shard has once the move with the given generation
// has switched it to target, at the given catalog revision. Any goroutine may call it.
func (s *Shard) PlacementAfterMove(target *Lane, generation uint32, revision uint64) Placement {
	epoch := max(s.LeaderEpoch(s.lane().Route().Term), s.creationTerm)
	return Placement{
		Generation: generation, LastMove: generation, Revision: revision, HashSeed: s.hashSeed(),
		TermBase: int64(epoch) + epochsPerMove - int64(target.Route().Term),
	}
}

// AfterUnrecordedMoves returns the placement of a shard of a standalone broker that had placement p in the
// log with the given ID, and has since been switched to a later generation.
func (p Placement) AfterUnrecordedMoves(generation uint32, logID uint64) Placement {
	if p.Generation == 0 {
		p.HashSeed = logID
	}
	p.TermBase += epochsPerMove * int64(generation-p.LastMove)
	p.Generation, p.LastMove = generation, generation
	return p
}

// LeaderEpoch converts a Raft term of the shard's lane to a number that increases with each new leader
// of the shard, even if the shard moves to a lane with a lower term. Any goroutine may call it.
func (s *Shard) LeaderEpoch(term wal.Term) wal.Term {
	return wal.Term(max(int64(term)+s.Placement().TermBase, 0))
}

// hashSeed returns the secret from which the hashes of the shard's changelog are derived.
func (s *Shard) hashSeed() uint64 {
	if s.placement != nil {
		return s.placement.HashSeed
	}
	return s.lane().logID
}

// lane returns the lane that serves the shard, or nil for an in-memory shard of a standalone broker.
// Any goroutine may call it.
func (s *Shard) lane() *Lane {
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

// findSlot returns the offset that is stored with a snapshot slot.
func findSlot(shard wal.SnapshotShard, slot uint8) (offset uint64, ok bool) {
	for _, s := range shard.Slots {
		if s.Slot == slot {
			return uint64(s.Offset), true
		}
	}
	return 0, false
}

// storedSlotOffset is like findSlot for a shard of the local log. It does not access the disk.
func (ln *Lane) storedSlotOffset(id uint64, slot uint8) (offset uint64, ok bool) {
	shard, _ := ln.Log().ShardSnapshotOffCore(id)
	return findSlot(shard, slot)
}
