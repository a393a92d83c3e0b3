// Package queue serves the consumer groups and named subscriptions of durable shards. It attaches to a shard as a
// shard.Attachment, and stores its state in the shard's changelog.
//
// # Where to look
//
//	the life of a request           request.go
//	leasing records (Poll)          poll.go, records.go
//	Settle and SettleBatch          settle.go
//	joining and leaving (Member)    member.go
//	notices to consumers (Watch)    watch.go
//	administration (Admin)          admin.go, named_subscription.go
//	settings of an added shard      inherit.go
//	claims in transactions          prepare.go, claims.go
//	reports for a key handover      handover_source.go
//	the state of a core, a shard    service.go, groups.go
//	the end of leases and delays    lease_expiry.go
//	leases of removed identities    lease_holders.go
//	checkpoints of the changelog    state_machine.go
//	limits and quotas               limits.go, quota.go
//	listings and monitoring         inspect.go, sample.go
//	requests to the leader          forward.go, encoding.go, calls.go
//
// # Parts
//
// The groups of a shard are served by the following parts, each of which owns its state. A part uses only parts above
// it, and all except waitingPolls use the store.
//
//	PART           FILE              RESPONSIBILITY                          ALSO USES
//	store          store.go          persistent state, clock and timer
//	waitingPolls   waiting_polls.go  polls that wait for records
//	groupWatches   watch.go          watches that wait for a notice
//	settler        settler.go        ending and renewing leases
//	pinTracker     pins.go           transactions that have pinned claims
//	deadLetterer   dead_letters.go   creating dead letters                   settler, groupWatches
//	retention      retention.go      trimmed and corrupt records             groupWatches
//	sweeper        sweep.go          records removed by compaction
//	scanner        scan.go           reading keys and delivery times         waitingPolls, retention, sweeper
//	handoverTable  handover.go       key order across added shards
//	tierGate       tier.go           records in the object store             waitingPolls
//	admitter       admission.go      key order and delayed records           retention, scanner, handoverTable
//	dispatcher     dispatcher.go     leasing records to polls                waitingPolls, scanner, tierGate, admitter
//
// The type consumerGroups connects the parts and passes on the shard's events. A request's serve method calls the parts
// that it needs. A part reaches the parts below it only indirectly: through the store's timer, which runs
// consumerGroups.expireLeases; through a pollWaker, when a read or a handover report has arrived; and through Submit.
//
// # Adding an operation
//
// An administrative operation needs an AdminOp, a higher numAdminOps and a case in administer. A query belongs in
// AdminOp.IsQuery, and more than one small change needs a case in Admin.spaceNeeded. All are in admin.go, and the JSON
// tags of Admin take the operation to the leader. An operation of consumers is a SettleOp or a MemberOp in the same
// way, but encoding.go must list new fields and the highest valid operation.
//
// A request affects one shard. Package queuestate defines new kinds of stored changes. A lasting setting belongs in
// queuestate.Config, which added shards inherit.
//
// # Threading
//
// The shard's loop owns the groups, and each Request from Submit until its completion. Functions that end in
// OffCore, and List, are for other goroutines. The loop never reads the disk.
//
// # Deliveries
//
// The state of a shard's groups is derived from its changelog by package queuestate. A poll leases records
// and receives shared frames for the records in memory; the caller reads the rest from the log. A
// notification poll claims nothing and only learns how many records it should claim. A consumer can
// therefore wait on many shards and claim from one shard at a time.
//
// Every delivery has a unique ID, derived from the stream's incarnation, the lane's term and the
// offset of its change. A settlement with that ID is valid until the record is redelivered.
//
// In a cluster, a poll waits for its delivery to be committed. A deposed leader therefore delivers nothing, and a new
// leader knows the lease of every record that is still in transit or in a consumer's buffer. A ReadIndex would ensure
// only the first. On a standalone broker, a poll waits only if the group is key-ordered or allows only one record in
// flight, so the latest deliveries are repeated after a crash. A settlement is acknowledged only after its commit.
//
// A key-ordered group, and every group of a shard that has stored a delayed record, examines the records before
// it delivers them (admission.go, scan.go). The scan advances only while consumers poll. A snapshot
// slot marks the shards with delayed records, so other shards pay nothing.
//
// # Retries and retention
//
// Retention by age waits for a record that has failed an attempt (shard.RetrySaver). The record becomes a dead letter
// as soon as it is not leased, whatever its retry delay is. The decision is made when the record expires, because the
// retention can change after a delay was accepted. The shard limits the wait, after which the record counts as lost.
//
// # Compaction by key
//
// Below Shard.HistoryEnd every group scans the log, so it admits only the surviving records and a gap costs nothing.
// A record can also be removed after a group has reached it. It is then settled, without being counted, by the first
// of these events:
//
//   - A sweep finds it. A sweep follows each pass and each change of the leader. Without it, a removed record would
//     hold back its key until its delivery time.
//   - A poll claims it and cannot read it; see PollResult.HasRemovedRecords.
//   - It is about to become a dead letter.
//
// A record that a consumer has received keeps its lease, because the key's next record must wait for that consumer.
// Existing dead letters have their own copies, which compaction does not affect.
//
// # Tiered shards
//
// A record that is only in the object store is offered and leased only once it is cached. The store's latency therefore
// uses up neither leases nor attempts, and does not delay a consumer's other shards. The group waits for its next
// record, which preserves the order of deliveries. After logread.MaxTierWait, polls that do not wait fail with
// TierUnavailable, and local records may overtake a tiered record that is due for delivery. The order of a key is
// unaffected.
//
// A missing or corrupt object fails the group's polls with TierLost. Unlike local corruption, it is never skipped,
// because an operator may be able to restore the object. A seek or a trim passes it.
//
// # Transactions
//
// Groups stop at the last stable offset. They scan the log up to its last marker, as they do below Shard.HistoryEnd,
// and so never admit a hidden offset. No sweep is needed, because a stable record never becomes hidden. A key handover
// waits for the transactions that are open in the key's former shard.
//
// The claims of a shard are a participant of package txn. PrepareOffCore pins claims whose leases have not expired, and
// the marker acknowledges or releases them. Both changes are synced in every fsync mode. Other events affect a pinned
// claim as follows:
//
//	Extend                          moves the deadline that applies after an abort
//	Ack, Nack, DeadLetter, release  fail with StaleClaim
//	expiry, Leave, a reclaim        have no effect; after an abort, the lease runs until its deadline
//	trim, corruption, compaction    have no effect; the record can be lost only after an abort
//	Seek, Delete                    drop the pin, with the same result as if they had followed the marker
//	restart, failover, move         keep the pin, which is in the changelog and its checkpoints
//	a full disk                     rejects new pins, and lets markers use the reserve
//
// # Formats
//
// Each operation has one encoding between brokers: Admin requests are JSON, and all others are binary. A change to
// a golden file in testdata requires a new version of the peer protocol.
package queue
