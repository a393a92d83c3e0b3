// Package balancer measures the shards and starts the moves that package replicate/balance plans.
//
// Every broker runs a Balancer. It is active on the leader of the catalog, and balances its cluster.Topology.
// On other brokers it only responds to requests for measurements. Start reading at Balancer.round.
// Package mover carries out the moves.
//
// # Threading
//
// Run owns all state except the published Status. The other methods may be called from any goroutine
// except an event loop. The caller supplies the clock and the disk usage, so the cluster simulation runs
// the production code.
//
// # Formats
//
// Method and its result, a Measurement, are part of the peer protocol. Nothing is stored. A
// new leader of the catalog's lane starts with no traffic measured.
//
// # Invariants
//
//  1. No move starts while the balancer is off or paused, placement is paused, a node is unreachable, replicas
//     are being placed, or the lanes have changed since the previous round.
//  2. Only retiring lanes are emptied while a node is draining or leaving, because the shards would
//     have to move back after the maintenance.
//  3. An in-memory shard loses its data when it moves. It moves only out of a retiring lane, or if the
//     same round has measured it as empty and idle. Moves.Start rejects the move if data has arrived since.
//  4. A stream in which an operator has moved a shard is left alone for manualMoveHold, and the shards of
//     a lane whose leader an operator has pinned stay where they are.
//
// # Limits
//
// A round takes place every roundInterval, but does work only if moves are running or a measurement is
// due. The interval between measurements grows with the number of shards, which bounds their cost per
// second. At most maxRunningMoves moves run at a time.
package balancer
