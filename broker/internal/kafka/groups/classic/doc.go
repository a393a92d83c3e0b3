// Package classic implements the membership of one group in Kafka's classic rebalance protocol. It does no I/O
// and reads no clock: every method receives the time, as a duration since any fixed moment.
//
// The members compute the assignments, which are opaque bytes here. The same code therefore serves eager and
// cooperative consumers, Kafka Connect and Kafka Streams.
//
//	Empty --join--> PreparingRebalance --all joined--> CompletingRebalance --leader syncs--> Stable
//	  ^                 |      ^                               |                               |
//	  +--no members-----+      +-------------------------------+-------------------------------+
//	                              a member joins, changes its protocols, leaves or times out
//
// # Threading
//
// A [Group] is not safe for concurrent use. The callbacks of Join and Sync run during that call or a later
// call of any method. They must not block or call the group.
//
// # Invariants
//
//  1. Every callback is called at most once, and exactly once if the owner keeps calling Expire.
//  2. At least one protocol is supported by all members.
//  3. Each change of the generation, of the assignments, or of a member ID in a stable group is reported by
//     [Group.TakeChanges]. The owner must store the changes before it sends any response. A restored group
//     therefore never reuses a generation, and never fences the current holder of an instance ID.
//  4. A member that waits for a response does not time out. The rebalance timeout limits its wait.
//
// # Limits
//
// Config limits the size of a group in bytes, which also limits its members and their pending IDs.
package classic
