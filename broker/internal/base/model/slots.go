package model

import "felix/wal"

// This file declares every snapshot slot. A slot belongs to one storage ID, and holds an offset and a value.
// The numbers are part of the on-disk format.

// The slots of any shard. A cache stores its changelog under the same ID, so no changelog may use these numbers.
const (
	// SlotDescription describes the stream, so that a lost catalog can be rebuilt. Only the first shard has it.
	SlotDescription = 3
	// SlotFence has, as its offset, the generation of the latest move that has fenced the shard. The shard
	// does not serve in that lane unless the catalog says that this move was rolled back. It has no value.
	SlotFence = 6
	// SlotCopyComplete is the last batch of a move's copy. It has no value.
	SlotCopyComplete = 7
)

// The slots of a log of records.
const (
	// SlotProducers holds a snapshot of the idempotent producers. Slot 2 holds its replay offset.
	SlotProducers = 1
	// SlotHasDelays exists once the shard has stored a record with a delivery time. It has no value.
	SlotHasDelays = 8
	// SlotMessageIDs holds the offset from which the records of a shard must be read to restore its IDs, as a
	// little-endian u64. It is absent or empty if the shard has no IDs. The slot's offset is the value plus 1, which
	// distinguishes it from the preceding empty value, whose offset is the shard's end.
	SlotMessageIDs = 9
	// SlotTransactions holds a snapshot of the open and the aborted transactions. Slot 11 holds its replay offset.
	SlotTransactions = 10
	// Slot 250 is reserved. Logs can have a value in it, which nothing reads.

	// SlotTierDirectory locates the records in the object store; see package tier. Its offset is a revision number.
	SlotTierDirectory = 251
	// These slots describe the records that were compacted by key; see package history.
	SlotHistoryStart, SlotHistoryDirectory, SlotHistoryEnd = 252, 253, 254
	// SlotGrowthMarks locates the growths of the stream in the shard's log. Its offset is a version number.
	SlotGrowthMarks = 255
)

// The slots of a changelog. Each stored change starts with the slot of its partition.
const (
	SlotNoOp           = 0  // marks a change that has no effect
	SlotCheckpoint     = 4  // its offset is the end of the last complete checkpoint
	SlotOldestDeletion = 5  // i64 little-endian Unix microseconds, or 0 for none
	SlotClock          = 8  // the anchor of the clock for deadlines
	SlotFirstPartition = 10 // slots 10 to 250 hold the partitions of the checkpoint
	// SlotFirstReserved and the higher slots are for the state machines of later builds. A changelog that has such a
	// slot is not served. Other unknown slots are preserved and ignored.
	SlotFirstReserved = 251
)

// SlotRequiredRevision is the only slot of LaneStateID. Its offset is the catalog revision that a replica must have
// applied before it leads. A replica with an older catalog would take a shard that has moved away for an empty shard.
const SlotRequiredRevision = 1

// FindSlot returns the offset that is stored with a snapshot slot.
func FindSlot(shard wal.SnapshotShard, slot uint8) (offset uint64, ok bool) {
	for _, s := range shard.Slots {
		if s.Slot == slot {
			return uint64(s.Offset), true
		}
	}
	return 0, false
}
