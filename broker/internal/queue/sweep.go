package queue

import (
	"errors"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A sweeper runs the sweeps of a shard, one at a time.
type sweeper struct {
	store   *store
	current *sweep // nil unless a sweep is running
}

// start starts a sweep, now or after the running sweep, if a group has unsettled records in the history.
func (sw *sweeper) start(l *core.Loop) {
	if sw.current != nil {
		sw.current.mustRepeat = true
		return
	}
	var names []string
	for name, g := range sw.store.Groups() {
		if g.Position() < min(g.NextOffset, sw.store.shard.HistoryEnd()) {
			names = append(names, name)
		}
	}
	if len(names) > 0 {
		slices.Sort(names)
		sw.current = &sweep{sweeper: sw, names: names}
		sw.current.step(l)
	}
}

// skipRemovedClaims settles the records of r.Claims, which a poll has claimed and then found to be removed.
func (sw *sweeper) skipRemovedClaims(l *core.Loop, g *queuestate.Group, r *Member) {
	var offsets []record.Offset
	for _, run := range r.Claims {
		for o := run.From; o < run.To; o++ {
			offsets = append(offsets, o)
		}
	}
	slices.Sort(offsets)
	g.SettleRemoved(&sw.store.service.plan, offsets, r.DeliveryID, sw.store.changeWriter(l))
	if g.Counts().KeyBlocked > 0 {
		sw.start(l) // During a long pass, polls would otherwise find a key's removed records one at a time.
	}
}

// reset abandons the running sweep.
func (sw *sweeper) reset() { sw.current = nil }

// A sweep settles the records that compaction by key has removed after a group had reached them. It visits one group
// at a time, and reads only the pages that cover unsettled offsets. It is not persisted, and is owned by the shard's
// loop.
type sweep struct {
	sweeper    *sweeper
	names      []string      // the groups that are left
	from       record.Offset // the progress in names[0]
	mustRepeat bool          // more records may have been removed since the start
	timer      core.Timer
}

// isCurrent reports whether this broker has served the shard ever since the sweep started.
func (w *sweep) isCurrent() bool { return w.sweeper.store.isActive() && w.sweeper.current == w }

// step starts the next read, or ends the sweep.
func (w *sweep) step(l *core.Loop) {
	if !w.isCurrent() {
		return
	}
	sw, s := w.sweeper, w.sweeper.store.shard
	offsets := w.nextOffsets()
	if len(offsets) == 0 {
		sw.current = nil
		if w.mustRepeat {
			sw.start(l)
		}
		return
	}
	s.Log().Submit(logread.Backlog, func() {
		removed, next := findRemoved(s, offsets)
		_ = s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { w.onRead(l, removed, next) }))
	})
}

// nextOffsets returns the next unsettled offsets to check, after moving on to the first group that has any.
func (w *sweep) nextOffsets() []record.Offset {
	st := w.sweeper.store
	for ; len(w.names) > 0; w.names = w.names[1:] {
		if g := st.Group(w.names[0]); g != nil {
			offsets := g.UnsettledOffsets(max(w.from, st.startOffset()), st.shard.HistoryEnd(), maxAdmissionRecords)
			if len(offsets) > 0 {
				return offsets
			}
		}
		w.from = 0
	}
	return nil
}

// findRemoved reads one page, which ends at next, and returns the given sorted offsets that the page lacks. next is 0
// if the read must be repeated. The caller has a turn to read.
func findRemoved(s *shard.Shard, offsets []record.Offset) (removed []record.Offset, next record.Offset) {
	page, next, err := s.Durable().ReadAhead().Scan(s.Log(), offsets[0], offsets[len(offsets)-1]+1, maxAdmissionRecords)
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return nil, max(corrupt.To, offsets[0]+1) // The delivery of these records reports their loss.
	}
	if err != nil {
		return nil, 0
	}
	return slices.DeleteFunc(offsets, func(o record.Offset) bool {
		return o >= next || len(logread.SliceRecords(page, o, o+1)) > 0
	}), next
}

// onRead applies the result of findRemoved. The result stays true even if the group has moved or was recreated.
func (w *sweep) onRead(l *core.Loop, removed []record.Offset, next record.Offset) {
	if !w.isCurrent() {
		return
	}
	st := w.sweeper.store
	g := st.Group(w.names[0])
	switch {
	case next == 0:
		st.counters().ScanRetries.Add(1)
		l.Arm(&w.timer, groupRetryInterval, w.step)
	case g == nil || len(removed) == 0:
		w.from = next
		w.step(l)
	case st.reserveForAdmission(l, g, len(removed)) != model.Pending:
		l.Arm(&w.timer, groupRetryInterval, w.step)
	default:
		w.from = next
		g.SettleRemoved(&st.service.plan, removed, 0, st.changeWriter(l))
		st.shard.UpdateUsage()
		st.scheduleExpiryIn(l, 0) // The removed records may have held back others.
		st.changelog.WaitForCommit(l, st.changelog.NextOffset(), w)
	}
}

// OnCommitted implements changelog.CommitWaiter. Waiting for each step's commit limits the undo records.
func (w *sweep) OnCommitted(l *core.Loop, _ bool) { l.Arm(&w.timer, 0, w.step) }
