// Package continuous runs the continuous backup. Package bucket has the overall design, and package backup has the
// formats.
//
// Every broker with an object store has an Archiver, which has two roles. The uploader (uploader.go) copies the lanes that
// the broker leads. The controller (controller.go) runs on the catalog's leader, and decides what is uploaded. Neither
// role stores anything locally: a new controller reads the newest point, and a new uploader reads the last object of a
// chain.
//
// # Steps
//
// All data is uploaded in steps. A step pins a lane, uploads the data that a chain lacks, and appends a snapshot. If time
// runs out or the pin is revoked, that snapshot lists only the data that the chain has so far, and the next step continues
// from it. The first backup, a later base and the backlog of an outage therefore need no pin that lasts for hours, and a
// failover of the lane loses at most one step. A failover of the catalog loses the steps since the newest point.
//
// # Rounds
//
// A round (round.go) runs one step on every lane, and stores a point if all steps were complete:
//
//	prepare  each leader loads the snapshot at the end of its chain
//	cut      package cut pins all lanes and reads the catalog
//	upload   the leaders upload their steps, and then the controller uploads the catalog and the manifest
//
// An unchanged lane or catalog is not uploaded. A manifest always is, because it proves how recent the backup is, and
// shows to a take-over that the cluster is running.
//
// # Incomplete points
//
// If rounds keep failing, they continue without the lanes that have no leader or whose steps fail (incomplete.go). Such
// a round cuts only the other lanes and the catalog, and stores an incomplete point, in which each omitted lane has its
// state from the previous point. The round still counts as failed, so the age of the backup grows, and requests get the
// lane's error. The previous point is the last one whose upload has begun, even if that upload seemed to fail. No base
// starts meanwhile. A new controller continues the chains of the newest point of either kind.
//
// # Bases
//
// A new base (base.go) is built beside the old chain, which it replaces once it has caught up. Each broker uploads one such
// base at a time. If a chain has a missing or corrupt object (verify.go), the chain is abandoned instead, and no
// point is stored until the new base is complete. If a lane has lost entries that its chain has, the controller ends
// the timeline. All lanes then get new bases, and the earlier points stay until they are released.
//
// # Shutdown
//
// A draining broker requests a round after its clients have left (drain.go). It then waits for the rounds of the other
// draining brokers, which need it for their quorums.
//
// # Invariants
//
//  1. A complete point has every durable write that was acknowledged before its time, and is a consistent cut. No point
//     has a write that began after its end time.
//  2. A chain has all data that its last snapshot lists, except for the records that it names as lost (lost.go).
//  3. Only the process that has started a run extends it, and never after a failed step. No key is therefore used twice.
//  4. No request to the store is made while writes are held.
//  5. An object that a later point will name is named by the newest complete point, or was uploaded at most half of
//     the grace period before that point. The sweeper keeps both kinds, however long no point can be stored.
//
// # Limits
//
// Listings find a missing or overwritten object within minutes. An object is read back after its upload, after it was
// overwritten, and once a day (reads.go). That covers about 90 GB or 40,000 objects a day, so a larger chain can be
// replaced before all its checksums were checked. `felix restore URL` checks them all.
// docs/operations/object-storage/costs.md states the requests and bytes of each task.
//
// # Decisions
//
//   - A point that omits a lane can tear a transaction or lose a moved shard. A restore therefore uses it only on
//     request. Without a leader of the catalog, there is no controller and no point at all.
//   - Chains include the unfinished copies of moves, which a restore drops. Otherwise the end of a large move would stop
//     the points until the whole shard had been uploaded.
//   - A chain identifies the version of a slot by its offset, as a lagging replica does; see wal.SnapshotSlot. Where a
//     writer repeats an offset, the earlier value is a valid substitute. A snapshot or a checkpoint partition covers the
//     same records, a description is rewritten at startup, an old SlotMessageIDs only replays expired IDs, and an old
//     SlotOldestDeletion only shifts the time of a purge.
package continuous
