package model

import (
	"slices"

	"felix/wal/record"
)

// IncarnationMask limits an incarnation to 53 bits, so that JSON readers that use float64 can represent it exactly.
const IncarnationMask = 1<<53 - 1

// An Origin distinguishes a stream or cache from deleted predecessors with the same name. The
// catalog chooses and stores it.
type Origin struct {
	// Incarnation is a random number that changes whenever records that clients have seen may be gone.
	// Clients send it with a position, and the broker rejects the request if it differs.
	Incarnation record.Incarnation `json:"incarnation,omitempty"`
	// BaseOffset keeps the offsets of a recreated stream apart from those of its predecessors, for
	// clients that cannot send an incarnation. For a stream it is the offset of the first record of
	// each shard. For a durable cache it is added to the offset of a change to form the version
	// that clients see.
	BaseOffset record.Offset `json:"base,omitempty"`
	// Epoch orders the histories of a stream's name, for Kafka clients. It increases when the stream is recreated
	// or rolled back. Caches do not use it.
	Epoch uint64 `json:"epoch,omitempty"`
	// MinOffset is where the shards of a durable stream continue after a restore or a recovery, or 0. It counts from
	// BaseOffset in each generation of offsets, and is below record.OffsetsPerGeneration.
	MinOffset record.Offset `json:"min_offset,omitzero"`
}

// MaxGrowths is the number of growths that a stream remembers. It limits the work per record of a
// key-ordered group, which does not order records across earlier growths.
const MaxGrowths = 32

// A Growth records one increase of a stream's shard count. The catalog stores it as JSON.
type Growth struct {
	FromShards uint32 `json:"from_shards"`
	ToShards   uint32 `json:"to_shards"`
}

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

// EpochsPerMove is the amount by which a move increases Shard.LeaderEpoch. The margin covers the elections in
// the source lane that this broker has not heard of, or whose winners do not know of the move yet. They
// would otherwise serve an in-memory shard at the same offsets as the destination.
const EpochsPerMove = 8

// AfterUnrecordedMoves returns the placement of a shard of a standalone broker that had placement p in the
// log with the given ID, and has since been switched to a later generation.
func (p Placement) AfterUnrecordedMoves(generation uint32, logID uint64) Placement {
	if p.Generation == 0 {
		p.HashSeed = logID
	}
	p.TermBase += EpochsPerMove * int64(generation-p.LastMove)
	p.Generation, p.LastMove = generation, generation
	return p
}

// A KeyHistory maps keys to their shards in each epoch. Epoch 0 precedes the first growth.
type KeyHistory struct {
	Routing record.Routing
	Growths []Growth
}

// ShardCount returns the shard count of the latest epoch. There must be a growth.
func (h KeyHistory) ShardCount() uint32 { return h.Growths[len(h.Growths)-1].ToShards }

// Home returns the shard of a key in an epoch.
func (h KeyHistory) Home(hash uint64, epoch int) uint32 {
	if epoch == 0 {
		return record.ShardOfHash(h.Routing, hash, h.Growths[0].FromShards)
	}
	return record.ShardOfHash(h.Routing, hash, h.Growths[epoch-1].ToShards)
}

// ExchangesKeys reports whether a key can move to a shard with a lower index.
func (h KeyHistory) ExchangesKeys() bool {
	isUneven := func(g Growth) bool { return g.ToShards%g.FromShards != 0 }
	return h.Routing == record.RoutingModulo && slices.ContainsFunc(h.Growths, isUneven)
}

// EpochOf returns the epoch of a record. If its key has left the shard and returned, the offset determines
// the epoch: starts[i] is the shard's first offset that can belong to epoch i+1. If starts is needed but is
// nil, the result is -1. isRouted is false if the shard was never the key's home.
func (h KeyHistory) EpochOf(
	hash uint64, shard uint32, offset record.Offset, starts []record.Offset,
) (epoch int, isRouted bool) {
	wasHome := false
	for e := range len(h.Growths) + 1 {
		isHome := h.Home(hash, e) == shard
		switch {
		case !isHome || wasHome:
		case !isRouted:
			epoch, isRouted = e, true
		case starts == nil:
			return -1, true
		case offset >= starts[e-1]:
			epoch = e
		}
		wasHome = isHome
	}
	return epoch, isRouted
}
