// Package replicate replicates a lane with Raft. Each lane has its own Raft group, and each commit
// group of the lane is one Raft entry.
//
// A Replica wraps a node of go.etcd.io/raft. It owns the recent entries that Raft may still read,
// the membership, and the encoding of messages between replicas. Package wal writes to the disk, a
// StateMachine interprets the entries, and the caller provides the network and the clock.
//
// # Where to find what
//
//	ready.go      proposing, storing, sending and applying entries; start at Replica.Work
//	step.go       checks on incoming messages
//	election.go   elections and ReadIndex
//	stepdown.go   when and how a leader steps down
//	reconcile.go  membership changes, with members.go
//	uncertain.go  recovery after the loss of a log tail
//
// # Threading
//
// A Replica belongs to the event loop that owns its lane, and never blocks. ParseMessage may be
// called from any goroutine.
//
// # The path of an entry
//
//	leader  TakeProposal -> Raft -> Lane.Store ------------------> synced ---+
//	                          +---> Send                                     +-> committed -> OnEntry
//	follower                        Step -> Lane.Store -> synced -> Send ----+
//
// The leader proposes the next commit group when its own disk is idle, unless the caller is still
// gathering batches. Entries that wait for a replica's disk share one sync. The leader has at most
// wal.MaxProposedGroups groups in flight. Raft sees only the entries in memory. A follower that
// needs older entries receives a wal.Snapshot, which describes the shards but holds no records. The
// follower resumes replication from the snapshot at once, while broker/internal/cluster backfills
// the records. It therefore catches up no matter how fast the lane grows.
//
// # Slow links
//
// A large entry can occupy a connection for longer than the election timeout, so the caller may send other messages
// on a second connection (overtake.go). A heartbeat that overtakes entries cannot violate invariant 3, because its
// commit index covers only entries that the follower has acknowledged. Its response causes no second copy of large
// entries, because a leader omits them until it knows where the follower's log ends.
//
// # Followers that serve reads
//
// A follower in DesiredState.ReadReplicas learns of a commit only after the leader has applied it. While that follower
// has readers, the leader announces each commit with an empty append; see read_replicas.go.
//
// # Recovery of a discarded tail
//
// A replica that starts with a wal.UncertainTail may have acknowledged entries that it no longer has.
// Following protocol-aware recovery (Alagappan et al., FAST 2018), it acts in elections as if its
// log still reached an upper limit: it does not campaign, and it votes only for a candidate whose
// log is at least that up to date. It follows a leader as usual. On every tick it asks its peers
// where their logs end, and it lowers the limit
//
//   - to the end of a current leader's log, which holds every committed entry, or
//   - once all peers have responded, to the most up-to-date of their logs. The replica with that log
//     can then win an election even if all replicas are uncertain, as after a power cut.
//
// The uncertainty ends when the replica's synced log reaches the limit.
//
// # Formats
//
// In a Message, every number is an unsigned varint:
//
//	header         type, to, from, term, log term, index, commit, reject hint,
//	               flags (1 reject, 2 has commit sum), sum, last sum,
//	               context length, context, number of entries
//	entry headers  for each entry: term, flags (1 membership change), data length
//	payload        the data of each entry, or an encoded wal.Snapshot
//
// The types are those of raftpb.MessageType, plus 64 and 65 (log end request and response). A
// membership entry is a protobuf raftpb.ConfChangeV2 whose Context is the resulting Members as JSON.
// The files in testdata pin both formats.
//
// # Invariants
//
//  1. No response is sent before the entries, term and vote that it covers are synced.
//  2. An entry is applied only when it is both committed and synced on the local disk.
//  3. A message carries the checksums of the entries that it refers to. A replica has lost
//     acknowledged state if it has a different checksum for the same index and term, or receives a
//     commit index beyond its log. It then stops with ErrStateLost before Raft sees the message.
//  4. A replica that knows no members casts no vote, and accepts a snapshot only as a learner.
//  5. The lane's log is the authority on its membership. A desired configuration with an older
//     revision than the log's is ignored.
//  6. An uncertain replica never helps to elect a log that may lack a committed entry which the
//     replica has acknowledged.
//  7. A committed entry is never replaced. If a leader's entries or snapshot conflict with a
//     committed entry, the replica stops with ErrDiverged before Raft sees the message.
//
// # Limits
//
//   - A replica keeps 2 MiB or 256 applied entries in memory. For a lagging follower a leader keeps
//     up to 32 MiB or 16,384 entries; beyond that the follower receives a snapshot.
//   - At most 32 messages or 8 MiB are in flight to one follower; then the leader waits.
//   - While the state machine is paused, a replica holds up to 128 MiB of entries and drops the rest.
//   - While its lane prepares a segment, a follower queues appends until it has 32 or 8 MiB of them.
//
// # Decisions
//
//   - The Raft library is v3.6.0, which does not copy proposals. Entry.Data is the commit group
//     itself. Raft, the log, the connections and the state machines share it, and it is never
//     marshalled. Proposing a reference instead would defeat Raft's flow control, and the payload
//     could be released before its entry.
//   - A leader acknowledges an entry only when it is also on the leader's own disk, so that every
//     acknowledged record can be read there. The leader's write starts before the followers' writes.
//     A leader whose disk lags is replaced; see package probe.
//   - No message is sent just for a new commit index. The next entry or heartbeat carries it.
package replicate
