// Package coordinator stores and decides transactions. Package txn describes the protocol.
//
// # Storage
//
// The transactional IDs of all tenants are stored in one internal cache with 8 shards, which is created on first use.
// A hash of the txn.Key selects the shard, and the broker that serves the shard
// coordinates the ID. It loads the shard into a table; see package tableset. store.go has the format.
//
// # States
//
//	Empty, CompleteCommit, CompleteAbort -> Ongoing      the first participant is enlisted
//	Ongoing -> PrepareCommit -> CompleteCommit           the client commits, and all participants store the marker
//	Ongoing -> PrepareAbort -> CompleteAbort             the client aborts, or the coordinator fences the producer
//	CompleteCommit, CompleteAbort -> Empty               Init
//
// A transaction takes one write for each call that adds participants, and one for the decision. Its completion is stored
// with the start of the next transaction, or else in the background. If it is lost, the markers are sent again.
//
// # Threading
//
// No code runs on an event loop, and all exported methods except Register are safe for concurrent use. A request locks
// its table, changes the memory, submits the write, unlocks the table and waits for the commit. Each decided transaction
// has its own goroutines for its markers, so an unavailable participant delays only its own transactions.
//
// # Invariants
//
//  1. A table equals the stored state plus its submitted writes and completions. It is dropped if a write fails.
//  2. Every response, even a rejection, waits for the table's earlier writes and for a quorum. The exceptions are
//     txn.ErrUnavailable and txn.ErrStillEnding, which imply nothing about the outcome.
//  3. No marker is sent before its decision is committed, and a decision never changes.
//  4. Whenever the coordinator aborts a transaction by itself, it also replaces the producer. The client therefore
//     cannot continue in a new transaction, which would commit only the later writes.
//  5. An ID belongs to one revision of its namespace. A native key is issued once and never created again.
//  6. A transaction is aborted once the identity that has initialized its ID is removed or denied. A new password or
//     secret does not abort it, because Flink could not commit its checkpoint.
//
// # Time
//
// The age of a transaction advances with the monotonic clock, and is stored after each eighth of the timeout. A new
// coordinator adds the time since that write according to the wall clock, but at most another eighth, and stores the sum.
// Repeated failovers thus cannot keep a transaction open. A wrong clock costs at most an eighth of the timeout per
// failover, and so does an outage of any length, which lets Flink commit a checkpoint's transaction afterwards.
//
// # Rollbacks
//
// A restore, or the recovery of one of its lanes from a single replica, gives the cache a new incarnation. Clients may then
// know epochs and transactions that the cache has lost. The coordinator aborts the undecided transactions of the earlier
// incarnation, gives each Kafka ID a new random producer ID, and forgets the native keys. It does the same if corruption
// has destroyed changes. A commit also fails if a participant's stream has got a new incarnation since it was enlisted.
// The coordinator aborts an open transaction once the lane of any participant has been recovered, even as an empty
// lane.
//
// A recovery can still lose a stored decision or a part of a committed transaction, as it can lose any acknowledged write.
// FindTorn names such transactions for the preview (recovery.go). It takes their participants from the cache's
// changelog, which has them until its next rewrite, and looks for the marker of each participant in a recovered
// lane. A participant that the surviving catalog has never had counts as lost. If the evidence may be incomplete,
// FindTorn says so.
//
// # Limits
//
// An ID counts against its tenant's quota of transactional IDs on its coordinator, which also limits the open transactions.
// IDs and participants count against the tenant's share of the memory for state, and writes against its rate of group
// writes. These limits and a full disk reject only new producers, transactions and participants. A decision may use the
// disk's reserve. A request waits up to 2 s each for a load and for other requests, and up to 5 s for its write.
package coordinator
