// Package consumer implements the membership of a Kafka group that uses the consumer protocol
// (KIP-848). It does no I/O and reads no clock. Offsets, storage and permissions are the owner's
// responsibility, and a [Group] is not safe for concurrent use. Package share reuses [MemberTable].
//
// The broker assigns the partitions, and members follow independently of each other, with no
// barrier. Three kinds of epoch track the progress:
//
//	group epoch       advances when a member, a subscription or a subscribed topic changes
//	assignment epoch  is the group epoch for which the target assignment was computed
//	member epoch      is the assignment epoch that a member has reached
//
// Each heartbeat moves its member one step towards its target:
//
//	revoking    The member has partitions outside its target. It stays in its epoch until it reports
//	            that it has given them up, and is removed after its rebalance timeout.
//	waiting     The member has the assignment epoch. It receives each partition of its target as soon
//	            as no other member holds that partition.
//	reconciled  The member has exactly its target.
//
// After each call, the owner stores the result of [Group.TakeChanges], and responds when that write
// and all earlier writes are committed. [Restore] continues from the stored records on another
// broker. Only the deadlines start again, so a failover causes no rebalance.
//
// # Invariants
//
//  1. At most one member holds a partition, as assigned or as being revoked.
//  2. A rejected request changes nothing.
//  3. A heartbeat that changes nothing produces no record.
//  4. A member with an earlier epoch can commit only for partitions that it has held since that epoch.
//
// # Limits
//
// [Config] limits the members and the memory of a group, and [Heartbeat.Validate] and [MatchTopics]
// limit a request. The cost of an assignment grows with the subscriptions and partitions. A large
// group pauses between assignments in proportion to that cost, and is in the state Assigning meanwhile.
//
// # Decisions
//
// Topic metadata is polled during heartbeats and stored only as a hash. An assignment can reach a
// member only through a heartbeat, so a notification from the catalog would be no faster.
//
// Each member has its own list of the topics that match its regular expression, because members
// can have different permissions.
package consumer
