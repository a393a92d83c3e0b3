package shard

import (
	"context"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file lets package tiering replace the start of the live log with records in the object store; see "Tiered
// shards" in package history.

// A TierWriter changes the tiered history of a durable shard for as long as this broker serves it without interruption.
// Only one goroutine at a time may call CommitOffCore or ForgetUploadsOffCore for a shard. The methods that end in
// OffCore block until their writes are committed and visible. All methods return ErrHistoryPaused, ErrMixedHistory, the
// errors of Shard.UnavailableErr, and those of the log.
type TierWriter struct {
	Shard     *Shard
	NowMicros int64 // when the writer was created
	// KeptFrom is the offset from which DropLocal kept the records at that time, because message IDs are restored from
	// them.
	KeptFrom record.Offset
	// IsUrgent lets the writer proceed while the shard is being copied. The copy then has to repeat some work.
	IsUrgent bool

	period uint32 // see Shard.ServingPeriod
}

// TierWriter returns a writer for the shard, which must belong to a stream. It runs on the shard's loop.
func (log *DurableLog) TierWriter(l *core.Loop) TierWriter {
	s := log.shard
	return TierWriter{
		Shard: s, NowMicros: s.host.AppendMicros(l), KeptFrom: s.ids.Table.Floor(), period: s.ServingPeriod.Load(),
	}
}

// LiveStart returns the offset below which the records are only in the object store, or 0 if the shard has never
// uploaded any. It runs on the shard's loop, and log may be nil.
func (log *DurableLog) LiveStart() record.Offset {
	if log == nil || !log.isTiered {
		return 0
	}
	return log.liveStart
}

// TierWriters returns a new slice with a writer for each served shard that is tiered and has records. It runs on the
// host's loop.
func (h *Host) TierWriters(l *core.Loop) (writers []TierWriter) {
	for _, s := range h.retention.shards {
		if s.log != nil && s.log.needsTiering() {
			writers = append(writers, s.log.TierWriter(l))
		}
	}
	return writers
}

// needsTiering reports whether the shard belongs in the result of Host.TierWriters.
func (log *DurableLog) needsTiering() bool {
	s := log.shard
	if s.UnavailableErr() != nil || log.startOffset == s.appended {
		return false
	}
	return s.stream.Tiering().IsEnabled || log.isTiered && log.startOffset < log.historyEnd
}

// check returns the reason why the writer must not change the shard now, or nil.
func (w TierWriter) check() error {
	switch err := w.Shard.log.checkPeriod(w.period); {
	case err != nil:
		return err
	case w.Shard.log.hasCleanedLog || w.Shard.HistoryEnd() > 0:
		return ErrMixedHistory
	case !w.IsUrgent && w.Shard.Move.isRunning():
		return ErrHistoryPaused
	}
	return nil
}

func (w TierWriter) write(ctx context.Context, step func(*lane.Write) error) error {
	return w.Shard.log.writeInPeriod(ctx, w.period, func(_ *core.Loop, write *lane.Write) error {
		if err := w.check(); err != nil {
			return err
		}
		return step(write)
	})
}

// LimitOffCore waits for all earlier writes to the history, and returns the end of the records that may be uploaded.
func (w TierWriter) LimitOffCore(ctx context.Context) (record.Offset, error) {
	var limit record.Offset
	err := w.write(ctx, func(*lane.Write) error {
		limit = w.Shard.delivered
		return nil
	})
	if err != nil {
		return 0, err
	}
	return limit, nil
}

// CommitOffCore stores the encoded directory of the offsets [from, to). It returns ErrHistoryTrimmed if the shard
// retains none of them. No write begins after ctx has ended. After an error, the directory may still take effect.
func (w TierWriter) CommitOffCore(ctx context.Context, directory []byte, from, to record.Offset) error {
	log := w.Shard.log
	slot := wal.Batch{
		Kind: wal.KindSnapshotSlot, Shard: log.id, Slot: model.SlotTierDirectory, Records: directory,
		Base: record.Offset(history.ReadBounds(log.lane.Log(), log.id).Revision + 1),
	}
	copies := 0 // of the directory; a step that is repeated for a busy log continues the count
	return w.write(ctx, func(write *lane.Write) error {
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case log.startOffset >= to:
			return ErrHistoryTrimmed
		case from > log.startOffset || to < log.historyEnd:
			return fmt.Errorf("a directory of offsets [%d, %d) cannot replace that of [%d, %d)",
				from, to, log.startOffset, log.historyEnd)
		}
		if err := write.SetSlot(log.id, model.SlotHistoryStart, uint64(log.startOffset)); err != nil {
			return err
		}
		for ; copies < history.BoundWrites; copies++ {
			if err := write.Append(&slot); err != nil {
				return err
			}
			log.isTiered = true
			log.lane.AppendedBytes += uint64(len(directory))
		}
		return log.writeUploadedEnd(write, to)
	})
}

func (log *DurableLog) writeUploadedEnd(write *lane.Write, end record.Offset) error {
	for range history.BoundWrites {
		if err := write.SetSlot(log.id, model.SlotHistoryEnd, uint64(end)); err != nil {
			return err
		}
		log.historyEnd = end
	}
	return nil
}

// ForgetUploadsOffCore makes all records count as not uploaded. It fails if the live log lacks a retained record.
func (w TierWriter) ForgetUploadsOffCore(ctx context.Context) error {
	log := w.Shard.log
	return w.write(ctx, func(write *lane.Write) error {
		switch {
		case log.startOffset < log.liveStart:
			return fmt.Errorf("offsets [%d, %d) have no local copy", log.startOffset, log.liveStart)
		case log.startOffset > log.historyEnd:
			return nil
		}
		return log.writeUploadedEnd(write, log.startOffset)
	})
}

// DropLocal deletes the local copies of the uploaded records below end, on all replicas, and returns the new start of the
// live log. It keeps the records from which message IDs are restored. It runs on the shard's loop and does not wait for
// the lane. It also works on a full disk.
func (w TierWriter) DropLocal(l *core.Loop, end record.Offset) (record.Offset, error) {
	s, log := w.Shard, w.Shard.log
	end = min(end, log.historyEnd, s.ids.Table.Floor())
	if err := w.check(); err != nil || end <= log.liveStart {
		return log.liveStart, err
	}
	defer s.host.scheduleCommit(l)
	if !log.saveBeforeTrim(end) {
		return log.liveStart, wal.ErrBusy
	}
	if err := log.writer.SetStart(log.id, end, wal.Periodic); err != nil {
		return log.liveStart, err
	}
	log.liveStart = end
	return end, nil
}
