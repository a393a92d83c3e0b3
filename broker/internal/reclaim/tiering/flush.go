package tiering

import (
	"context"
	"errors"
	"time"

	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/pace"
	"felix/wal/record"
)

// flushPollInterval is the pause between the steps of Flush.
const flushPollInterval = time.Millisecond

// errFlushIncomplete makes Flush take another step.
var errFlushIncomplete = errors.New("the shard has more work to do")

// A flushStep asks the goroutine of Run to examine a shard now.
type flushStep struct {
	writer  shard.TierWriter
	end     record.Offset // of the records to upload
	isFirst bool
}

// Flush uploads the stable records of a durable shard of a tiered stream, whatever their size and age, and applies the
// local limits. It blocks until that has taken effect, which includes the wait for a move, or until ctx
// ends. It returns model.ErrNotLeader unless this broker serves the shard, and otherwise the first failure of a task.
func (o *Offloader) Flush(ctx context.Context, s *shard.Shard) error {
	step := flushStep{end: s.Log().StableEnd(), isFirst: true}
	result := make(chan error, 1)
	for isIdle := false; pace.Sleep(ctx, flushPollInterval); step.isFirst = false {
		var liveStart record.Offset
		var unavailable error
		err := s.Host().RunOffCore(func(l *core.Loop) {
			step.writer = s.Durable().TierWriter(l)
			liveStart = s.Durable().LiveStart()
			unavailable = s.UnavailableErr()
		})
		if err != nil || unavailable != nil || isIdle && s.Log().HistoryBounds().LiveStart >= liveStart {
			return errors.Join(err, unavailable)
		}
		if err := o.worker.Call(ctx, func() { result <- o.flush(step) }); err != nil {
			return err
		}
		err = <-result
		if err != nil && err != errFlushIncomplete {
			return err
		}
		isIdle = err == nil
	}
	return ctx.Err()
}

// flush runs one step on the goroutine of Run.
func (o *Offloader) flush(step flushStep) error {
	defer o.publishStatus()
	state := o.track(step.writer)
	if step.isFirst {
		state.flushEnd = step.end
		state.failures = [jobCount]failure{}
	}
	if err := state.oldestFailure().err; err != nil {
		return err
	}
	state.isFlushing = true
	o.examine([]shard.TierWriter{step.writer}, false)
	state.isFlushing = false
	if state.hasTask || state.hasReadTask || state.isDropDelayed {
		return errFlushIncomplete
	}
	return nil
}
