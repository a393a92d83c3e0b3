package full

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// A laneBackup writes the data frames of one lane.
type laneBackup struct {
	w         io.Writer
	id        uint64
	fetch     cluster.RangeFetcher
	shardName func(shardID uint64) string
	compacted map[uint64]bool // see Source.compactedShards
	// starts has an entry for each stream shard of which the lane no longer had some records. The
	// value is the offset after the last such record.
	starts map[uint64]record.Offset
	// present lists the data that the file already has, by storage ID. It is nil for a new file.
	present        map[uint64]wal.SnapshotShard
	hasStreamSlots bool
}

// writeData writes the data that snapshot lists. It sends the shortest-lived data first: snapshot
// slots, then the changelogs of caches and consumer groups, then the streams that are compacted by key,
// the tiered streams, and the other streams. Each of these is read in log order.
func (lb *laneBackup) writeData(ctx context.Context, snapshot *wal.Snapshot, isChangelog func(uint64) bool) error {
	if err := lb.writeStreamSlots(ctx, snapshot, isChangelog); err != nil {
		return err
	}
	var changelogSlots, changelogs, compacted, tiered, streams []wal.MissingRange
	var bounds []wal.Batch
	for _, s := range snapshot.Shards {
		records := &streams
		if isChangelog(s.ID) {
			records = &changelogs
			changelogSlots = lb.appendMissingSlots(changelogSlots, s)
		} else if lb.compacted[s.ID&^model.LogIDBits] {
			records = &compacted
		} else if history.BoundsOf(s).IsTiered {
			records = &tiered
		}
		for _, slot := range s.Slots {
			if history.IsBoundSlot(slot) {
				bounds = append(bounds,
					wal.Batch{Kind: wal.KindSnapshotSlot, Shard: s.ID, Slot: slot.Slot, Base: slot.Offset})
			}
		}
		from := s.Start
		if present := lb.present[s.ID]; present.Start <= from {
			from = max(from, present.End)
		}
		if from < s.End {
			*records = append(*records, wal.MissingRange{Shard: s.ID, From: from, To: s.End})
		}
	}
	for _, ranges := range [][]wal.MissingRange{changelogSlots, changelogs} {
		if err := lb.writeRanges(ctx, ranges, lostToCompaction); err != nil {
			return err
		}
	}
	if err := lb.writeRanges(ctx, compacted, lostToCompaction|lostToTrims); err != nil {
		return err
	}
	for batches := range slices.Chunk(bounds, cluster.MaxRangesPerFetch) {
		if err := backup.WriteFrame(lb.w, backup.FrameData, wal.EntryData(batches...)); err != nil {
			return err
		}
	}
	if err := lb.writeRanges(ctx, tiered, lostToTrims); err != nil {
		return err
	}
	return lb.writeRanges(ctx, streams, lostToTrims)
}

// writeStreamSlots writes the slots of all logs except changelogs, unless it has already done so. They must be read soon
// after the snapshot, because pausing compaction does not protect them.
func (lb *laneBackup) writeStreamSlots(ctx context.Context, snapshot *wal.Snapshot, isChangelog func(uint64) bool) error {
	if lb.hasStreamSlots {
		return nil
	}
	lb.hasStreamSlots = true
	var slots []wal.MissingRange
	for _, s := range snapshot.Shards {
		if !isChangelog(s.ID) {
			slots = lb.appendMissingSlots(slots, s)
		}
	}
	return lb.writeRanges(ctx, slots, lostToCompaction)
}

// appendMissingSlots appends the slots of s whose values must be fetched.
func (lb *laneBackup) appendMissingSlots(dst []wal.MissingRange, s wal.SnapshotShard) []wal.MissingRange {
	for _, slot := range s.Slots {
		if !history.IsBoundSlot(slot) && !slices.Contains(lb.present[s.ID].Slots, slot) {
			dst = append(dst, wal.MissingRange{Shard: s.ID, From: slot.Offset, Slot: slot.Slot})
		}
	}
	return dst
}

// lossCauses is the set of reasons for which data can disappear before the backup reads it.
type lossCauses uint8

const (
	lostToCompaction lossCauses = 1 << iota // the backup pauses compaction
	lostToTrims                             // the backup records unavailable data for acceptTrims instead of failing
)

// writeRanges fetches and writes ranges.
func (lb *laneBackup) writeRanges(ctx context.Context, ranges []wal.MissingRange, causes lossCauses) error {
	for remaining := range slices.Chunk(ranges, cluster.MaxRangesPerFetch) {
		for len(remaining) > 0 {
			data, err := lb.fetch(remaining, causes&lostToCompaction != 0)
			if err := cmp.Or(err, ctx.Err(), wal.CheckBatches(data)); err != nil {
				return err
			}
			var gaps []wal.MissingRange
			if len(data) == 0 {
				remaining, gaps = nil, remaining
			} else {
				before := remaining
				remaining, gaps = cluster.RemainingRanges(before, data)
				if slices.Equal(before, remaining) {
					return fmt.Errorf("back up lane %d: the leader returned none of the requested data", lb.id)
				}
				if err := backup.WriteFrame(lb.w, backup.FrameData, data); err != nil {
					return err
				}
			}
			for _, gap := range gaps {
				if causes&lostToTrims == 0 {
					return lb.unavailable(gap.Shard)
				}
				lb.starts[gap.Shard] = gap.To
			}
		}
	}
	return nil
}

// acceptTrims advances the shards of snapshot past their unavailable records. It fails unless
// current, a later snapshot of the lane, shows that those records were trimmed or deleted. Records that
// have moved into a history were not trimmed, and neither were the chunks that a pass has replaced.
func (lb *laneBackup) acceptTrims(snapshot, current *wal.Snapshot) error {
	for _, s := range current.Shards {
		start, hasGap := lb.starts[s.ID]
		if hasGap && (s.ID&model.CleanedLogIDBit != 0 || history.BoundsOf(s).Start < start) {
			return lb.unavailable(s.ID)
		}
	}
	lb.skipGaps(snapshot)
	return nil
}

// skipGaps advances the shards of snapshot past their unavailable records.
func (lb *laneBackup) skipGaps(snapshot *wal.Snapshot) {
	for i := range snapshot.Shards {
		s := &snapshot.Shards[i]
		s.Start = max(s.Start, lb.starts[s.ID])
	}
}

// wasOvertakenByTiering reports whether current, a later snapshot of the lane, shows that local retention has removed
// records before the backup could read them.
func (lb *laneBackup) wasOvertakenByTiering(current *wal.Snapshot) bool {
	return slices.ContainsFunc(current.Shards, func(s wal.SnapshotShard) bool {
		start, hasGap := lb.starts[s.ID]
		return hasGap && start <= s.Start && history.BoundsOf(s).IsTiered
	})
}

func (lb *laneBackup) unavailable(shard uint64) error {
	return fmt.Errorf("lane %d: %s %w", lb.id, lb.shardName(shard), errDataUnavailable)
}
