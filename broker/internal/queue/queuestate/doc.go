// Package queuestate implements the state of a shard's consumer groups: which records have been delivered,
// which leases are active, which records must wait, and which records are dead letters.
// It does no I/O and reads no clock.
//
// A [State] holds the groups of one shard and is derived entirely from the shard's changelog. To
// serve a poll, the caller asks the group which records to deliver ([Group.SelectRecords]), encodes that
// decision as a change ([Group.AppendLease]), writes the change to the changelog, and applies it
// ([State.Apply]). It later calls [State.Commit] when the change is durable, or [State.Rollback] if
// the change was lost. Record payloads, waiting polls and responses are the caller's responsibility.
//
// A group divides the shard's offsets into three ranges:
//
//	settled                     partly in flight or deferred    not reached yet
//	---------------------------+-------------------------------+--------------------->
//	                           Position                        Next                  End
//
// A record in flight moves through these states:
//
//	leased     -> (removed)   The consumer acknowledges the record.
//	leased     -> delayed     The lease expires or the consumer releases the record.
//	delayed    -> ready       The retry delay has passed.
//	delayed    -> isolated    As above, but only one attempt remains.
//	delayed    -> exhausted   As above, but no attempt remains.
//	ready      -> leased      A poll receives the record, which uses an attempt.
//	isolated   -> leased      A poll from a consumer without other records receives it.
//	exhausted  -> dead        The caller writes a copy of the record to the changelog.
//	delayed    -> dead        As above, because retention is about to delete the record (retries.go).
//	dead       -> ready       The dead letter is redriven. It can also be discarded.
//
// A lease with the mode [LeaseUnstarted] covers a record that no program has received. If such a lease
// expires, the record is ready immediately and the delivery does not count as an attempt.
//
// # Key order and delays
//
// By default, a group delivers records straight from the log. If the group is key-ordered, or its shard has
// records with a delivery time, the caller scans the log and passes each record's key and time to [Group.Admit].
// The group either admits the record, which puts it in flight as ready, or defers it. Deferred records do not
// count against the limit on records in flight.
//
//	scanned   -> ready      The record is due and its key has no unsettled record. The group admits it.
//	scanned   -> deferred   The record is not due, or an earlier record of its key is unsettled.
//	deferred  -> ready      The record is due, and all earlier records of its key are settled.
//	delayed   -> deferred   A retry is moved out of the records in flight to make room ([Group.DeferRetries]).
//
// Polls then receive only ready records. A key has at most one record in flight, so leases, retries and dead
// letters need no knowledge of keys. Keys are not assigned to consumers, and no consumer can hold up a key
// that it is not working on. A redriven dead letter waits for its key like a deferred record.
//
// Deferred records are stored in blocks (deferred.go), which are spread over all checkpoint partitions, so that
// no checkpoint write is large. An index (index.go) finds the next records to admit without a search.
//
// Compaction by key leaves gaps in the offsets. A scan omits them, so [Group.Admit] passes a gap of any size with one
// change. [Group.SettleRemoved] settles the records that were removed after the group had reached them.
//
// # Transactions
//
// A [Pin] ties leased records to a transaction (pin.go). A pinned record stays leased, and so holds its key, but its
// lease does not expire and a [Trim] keeps the record. Pinning starts the attempt. [Group.AppendUnpin] settles the
// records or makes their deadlines apply again. A seek drops the pins together with their records. The caller must not
// settle, release, lose or dead-letter a pinned record in any other way.
//
// # Threading
//
// A State and its groups belong to one event loop.
//
// # Invariants
//
//  1. Every record in flight is below NextOffset and unsettled. Settled records use no memory.
//  2. A change stores resulting values, such as the attempt count and the deadline, instead of
//     increments. Replaying a suffix of the changelog onto any later state is therefore idempotent.
//  3. Apply keeps an undo record for each change until Commit. A checkpoint contains only committed
//     changes.
//  4. Only [Group.ExpireLeases] and [Group.RestartLeases] change the state
//     without a change. Two states with the same changes differ at most in their deadlines.
//  5. A dead letter has a copy of its record in the changelog, and a redriven record keeps that copy.
//  6. A change affects one checkpoint partition. Moving a record between the records in flight and the
//     deferred records takes two changes, which the caller commits together.
//
// # Limits
//
//   - The caller limits the records in flight with Poll.MaxInFlight. Each record uses 56 bytes, and
//     [State.Shrink] frees the tombstones of settled records. [State.MemoryBytes] includes both.
//   - The caller limits the deferred records with Admission.MaxDeferred. Each uses about 45 bytes, and each key
//     with an unsettled record up to 96 bytes.
//   - A record has at most 65,535 attempts, and a group's name has at most 255 bytes.
//   - The caller limits dead letters by size. Each dead letter is charged at least 4 KiB.
//
// # Decisions
//
//   - The state stores unsettled records instead of ranges of settled records, because only the
//     number of unsettled records is limited.
//   - The records are kept in a slice that is sorted by offset. Most polls take the next offsets, and
//     most consumers settle them in order, so list.find usually computes the index without searching.
//   - Expired deadlines are found by scanning the slice. A heap would slow down every claim in order
//     to save a scan that happens only when a deadline passes.
//   - The caller assigns each delivery a unique ID. The attempt count cannot identify a delivery,
//     because it repeats after a record has been returned or redriven.
//   - The last attempt of a record that has failed before is delivered in isolation. If that record
//     crashes its consumer, it then cannot use up the attempts of other records.
//   - A delayed record holds back the later records of its key, because the order of a key is the stronger
//     guarantee. It holds back no other record.
//   - The delivery of an admitted record does not report lost records that precede it
//     (RecordRange.LostBefore). Those records still count in Group.LostRecords.
//   - Group.ReportedLostRecords is stored, so that a consumer learns of a loss that happened while the group had no
//     consumer, and later consumers are not notified of it again.
//   - Each change contains its group's name. A numeric ID would save ten bytes, but would need a
//     mapping that lives as long as the changelog.
//
// Delivering and settling a record takes 0.1 us, with polls of 64 records and one change per
// acknowledgement (BenchmarkRecord, loaded 2-vCPU EPYC, 2026-12-17).
//
// Start reading at Group.SelectRecords, then read State.Apply in change.go. Leases expire in Group.ExpireLeases.
// Key order and delays start at Group.Admit in schedule.go.
package queuestate
