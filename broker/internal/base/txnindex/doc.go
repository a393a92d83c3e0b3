// Package txnindex tracks the open and the aborted transactions of one shard. Package txn describes the protocol,
// derived.Transactions keeps an Index consistent with the log, and package participant serves it to other brokers.
//
// An Index belongs to the loop of its shard. Readers on other goroutines use its View, which is immutable. Views share
// the lists of the index, which only appends to a list or replaces it, so a new view takes constant time.
//
// # The life of a transaction in a shard
//
//	guarded   Guard     in the leader's memory; expires
//	joined    Confirm   in the leader's memory; expires; accepts batches
//	open      Add       its first batch is in the log; accepts batches under every leader, and holds readers back
//	ending    Add       its marker is in the log; rejects batches
//	ended     Commit    its marker is committed; the last stable offset advances
//
// # Gaps
//
// The offsets that a shard skips after a restore are those of one marker, which belongs to no transaction
// (txn.MarkGap). They are hidden like those of any marker, and hold readers back until that marker is committed.
//
// # Invariants
//
//  1. A producer ID has at most one transaction that is joined, open or ending.
//  2. The aborted transactions and the hidden offsets reflect only committed markers, so a rollback never changes them.
//  3. The live log alone determines which of its records are visible, because a marker follows its records and no trim
//     passes the last stable offset. A snapshot only saves a replay, and preserves the counts of trimmed hidden offsets.
//
// # Unreadable records
//
// If a replay cannot read records while a transaction is open, they may contain its marker. The coordinator may have
// forgotten the decision too. The index then rejects reads and transactions until the log starts after these records.
//
// # Limits
//
// Nothing is evicted. At MaxOpen, MaxAborted or the tenant's limit of state memory, new transactions cannot join.
// Batches and markers of joined transactions are never limited. Hidden offsets are counted in at most maxRuns runs.
package txnindex
