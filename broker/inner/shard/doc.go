// Package shard is what a shard is: its offsets, high watermark, ring, log and idempotent producers; and the
// ledgers behind consumer groups, caches, counters and commits.
//
// Records themselves are fanout's (Ring, Topic) and, of durable streams, wal's (Lane). This package decides when a
// record counts: Shard is the only place that says what may be acknowledged and what may be delivered.
//
// # Threading
//
// A Host is the shards of one core and the lanes they are kept in; it and they belong to that core's loop, which never
// waits for a disk: lanes write on goroutines of their own, and at most two per host read them (readers.go). A Stream
// is an immutable handle that any goroutine may keep; what may change is checked where it matters, on the owner's loop,
// when a batch is appended. Which streams there are is the caller's affair.
//
// # A batch's way
//
//	Shard.Append   refuse (deleted), wait (held back), or judge (idempotent)
//	  lane.Append  durable: copy into the group, or refuse, or wait (busy)
//	  ring.Append  copy, give offsets                                     => appended
//	  commitOffset   in memory: at once; durable: pending until Lanes.Work  => committed, the high watermark
//	  mayAck       Append.Done: in memory in the same call
//	Host.Work      at the end of the pass: seal the frame, commit the lanes
//	  visibleEnd   offer it to the topic, whole                           => delivered
//	  ring.Trim    drop the oldest records beyond the bounds
//
//	agents of a pass:  Host.LaneAgent (completions) | sessions' answers | Host (delivery, commit)
//
// A batch can come with the key it was routed by and with its publisher's name. The log keeps both as extensions of the
// batch, the ring keeps the name; Record has them back, frames have the name. Attributes of records are part of them, and
// so of the digest below; only who shows records to somebody takes them apart (Record.Split).
//
// While a subscriber with the policy Block or a busy lane holds the shard back, appends wait in Shard.held, in order,
// with the slots and bytes their sessions reserved. They go on in the pass in which the topic lets go, or the lane has
// room; those with a deadline are refused then.
//
// The ring of a durable shard is the tail of its log in memory: it drops what was offered, and subscriptions read the
// rest through ReadArchive. Its start is that of the log, its delivered end that of a whole frame. A start is: lanes
// are opened, Host.AddLane, Stream.Open, Recover (offsets from the lanes, folds from snapshots and batches), then the
// loops.
//
// # Ledgers
//
// A ledger (ledger.go) is a log of changes and the folds that follow from them. A cache's shard is one. A shard of a
// durable stream has one beside its records once it is used, its side log: another shard of the same lane, with the top
// bit set in its number, so that both share their syncs, and no torn end keeps an ack whose record is gone.
//
//	ask       in order; waits while the lane is busy              => Serve
//	note      offset, Apply: the state has the change             => appended
//	wait      for what the answer has seen
//	Host.Work one batch for the changes of a pass
//	complete  folds' Commit (watches), then the answers in order  => committed
//
// State outlives the process in parts (checkpoint.go), each a register as of its own offset, written one in a pass, by
// distance in the lane. A start reads the log from the oldest part on. The log is cut at its front only, up to what
// parts and folds still need: nothing is renumbered, and no deleted value returns.
//
//	lane busy      requests are held, in order
//	disk full      what puts more in is refused; settles, deletes, checkpoints and copies go on in the rest of the segment
//	disk failed    the state goes back to the last commit and can be read; whoever waits learns that the outcome is unknown
//	damage         folds are told which parts lack changes that no checkpoint has (Lose)
//	deletion       takes the side log with its shard
//
// What is under a key, in a cache or since a commit, is in a keyed.Store. Requests about keys are in cache.go;
// keyedstore.go has what the store leaves to its owner: memory, expiry, and the length of the log.
//
// A commit (commit.go) is one pair of batches in one group: the changes, then the records.
//
// Writes to keys, commits and conditional publishes may have a number (writers.go). The answer to one is a change of the
// ledger, in the batch of what it has changed, so a repeated one changes nothing and is told the same. A writer has one
// on its way at a time, so only the newest is remembered; the number of writers is bounded as that of producers.
//
// A watch (watch.go) is registered at the committed end of a cache's ledger. A change finds its watches in one walk down
// a radix tree when it is committed, is encoded once, and is delivered at the end of the pass. What a watch begins with,
// live values or older changes, is read from the log by its reader's goroutine, outside of the queue that bounds the rest.
//
// # Consumer groups
//
// A shard's groups follow from its side log (group.Fold); groups.go serves them, deadletters.go keeps what they give up.
// A poll gets claims, and shared frames of what is in memory; whoever asked reads the rest. One for no records is told
// that there are some, and what its part of them is: so a consumer can wait at many shards, and claim from one at a time.
// Every hand-out has a name, made of the stream's incarnation, the lane's term and the offset of its change,
// that no later one has: what ends a claim by that name counts until the record is handed out again.
// That a record was handed out
// is noted and nobody waits for it, but for a group with one record in flight: a crash has the newest hand-outs come
// again. What ends a claim is answered when it is committed.
//
// # In a cluster
//
// Every node has a Lane and its Shards for every lane, with a copy or without. Where it leads (lead.go) they serve as
// ever, and a group completes when consensus has committed it. Where it follows (follow.go) they fold what is
// committed, so that they can serve at once. Elsewhere than at the leader, appends and requests about keys are
// forwarded (forward.go) and other questions are put to that node (remote.go). An answer that changes nothing waits
// until a majority has confirmed the leader. peers.go is the seam to broker/internal/cluster.
//
// # Invariants
//
//  1. Offsets of a shard start at 0 and have no gaps; a batch is contiguous and never split. A shard whose log was lost
//     starts again at the next multiple of record.GenerationOffsets. A stream that replaces a deleted one adds the Base of its
//     Origin (origin.go) to both.
//  2. ring start <= delivered <= committed <= appended. At the end of a pass all three are equal for a shard in memory.
//  3. Append.Done is called exactly once, on the owner's loop, in order of the appends that were accepted. A Duplicate
//     waits in the same order until its first is as safe as the mode says.
//  4. A refused append changes nothing: no offset, no sequence. OutcomeUnknown is no refusal.
//  5. After Stream.Close has returned nil no append to the stream succeeds, its subscriptions end after what was
//     queued, and its memory is back. A stream id is never used again.
//  6. A shard lives in one lane for life, under stream id * 1024 + index, and its side log with it. What a lane holds of
//     an unknown stream is left alone.
//  7. An answer about a ledger leaves when all it has seen is committed. Only hand-outs do not wait (appendLazy).
//
// # Limits
//
// HostConfig names them with what happens at each: records and bytes per ring, appends held, producers per shard and
// core. An idle stream of one shard takes less than 1 KiB, since ring, topic and producers hold nothing before their
// first use.
//
// # Decisions
//
// An empty batch is answered with the tail and appends nothing; an idempotent one takes its sequence, since its
// producer counts it. The log has it with the next snapshot only: after a kill its sequence is expected again.
//
// State that follows from a log is a fold (fold.go); producers are the only one so far. Its snapshots are written by
// distance in the lane, not in the shard: a start walks the lane from a shard's mark on, whoever's batches are there. A
// shard whose folds did not change is not read at a start at all.
//
// BenchmarkDurableAppend (busy 2-vCPU EPYC, 2026-11-29, 256 B, 64 in flight, through to the completion): on_commit 3.0
// us, periodic 0.9 us, in memory 0.15 us a record; batches of 64 at 560 MB/s; no allocation, the lane included.
// BenchmarkCatchUp reads a log at 2.2 GB/s.
//
// The digest that tells a repeated batch from another one under the same sequence is CRC-32C and length: it finds
// mistakes, not forgers, and is the same on every node and after a restart, from the records alone.
//
// Retention bounds the ring of a stream in memory: size at each append, age about once a second. That of a log moves
// its start about once a second, whoever still reads there: readers get the jump counted.
//
// Numbered writes are no batches of an idempotent producer: those of many callers end in any order, and what one of them
// is told does not follow from records. Each takes 38 bytes in the log, also one whose condition did not hold.
//
// Start reading at shard.go, then durable.go, lanes.go, host.go, fold.go, producers.go and readers.go; ledger.go for
// groups and caches.
package shard
