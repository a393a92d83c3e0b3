// Package dedup holds the tables with which a shard recognizes a request that it has already executed:
//
//	Producers  the latest batches of each idempotent producer
//	Writers    the result of each client's latest cache write or commit
//	IDs        the message IDs of recent records
//	Remote     the message IDs that were found in other shards after a growth
//
// The tables do no I/O, read no clock and never block. Package cache maintains Writers, and packages derived and shard
// maintain the others. All tables of a core, and their Pool, belong to that core's event loop.
//
// # Producers with epochs
//
// A Kafka producer numbers records instead of batches, and restarts at 0 with each new epoch. Its batches
// carry a RecordSequence, and share the table, the snapshots and the eviction with other producers.
//
//	the next record number, or 0 in a later epoch  appended
//	one of the last 16 batches                     Duplicate, with its offset
//	older records that are known to be stored      SequenceExpired
//	an earlier epoch                               StaleEpoch
//	any other number                               SequenceGap
//
// The shard cannot distinguish an evicted producer from a new producer whose first batch was rejected or is still in
// flight. An unknown producer must therefore start at 0, unless the caller sets Sequence.MayResume. These batches have
// no digest, because some clients assign new timestamps when they encode a retry.
//
// # Message IDs
//
// The leader drops the messages of a batch whose IDs are in the shard's table, and appends the others as
// one batch. The response waits until all earlier records are committed, which includes the originals. A
// resent idempotent batch gets the same response, which the shard reconstructs from the table and verifies
// against the digest of the stored records.
//
// The table has no snapshot, because the records contain the IDs. SlotMessageIDs holds the offset from which they
// must be read. The leader writes it before the first ID, advances it as IDs expire, and clears it after the
// last ID. Followers expire IDs when they apply that slot, so their tables do not depend on their clocks. A
// shard without recent IDs has no table and is not read at startup.
//
// # Added shards
//
// The original of a keyed message with an ID may be in another shard that the key maps to or has mapped to.
// The batch therefore waits among the blocked appends while the leader looks up its IDs in those shards
// (remote.go). A shard has one lookup in flight, which covers several batches. If two shards look up
// the same ID in each other, the lower index stores it. The lookups in a key's former shard end when its growth mark is
// final and its IDs below the mark have expired. That result is not stored, so a new leader requests it again.
//
// # Decisions
//
// The digest that distinguishes a duplicate from a different batch with the same sequence number is
// the CRC-32C and length of the records. It detects mistakes, not attacks. It depends only on the
// records, so it is equal on every node and after a restart.
//
// Idempotent writes do not use the producer table, because the writes of many callers complete in any
// order and their results cannot be derived from records. Each takes 38 bytes in the log, even if its
// condition failed.
package dedup
