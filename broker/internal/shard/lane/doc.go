// Package lane drives a write-ahead log from a core's event loop, and in a cluster the log's Raft replica. It
// decides whether this broker may write to the log, and reports when a write is committed. It does not interpret
// the log: the state that is derived from it is behind the interface State, which package shard implements.
//
// # Threading
//
// A Core and its lanes belong to one event loop. Other goroutines may call the methods that end in OffCore, and
// the methods whose comments allow it. In each pass, the owner of a lane calls DrainCompletions, StepRaft and
// AppendWrites before responses are sent, and Commit after all batches of the pass are appended.
//
// # Writing
//
// The data path appends directly to Lane.Log, with a token from a Writer (writer.go). The token identifies the Sink of
// the completion without an allocation or a map lookup. Background work, such as a move, uses a Write
// (write.go), which is retried while the log is busy and ends with a callback. A backup can delay all writes
// briefly with a Hold (hold.go).
//
// # Clusters
//
// Every node has a Lane for every lane of the cluster, whether or not it has a replica (replica.go). The leader
// serves as a standalone broker does, except that a commit group completes when Raft has committed it. Followers
// apply the committed entries, so that they can take over at once (role.go). A response that changes nothing is
// delayed until a quorum has confirmed the leader (read_index.go).
//
// # Gathering
//
// A commit group normally closes as soon as the local disk is idle. In a cluster, each group costs a sync on every
// replica and two messages per follower, so an overloaded cluster would spend its CPUs and disks on small groups. A
// leader therefore measures its queueing delay, as TCP Vegas does: the average time by which commits exceed the
// fastest recent commit. That delay reveals overload anywhere in the quorum, but ignores distance and a uniformly
// slow disk, for which waiting gains nothing.
//
// From a delay of 1 ms, a small group stays open until the groups in flight have committed, and then for 1.5 times
// the delay, so that the clients that have just received responses can join it (gather.go). No batch is held for
// more than four times the delay, or 16 ms. The leader gathers only if recent groups have opened while others were
// in flight, which a lone sequential publisher never causes. In a work queue on three brokers that share two CPUs,
// gathering raised the jobs per sync from 7 to 13, and the throughput by more than a third.
//
// An operator can also set a minimum time between groups, for standalone lanes too; see Core.SetCommitDelay.
//
// # Slow links
//
// A core normally sends all Raft messages for a node on one connection, so that they share system calls. After a
// large message, and while a slow transfer makes progress, heartbeats, votes and responses take
// replicate.ChannelBypass. During a slow transfer, so do the appends of lanes with little data in flight. Without
// progress, the heartbeats return to the first connection. A leader that can send only small packets is therefore
// still replaced.
//
// Entries commit in order, so a small batch waits for all earlier batches of its lane. A leader therefore keeps large
// batches out of the log until its links can carry them; see largeWindow.
//
// # Invariants
//
//  1. A follower becomes the leader only after its state is loaded and all entries of earlier terms are applied.
//  2. Among the completions of one pass, changelogs are processed first, then records, and then Writes.
//  3. Once the role is Following, no earlier token completes, and all Writes and leadership checks fail.
package lane
