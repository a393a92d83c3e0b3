// Package changelog implements a log of changes, and keeps the state machines that are derived from it consistent
// with the log across commits, restarts and leader changes. It treats changes as opaque bytes.
//
// A state machine implements StateMachine, and is passed to Log.Attach with its Kind (machine.go). The three kinds
// occupy slots 10 to 250, which leaves five partitions for later kinds (model.SlotFirstReserved).
//
// # Threading
//
// A Scheduler and its Logs belong to one core's loop. Only Log.ReadOffCore and Log.Restore run on other goroutines.
//
// # The path of a change
//
//	Submit              in order; waits while the lane is busy             => Serve
//	Append              assign an offset and apply to the state machine    => appended
//	WaitForCommit       delay the response until its state is committed
//	Scheduler.Poll      write the changes of a loop pass as one batch
//	ProcessCompletions  notify state machines and watches, then respond    => committed
//
// # Checkpoints and rewrites
//
// The state is checkpointed in partitions. Each partition has its own snapshot slot and offset. At
// most one partition is written per loop pass, paced by the growth of the lane. Recovery replays
// the log from the oldest partition. The log is trimmed only at its start, and only as far as
// checkpoints and state machines allow, so offsets never change and a deleted value never
// reappears.
//
// A rewrite copies the live values and dead letters to the end of the log, so that its start can be
// trimmed (rewrite.go). The core's rewriter starts it without any new writes: when
// the oldest deletion approaches SchedulerConfig.PurgeAfter, or when the garbage of all changelogs
// together is too large (rewriter.go). The time of the oldest deletion is kept in a
// snapshot slot, so a restart or leader change does not postpone the purge.
//
// # Failures
//
//	lane busy     requests wait in order
//	disk full     requests that add data are rejected; settlements, deletes, checkpoints and
//	              rewrites continue in the rest of the segment
//	disk failure  the state is rolled back to the last commit and stays readable; waiting writes
//	              fail with OutcomeUnknown
//	corruption    MarkPartitionStale reports the partitions that lost changes after their checkpoint
//	deletion      the changelog is deleted with its shard
//
// # Time
//
// TTLs, leases and retry delays are deadlines on a clock that belongs to their changelog (clock.go).
// It starts at the Unix time and advances with the leader's monotonic clock. Ahead of its first deadline, each
// leader stores an anchor, which relates that clock to the leader's own clocks. The next leader continues at the
// anchor's time plus a lower bound on the anchor's age (package clocks). A failover, move or restart can therefore
// lose time but never gains any, and rewrites no deadline. A standalone broker has to trust its wall clock for
// its downtime, so the leases of ordered groups also start again. A restored broker may have anchors of other
// machines, so it subtracts clocks.MaxSkew from its downtime, as a cluster does.
//
// # Formats
//
// The directory testdata has golden files for the framing of changes, for checkpoints and for the clock's anchor.
// A change with model.SlotNoOp is skipped, whatever it holds. Any other unknown change stops the changelog, which
// then writes and trims nothing; see docs/design/formats.md.
//
// # Decisions
//
// A purge rewrites the whole changelog. A deleted key is also in its tombstone, which is near the end
// of the log, so tracking the offsets of deleted data would rarely save a copy. A changelog without
// deletions or overwrites is never rewritten for a purge.
package changelog
