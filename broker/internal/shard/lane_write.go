package shard

import (
	"context"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A laneWrite appends batches that belong to no request of a client, and reports when they are committed.
// The writes of a lane are appended and completed in order.
type laneWrite struct {
	// step appends the batches with the write's methods. After wal.ErrBusy it is called again later.
	step func(l *core.Loop, w *laneWrite) error
	// done is called once, on the loop. After ErrNotLeader the batches may still be committed.
	done func(l *core.Loop, err error)

	lane        *Lane
	outstanding int  // appended batches that have not completed
	isAppended  bool // step will not be called again
	err         error
}

func (w *laneWrite) count(err error) error {
	if err == nil {
		w.outstanding++
	}
	return err
}

func (w *laneWrite) append(b *wal.Batch) error {
	_, err := w.lane.Log().Append(b, wal.OnCommit, tokenLaneWrite)
	return w.count(err)
}

// setSlot writes a snapshot slot without a value. Its offset can be read without a disk access.
func (w *laneWrite) setSlot(id uint64, slot uint8, offset uint64) error {
	return w.append(&wal.Batch{Kind: wal.KindSnapshotSlot, Shard: id, Slot: slot, Base: record.Offset(offset)})
}

func (w *laneWrite) setStart(id uint64, start record.Offset) error {
	return w.count(w.lane.Log().SetStart(id, start, wal.OnCommit, tokenLaneWrite))
}

// delete deletes a shard from the log, unless the log does not have it.
func (w *laneWrite) delete(id uint64) error {
	if _, exists := w.lane.Log().End(id); !exists {
		return nil
	}
	return w.count(w.lane.Log().Delete(id, wal.OnCommit, tokenLaneWrite))
}

// queueWrite schedules w, or fails it with ErrNotLeader. The callers limit the number of writes.
func (ln *Lane) queueWrite(l *core.Loop, w *laneWrite) {
	if ln.role > leading {
		w.done(l, model.ErrNotLeader)
		return
	}
	w.lane = ln
	ln.writes = append(ln.writes, w)
	l.WakeOffCore()
}

// writeOffCore performs a laneWrite and waits for its result. onDone, which may be nil, runs on the loop
// first. If ctx ends, the write may still take place.
func (ln *Lane) writeOffCore(
	ctx context.Context, step func(*core.Loop, *laneWrite) error, onDone func(*core.Loop, error),
) error {
	result := make(chan error, 1)
	w := &laneWrite{step: step, done: func(l *core.Loop, err error) {
		if onDone != nil {
			onDone(l, err)
		}
		result <- err
	}}
	if err := ln.host.RunOffCore(func(l *core.Loop) { ln.queueWrite(l, w) }); err != nil {
		return err
	}
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// appendWrites runs the steps of the queued writes until the log is busy.
func (ln *Lane) appendWrites(l *core.Loop) (progress int) {
	for _, w := range ln.writes {
		if w.isAppended {
			continue
		}
		err := w.step(l, w)
		if errors.Is(err, wal.ErrBusy) {
			ln.host.scheduleRetry(l)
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
	w := ln.writes[slices.IndexFunc(ln.writes, func(w *laneWrite) bool { return w.outstanding > 0 })]
	w.outstanding--
	if w.err == nil {
		w.err = err
	}
}

// completeWrites calls done for the leading writes that have finished.
func (ln *Lane) completeWrites(l *core.Loop) {
	for len(ln.writes) > 0 && ln.writes[0].isAppended && ln.writes[0].outstanding == 0 {
		w := ln.writes[0]
		ln.writes = slices.Delete(ln.writes, 0, 1)
		w.done(l, w.err)
	}
}

// failWrites ends all writes after the loss of leadership.
func (ln *Lane) failWrites(l *core.Loop) {
	writes := ln.writes
	ln.writes = nil
	for _, w := range writes {
		w.done(l, model.ErrNotLeader)
	}
}

// appliedPollInterval is how often awaitAppliedOffCore checks the log.
const appliedPollInterval = 200 * time.Microsecond

// awaitAppliedOffCore waits until the trims and snapshot slots of all committed entries are visible.
func (ln *Lane) awaitAppliedOffCore(ctx context.Context) error {
	log := ln.Log()
	for commit := log.CommitIndexOffCore(); !log.PollApplied(commit); time.Sleep(appliedPollInterval) {
		if err := errors.Join(ctx.Err(), log.Err()); err != nil {
			return err
		}
	}
	return nil
}

// LeadsOffCore reports whether this broker serves the lane, as its Raft leader or without a cluster.
func (ln *Lane) LeadsOffCore() bool {
	if ln.Log().IsStandaloneOffCore() {
		return true
	}
	peers := ln.host.peersOffCore.Load()
	return peers != nil && ln.Route().Node == (*peers).Self()
}
