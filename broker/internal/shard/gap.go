package shard

import (
	"errors"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file skips the offsets that lost records may have had; see "Gaps" in the package documentation.

// OffsetInGeneration converts an offset of a shard to the scale of Origin.MinOffset. Any goroutine may call it.
func (s *Stream) OffsetInGeneration(offset record.Offset) record.Offset {
	return (offset - min(s.FirstOffset(), offset)) % record.OffsetsPerGeneration
}

// MayEndWithGap reports whether a shard that ends at end has no record since Origin.MinOffset. Until it has skipped to
// that offset, it may end with an earlier gap. Any goroutine may call it.
func (s *Stream) MayEndWithGap(end record.Offset) bool {
	minOffset := record.Offset(s.minOffset.Load())
	return minOffset > 0 && s.OffsetInGeneration(end) <= minOffset
}

// nextOffset returns the offset of the next record of a shard that ends at end. Any goroutine may call it.
func (s *Stream) nextOffset(end record.Offset) record.Offset {
	minOffset := record.Offset(s.minOffset.Load())
	if minOffset == 0 {
		return end
	}
	return end + minOffset - min(s.OffsetInGeneration(end), minOffset)
}

// requestGapOffCore calls requestGap for a new shard of a standalone broker, once its loop runs.
func (s *Stream) requestGapOffCore(added *Shard) {
	if s.minOffset.Load() > 0 {
		added.host.EnqueueOffCore(added.requestGap)
	}
}

// requestGap makes the lane call writeGap, if the shard has offsets to skip.
func (s *Shard) requestGap(l *core.Loop) {
	if s.log != nil && s.stream.nextOffset(s.appended) > s.appended {
		s.log.lane.pendingGaps = append(s.log.lane.pendingGaps, s)
		s.host.scheduleCommit(l)
	}
}

// writeGaps writes the requested gaps until the lane is busy, and returns how many it has handled. After any other
// error, the shard's next append tries again and reports it.
func (ln *Lane) writeGaps(l *core.Loop) (progress int) {
	for len(ln.pendingGaps) > 0 {
		s := ln.pendingGaps[0]
		if s.UnavailableErr() == nil && errors.Is(s.log.writeGap(l), wal.ErrBusy) {
			ln.host.ScheduleRetry(l)
			return progress
		}
		ln.pendingGaps = ln.pendingGaps[1:]
		progress++
	}
	ln.pendingGaps = nil
	return progress
}

// writeGap appends the marker that skips to the stream's Origin.MinOffset, if the shard ends below it. No other batch
// may be appended unless it has succeeded. It returns the errors of wal.Lane.Append.
func (log *DurableLog) writeGap(l *core.Loop) error {
	s := log.shard
	end := s.stream.nextOffset(s.appended)
	if end == s.appended {
		return nil
	}
	if err := log.writeFirstOffset(); err != nil {
		return err
	}
	index := s.transactions.EnsureIndex()
	defer s.transactions.OnChanged()
	if snapshotter := s.transactions.Snapshotter(); snapshotter != nil {
		if err := snapshotter.WriteReplayOffset(); err != nil {
			return err
		}
	}
	return log.writeMarker(l, func(b *wal.Batch) error {
		txn.MarkGap(b, end)
		_, err := log.lane.Log().Append(b, wal.OnCommit, log.writer.Token(lane.TokenAppend))
		if err == nil {
			index.AddGap(b)
		}
		return err
	})
}

// endsWithGapFrom reports whether the log ends with a gap, and has no record from the given offset on. That offset must
// not be inside a gap.
func (log *DurableLog) endsWithGapFrom(from record.Offset) bool {
	s := log.shard
	index := s.transactions.Index()
	hasSkipped := s.stream.MayEndWithGap(s.appended) && s.stream.nextOffset(s.appended) == s.appended
	return index != nil && hasSkipped && index.IsEmptyFrom(from, s.appended)
}
