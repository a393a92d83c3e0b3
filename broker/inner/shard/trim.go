package shard

import (
	"context"
	"errors"
	"math"
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// trimPollInterval is how often a trim looks whether its lane has done what it was asked.
const trimPollInterval = 5 * time.Millisecond

// AnyTime has TrimOffCore go by offsets alone.
const AnyTime = math.MaxInt64

// TrimOffCore deletes the oldest records of the shard: those below an offset that were appended before a time in
// microseconds since 1970. In memory whole frames go, and none that holds publishers back for a subscription. It
// returns once readers miss the records and the disk knows it. It may be called from any goroutine but a loop's.
func (s *Shard) TrimOffCore(ctx context.Context, below record.Offset, micros int64) error {
	if !s.ServedLocally() {
		_, err := s.callLeader(ctx, RPCRequest{Method: "trim", To: below, Micros: micros})
		return err
	}
	if s.log != nil && micros != AnyTime {
		first, _, err := s.OffsetForTimeOffCore(micros)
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
			s.ring.DropBefore(below, micros)
			done <- nil
			return
		}
		below = min(below, s.delivered) // as of the first try: later records stay
		err := s.setStart(l, below, wal.OnCommit)
		lane := s.log.lane.Log()
		if err == nil {
			err = lane.Err()
		}
		if !s.ServedLocally() {
			err = ErrNotLeader
		}
		start, _, known := lane.RangeOffCore(s.log.id)
		if errors.Is(err, wal.ErrBusy) || err == nil && known && start < below {
			err = ctx.Err()
			if err == nil {
				l.Arm(&timer, trimPollInterval, try)
				return
			}
		}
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
