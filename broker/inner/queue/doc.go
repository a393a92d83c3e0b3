// Package queue is what a log of changes says about the consumer groups of a shard: which records they have handed out,
// and what became of them. It is state alone: no socket, no disk, no clock.
//
// A Fold has the groups of one shard. Whoever owns it asks a Group what a poll may get (Plan), writes the change that
// says so (AppendClaim) to a log, applies it, and says when it stands (Commit) or is taken back (Rollback). Records,
// their bytes, polls that wait and answers are the caller's.
//
//	finished                     in flight                       new
//	----------------------------+-------------------------------+--------------------->
//	                            Position                        Next                  End
//
//	            claim             due            attempts used up           written
//	new ------> held ------------------> owed    or spent ----------------> dead letter
//	              |   release     due     ^  |                                  |
//	              +----------> later -----+  +--> held, one attempt more        +--> owed, or forgotten
//	              +--> finished
//
// When a lease expires, its record waits for the retry delay (state later) and is then available for redelivery
// (state owed). A lease with the mode Unstarted is the exception: no program has received the record, so it is
// available at once and the delivery does not count as an attempt.
//
// # Threading
//
// A Fold and its groups belong to one loop.
//
// # Invariants
//
//  1. What is in flight is below Next and not finished. What is finished takes no memory, however much there is.
//  2. A change says the result, never the difference: the attempts, the time when it is due. So it may be applied again,
//     and onto a later state, as long as all that follow are applied, too.
//  3. Apply keeps what a change replaces until Commit. A part in a checkpoint has what is committed only.
//  4. Time comes in with Lapse. Two folds with the same changes differ at most in what they have lapsed.
//  5. A dead letter has a copy of its record in the log, and keeps it when it is owed again.
//
// # Limits
//
//	in flight       Poll.InFlight, the caller's; 40 bytes a record, at most as many again for those that are gone
//	attempts        65,535
//	name            255 bytes
//	dead letters    the caller's; each counts at least 4 KiB
//
// # Decisions
//
//   - Unsettled records are kept, not gaps between settled ones: their number has a bound, that of gaps has none.
//   - They are in a slice in order of their offsets. Most polls claim what comes next and most consumers finish that in
//     about the same order, so the place of an offset is mostly known without a search (list.find).
//   - Deadlines are found by walking the slice when the earliest is over: a heap would cost every claim something, to save
//     a walk that happens once for each claim that is not settled in time.
//   - A hand-out is named by its caller, who knows what is unique in the log, and keeps that name until the next one. The
//     number of attempts would not do: a record that was returned or redriven has the same one again.
//   - A record that is owed for the last time, and not the first, is kept apart (alone): what others hold when it takes its
//     consumer down would lose an attempt, too.
//   - A change names its group. A number for it would save ten bytes and need a table that lives as long as the log.
//
// To hand a record out and to settle it takes 0.1 us, polls of 64 and one change for each settle (BenchmarkRecord, busy
// 2-vCPU EPYC, 2026-12-17).
//
// Start reading at Group.Plan, then Fold.Apply in change.go; list.go has the memory, part.go the checkpoints.
package queue
