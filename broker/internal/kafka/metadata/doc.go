// Package metadata presents the cluster to Kafka clients. It serves Metadata, DescribeTopicPartitions and
// DescribeCluster, and lets the other APIs find topics (Resolver) and their leaders (Topology and LeaderHints).
//
// # Histories
//
// A topic that is recreated, restored or recovered from one replica starts a new history. A recreated topic may reuse
// offsets, whereas the others skip the offsets of their lost records, which a fetch passes as one commit marker.
// Each gets a new topic ID and a higher leader epoch, and all its records carry that epoch. Both are needed, because
// franz-go relies on the ID, whereas librdkafka adopts a new ID and keeps its position. Requests with the ID or the
// epoch of another history are rejected. OffsetForLeaderEpoch reports that such an epoch ended at the start of the
// partition. After a rollback, that repeats the surviving records.
//
// # Leader changes
//
// NOT_LEADER_OR_FOLLOWER names the new leader (KIP-951). Clients follow such a hint only if the leader epoch has
// increased. The current epoch of a partition is therefore the epoch of its history plus
// Shard.EpochsSinceCreation. Records and offsets keep the epoch of the history. Clients mix up the two, so every
// request accepts any epoch from that of the history to the current one. The catalog starts a recreated, restored or
// recovered topic above the current epochs of its predecessor, so these ranges do not overlap.
package metadata
