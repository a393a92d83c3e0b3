// Package history defines how a shard stores the records that have survived compaction by key. Package compaction
// writes a history, and package logread reads it.
//
// A log in package wal has no gaps and never changes, so a missing offset there always means corruption. A compacted
// shard therefore consists of two such logs:
//
//	Bounds.Start               Bounds.End               the shard's end
//	     | history, with gaps       | live log, without gaps   |
//
// Publishes go to the live log. The history is a sequence of chunks, each of which is one record of the shard's
// cleaned log (model.CleanedLogIDBit). A Directory maps the shard's offsets to positions in the cleaned log. An offset
// in the history that no chunk contains was removed by compaction, whereas an unreadable chunk is corruption.
//
// # Slots
//
// Three snapshot slots of the live log describe the history:
//
//	SlotHistoryStart      the shard's oldest retained offset
//	SlotHistoryDirectory  the Directory; the slot's offset is its revision
//	SlotHistoryEnd        the offset up to which the history replaces the live log
//
// The first and the last have no value, so an event loop can read them, and a trim does not rewrite the directory.
// The lane is the only authority. A follower keeps no directory in memory, and a Cache merely saves disk reads.
//
// # Expired tombstones
//
// A reader that has received a key's value and misses its tombstone would keep the key for ever. The directory
// therefore has the offset of the last tombstone that has expired, and a subscription reports that offset as lost. It
// does not if the tombstone was already in the history when the reader began at the shard's start, because by
// invariant 3 that reader has seen no value of the key.
//
// # Tiered shards
//
// The history of a tiered shard is in the object store (package tier), and has no gaps. It has the same bounds, but
// SlotTierDirectory replaces SlotHistoryDirectory. The live log keeps the newest uploaded records, so it can start anywhere
// from Bounds.Start to Bounds.End. No shard has both kinds of history.
//
// # Invariants
//
//  1. A commit writes the chunks, the three slots in the order above, and then the starts of the two logs. Every
//     prefix of these writes is a valid state. Where the history and the live log overlap, either may be read.
//  2. If the live log starts after SlotHistoryEnd, a trim has deleted the whole history, and the slots are void.
//  3. A compacted history has at most one record of each key.
//  4. Chunks are immutable, and neither a position nor a revision is used twice.
//
// # Formats
//
// Numbers are unsigned varints, and differences wrap around. The directory testdata has golden files.
//
//	chunk      version, run*
//	run        offsets since the previous run, count, append time in us since the previous run, Run.KeptMicros,
//	           length and bytes of the batch's extensions, length and bytes of the records
//	directory  version, Directory.ExpiredEnd (only in version 2), end, time of the last pass in us, number of entries, entry*
//	entry      the fields of Chunk in their order; From is relative to the previous To, and To is relative to From
//
// A chunk is compressed like any other record, as an opaque batch.
package history
