package queue

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal/record"
)

// waitingPolls holds the polls of a shard that wait for records.
type waitingPolls struct {
	byGroup map[string][]*Poll // oldest first; no list is empty
}

// A pollWaker is notified when background work has ended that polls may be waiting for. The dispatcher implements it
// for the parts that it depends on.
type pollWaker interface {
	// servePolls gives the available records of a group to its waiting polls.
	servePolls(l *core.Loop, group string)
	// finishIfIdle responds to the group's polls that wait only for a read, unless another read is in progress.
	finishIfIdle(l *core.Loop, group string)
}

func (w *waitingPolls) add(r *Poll) { w.byGroup[r.Group] = append(w.byGroup[r.Group], r) }

// remove removes the waiting poll at index i of the named group.
func (w *waitingPolls) remove(name string, i int) {
	polls := w.byGroup[name]
	copy(polls[i:], polls[i+1:])
	polls[len(polls)-1] = nil
	if len(polls) == 1 {
		delete(w.byGroup, name)
		return
	}
	w.byGroup[name] = polls[:len(polls)-1]
}

// cancel responds to r if it is still waiting.
func (w *waitingPolls) cancel(l *core.Loop, r *Poll) {
	if i := slices.Index(w.byGroup[r.Group], r); i >= 0 {
		w.remove(r.Group, i)
		r.finish(l, model.Succeeded)
	}
}

// finishImmediate responds to the polls of a group that have waited only for its scan.
func (w *waitingPolls) finishImmediate(l *core.Loop, name string) {
	for {
		i := slices.IndexFunc(w.byGroup[name], func(r *Poll) bool { return !r.Wait })
		if i < 0 {
			return
		}
		r := w.byGroup[name][i]
		w.remove(name, i)
		r.finish(l, model.Succeeded)
	}
}

// failAll finishes all waiting polls of a group with the outcome o.
func (w *waitingPolls) failAll(l *core.Loop, name string, o model.Outcome) {
	polls := w.byGroup[name]
	delete(w.byGroup, name)
	for _, r := range polls {
		r.finish(l, o)
	}
}

// failTierRead reports the result of a failed wait for the record at offset to the polls of a group. A long poll keeps
// waiting through an outage. It does nothing if err is nil.
func (w *waitingPolls) failTierRead(l *core.Loop, name string, offset record.Offset, err error) {
	outcome := tierOutcome(err)
	mustFail := func(r *Poll) bool { return outcome == model.TierLost || outcome == model.TierUnavailable && !r.Wait }
	for {
		i := slices.IndexFunc(w.byGroup[name], mustFail)
		if i < 0 {
			return
		}
		r := w.byGroup[name][i]
		w.remove(name, i)
		r.RejectedOffset = offset
		r.finish(l, outcome)
	}
}

// close ends all polls when this broker stops serving the shard.
func (w *waitingPolls) close(l *core.Loop, outcome model.Outcome) {
	for name := range w.byGroup {
		for len(w.byGroup[name]) > 0 {
			r := w.byGroup[name][0]
			w.remove(name, 0)
			r.finish(l, outcome)
		}
	}
}
