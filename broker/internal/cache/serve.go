package cache

import (
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file executes cache requests.

// A call is a Request in progress. The separate type keeps the callback methods out of
// the exported API.
type call Request

// Submit executes r, or forwards it to the shard's leader, and reports the result to r.Done.
// It runs on the shard's loop and does not block. Requests execute in submission order. Each
// response waits only for the commit of the state that it depends on, so responses may be
// reordered.
func Submit(l *core.Loop, s *shard.Shard, r *Request) {
	l.AssertOwner()
	if s.MustQueue() {
		route.Enqueue(l, s.Target(), (*outboundRequest)(r), false)
		return
	}
	submitLocal(l, s, r)
}

// submitLocal resets the response fields of r and executes it on this broker.
func submitLocal(l *core.Loop, s *shard.Shard, r *Request) {
	r.Outcome = model.Pending
	r.Applied, r.Found = false, false
	r.CurrentVersion, r.Counter, r.ValueBytes = 0, 0, 0
	r.Result = r.Result[:0]
	r.store = storeOf(s)
	r.wroteChange, r.needsDiskRead = false, false
	r.readErr = nil
	r.store.changelog.Submit(l, (*call)(r))
}

// SpaceNeeded implements changelog.Request.
func (r *call) SpaceNeeded() (bytes int, mayUseReserve bool) {
	if r.Op.IsRead() {
		return 0, false
	}
	if r.Idempotent {
		bytes = changelog.HeaderBytes + dedup.WriteResultBytes
	}
	return bytes + len(r.Key) + len(r.Value) + changeOverheadBytes, r.Op.isDelete()
}

// Serve implements changelog.Request. It evaluates the condition, appends the resulting change, and
// waits for its commit.
func (r *call) Serve(l *core.Loop, o model.Outcome) {
	if o != model.Pending {
		r.finish(l, o)
		return
	}
	c := r.store
	r.servedTerm = c.shard.Term()
	digest := uint64(0)
	if r.Idempotent {
		digest = r.digest()
		if w, expected, o := c.idempotentWriters.Check(r.ProducerID, r.Sequence, digest); o != model.Appended {
			r.respondOutOfSequence(l, &w, expected, o)
			return
		}
		if !c.changelog.HasMemoryForChange() {
			r.finish(l, model.KeyMemoryFull)
			return
		}
	}
	now := c.changelog.NowMicros(l) / 1000
	if r.Op == ListCounters {
		r.listCounters(l, now)
		return
	}
	e := c.Lookup(r.Op.isForCounter(), r.Key, now)
	r.Outcome = model.Succeeded
	if e.Found && !e.PossiblyStale {
		r.Found, r.CurrentVersion, r.ValueBytes = true, e.Version+c.shard.VersionBase, e.ValueBytes
	}
	if !r.Found {
		e.Counter, e.ExpiresMillis = 0, 0 // an expired counter starts again
	}
	wait := e.RequiredCommitOffset
	change := cachestate.Change{Key: r.Key}
	conditionFailed := r.Condition == IfAbsent && e.Found ||
		r.Condition == IfVersion && (!e.Found || r.CurrentVersion != r.Version)
	admission := model.Pending
	if !e.Found && !conditionFailed && (r.Op == PutValue || r.Op == AddCounter) {
		admission = c.admitKeys(1, cachestate.NewKeyBytes(len(r.Key)))
	}
	switch {
	case e.PossiblyStale && (r.Condition != Always || r.Op != PutValue && !r.Op.isDelete()):
		r.Outcome = model.PossiblyStale
	case conditionFailed:
		// The condition failed. The response reports the current state.
	case admission != model.Pending:
		r.Outcome = admission
	case r.returnsValue() && r.Found && r.MaxResultBytes > 0 && e.ValueBytes > r.MaxResultBytes:
		r.finish(l, model.TooLarge)
		return
	case r.Op == GetValue && e.Found:
		r.fetchValue(&e)
	case r.Op == GetCounter, r.Op == GetValue:
		r.Counter = e.Counter
	case r.Op == PutValue:
		change.Op, change.Value = cachestate.Put, r.Value
		if r.TTL > 0 {
			change.ExpiresMillis = cachestate.LimitExpiry(now + r.TTL.Milliseconds())
			c.scheduleExpiry(l, r.TTL)
		}
	case r.Op == DeleteValue:
		r.Applied = true
		if r.Found && r.returnsValue() {
			r.fetchValue(&e)
		}
		if e.Found || e.PossiblyStale {
			change.Op = cachestate.Delete
		}
	case r.Op == DeleteCounter:
		r.Counter = e.Counter
		if e.Found || e.PossiblyStale {
			change.Op = cachestate.DeleteCounter
		}
	case r.Op == AddCounter:
		change.Op, change.Counter = cachestate.SetCounter, e.Counter+r.Delta
		change.ExpiresMillis = e.ExpiresMillis
		if r.TTL > 0 && e.ExpiresMillis == 0 {
			change.ExpiresMillis = cachestate.LimitExpiry(now + r.TTL.Milliseconds())
			c.scheduleExpiry(l, r.TTL)
		}
		if (change.Counter > e.Counter) != (r.Delta > 0) && r.Delta != 0 {
			change.Op = 0
			r.Outcome = model.CounterOverflow
		}
	}
	if change.Op != 0 {
		at := c.appendChange(l, &change)
		r.wroteChange, r.Applied = true, true
		wait = at + 1
		if !r.Op.isDelete() {
			r.Counter = change.Counter
			r.CurrentVersion = at + c.shard.VersionBase
		}
	}
	if r.Idempotent && (r.Outcome == model.Succeeded || r.Outcome == model.CounterOverflow) {
		flags := bitIf(r.Applied, dedup.WriteApplied) | bitIf(r.Found, dedup.WriteFound) |
			bitIf(r.Outcome == model.CounterOverflow, dedup.WriteOverflowed)
		w := dedup.WriteResult{Digest: digest, Value: uint64(r.CurrentVersion), Flags: flags}
		if r.Op.isForCounter() {
			w.Value = uint64(r.Counter)
		}
		wait = appendResult(l, c.changelog, r.ProducerID, r.Sequence, w) + 1
		r.wroteChange = true
	}
	if r.needsDiskRead && !c.IsCommitted(r.valueOffset) {
		// a copy made by a rewrite is readable only after its commit
		wait = max(wait, r.valueOffset+1)
	}
	if wait == 0 && !r.needsDiskRead {
		r.finish(l, r.Outcome)
		return
	}
	c.changelog.WaitForCommit(l, wait, r)
}

// counterPageBytes is the encoded size at which a page of ListCounters ends.
const counterPageBytes = 4 << 10

// listCounters serves ListCounters. The next cursor travels in the field Counter; see Page.
func (r *call) listCounters(l *core.Loop, nowMillis int64) {
	clockOffsetMillis := r.store.changelog.ClockOffsetMicros(l) / 1000
	page := r.store.ListCounters(r.Result, r.Cursor, r.Key, nowMillis, clockOffsetMillis, counterPageBytes)
	if r.MaxResultBytes > 0 && len(page.Encoded) > r.MaxResultBytes {
		r.ValueBytes = len(page.Encoded)
		r.finish(l, model.TooLarge)
		return
	}
	r.Outcome = model.Succeeded
	r.Result = page.Encoded
	r.Counter = int64(page.NextCursor)
	if page.RequiredCommitOffset == 0 {
		r.finish(l, model.Succeeded)
		return
	}
	r.store.changelog.WaitForCommit(l, page.RequiredCommitOffset, r)
}

// respondOutOfSequence completes an idempotent write whose sequence number is not the next expected
// number. If o is Duplicate, the response is the saved result w. Otherwise the write is rejected
// with o.
func (r *call) respondOutOfSequence(l *core.Loop, w *dedup.WriteResult, expected uint64, o model.Outcome) {
	if o != model.Duplicate {
		r.ExpectedSequence = expected
		r.finish(l, o)
		return
	}
	r.Outcome = model.Succeeded
	r.Applied = w.Flags&dedup.WriteApplied != 0
	r.Found = w.Flags&dedup.WriteFound != 0
	if w.Flags&dedup.WriteOverflowed != 0 {
		r.Outcome = model.CounterOverflow
	}
	if r.Op.isForCounter() {
		r.Counter = int64(w.Value)
	} else {
		r.CurrentVersion = record.Offset(w.Value)
	}
	r.wroteChange = true
	r.store.changelog.WaitForCommit(l, w.Offset+1, r)
}

// bitIf returns bit if set is true, and 0 otherwise.
func bitIf(set bool, bit uint8) uint8 {
	if set {
		return bit
	}
	return 0
}

// returnsValue reports whether the response includes the value that was found.
func (r *call) returnsValue() bool {
	return r.Op == GetValue || r.Op == DeleteValue && r.Condition == Always && !r.Idempotent
}

// fetchValue copies the value of e to Result if it is in memory. Otherwise it protects the value
// from being trimmed from the log, and OnCommitted later starts the disk read.
func (r *call) fetchValue(e *cachestate.Entry) {
	if value, ok := r.store.Value(e); ok {
		r.Result = append(r.Result, value...)
		return
	}
	r.needsDiskRead = true
	r.valueOffset = e.Offset
	r.diskReadIndex = len(r.store.diskReads)
	r.store.diskReads = append(r.store.diskReads, r)
}

// OnCommitted implements changelog.CommitWaiter.
func (r *call) OnCommitted(l *core.Loop, ok bool) {
	switch {
	case !ok && r.wroteChange:
		r.Outcome = r.store.shard.AbandonedOutcome()
	case !ok && !r.store.shard.ServedLocally():
		r.Outcome = model.NotLeader
	case !ok:
		r.Outcome = model.StorageFailed
	case r.needsDiskRead:
		r.store.shard.Log().Submit(logread.Small, r.readValueOffCore)
		return
	}
	r.unpinValue()
	r.finish(l, r.Outcome)
}

// readValueOffCore reads the value from the log on a goroutine of the read scheduler, and posts r back
// to the loop.
func (r *call) readValueOffCore() {
	change, err := r.store.changelog.ReadOffCore(r.valueOffset)
	if c := (cachestate.Change{}); err == nil && c.Parse(r.valueOffset, change) {
		r.Result = append(r.Result, c.Value...)
	} else if err == nil {
		err = fmt.Errorf("read cache value: change at offset %d is not a valid value", r.valueOffset)
	}
	r.readErr = err
	_ = r.store.shard.Host().Loop().PostOffCore(r) // fails only if the loop has stopped
}

// Run implements core.Task. It completes the request on the loop after readValueOffCore, and keeps
// the value in memory.
func (r *call) Run(l *core.Loop) {
	r.unpinValue()
	if r.readErr != nil {
		r.Outcome = r.store.readErrorOutcome(r.readErr)
		if r.Outcome == model.NotLeader && r.wroteChange {
			r.Outcome = model.LeaderLost
		}
	} else if !r.store.changelog.Closed() {
		r.store.CacheValue(r.Key, r.valueOffset, r.Result)
	}
	r.finish(l, r.Outcome)
}

// unpinValue allows the log to be trimmed past the value that fetchValue pinned.
func (r *call) unpinValue() {
	if !r.needsDiskRead {
		return
	}
	reads := r.store.diskReads
	last := len(reads) - 1
	reads[r.diskReadIndex], reads[last].diskReadIndex = reads[last], r.diskReadIndex
	reads[last] = nil
	r.store.diskReads = reads[:last]
}

// finish completes the request with o. If leadership was lost, it forwards the request to the new
// leader instead.
func (r *call) finish(l *core.Loop, o model.Outcome) {
	s := r.store.shard
	r.Outcome = o
	switch {
	case o == model.NotLeader || o == model.LeaderLost:
		route.Enqueue(l, s.Target(), (*outboundRequest)(r), o == model.LeaderLost)
	case !r.wroteChange &&
		(o == model.Succeeded || o == model.CounterOverflow || o == model.SequenceGap || o == model.UnknownProducer):
		// A read needs a leadership check. For a write, the commit already proves leadership.
		s.CheckLeadership(l, r.servedTerm, r)
	default:
		r.OnLeadershipChecked(l, true)
	}
}

// OnLeadershipChecked implements lane.LeadershipWaiter. It updates the metrics and calls Done.
func (r *call) OnLeadershipChecked(l *core.Loop, ok bool) {
	if !ok {
		r.finish(l, model.NotLeader)
		return
	}
	o := r.FinalOutcome(r.Outcome)
	r.Outcome = o
	switch counters := &r.store.core.counters; {
	case o == model.KeyMemoryFull, o == model.KeyQuotaReached:
		counters.KeysRejected.Add(1)
	case o == model.Succeeded:
		counters.Requests[r.Op].Add(1)
		if r.Op == GetValue && !r.Found {
			counters.Misses.Add(1)
		} else if r.Op == GetValue {
			counters.Hits.Add(1)
		}
		if r.needsDiskRead {
			counters.DiskReads.Add(1)
		}
	}
	r.Done.OnCacheResponse(l, (*Request)(r))
}

// readErrorOutcome maps the error of a failed value read to an Outcome.
func (c *store) readErrorOutcome(err error) model.Outcome {
	_, corrupt := errors.AsType[*wal.CorruptionError](err)
	// a live value is trimmed only after corruption
	_, trimmed := errors.AsType[*wal.TrimmedError](err)
	switch {
	case c.shard.Stream().Deleted():
		return model.StreamDeleted
	case c.shard.Current() != c.shard: // the lane may have deleted the value during the read
		return model.NotLeader
	case corrupt || trimmed:
		return model.PossiblyStale
	}
	return model.StorageFailed
}
