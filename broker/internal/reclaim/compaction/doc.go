// Package compaction compacts shards by key: it removes each record that a later record with the same key supersedes,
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
// # Transactions
//
// A pass stays below the last stable offset, and its cursor omits markers and aborted records. These therefore
// supersede nothing and never enter the history, whose records belong to no transaction. A pass may end between a
// transaction's records and its marker.
//
// # Kafka topics
//
// Kafka never compacts a partition's active segment, and its applications depend on that. A stream for which
// model.Settings.IsTopic is true therefore spares every record that could be in that segment (segment.go): those that
// are within both segment.ms and segment.bytes of the last record. These limits give way to a forced pass, to the
// maximum lag, and to a lack of space. Native streams have no active segment, so that they stay within about twice the
// size of their table.
//
// The last record of a topic's partition is never removed as an expired tombstone, because some applications wait for
// the record before the end offset.
//
// # Scheduling
//
// Each host offers its shards once a second (see package worker), and plan.go decides which are due. Two passes run at
// a time, one for small shards and one for large shards, so that a large table does not delay the deadlines of small
// ones. Tenants take turns at both. The two passes divide Config.MemoryBytes and share Config.BytesPerSec. Their tables
// and buffers are charged to the process, because a pass must not make its tenant lose connections.
//
// While retention is paused after a restore, a pass removes only trimmed records, even if it is forced. No dirty records
// enter the history, and no tombstone expires.
//
// # Added shards
//
// The catalog lets no stream be both compacted and grown, because nothing orders the records that a key has in two
// shards. Stored data can still have such a stream. Each of its shards is compacted by itself, and keeps its tombstones
// without a limit, since any of them may be all that hides a value in another shard. For the same reason, package shard
// applies only the age limit to it.
//
// # Failures
//
// A failure concerns only its shard, which is tried again after a pause; Cleaner.Status reports the error. Corruption
// is never compacted away, so readers keep reporting it as a loss. Nothing is compacted while the wall clock is
// suspect, or while a move is copying the shard. A replica that backfills needs no pause, because it receives the new
// chunks as ordinary entries. A corrupt directory is rebuilt from the chunks (repair.go).
package compaction
