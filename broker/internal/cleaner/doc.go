// Package cleaner compacts shards by key: it removes each record that a later record with the same key supersedes,
// and later the tombstones. Package history describes the stored result. One Cleaner runs on every broker.
//
// Only a shard's leader decides what is removed, and its results are ordinary writes to the lane. Replicas, moves
// and backups copy those results, so a replica cannot keep a value whose tombstone it has missed.
//
// # A pass
//
//	index    reads the dirty records, which are those of the live log, into a table of keys (keys.go)
//	mark     if the table is full: marks all records that it supersedes in a bitmap, and indexes the next keys
//	rewrite  copies the surviving records into new chunks, oldest first
//
// The table holds whole keys, so a hash collision removes nothing. The bitmap lets a pass handle many times more keys
// than fit into memory, at the cost of more reads but no more writes. If the bitmap is full too, the pass covers only
// a part of the dirty records.
//
// The rewrite commits a directory every few megabytes, which frees the data that it has replaced. It therefore needs
// little free space, and an interruption loses little work. Because it proceeds from the oldest record, the values of
// a key are gone by the time that its tombstone enters the history. The tombstone's retention starts then.
//
// The cleaned log can be trimmed only at its start. After an interruption, the next pass therefore first copies the
// remaining old chunks. Starting again would leave garbage behind them with every interruption.
//
// # Scheduling
//
// Each host offers its shards once a second, and plan.go decides which are due. Two passes run at a time, one for
// small shards and one for large shards, so that a large table does not delay the deadlines of small ones. Tenants
// take turns at both. The two passes divide Config.MemoryBytes and share Config.BytesPerSec.
//
// # Failures
//
// A failure concerns only its shard, which is tried again after a pause; Cleaner.Status reports the error. Corruption
// is never compacted away, so readers keep reporting it as a loss. Nothing is compacted while the wall clock is
// suspect, or while a backup, a move or a replica is copying the shard.
package cleaner
