// Package groups keeps the consumer groups of Kafka clients: their members and their committed offsets. It
// knows nothing of Kafka's messages. These groups assign partitions to members, and share no state with the
// work queues of package queuestate. It also keeps the members and settings of share groups, which have no offsets
// here, because they consume from work queues; see package sharequeue.
//
// # Storage
//
// The groups of all tenants are stored in one internal durable cache with 8 shards, which is created on first
// use. The cache provides replication, rewrites, moves, backups and recovery. A hash of the tenant, namespace
// and group name selects the shard, and the broker that serves the shard is the group's coordinator. That broker
// loads the shard into a table in memory. store.go has the format.
//
// A group has offsets and a membership, which is the state machine of one rebalance protocol. An empty group may
// change its protocol. Each offset is a separate cache entry, so a commit writes only the offsets that it names.
//
// # Subgroups
//
// A name is shared by a whole namespace, but native permissions apply to single topics. If a name had one membership, a
// reader of any topic could occupy it and lock out the consumers of another topic. A name therefore has several
// subgroups, each with its own membership, protocol and generation (subgroups.go). Normally, only the first exists. It
// is the root, and holds the offsets of all subgroups, which are authorized topic by topic.
//
// A request goes to the subgroup that uses one of its topics, or else to the subgroup of its member. A new member with
// other topics joins the subgroup that its principal has started, or else a vacant or new subgroup. The clients of one
// principal, and anonymous clients, thus see a single group as in Kafka. Principals are not stored, and are learned
// again from heartbeats. A name has at most one share subgroup, whose members are independent of each other.
//
// # Transactions
//
// The offsets of a group are a participant of package txn. A transaction's offsets are stored as pending entries
// (pending.go), and its marker turns them into committed offsets or deletes them. As in Kafka, the order of the writes
// decides between two offsets for a partition, not the order of the markers. A committed offset therefore marks the
// earlier pending offsets of its partition as superseded.
//
// A marker for more than 1 MiB of offsets takes several writes. After an interruption, the remaining partitions stay
// unstable until the marker is repeated. Deleting a group, an offset or a topic also deletes the pending offsets, as if the
// deletion had followed the marker. Pending offsets count like committed ones for permissions and quotas, and never expire.
//
// # Retention
//
// A group without an offset follows its reset policy, and by default skips all unread records. An offset therefore
// expires only when it is older than Settings.OffsetRetention and also precedes the start of its partition, where it
// has the same effect as no offset (retention.go). The offset of a group that has read everything thus stays.
//
// Tools leave groups with random names behind. At the tenant's quota of groups, a new Kafka group or native group
// therefore replaces the group that has been idle longest on the same broker (eviction.go). Near the limits on memory
// and stored bytes, groups that have been idle for idleGroupLifetime are evicted in the same order, until they hold a
// quarter of that limit. Groups with members or pending offsets, and share groups in use, are never evicted.
//
// # Requests of operators
//
// Kafka clients find the coordinator themselves, but any broker serves the REST API. Inspect and Reset therefore call
// the coordinator through package route (operator.go). Their callers authorize each topic, so invariant 6 does not
// apply. Reset accepts only a topic for which the group has offsets, so it cannot lock other clients out of a group.
//
// # Threading
//
// No code of this package runs on an event loop, and all exported methods are safe for concurrent use. Each table
// has a lock. A request takes these steps:
//
//	lock, authorize, validate, change the memory, submit the write, unlock, wait for the commit, respond
//
// Only one request of each tenant waits for a lock at a time, so tenants take turns.
// Package tableset loads and drops the tables, and has them remove obsolete state. Each group has a timer.
//
// # Invariants
//
//  1. A table equals the stored state plus its submitted writes. It writes through a cache.ExclusiveCache, which
//     fails all further writes after a failure or an interruption of the leadership. The table is then dropped
//     and loaded again.
//  2. A commit is validated and submitted under the lock, so no commit of an older generation follows a commit of
//     a newer generation in the log.
//  3. Offsets are returned only after all earlier writes are committed and a quorum has confirmed the leader. So are
//     errors, because a deposed leader would otherwise reject the members that have joined at its successor.
//  4. A response that depends on the membership waits until that membership is committed. Session deadlines are
//     not stored and start again with each load, so a failover causes no rebalance.
//  5. An offset belongs to one stream ID, so a recreated stream has no offsets. Likewise, the members belong to
//     one revision of their namespace.
//  6. A client may use a name only if it may do so for at least one topic. It may use a membership only if it may use
//     every topic of that membership, or in a share group every topic of its own member. See authorize.go.
//  7. After a restore or a recovery, a group neither skips new records nor repeats surviving records; see rollback.go.
//  8. No two subgroups of a name subscribe to the same topic.
//
// # Limits
//
// Each subgroup counts against its tenant's quota of groups, and its memory against the tenant's share of the memory
// for state, both on its coordinator. Only growth is rejected, and loading never fails because of a quota. The
// keys of the cache are also charged to the broker's internal tenant, on every replica.
//
// The same size counts as the tenant's stored bytes. Every write is charged to the tenant's rate of group writes;
// see package quota. Joins, changes of subscriptions and commits must keep to that rate. Other requests need not,
// because they only complete or undo the work of such a request.
//
// On a full disk, commits fail. Rebalances, deletions and markers may use the rest of the active segment.
package groups
