// Package cachestate implements the key-value state of a shard: values and counters that are derived from
// a changelog. It does no I/O and reads no clock.
//
// A [Store] is a state machine. Its owner appends a [Change] to the changelog and applies it
// ([Store.Apply]). The owner later calls [Store.Commit] when the change is durable, or
// [Store.Rollback] if the change was lost. Caches keep their entries in a Store, and streams use a
// Store for the state that atomic commits write. The caller handles client requests and enforces
// memory and disk limits.
//
// # Data structures
//
//	key hash -> hash table slot -> arena entry --+--> ValueCache (recently used values)
//	                                             +--> changelog offset (every value)
//
// An arena entry holds the key and its metadata. Only the lists of tables and blocks contain pointers,
// so the garbage collector does not scan the keys, even if there are millions. Each slot holds the
// second in which its value expires, and each table holds the earliest such second.
//
// # Threading
//
// A Store, and the [ValueCache] that it shares with other stores, belong to one event loop.
//
// # Invariants
//
//  1. A change stores the resulting value instead of an increment, so replaying a suffix of the
//     changelog onto any later state is idempotent.
//  2. A client must not see an entry until the change that wrote it is committed (Entry.RequiredCommitOffset).
//     Reads do not wait for changes to other keys or for a rewrite of the changelog.
//  3. A snapshot contains only committed changes. It consists of 120 partitions, each of which may be
//     taken at a different offset.
//  4. A key is removed when its delete is committed. An older value cannot reappear, because the
//     changelog is trimmed only at its start, which removes that value before the delete.
//  5. The value of an uncommitted change is always in memory.
//  6. A value keeps its version when a rewrite copies it.
//
// # Limits
//
//   - A key has at most 65,535 bytes. A value has at most 4 GiB, although the log allows less.
//   - Offsets are below 2^54.
//   - Expiry times end in the year 2106.
//   - The caller must keep the memory of a store's keys below [MaxKeyMemoryBytes]. Values use the
//     budget of the [ValuePool], which evicts from the tenant that holds the most.
//
// A 16-byte key uses 60 bytes in total (BenchmarkKeys).
//
// # Decisions
//
//   - The index uses extendible hashing (Fagin et al., 1979), which splits one table of at most 6 KiB
//     at a time. With a single table, a put would pause for 16 ms at 10 million keys.
//   - Tables, snapshot partitions and the steps of a scan are all ranges of hashes. Snapshots and scans
//     therefore need no second index, and a scan tolerates concurrent changes. Scanning in arena order
//     would be twice as fast, but would have to suspend the arena's defragmentation.
//   - Expired keys are found through each table's earliest expiry, which needs no heap and no
//     additional memory per key.
//   - The hash has a random seed, so that a client cannot direct its keys at one table or partition.
//     The seed must not change during the life of the changelog, which records the partition of each
//     change.
//
// Start reading at Change, then read Store.Apply and Store.Commit. The index is in directory.go and
// arena.go.
package cachestate
