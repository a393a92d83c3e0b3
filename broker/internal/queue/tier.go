package queue

import (
	"errors"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/wal/record"
)

// This file keeps deliveries from waiting for the object store; see "Tiered shards" in the package documentation.

// tierFailureMemory is how long the store counts as failing after a failed wait. It covers the following wait.
const tierFailureMemory = 2 * logread.MaxTierWait

// tierOutcome returns the outcome for a failed read of tiered records. It returns Pending for any other error.
func tierOutcome(err error) model.Outcome {
	switch {
	case errors.Is(err, model.ErrTierUnavailable):
		return model.TierUnavailable
	case errors.Is(err, model.ErrTierLost):
		return model.TierLost
	}
	return model.Pending
}

// localStart returns the offset from which on no read needs the object store.
func (gs *consumerGroups) localStart() record.Offset {
	return max(gs.shard.LiveStart(), gs.shard.Log().CorruptCopiesEnd())
}

// selectReadable is like g.SelectRecords, but stops at the first record that would have to wait for the object store.
// If no record precedes it, the group's polls are served again when it has arrived. While the store is failing, local
// records overtake it. dst must be empty.
func (gs *consumerGroups) selectReadable(
	l *core.Loop, g *queuestate.Group, dst []queuestate.RecordRange, p queuestate.Poll,
) []queuestate.RecordRange {
	claims := g.SelectRecords(dst, p)
	if len(claims) == 0 || gs.localStart() == 0 {
		return claims
	}
	if cached := gs.cachedPrefix(claims); len(cached) > 0 {
		return cached
	}
	gs.awaitTier(l, g.Name, claims[0].From)
	if l.Now() >= gs.tierFailsUntil {
		return dst
	}
	p.ReadableOffset = gs.localStart()
	return g.SelectRecords(dst, p)
}

// cachedPrefix shortens claims to their leading records that are local or cached.
func (gs *consumerGroups) cachedPrefix(claims []queuestate.RecordRange) []queuestate.RecordRange {
	var from, to record.Offset // known to be cached
	for i, run := range claims {
		if run.ChangelogCopyOffset != 0 || run.From >= gs.localStart() {
			continue
		}
		if run.From < from || run.From >= to {
			from, to = run.From, gs.shard.Log().CachedEnd(run.From)
		}
		if to == run.From {
			return claims[:i]
		}
		if to < run.To {
			claims[i].To = to
			return claims[:i+1]
		}
	}
	return claims
}

// mayOffer reports whether a claim with the conditions of p would receive a record.
func (gs *consumerGroups) mayOffer(l *core.Loop, g *queuestate.Group, p queuestate.Poll) bool {
	if g.AvailableCount(p.EndOffset, p.MaxInFlight, p.HoldsOtherRecords) == 0 {
		return false
	}
	if gs.localStart() == 0 {
		return true
	}
	var first [1]queuestate.RecordRange
	p.MaxRecords = 1
	return len(gs.selectReadable(l, g, first[:0], p)) > 0
}

// awaitTier serves the polls of the named group once the record at offset is cached, and fails them if it cannot be read.
// A group has one wait at a time, so further calls only replace the wanted offset.
func (gs *consumerGroups) awaitTier(l *core.Loop, name string, offset record.Offset) {
	if gs.tierWaits == nil {
		gs.tierWaits = make(map[string]record.Offset)
	}
	_, isWaiting := gs.tierWaits[name]
	gs.tierWaits[name] = offset
	if !isWaiting {
		gs.shard.Log().WhenCached(l, offset, func(l *core.Loop, err error) { gs.onTierResult(l, name, offset, err) })
	}
}

// onTierResult ends the wait of awaitTier.
func (gs *consumerGroups) onTierResult(l *core.Loop, name string, offset record.Offset, err error) {
	delete(gs.tierWaits, name)
	if len(gs.tierWaits) == 0 {
		gs.tierWaits = nil
	}
	if !gs.isActive() {
		return
	}
	gs.tierFailsUntil = 0
	if errors.Is(err, model.ErrTierUnavailable) {
		gs.tierFailsUntil = l.Now() + tierFailureMemory
	}
	// The polls are served first, because a seek or a trim may have made the record irrelevant.
	gs.servePolls(l, name)
	if wanted, isWaiting := gs.tierWaits[name]; isWaiting && wanted == offset {
		gs.failPolls(l, name, offset, err)
	}
	if !gs.isScanning(name) {
		gs.finishImmediatePolls(l, name)
	}
}

// failPolls reports the result of a failed wait for the record at offset to the polls of a group. A long poll keeps
// waiting through an outage. It does nothing if err is nil.
func (gs *consumerGroups) failPolls(l *core.Loop, name string, offset record.Offset, err error) {
	outcome := tierOutcome(err)
	mustFail := func(r *Poll) bool { return outcome == model.TierLost || outcome == model.TierUnavailable && !r.Wait }
	for {
		i := slices.IndexFunc(gs.waitingPolls[name], mustFail)
		if i < 0 {
			return
		}
		r := gs.waitingPolls[name][i]
		gs.removePoll(name, i)
		r.RejectedOffset = offset
		r.finish(l, outcome)
	}
}

// onTierResult continues a scan that has waited for the record at from.
func (scan *groupScan) onTierResult(l *core.Loop, from record.Offset, err error) {
	if !scan.isCurrent() {
		return
	}
	if err == nil {
		scan.resume(l)
		return
	}
	gs := scan.groups
	gs.service.counters.ScanRetries.Add(1)
	if g := gs.Group(scan.name); g != nil && g.NextOffset == from && gs.readyCount(g) == 0 {
		gs.failPolls(l, scan.name, from, err)
	}
	l.Arm(&scan.timer, quotaRetryInterval, scan.resume)
}

// awaitDeadRecord repeats the read for a consumer's DeadLetter request once its tiered record is cached. It reports
// whether the request needs this. The shard's own requests do not wait, because queries wait for them. Their read has
// requested the record for their next round.
func (gs *consumerGroups) awaitDeadRecord(l *core.Loop, r *Settle) bool {
	if r.isAutomatic || !errors.Is(r.readErr, model.ErrTierUnavailable) {
		return false
	}
	gs.shard.Log().WhenCached(l, r.Offset, func(l *core.Loop, err error) {
		r.readErr = err
		if err != nil {
			gs.submitDeadLetter(l, r)
			return
		}
		gs.readForDeadLetter(r, r.readCopyOffset)
	})
	return true
}
