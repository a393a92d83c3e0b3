package shard

import (
	"slices"

	"felix/core"
)

// groupWatches notifies the consumers of a shard of seeks and deletions. A consumer with a full
// prefetch buffer has no poll waiting, so it needs a request of its own. The shard's loop owns it.
//
// The state is not replicated. If a leader fails between a seek and its notification, the consumer
// learns of the seek when the next leader rejects the renewal of its leases.
type groupWatches struct {
	waiting              map[string][]*GroupRequest // by group; at most one request per consumer
	revokedBelowSequence map[string]uint64          // by group: RevokedBelowSequence of the last committed seek
}

// add responds to a GroupWatch for an existing group, or queues it if there is nothing to report.
func (w *groupWatches) add(l *core.Loop, r *GroupRequest) {
	if revoked := w.revokedBelowSequence[r.Group]; revoked > r.RevokedBelowSequence || !r.Wait {
		r.RevokedBelowSequence = max(r.RevokedBelowSequence, revoked)
		r.finish(l, Succeeded)
		return
	}
	if w.waiting == nil {
		w.waiting = make(map[string][]*GroupRequest)
	}
	w.waiting[r.Group] = append(w.waiting[r.Group], r)
}

// cancel responds to r if it is still waiting.
func (w *groupWatches) cancel(l *core.Loop, r *GroupRequest) {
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
	r.finish(l, Succeeded)
}

// onCommitted notifies the watches of a group that a seek or a deletion has been committed. It
// ignores other changes.
func (w *groupWatches) onCommitted(l *core.Loop, change *GroupRequest) {
	if change.Op == GroupDelete {
		delete(w.revokedBelowSequence, change.Group)
		w.finishAll(l, change.Group, GroupNotFound)
		return
	}
	if change.Op != GroupSeek {
		return
	}
	if w.revokedBelowSequence == nil {
		w.revokedBelowSequence = make(map[string]uint64)
	}
	w.revokedBelowSequence[change.Group] = change.RevokedBelowSequence
	w.finishAll(l, change.Group, Succeeded)
}

// finishAll completes all waiting watches of a group with o.
func (w *groupWatches) finishAll(l *core.Loop, group string, o Outcome) {
	waiting := w.waiting[group]
	delete(w.waiting, group)
	for _, r := range waiting {
		r.RevokedBelowSequence = max(r.RevokedBelowSequence, w.revokedBelowSequence[group])
		r.finish(l, o)
	}
}

// close ends all watches when this broker stops serving the shard.
func (w *groupWatches) close(l *core.Loop, outcome Outcome) {
	w.revokedBelowSequence = nil
	for group := range w.waiting {
		w.finishAll(l, group, outcome)
	}
}
