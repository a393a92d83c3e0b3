package cluster

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// This file extends surviving_copies.go to shards that are compacted by key. A directory is valid only with the
// cleaned log of the same copy, so a recovery takes a history whole or not at all. Without its history, a shard starts
// at its live log as it does after a trim, which revives no key. A tiered history consists only of its slots.

// end returns the offset up to which the copy has got. A move copies the history before the live log.
func (c *storedCopy) end() record.Offset { return max(c.records.End, history.BoundsOf(c.records).End) }

// historySurvives reports whether the copies together have the directory and all chunks of c, if it has a history.
func (c *storedCopy) historySurvives(copies ...storedCopy) bool {
	bounds := history.BoundsOf(c.records)
	directory := wal.SnapshotSlot{Slot: bounds.DirectorySlot(), Offset: record.Offset(bounds.Revision)}
	hasDirectory := false
	var logs []storedCopy
	for _, other := range copies {
		hasDirectory = hasDirectory || other.hasSlot(directory)
		logs = append(logs, storedCopy{ID: other.cleaned.ID, Missing: other.Missing, records: other.cleaned})
	}
	end, _ := survivingPart(c.cleaned, logs)
	return !bounds.Exists || hasDirectory && end == c.cleaned.End
}

// fitHistory reduces the history of c to the part that can be added to an incomplete copy, and sets c.losesHistory.
func (c *storedCopy) fitHistory(incomplete storedCopy) {
	offered, own := history.BoundsOf(c.records), history.BoundsOf(incomplete.records)
	// A lagging replica may need chunks or records below the starts of the incomplete copy, which cannot move back.
	isUsable := offered.Exists && c.historySurvives(*c) && offered.Revision >= own.Revision &&
		c.cleaned.Start >= incomplete.cleaned.Start && offered.End >= own.LiveStart
	c.records.Slots = slices.DeleteFunc(slices.Clone(c.records.Slots), func(slot wal.SnapshotSlot) bool {
		copied, _ := model.FindSlot(incomplete.records, slot.Slot)
		return history.IsSlot(slot) && (!isUsable || slot.Offset < record.Offset(copied))
	})
	if isUsable {
		c.records.Start = mover.RecoveredStart(offered, c.intactEnd(max(c.records.Start, incomplete.records.End)))
		c.records.End = c.end()
		c.cleaned.End = max(c.cleaned.End, incomplete.cleaned.End)
		return
	}
	c.cleaned = wal.SnapshotShard{}
	c.losesHistory = offered.Exists && (!own.Exists || c.records.Start > own.End)
}
