// Package diskguard keeps a stream whose limits are suspended from filling the disk for all other streams.
//
// Retention, compaction by key and tiering must keep some records: those after an open transaction, those with recent
// message IDs, those after an unsettled record, and those that wait for a move or for compaction. Package shard
// measures each such shard.Hold on the shard's leader. The Guard adds up the holds of each tenant, and compares the sum
// with the free space:
//
//	at least the free space    the transactions that hold most are aborted, until the others hold less
//	at least twice as much     the shards that hold most reject appends, until the sum is lower again
//
// The second step covers a coordinator that is unavailable, and the holds that nothing may end early. The first step
// also applies to the space that remains of the tenant's storage quota, which rejects appends by itself.
//
// # Threading
//
// Run does all measurements, and sleeps while no shard has a hold. Each abort has its own goroutine.
//
// # Invariants
//
//  1. The Guard deletes nothing. Only the coordinator aborts a transaction, which fences the producer and fails if the
//     transaction has committed. The stream's own limits apply afterwards.
//  2. Only the holds of a tenant count against its transactions and shards. Another tenant can lower the free space,
//     but a hold below the disk's reserve never has any effect.
//  3. A transaction that holds nothing is never aborted, whatever its age and size. Neither is a transaction that is
//     younger than minAbortAge.
//
// # Decisions
//
//   - The limit is a share of the free space, like the fair shares of package quota, and not a multiple of the
//     retention. An abort can lose the output of a completed Flink checkpoint, so it must be the last resort.
//   - The Guard polls, more often on a small disk, so that the data path only has to read a pointer.
package diskguard
