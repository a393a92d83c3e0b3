// Package cache is what a log of changes says about keys: their values and counters. It is state alone: no socket, no
// disk, no clock.
//
// A Store is a fold. Whoever owns it appends a change to a log, tells the store (Apply), and says when the change stands
// (Commit) or is taken back (Rollback). Caches keep their entries in one, and so do streams the state that their commits
// write. What a change means to clients, when they are answered, and what a full memory or disk refuses is the caller's.
//
// # What is where
//
//	key's tag --> table of slots --> arena: key, offset, version, expiry, size --> Values: what was put or read last
//	                                                                           --> the log, at the offset: every value
//
// Nothing in there has pointers but the list of tables and the lists of blocks, so a garbage collection takes no notice
// of ten million keys. A slot has the second in which its value expires, a table the earliest one of its slots.
//
// # Threading
//
// A Store and the Values it shares with others belong to one loop.
//
// # Invariants
//
//  1. A change says the result, never the difference, so that it may be applied again onto a later state.
//  2. Entry.Wait: who learns of an entry waits until the change that made it is committed. A change to another key is
//     nothing to wait for, nor is a copy.
//  3. A snapshot has what is committed, in Parts parts, each as of its own offset.
//  4. A deleted key is gone when the delete is committed. No older value returns: the log is cut only at its front, in
//     front of the delete.
//  5. The value of a change that is not committed is in memory.
//  6. A version belongs to a value for life. Copies, which compaction writes, keep it.
//
// # Limits
//
//	key        65,535 bytes
//	value      4 GiB; the caller's log takes less
//	offsets    below 2^54, which is 63 lost logs
//	expiry     up to the year 2106
//	memory     15 GiB of keys, which the caller bounds before; of values the budget of Values
//
// A key of 16 bytes takes 60 bytes with everything (BenchmarkKeys).
//
// # Decisions
//
//   - Extendible hashing: tables of 6 KiB at most split one by one. One table for all keys makes a put wait for 16 ms at
//     10 M keys.
//   - Tables are ranges of hashes, and so are parts and the steps of a walk: both find their keys without a second index,
//     and a walk needs no rest from changes. In the order of the arena a walk would be twice as fast, and would have to
//     keep it from being tidied.
//   - What expires is found by tables, each of which knows its earliest second: no heap, no entry of its own for a key.
//   - The hash is seeded, so that nobody can aim at one table or one part. The seed lives as long as the log, since the
//     log says of each change which part it belongs to.
//
// Start reading at Change, then Store.Apply and Store.Commit; directory.go and arena.go have the memory.
package cache
