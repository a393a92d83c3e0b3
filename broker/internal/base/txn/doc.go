// Package txn declares the types that all parts of a transaction share, and describes the protocol between these parts.
// Kafka clients and the Go client use the same protocol.
// docs/reference/guarantees/transactions.md states what users may rely on.
//
// # Parts
//
//	transaction/coordinator  stores and decides transactions, and resolves those that it has forgotten
//	transaction/participant  the records of a shard as a participant
//	base/txnindex            the open and the aborted transactions of one shard, derived from its log
//	kafka/groups, queue      the offsets of a Kafka group and the claims of a work queue as participants
//	flx/transact             the execution of a transaction of the Go client, which arrives in one request
//
// # Protocol
//
// The protocol is two-phase commit with presumed abort (Mohan, Lindsay and Obermarck, 1986).
//
//  1. The coordinator stores each Participant before that participant stores anything for the transaction.
//  2. A participant syncs each write before it acknowledges it, whatever the stream's fsync mode. The acknowledgement is
//     its vote: from then on it can apply either decision, and it never decides by itself.
//  3. The coordinator stores the decision, and then responds to the client.
//  4. The coordinator sends a Marker to every participant until all have stored it. A new coordinator repeats this step.
//  5. Only then may the coordinator forget the transaction, or begin the next one with the same Key.
//
// # Late and repeated messages
//
// Older Kafka clients use one epoch for many transactions, so an epoch cannot tell them apart. The coordinator therefore
// numbers the transactions, and every write and marker carries that ID. A marker ends only the transaction that it names.
// It always reports a stored decision, so even the marker of a deposed coordinator is harmless and needs no fencing.
//
// Before its first write, a participant joins the transaction as KIP-890 describes. It sets a guard for the producer in
// memory, calls Coordinator.Enlist, and accepts writes only if the guard is still set. The transaction's marker and a change
// of the leader remove the guard. A write that arrives after the marker thus has to join again, which the coordinator rejects.
//
// A transaction of the Go client begins with all its participants, so it needs no Enlist if the guard was set before it
// began. Each shard therefore has a standing guard, whose token the brokers remember from earlier joins. A change of the
// leader and every abort marker remove it, and the next transaction then joins as above. A commit marker need not remove
// it, because such a transaction sends each batch once, and commits only after all of them have arrived.
//
// As a second defence, each broker asks Coordinator.Resolve about the transactions that its participants have kept open
// for a while. By step 5, a transaction that the coordinator does not know has not committed with that participant.
//
// # Readers
//
// A marker takes one offset. The last stable offset of a shard is the first offset of its oldest transaction without a
// committed marker, or else the high watermark. Native readers stop there. For them, markers and aborted records are
// hidden offsets, which they pass like the offsets that compaction by key has removed. Kafka clients receive the markers
// and a list of the aborted transactions, and filter the records themselves.
//
// Transactional batches and markers bypass the ring of their shard, so the ring never holds a hidden offset. Retention and
// compaction stay below the last stable offset. Compaction drops hidden offsets and stores committed records as plain ones.
// Package diskguard aborts a transaction before the records after it fill the disk.
//
// # Backups
//
// A backup is a consistent cut (package cut), so a backup with a marker has its decision, and a backup with a decision
// to commit has all writes of the transaction. The restored coordinator sends the missing markers, and aborts the
// undecided transactions.
package txn
