// Package share implements the membership of a Kafka share group (KIP-932). It does no I/O and reads no clock, and a
// [Group] is not safe for concurrent use. Package sharequeue delivers the records. The members and their sessions are
// kept in a [consumer.MemberTable].
//
// A share group has members, settings and topics. A topic belongs to the group once the owner has created the native
// consumer group of the same name in its partitions, and has reported that with [Group.AddTopic]. The topic stays after
// the last member has left, so that tools can find the group's offsets.
//
// Every member is assigned all partitions of its topics, because a work queue leases single records and needs no
// balancing. A member that joins or leaves therefore affects no other member. A member's epoch advances when its own
// assignment changes, and only a hash of that assignment is stored.
//
// After each call, the owner stores the result of [Group.TakeChanges], and responds when that write is committed.
// [Restore] continues from the stored records on another broker, where only the session timeouts start again.
//
// # Invariants
//
//  1. A member is assigned only partitions that AddTopic has reported for the current stream of that name.
//  2. A rejected request changes nothing.
//  3. A heartbeat that changes nothing produces no record.
package share
