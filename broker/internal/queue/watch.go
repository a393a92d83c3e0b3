package queue

import (
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// A Watch is a Request that reports a seek, a loss of records or the deletion of a group. The caller passes the last
// WatchState that it has reported to its consumer, and receives the current state in the same field.
type Watch struct {
	Header
	Wait        bool // wait until the state changes or Cancel is called
	WatchesLoss bool // Loss applies
	WatchState
}

// A WatchState summarizes the changes of a group that its consumers must learn of.
type WatchState struct {
	// RevokedBelowSequence reports that a committed seek has revoked all deliveries with a lower
	// PollResult.DeliverySequence.
	RevokedBelowSequence uint64
	Loss                 Loss
}

// groupWatches notifies the consumers of a shard of seeks, lost records and deletions. A consumer with a full
// prefetch buffer has no poll waiting, so it needs a request of its own. The shard's loop owns it.
//
// The state is not replicated. If a leader fails between a seek and its notification, the consumer
// learns of the seek when the next leader rejects the renewal of its leases.
type groupWatches struct {
	store *store

	waiting              map[string][]*Watch // by group; at most one request per consumer
	revokedBelowSequence map[string]uint64   // by group: RevokedBelowSequence of the last committed seek
}

// A Loss describes the records that a group has lost in one shard.
type Loss struct {
	StartOffset     record.Offset // the records below this offset are deleted, except for copies of dead letters
	Records         uint64        // queuestate.Group.LostRecords
	ReportedRecords uint64        // queuestate.Group.ReportedLostRecords
	TrimOffset      record.Offset // the part of StartOffset that an operator has requested from this leader
}

func (r *Watch) spaceNeeded() (int, bool) { return 0, false }

func (r *Watch) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	if g != nil && r.WatchesLoss {
		gs.watches.markLossReported(l, g, min(r.Loss.Records, g.LostRecords))
		if gs.watches.updateLoss(g, r) {
			r.Wait = false
		}
	}
	gs.watches.add(l, r)
}

// markLossReported records that a consumer was notified of the given total of lost records. If the changelog has no
// space, the next consumer is notified again.
func (w *groupWatches) markLossReported(l *core.Loop, g *queuestate.Group, lostRecords uint64) {
	if lostRecords <= g.ReportedLostRecords {
		return
	}
	if w.store.changelog.ReserveForBackgroundWork(l, groupChangeBytes+len(g.Name), true) == model.Pending {
		w.store.appendChange(l, g, g.AppendReportLoss(w.store.changeBuffer(), lostRecords))
	}
}

// updateLoss sets r.Loss and returns true if the consumer of the watch r needs a notice. A trim of settled records needs
// none. Notices do not wait for a commit, so a start offset that a failover has rolled back needs a notice too.
func (w *groupWatches) updateLoss(g *queuestate.Group, r *Watch) bool {
	start, known := w.store.startOffset(), r.Loss
	hasTrimmedLeases := start > known.StartOffset && g.Position() < start
	if g.LostRecords == known.Records && start >= known.StartOffset && !hasTrimmedLeases {
		return false
	}
	r.Loss = Loss{StartOffset: start, Records: g.LostRecords, ReportedRecords: g.ReportedLostRecords}
	r.Loss.TrimOffset = min(w.store.shard.Stats().RequestedTrim, start)
	return true
}

// notifyLoss completes the watches of g whose consumers need a notice of lost records.
func (w *groupWatches) notifyLoss(l *core.Loop, g *queuestate.Group) {
	isChanged := false
	for _, r := range w.waiting[g.Name] {
		if r.WatchesLoss && w.updateLoss(g, r) {
			isChanged = true
		}
	}
	if isChanged {
		w.finishAll(l, g.Name, model.Succeeded)
	}
}

// add responds to a Watch for an existing group, or queues it if there is nothing to report.
func (w *groupWatches) add(l *core.Loop, r *Watch) {
	if revoked := w.revokedBelowSequence[r.Group]; revoked > r.RevokedBelowSequence || !r.Wait {
		r.RevokedBelowSequence = max(r.RevokedBelowSequence, revoked)
		r.finish(l, model.Succeeded)
		return
	}
	if w.waiting == nil {
		w.waiting = make(map[string][]*Watch)
	}
	w.waiting[r.Group] = append(w.waiting[r.Group], r)
}

// cancel responds to r if it is still waiting.
func (w *groupWatches) cancel(l *core.Loop, r *Watch) {
	waiting := w.waiting[r.Group]
	i := slices.Index(waiting, r)
	switch {
	case i < 0:
		return
	case len(waiting) == 1:
		delete(w.waiting, r.Group)
	default:
		w.waiting[r.Group] = slices.Delete(waiting, i, i+1)
	}
	r.finish(l, model.Succeeded)
}

// onDelete notifies the watches of a group that its deletion has been committed.
func (w *groupWatches) onDelete(l *core.Loop, group string) {
	delete(w.revokedBelowSequence, group)
	w.finishAll(l, group, model.GroupNotFound)
}

// onSeek notifies the watches of a group that a seek has been committed.
func (w *groupWatches) onSeek(l *core.Loop, group string, revokedBelowSequence uint64) {
	if w.revokedBelowSequence == nil {
		w.revokedBelowSequence = make(map[string]uint64)
	}
	w.revokedBelowSequence[group] = revokedBelowSequence
	w.finishAll(l, group, model.Succeeded)
}

// finishAll completes all waiting watches of a group with o.
func (w *groupWatches) finishAll(l *core.Loop, group string, o model.Outcome) {
	waiting := w.waiting[group]
	delete(w.waiting, group)
	for _, r := range waiting {
		r.RevokedBelowSequence = max(r.RevokedBelowSequence, w.revokedBelowSequence[group])
		r.finish(l, o)
	}
}

// mapEntries returns the number of entries in the maps of w.
func (w *groupWatches) mapEntries() int { return len(w.waiting) + len(w.revokedBelowSequence) }

// reallocateMaps moves the entries that mapEntries counts to new maps.
func (w *groupWatches) reallocateMaps() {
	w.waiting = maps.Collect(maps.All(w.waiting))
	w.revokedBelowSequence = maps.Collect(maps.All(w.revokedBelowSequence))
}

// close ends all watches when this broker stops serving the shard.
func (w *groupWatches) close(l *core.Loop, outcome model.Outcome) {
	w.revokedBelowSequence = nil
	for group := range w.waiting {
		w.finishAll(l, group, outcome)
	}
}
