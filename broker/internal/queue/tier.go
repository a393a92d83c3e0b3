package queue

import (
	"errors"
	"time"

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

// A tierGate keeps polls from leasing records that are only in the object store, and has those records cached.
type tierGate struct {
	store   *store
	waiting *waitingPolls
	waker   pollWaker

	waits      map[string]record.Offset // the tiered record that each group waits for
	failsUntil time.Duration            // loop time; see tierFailureMemory
}

// isWaiting reports whether the named group waits for a tiered record.
func (t *tierGate) isWaiting(name string) bool {
	_, isWaiting := t.waits[name]
	return isWaiting
}

// localStart returns the offset from which on no read needs the object store.
func (t *tierGate) localStart() record.Offset {
	return max(t.store.shard.Durable().LiveStart(), t.store.shard.Log().CorruptCopiesEnd())
}

// selectReadable is like g.SelectRecords, but stops at the first record that would have to wait for the object store.
// If no record precedes it, the group's polls are served again when it has arrived. While the store is failing, local
// records overtake it. dst must be empty.
func (t *tierGate) selectReadable(
	l *core.Loop, g *queuestate.Group, dst []queuestate.RecordRange, p queuestate.Poll,
) []queuestate.RecordRange {
	claims := g.SelectRecords(dst, p)
	if len(claims) == 0 || t.localStart() == 0 {
		return claims
	}
	if cached := t.cachedPrefix(claims); len(cached) > 0 {
		return cached
	}
	t.await(l, g.Name, claims[0].From)
	if l.Now() >= t.failsUntil {
		return dst
	}
	p.ReadableOffset = t.localStart()
	return g.SelectRecords(dst, p)
}

// cachedPrefix shortens claims to their leading records that are local or cached.
func (t *tierGate) cachedPrefix(claims []queuestate.RecordRange) []queuestate.RecordRange {
	var from, to record.Offset // known to be cached
	for i, run := range claims {
		if run.ChangelogCopyOffset != 0 || run.From >= t.localStart() {
			continue
		}
		if run.From < from || run.From >= to {
			from, to = run.From, t.store.shard.Log().CachedEnd(run.From)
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
func (t *tierGate) mayOffer(l *core.Loop, g *queuestate.Group, p queuestate.Poll) bool {
	if g.AvailableCount(p.EndOffset, p.MaxInFlight, p.HoldsOtherRecords) == 0 {
		return false
	}
	if t.localStart() == 0 {
		return true
	}
	var first [1]queuestate.RecordRange
	p.MaxRecords = 1
	return len(t.selectReadable(l, g, first[:0], p)) > 0
}

// await serves the polls of the named group once the record at offset is cached, and fails them if it cannot be read.
// A group has one wait at a time, so further calls only replace the wanted offset.
func (t *tierGate) await(l *core.Loop, name string, offset record.Offset) {
	if t.waits == nil {
		t.waits = make(map[string]record.Offset)
	}
	_, isWaiting := t.waits[name]
	t.waits[name] = offset
	if !isWaiting {
		t.store.shard.Log().WhenCached(l, offset, func(l *core.Loop, err error) { t.onResult(l, name, offset, err) })
	}
}

// onResult ends the wait that await has started.
func (t *tierGate) onResult(l *core.Loop, name string, offset record.Offset, err error) {
	delete(t.waits, name)
	if len(t.waits) == 0 {
		t.waits = nil
	}
	if !t.store.isActive() {
		return
	}
	t.failsUntil = 0
	if errors.Is(err, model.ErrTierUnavailable) {
		t.failsUntil = l.Now() + tierFailureMemory
	}
	// The polls are served first, because a seek or a trim may have made the record irrelevant.
	t.waker.servePolls(l, name)
	if wanted, isWaiting := t.waits[name]; isWaiting && wanted == offset {
		t.waiting.failTierRead(l, name, offset, err)
	}
	t.waker.finishIfIdle(l, name)
}
