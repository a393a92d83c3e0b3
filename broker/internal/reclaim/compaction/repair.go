package compaction

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/logread"
	"felix/wal"
	"felix/wal/record"
)

var errMixedChunks = errors.New("the chunks may belong to different passes")

func isCorruption(err error) bool { return errors.As(err, new(*wal.CorruptionError)) }

// repairDirectory replaces a shard's directory if it is corrupt and no other replica can repair it.
func (c *Cleaner) repairDirectory(ctx context.Context, w shard.HistoryWriter, memoryBytes int64) error {
	log := w.Shard.Log()
	bounds, d, err := log.Directory()
	switch {
	case isCorruption(err):
		chunks, removedEnd, cause := c.listChunks(ctx, log, bounds.End, memoryBytes)
		if cause != nil {
			return fmt.Errorf("%w (it cannot be rebuilt: %v)", err, cause)
		}
		d = history.NewDirectory(chunks, bounds.End, 0)
		d.ExpiredEnd = removedEnd // Any removed record may have been a tombstone.
	case err != nil || !bounds.Exists:
		return err
	default: // the directory may be intact only in memory
		_, _, _, err := log.WAL().ReadSnapshotSlotOffCore(log.ID, model.SlotHistoryDirectory)
		if !isCorruption(err) {
			return nil
		}
	}
	_, err = w.CommitOffCore(ctx, d)
	return err
}

// listChunks reads the whole cleaned log, and describes its chunks. It fails unless they form a valid history: their
// offsets ascend up to end, and no tombstone has an earlier value, which would return once the tombstone expires.
// After a complete pass, that is the case. removedEnd is the offset after the last offset that no chunk has.
func (c *Cleaner) listChunks(
	ctx context.Context, log logread.Log, end record.Offset, memoryBytes int64,
) (chunks []history.Chunk, removedEnd record.Offset, _ error) {
	removedEnd = end
	stored := log.WAL().ContentsOffCore(log.CleanedID())
	decodedBytes := max(stored.Bytes+stored.SavedBytes, 1)
	tombstones := newKeyTable(memoryBytes, decodedBytes, decodedBytes)
	cursor := log.Open(end)
	defer cursor.Close()
	var builder history.Builder
	for next := stored.End; next > stored.Start; next-- {
		began := c.config.Elapsed()
		release := log.Acquire(logread.Bulk)
		runs, err := cursor.LoadChunkAt(next - 1)
		cursor.ReleaseBudget()
		release()
		if isCorruption(err) {
			return nil, 0, errors.New("a chunk is corrupt too") // err has positions instead of offsets
		} else if err != nil {
			return nil, 0, err
		}
		for e := range (&block{runs: runs}).entries {
			if e.offset >= end || tombstones.supersedes(e.key, e.offset) {
				return nil, 0, errMixedChunks
			}
			if e.isTombstone && !tombstones.put(e.key, e.offset) {
				return nil, 0, errors.New("the tombstones do not fit into memory; raise cleaner_memory_bytes")
			}
		}
		for _, r := range slices.Backward(runs) {
			if r.End() == removedEnd {
				removedEnd = r.Base
			}
		}
		for _, r := range runs {
			builder.Add(r)
		}
		data, chunk := builder.Finish()
		chunk.Position = next - 1
		chunk.StoredBytes = int64(float64(len(data)) * float64(stored.Bytes) / float64(decodedBytes))
		chunks = append(chunks, chunk)
		end = chunk.From
		if err := c.pace(ctx, began, len(data)); err != nil {
			return nil, 0, err
		}
	}
	slices.Reverse(chunks)
	return chunks, removedEnd, nil
}
