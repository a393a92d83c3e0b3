// Package replicate replicates a lane: one raft group for each lane, one entry for each group commit. A
// replica is called a copy.
//
// It owns a copy's place in go.etcd.io/raft, the entries that raft may still ask for, the members, and the messages
// between copies. It leaves the disk to wal, what entries mean to its Machine, sockets and time to its caller.
//
// # Threading
//
// A Copy belongs to the loop that owns its lane, and never waits. ParseMessage may run anywhere.
//
// # The way of an entry
//
//	leader     Lane.Seal -> raft -> Lane.Store ------------------> stored ---+
//	                          +---> Send                                     +-> committed -> Machine.OnEntry
//	follower                        Step -> Lane.Store -> stored -> Send ----+
//
// The next group is sealed when the leader's own disk is idle, with at most wal.MaxSealed in flight. Raft sees only the
// entries in memory. A follower that is further behind gets a wal.Snapshot and resumes from it at once, while
// broker/internal/cluster backfills its records. So it catches up however fast the lane grows.
//
// # Recovery of a discarded tail
//
// A replica that starts with a wal.Uncertainty may have acknowledged entries that it no longer has. Following
// protocol-aware recovery (Alagappan et al., FAST 2018), it acts in elections as if its log still reached an upper limit:
// it does not campaign, and it votes only for a candidate whose log is at least that up to date. It follows a leader as
// usual. On every tick it asks its peers where their logs end, and it lowers the limit
//
//   - to the end of a current leader's log, which holds every committed entry, or
//   - once all peers have responded, to the most up-to-date of their logs. The replica with that log can then win an
//     election even if all replicas are uncertain, as after a power cut.
//
// The uncertainty ends when the replica's synced log reaches the limit. See uncertain.go.
//
// # Invariants
//
//  1. No response is sent before the entries, term and vote that it covers are synced.
//  2. An entry is applied when it is committed and on this copy's disk.
//  3. A message carries the checksums of the entries around it. A copy that has another checksum for the same index and
//     term, or is sent a commit index beyond its log, has lost acknowledged state: it stops with ErrStateLost before raft
//     sees the message.
//  4. A copy without members votes for nobody, and takes a snapshot only as a learner.
//  5. The lane's log says who its members are. A wish older than their revision changes nothing.
//  6. An uncertain replica helps to elect no log that may lack a committed entry which it has acknowledged.
//  7. A committed entry is never replaced. If a leader's entries or snapshot conflict with one, the replica stops with
//     ErrDiverged before raft sees the message.
//
// # Limits
//
//	applied entries kept   2 MiB or 256; by a leader for a late follower 32 MiB or 16,384   then it gets a snapshot
//	to one follower        32 messages or 8 MiB unanswered                                  the leader waits
//	entries while paused   128 MiB                                                          further entries are dropped
//
// # Decisions
//
//   - raft v3.6.0, which does not copy what is proposed. Entry.Data is the group itself, shared by raft, the log, the
//     connections and the folds, and never marshalled. A number in its place would blind raft's flow control, and a
//     payload could be gone before its entry.
//   - A leader acknowledges what is committed and on its own disk, too, so that whatever was acknowledged can be read
//     there. Its write begins first. One whose disk is late hands over (Status.SlowDisk).
//   - A new commit index alone is not sent: the next entry or heartbeat brings it.
//
// Start reading at Copy.Work.
package replicate
