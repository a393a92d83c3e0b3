package lane

import (
	"context"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A Write appends batches that belong to no request of a client, and reports when they are committed.
// The writes of a lane are appended and completed in order.
type Write struct {
	// Step appends the batches with the write's methods. After wal.ErrBusy it is called again later.
	Step func(l *core.Loop, w *Write) error
	// Done is called once, on the loop. After ErrNotLeader the batches may still be committed.
	Done func(l *core.Loop, err error)

	lane        *Lane
	outstanding int  // appended batches that have not completed
	isAppended  bool // Step will not be called again
	err         error
}

func (w *Write) count(err error) error {
	if err == nil {
		w.outstanding++
	}
	return err
}

// Append appends b. Like the other methods, it may be called only by Step, and returns the errors of the log.
func (w *Write) Append(b *wal.Batch) error {
	_, err := w.lane.Log().Append(b, wal.OnCommit, uint64(tokenLaneWrite))
	return w.count(err)
}

// SetSlot writes a snapshot slot without a value. Its offset can be read without a disk access.
func (w *Write) SetSlot(id uint64, slot uint8, offset uint64) error {
	return w.Append(&wal.Batch{Kind: wal.KindSnapshotSlot, Shard: id, Slot: slot, Base: record.Offset(offset)})
}

// SetStart sets the oldest retained offset of a shard.
func (w *Write) SetStart(id uint64, start record.Offset) error {
	return w.count(w.lane.Log().SetStart(id, start, wal.OnCommit, uint64(tokenLaneWrite)))
}

// Delete deletes a shard from the log, unless the log does not have it.
func (w *Write) Delete(id uint64) error {
	if _, exists := w.lane.Log().End(id); !exists {
		return nil
	}
	return w.count(w.lane.Log().Delete(id, wal.OnCommit, uint64(tokenLaneWrite)))
}

// QueueWrite schedules w, or fails it with ErrNotLeader. The callers limit the number of writes.
func (ln *Lane) QueueWrite(l *core.Loop, w *Write) {
	if ln.role > Leading {
		w.Done(l, model.ErrNotLeader)
		return
	}
	w.lane = ln
	ln.writes = append(ln.writes, w)
	l.WakeOffCore()
}

// WriteOffCore performs a Write and waits for its result. onDone, which may be nil, runs on the loop
// first. If ctx ends, the write may still take place.
func (ln *Lane) WriteOffCore(
	ctx context.Context, step func(*core.Loop, *Write) error, onDone func(*core.Loop, error),
) error {
	result := make(chan error, 1)
	w := &Write{Step: step, Done: func(l *core.Loop, err error) {
		if onDone != nil {
			onDone(l, err)
		}
		result <- err
	}}
	if err := ln.core.RunOffCore(func(l *core.Loop) { ln.QueueWrite(l, w) }); err != nil {
		return err
	}
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// AppendWrites runs the steps of the queued writes until the log is busy.
func (ln *Lane) AppendWrites(l *core.Loop) (progress int) {
	for _, w := range ln.writes {
		if w.isAppended {
			continue
		}
		err := w.Step(l, w)
		if errors.Is(err, wal.ErrBusy) {
			ln.core.ScheduleRetry(l)
			break
		}
		w.isAppended = true
		w.err = errors.Join(w.err, err)
		progress++
	}
	ln.completeWrites(l)
	return progress
}

// onWriteDurable records the completion of a batch with the token tokenLaneWrite.
func (ln *Lane) onWriteDurable(err error) {
	w := ln.writes[slices.IndexFunc(ln.writes, func(w *Write) bool { return w.outstanding > 0 })]
	w.outstanding--
	if w.err == nil {
		w.err = err
	}
}

// completeWrites calls Done for the leading writes that have finished.
func (ln *Lane) completeWrites(l *core.Loop) {
	for len(ln.writes) > 0 && ln.writes[0].isAppended && ln.writes[0].outstanding == 0 {
		w := ln.writes[0]
		ln.writes = slices.Delete(ln.writes, 0, 1)
		w.Done(l, w.err)
	}
}

// failWrites ends all writes after the loss of leadership.
func (ln *Lane) failWrites(l *core.Loop) {
	writes := ln.writes
	ln.writes = nil
	for _, w := range writes {
		w.Done(l, model.ErrNotLeader)
	}
}

// appliedPollInterval is how often AwaitAppliedOffCore checks the log.
const appliedPollInterval = 200 * time.Microsecond

// AwaitAppliedOffCore waits until the trims and snapshot slots of all committed entries are visible.
func (ln *Lane) AwaitAppliedOffCore(ctx context.Context) error {
	log := ln.Log()
	for commit := log.CommitIndexOffCore(); !log.PollApplied(commit); time.Sleep(appliedPollInterval) {
		if err := errors.Join(ctx.Err(), log.Err()); err != nil {
			return err
		}
	}
	return nil
}
