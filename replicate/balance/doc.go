// Package balance decides which shards move to which lanes.
//
// Package placement gives every node an equal number of lanes. This package then fills the lanes, so that
// each stream uses all leaders and disks, and so that stored bytes and traffic are even. Start reading at
// [Plan]. Package broker/internal/cluster/balancer takes the measurements and starts the moves.
//
// # Threading
//
// The package uses no network, disk, clock or randomness. Plan is a pure function of its Input, and may
// be called from any goroutine.
//
// # Goals
//
// Each goal has a cost, which is lowest when the goal is met. In order of priority:
//
//	goal                               cost                                  file
//	retiring lanes are empty           shards in retiring lanes              spread.go
//	each stream uses all leaders       shards outside the tolerated counts   spread.go
//	each large stream uses all disks   replicas outside the tolerated counts spread.go
//	each stream uses a leader's lanes  shards outside the tolerated counts   spread.go
//	bytes and traffic are even         weighted sum of the squared loads     load.go
//
// # Invariants
//
//  1. Every move, or exchange of two shards, lowers the cost of one goal and raises the cost of no earlier
//     goal. The costs depend only on the placement and the measurements, and the number of placements is
//     finite. Repeated planning with the same measurements therefore comes to rest.
//  2. A move for bytes or traffic must gain more than a price that is proportional to the shard's load.
//     The reverse move has the same price, so small changes in the measurements cannot cause it.
//  3. No move takes a disk beyond maxFillForBalance. The exceptions are a move that empties a lane and a
//     move between two lanes on the same disk, which may use the disk up to maxFill.
//
// # Limits
//
// Plan takes time proportional to the number of shards, plus a bounded search for each move and for each
// unevenly spread stream. The search is greedy, so the placement at rest may not be the best possible.
//
// # Decisions
//
//   - The goals are ordered, as in Kafka's Cruise Control, because weights between counts and bytes would
//     be arbitrary. Each stream is spread on its own, as in Redpanda, because the streams are busy at
//     different times. Loads are tolerated within a band around the mean, as in CockroachDB.
//   - Hot shards of an evenly spread stream are separated by exchanging a hot shard with a cold shard of
//     the same stream, which changes no count.
package balance
