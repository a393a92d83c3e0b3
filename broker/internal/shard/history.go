package shard

import (
	"context"
	"errors"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file lets package compaction replace the start of the live log with a history; see package history.

// ErrHistoryPaused is returned by a HistoryWriter while the shard's logs must keep their data.
var ErrHistoryPaused = errors.New("a move is copying the shard")

// ErrHistoryTrimmed is returned for a directory whose offsets a trim has deleted.
var ErrHistoryTrimmed = errors.New("the records were trimmed during their compaction or upload")

// ErrMixedHistory is returned for a write that would make a shard both tiered and compacted by key. The catalog
// rejects such settings, so only a change of settings that overlaps a pass can cause it.
var ErrMixedHistory = errors.New("a shard cannot be both tiered and compacted by key; disable the newer setting")

// A HistoryWriter changes the history of a durable shard for as long as this broker serves it without interruption.
// Only one goroutine at a time may write to a shard. The methods block until their writes are committed and visible.
// They return ErrHistoryPaused, the errors of Shard.UnavailableErr, and those of the log.
//
// The fields are a snapshot, which RefreshOffCore renews.
type HistoryWriter struct {
	Shard *Shard
	// Start is the oldest retained offset. The records from Limit on must stay in the live log, because they are
	// uncommitted or because their message IDs are restored from there.
	Start, Limit record.Offset
	NowMicros    int64
	ServedFor    time.Duration

	period uint32 // see Shard.ServingPeriod
}

// HistoryWriter returns a writer for the shard, which must belong to a stream. It runs on the shard's loop.
func (log *DurableLog) HistoryWriter(l *core.Loop) HistoryWriter {
	s := log.shard
	return HistoryWriter{
		Shard: s, Start: log.startOffset, Limit: min(s.delivered, s.ids.Table.Floor()),
		NowMicros: s.host.AppendMicros(l), ServedFor: l.Now() - log.servedSince, period: s.ServingPeriod.Load(),
	}
}

// HistoryEnd returns the offset below which compaction by key may have removed records, or 0. It runs on the
// shard's loop.
func (s *Shard) HistoryEnd() record.Offset {
	if s.log == nil || s.log.isTiered {
		return 0
	}
	return s.log.historyEnd
}

// HistoryWriters returns a new slice with a writer for each served shard that is compacted or has chunks. The slice is
// empty while the host has outdated settings. It runs on the host's loop.
func (h *Host) HistoryWriters(l *core.Loop) (writers []HistoryWriter) {
	if h.HasOutdatedSettings.Load() {
		return nil
	}
	for _, s := range h.retention.shards {
		if s.log != nil && s.log.needsCompaction() {
			writers = append(writers, s.log.HistoryWriter(l))
		}
	}
	return writers
}

// needsCompaction reports whether the shard belongs in the result of Host.HistoryWriters.
func (log *DurableLog) needsCompaction() bool {
	s := log.shard
	if s.UnavailableErr() != nil || s.appended == 0 || log.isTiered {
		return false
	}
	return log.hasCleanedLog || s.stream.Compaction().IsEnabled()
}

// write runs step as a lane.Write, unless the shard must not be changed.
func (w *HistoryWriter) write(ctx context.Context, step func(*core.Loop, *lane.Write) error) error {
	log := w.Shard.log
	return log.writeInPeriod(ctx, w.period, func(l *core.Loop, write *lane.Write) error {
		switch {
		case log.isTiered:
			return ErrMixedHistory
		case w.Shard.Move.isRunning():
			return ErrHistoryPaused
		}
		return step(l, write)
	})
}

// checkPeriod returns an error unless the shard is still served in the given ServingPeriod.
func (log *DurableLog) checkPeriod(period uint32) error {
	if err := log.shard.UnavailableErr(); err != nil || log.shard.ServingPeriod.Load() == period {
		return err
	}
	return model.ErrNotLeader
}

// writeInPeriod runs step as a lane.Write if checkPeriod allows it, and blocks until its writes are visible.
func (log *DurableLog) writeInPeriod(
	ctx context.Context, period uint32, step func(*core.Loop, *lane.Write) error,
) error {
	ln := log.lane
	err := ln.WriteOffCore(ctx, func(l *core.Loop, write *lane.Write) error {
		if err := log.checkPeriod(period); err != nil {
			return err
		}
		return step(l, write)
	}, nil)
	if err != nil {
		return err
	}
	return ln.AwaitAppliedOffCore(ctx)
}

// RefreshOffCore waits for all earlier writes to the history, and renews the fields.
func (w *HistoryWriter) RefreshOffCore(ctx context.Context) error {
	var current HistoryWriter
	err := w.write(ctx, func(l *core.Loop, _ *lane.Write) error {
		current = w.Shard.log.HistoryWriter(l)
		return nil
	})
	if err == nil {
		*w = current
	}
	return err
}

// AppendOffCore appends a batch with one chunk to the cleaned log, and returns the chunk's position. It may use the
// space that a full disk keeps for maintenance. After an error, the caller must not reuse the batch's memory.
func (w *HistoryWriter) AppendOffCore(ctx context.Context, b wal.Batch) (position record.Offset, err error) {
	log := w.Shard.log
	b.Shard = log.id | model.CleanedLogIDBit
	bytes := len(b.Records) + len(b.Extensions) + wal.MaxBatchOverheadBytes
	b.ReservedBytes = int64(bytes)
	err = w.write(ctx, func(l *core.Loop, write *lane.Write) error {
		ln := log.lane
		b.Base, _ = ln.Log().End(b.Shard)
		b.Time = ln.host.AppendMicros(l)
		if err := ln.Log().Reserve(bytes, true); err != nil {
			return err
		}
		if err := write.Append(&b); err != nil {
			ln.Log().Unreserve(int64(bytes))
			return err
		}
		log.hasCleanedLog = true
		ln.AppendedBytes += uint64(len(b.Records)) + lane.BatchOverheadBytes
		return nil
	})
	if err != nil {
		return 0, err
	}
	return b.Base, nil
}

// CommitOffCore makes d the shard's directory, and frees the data that it replaces. It returns the directory's
// encoded size. After an error, d may still take effect.
func (w *HistoryWriter) CommitOffCore(ctx context.Context, d *history.Directory) (bytes int, err error) {
	log := w.Shard.log
	defer log.readAhead.Invalidate()
	revision := history.ReadBounds(log.lane.Log(), log.id).Revision + 1
	slot := wal.Batch{
		Kind: wal.KindSnapshotSlot, Shard: log.id, Slot: model.SlotHistoryDirectory, Base: record.Offset(revision),
		Records: d.Append(nil),
	}
	hasDirectory := false // a step that is repeated for a busy log must not write the large slot again
	return len(slot.Records), w.write(ctx, func(l *core.Loop, write *lane.Write) error {
		if log.startOffset > d.End {
			return ErrHistoryTrimmed
		}
		if err := write.SetSlot(log.id, model.SlotHistoryStart, uint64(log.startOffset)); err != nil {
			return err
		}
		if !hasDirectory {
			if err := write.Append(&slot); err != nil {
				return err
			}
			hasDirectory = true
		}
		for range history.BoundWrites {
			if err := write.SetSlot(log.id, model.SlotHistoryEnd, uint64(d.End)); err != nil {
				return err
			}
		}
		log.historyEnd = d.End
		return log.releaseReplaced(write, d)
	})
}

// EndPassOffCore sends the event Compacted to the shard's attachments, after the last commit of a pass. The only
// error is core.ErrClosed.
func (w *HistoryWriter) EndPassOffCore() error {
	s := w.Shard
	return s.host.RunOffCore(func(l *core.Loop) {
		if s.UnavailableErr() == nil {
			s.notify(l, Compacted)
		}
	})
}

// limitRetention returns how far the stream's cleanup policy lets retention advance towards start.
func (log *DurableLog) limitRetention(start record.Offset) record.Offset {
	switch {
	case log.shard.stream.Compaction().Policy == model.CleanupCompact:
		return 0
	case log.expiresOnlyByAge():
		return min(start, log.expiredEnd)
	}
	return start
}

// expiresOnlyByAge reports whether the shard ignores its size limit and its settled groups. In a compacted stream that
// has gained shards, they could delete a key's latest record and leave an older value in another shard.
func (log *DurableLog) expiresOnlyByAge() bool {
	return log.shard.stream.Compaction().Policy == model.CleanupCompactDelete && log.shard.stream.HasGrown()
}

// ReleaseOffCore frees the data that a trim or an interrupted commit has left behind. d is the current directory.
func (w *HistoryWriter) ReleaseOffCore(ctx context.Context, d *history.Directory) error {
	log := w.Shard.log
	return w.write(ctx, func(_ *core.Loop, write *lane.Write) error { return log.releaseReplaced(write, d) })
}

// releaseReplaced trims the live log to the end of the history, and the cleaned log to the chunks of d.
func (log *DurableLog) releaseReplaced(write *lane.Write, d *history.Directory) error {
	stored := log.lane.Log()
	if start, _, _ := stored.RangeOffCore(log.id); start < log.historyEnd {
		for _, snapshotter := range log.allSnapshotters() {
			if err := snapshotter.SaveIfNeeded(log.historyEnd); err != nil {
				return err
			}
		}
		if err := write.SetStart(log.id, log.historyEnd); err != nil {
			return err
		}
		log.liveStart = log.historyEnd
		log.shard.ring.EvictBefore(log.historyEnd, AnyTime)
	}
	cleanedID := log.id | model.CleanedLogIDBit
	start, end, _ := stored.RangeOffCore(cleanedID)
	if needed := min(d.FirstPosition(log.startOffset), end); start < needed {
		return write.SetStart(cleanedID, needed)
	}
	return nil
}

// writeStart writes a new oldest retained offset to the lane. It may be repeated after an error.
func (log *DurableLog) writeStart(start record.Offset, mode wal.Mode) error {
	if start > log.historyEnd || log.isTiered && start > log.liveStart {
		if err := log.writer.SetStart(log.id, start, mode); err != nil {
			return err
		}
		log.liveStart = start
	}
	if start <= log.historyEnd {
		return log.writeSlot(model.SlotHistoryStart, start, nil, mode)
	}
	return nil
}

// applyStart updates the bounds for a committed batch of the live log on a follower.
func (log *DurableLog) applyStart(b *wal.Batch) {
	isSlot := b.Kind == wal.KindSnapshotSlot
	if b.IsSetStart() {
		log.liveStart = b.Base
	}
	switch {
	case isSlot && b.Slot == model.SlotTierDirectory:
		log.isTiered = true
	case isSlot && b.Slot == model.SlotHistoryEnd:
		log.historyEnd = b.Base
	case isSlot && b.Slot == model.SlotHistoryStart, b.IsSetStart() && b.Base > log.historyEnd:
		log.startOffset = max(log.startOffset, b.Base)
	}
}
