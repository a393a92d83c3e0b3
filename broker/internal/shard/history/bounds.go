package history

import (
	"felix/broker/internal/base/model"
	"felix/wal"
	"felix/wal/record"
)

// BoundWrites is how often a new end of a history is written. Recovery skips a corrupt batch in the active segment, so
// with a single write, one flipped bit would make the whole history look trimmed.
const BoundWrites = 2

// Bounds locates the history of a shard. Without a history, Start and End equal LiveStart.
type Bounds struct {
	Exists     bool
	Start, End record.Offset // Start is also the shard's oldest retained offset
	LiveStart  record.Offset // at most End
	Revision   uint64        // of the latest directory, even if that is void; 0 if there has never been one
	// IsTiered is set if the latest directory locates records in the object store, even if that directory is void.
	IsTiered bool
}

// DirectorySlot returns the number of the snapshot slot that holds the directory.
func (b Bounds) DirectorySlot() uint8 {
	if b.IsTiered {
		return model.SlotTierDirectory
	}
	return model.SlotHistoryDirectory
}

// BoundsOf returns the bounds that a live log describes.
func BoundsOf(live wal.SnapshotShard) Bounds {
	b := Bounds{Start: live.Start, End: live.Start, LiveStart: live.Start}
	_, b.IsTiered = model.FindSlot(live, model.SlotTierDirectory)
	b.Revision, _ = model.FindSlot(live, b.DirectorySlot())
	start, _ := model.FindSlot(live, model.SlotHistoryStart)
	end, hasEnd := model.FindSlot(live, model.SlotHistoryEnd)
	if hasEnd && live.Start <= record.Offset(end) {
		b.Exists = true
		b.Start, b.End = record.Offset(start), record.Offset(end)
	}
	return b
}

// ReadBounds returns the bounds of the shard with the given storage ID. It does not access the disk.
func ReadBounds(lane *wal.Lane, id uint64) Bounds {
	live, _ := lane.ShardSnapshotOffCore(id)
	return BoundsOf(live)
}

// IsSlot reports whether a snapshot slot describes a history.
func IsSlot(slot wal.SnapshotSlot) bool {
	return IsBoundSlot(slot) || slot.Slot == model.SlotHistoryDirectory || slot.Slot == model.SlotTierDirectory
}

// IsBoundSlot reports whether a snapshot slot holds a bound of a history. Such a slot has no value, so it can be
// copied from a wal.Snapshot even after retention has replaced it.
func IsBoundSlot(slot wal.SnapshotSlot) bool {
	return slot.Slot == model.SlotHistoryStart || slot.Slot == model.SlotHistoryEnd
}
