package shard

import (
	"context"
	"errors"
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// trimPollInterval is how often TrimOffCore checks whether the lane has completed the trim.
const trimPollInterval = 5 * time.Millisecond

// AnyTime can be passed to TrimOffCore as the time limit, to trim by offset regardless of the
// records' age.
const AnyTime = math.MaxInt64

// TrimOffCore deletes the records that are below the given offset and were appended before micros,
// a Unix time in microseconds. An in-memory shard deletes only whole frames, and keeps the frames
// for which a blocking subscription applies backpressure. A durable shard keeps the records from
// its last stable offset on. TrimOffCore returns once the trim is
// durable and visible to readers. It must not be called on an event loop.
func (s *Shard) TrimOffCore(ctx context.Context, below record.Offset, micros int64) error {
	if !s.ServedLocally() {
		_, err := trimCall.Call(ctx, s.Target(), trimRequest{Below: below, TimeMicros: micros})
		return err
	}
	if s.log != nil && micros != AnyTime {
		first, _, err := s.Log().OffsetForTime(micros)
		if err != nil {
			return err
		}
		below = min(below, first)
	}
	done := make(chan error, 1)
	var timer core.Timer
	var try func(l *core.Loop)
	try = func(l *core.Loop) {
		if s.log == nil {
			s.flush(l)
			s.ring.EvictBefore(below, micros)
			s.fetches.NotifyTrimmed()
			done <- nil
			return
		}
		// fixed at the first attempt, so that later records are kept
		below = min(below, s.delivered)
		s.log.requestedTrim = max(s.log.requestedTrim, below)
		err := s.log.advanceStartOffset(l, below, wal.OnCommit)
		lane := s.log.lane.Log()
		if err == nil {
			err = lane.Err()
		}
		if !s.ServedLocally() {
			err = model.ErrNotLeader
		}
		_, _, known := lane.RangeOffCore(s.log.id)
		start := s.Log().HistoryBounds().Start
		if errors.Is(err, wal.ErrBusy) || err == nil && known && start < below {
			err = ctx.Err()
			if err == nil {
				l.Arm(&timer, trimPollInterval, try)
				return
			}
		}
		s.transactions.Check(l, s.Lane().SilenceOffCore)
		done <- err
	}
	if err := s.host.loop.PostOffCore(core.Func(try)); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
