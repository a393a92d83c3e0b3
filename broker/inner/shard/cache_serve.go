package shard

import (
	"errors"
	"fmt"

	"felix/broker/inner/cache"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file answers requests about keys.

// A cacheCall is a CacheRequest on its way.
type cacheCall CacheRequest

// SubmitCache answers r, which the shard of a cache takes on its loop. Requests are carried out in the order in which they
// come; an answer waits until what it speaks of is committed, and for nothing else.
func (s *Shard) SubmitCache(l *core.Loop, r *CacheRequest) {
	l.AssertOwner()
	if ln := s.forwardingLane(); ln != nil {
		ln.queueOutbound(l, outboundRequest{shard: s, cache: r})
		return
	}
	s.submitCacheLocal(l, r)
}

func (s *Shard) submitCacheLocal(l *core.Loop, r *CacheRequest) {
	r.Outcome, r.Applied, r.Found, r.CurrentVersion, r.Result, r.Counter, r.ValueBytes = Pending, false, false, 0, r.Result[:0], 0, 0
	cl := s.ensureChangelog()
	r.store, r.wroteChange, r.onDisk, r.readErr = s.store, false, false, nil
	cl.submit(l, (*cacheCall)(r))
}

// Needs implements asker.
func (r *cacheCall) SpaceNeeded() (bytes int, mayUseReserve bool) {
	if r.Op == GetValue || r.Op == GetCounter {
		return 0, false
	}
	if r.Idempotent {
		bytes = changeHeaderBytes + writeResultBytes
	}
	return bytes + len(r.Key) + len(r.Value) + cacheChangeOverheadBytes, r.Op == DeleteValue
}

// Serve implements asker.
func (r *cacheCall) Serve(l *core.Loop, o Outcome) {
	if o != Pending {
		r.finish(l, o)
		return
	}
	c := r.store
	r.servedTerm = c.shard.term()
	digest := uint64(0)
	if r.Idempotent {
		digest = r.digest()
		if w, expected, o := c.writers.checkSequence(r.ProducerID, r.Sequence, digest); o != Appended {
			r.respondOutOfSequence(l, &w, expected, o)
			return
		}
	}
	now := c.shard.host.steadyMicros(l) / 1000
	e := c.Look(r.Op == GetCounter || r.Op == AddCounter, r.Key, now)
	r.Outcome = Succeeded
	if e.Found && !e.Doubtful {
		r.Found, r.CurrentVersion, r.ValueBytes = true, e.Version+c.shard.versionBase, e.Size
	}
	wait := e.Wait
	change := cache.Change{Key: r.Key}
	switch {
	case e.Doubtful && (r.Condition != Always || r.Op != PutValue && r.Op != DeleteValue):
		r.Outcome = PossiblyStale
	case r.Condition == IfAbsent && e.Found, r.Condition == IfVersion && (!e.Found || r.CurrentVersion != r.Version):
		// The answer says what is there instead.
	case !e.Found && (r.Op == PutValue || r.Op == AddCounter) && c.keyMemoryFull():
		r.Outcome = KeyMemoryFull
	case r.returnsValue() && r.Found && r.MaxResultBytes > 0 && e.Size > r.MaxResultBytes:
		r.finish(l, TooLarge)
		return
	case r.Op == GetValue && e.Found:
		r.fetchValue(&e)
	case r.Op == GetCounter, r.Op == GetValue:
		r.Counter = e.Sum
	case r.Op == PutValue:
		change.Op, change.Value = cache.Put, r.Value
		if r.TTL > 0 {
			change.Expires = now + r.TTL.Milliseconds()
			c.scheduleExpiry(l, r.TTL)
		}
	case r.Op == DeleteValue:
		r.Applied = true
		if r.Found && r.returnsValue() {
			r.fetchValue(&e)
		}
		if e.Found || e.Doubtful {
			change.Op = cache.Delete
		}
	case r.Op == AddCounter:
		change.Op, change.Sum = cache.SetSum, e.Sum+r.Delta
		if (change.Sum > e.Sum) != (r.Delta > 0) && r.Delta != 0 {
			change.Op, r.Outcome = 0, CounterOverflow
		}
	}
	if change.Op != 0 {
		at := c.appendChange(l, &change)
		r.wroteChange, r.Applied, r.Counter, wait = true, true, change.Sum, at+1
		if change.Op != cache.Delete {
			r.CurrentVersion = at + c.shard.versionBase
		}
	}
	if r.Idempotent && (r.Outcome == Succeeded || r.Outcome == CounterOverflow) {
		w := writeResult{digest: digest, value: uint64(r.CurrentVersion), flags: bitIf(r.Applied, writeApplied) | bitIf(r.Found, writeFound) |
			bitIf(r.Outcome == CounterOverflow, writeOverflowed)}
		if r.Op == AddCounter {
			w.value = uint64(r.Counter)
		}
		r.wroteChange, wait = true, c.writers.appendResult(l, c.changelog, r.ProducerID, r.Sequence, w)+1
	}
	if r.onDisk && !c.Committed(r.valueOffset) {
		wait = max(wait, r.valueOffset+1) // a copy, which cannot be read before
	}
	if wait == 0 && !r.onDisk {
		r.finish(l, r.Outcome)
		return
	}
	c.changelog.waitForCommit(l, wait, r)
}

// repeat answers a write that is not the next one of its producer: with what the first try was told.
func (r *cacheCall) respondOutOfSequence(l *core.Loop, w *writeResult, expected uint64, o Outcome) {
	if o != Duplicate {
		r.ExpectedSequence = expected
		r.finish(l, o)
		return
	}
	r.Outcome, r.Applied, r.Found = Succeeded, w.flags&writeApplied != 0, w.flags&writeFound != 0
	if w.flags&writeOverflowed != 0 {
		r.Outcome = CounterOverflow
	}
	if r.Op == AddCounter {
		r.Counter = int64(w.value)
	} else {
		r.CurrentVersion = record.Offset(w.value)
	}
	r.wroteChange = true
	r.store.changelog.waitForCommit(l, w.offset+1, r)
}

func bitIf(set bool, bit uint8) uint8 {
	if set {
		return bit
	}
	return 0
}

// returnsValue says that the answer has the value which was found.
func (r *cacheCall) returnsValue() bool {
	return r.Op == GetValue || r.Op == DeleteValue && r.Condition == Always && !r.Idempotent
}

// take has the answer get the value of an entry: now, or from the log once the answer has nothing else to wait for.
func (r *cacheCall) fetchValue(e *cache.Entry) {
	if value, ok := r.store.Value(e); ok {
		r.Result = append(r.Result, value...)
		return
	}
	r.onDisk, r.valueOffset, r.readIndex = true, e.At, len(r.store.diskReads)
	r.store.diskReads = append(r.store.diskReads, r)
}

// OnCommitted implements committer.
func (r *cacheCall) OnCommitted(l *core.Loop, ok bool) {
	switch {
	case !ok && r.wroteChange:
		r.Outcome = r.store.shard.abandonedOutcome()
	case !ok && !r.store.shard.ServedLocally():
		r.Outcome = NotLeader
	case !ok:
		r.Outcome = StorageFailed
	case r.onDisk:
		r.store.shard.host.readers.submit(r.readValueOffCore)
		return
	}
	r.unpinValue()
	r.finish(l, r.Outcome)
}

// read waits for the disk in the loop's place.
func (r *cacheCall) readValueOffCore() {
	change, err := r.store.changelog.ReadOffCore(r.valueOffset)
	if c := (cache.Change{}); err == nil && c.Parse(r.valueOffset, change) {
		r.Result = append(r.Result, c.Value...)
	} else if err == nil {
		err = fmt.Errorf("the change at %d is not the value that was there", r.valueOffset)
	}
	r.readErr = err
	_ = r.store.shard.host.loop.PostOffCore(r) // an error means that nobody waits any more
}

// Run takes the value over on the loop.
func (r *cacheCall) Run(l *core.Loop) {
	r.unpinValue()
	if r.readErr != nil {
		r.Outcome = r.store.readErrorOutcome(r.readErr)
	} else if !r.store.changelog.closed {
		r.store.Keep(r.Key, r.valueOffset, r.Result)
		r.store.updateMemoryUsage()
	}
	r.finish(l, r.Outcome)
}

// unpin ends the claim on a value in the log.
func (r *cacheCall) unpinValue() {
	if !r.onDisk {
		return
	}
	reads := r.store.diskReads
	last := len(reads) - 1
	reads[r.readIndex], reads[last].readIndex = reads[last], r.readIndex
	reads[last] = nil
	r.store.diskReads = reads[:last]
}

func (r *cacheCall) finish(l *core.Loop, o Outcome) {
	s := r.store.shard
	switch r.Outcome = o; {
	case o == NotLeader || o == LeaderLost:
		s.raftLane.Load().queueOutbound(l, outboundRequest{shard: s, cache: (*CacheRequest)(r), maybeApplied: o == LeaderLost})
	case !r.wroteChange && (o == Succeeded || o == CounterOverflow || o == SequenceGap || o == UnknownProducer):
		// A change is confirmed by its commit.
		s.checkLeadership(l, r.servedTerm, r)
	default:
		r.OnLeadershipChecked(l, true)
	}
}

// OnLeadershipChecked implements confirmer.
func (r *cacheCall) OnLeadershipChecked(l *core.Loop, ok bool) {
	if !ok {
		r.finish(l, NotLeader)
		return
	}
	o := r.finalOutcome(r.Outcome)
	r.Outcome = o
	switch counters := &r.store.shard.host.cacheCounters; {
	case o == KeyMemoryFull:
		counters.KeysRejected.Add(1)
	case o == Succeeded:
		counters.Requests[r.Op].Add(1)
		if r.Op == GetValue && !r.Found {
			counters.Misses.Add(1)
		} else if r.Op == GetValue {
			counters.Hits.Add(1)
		}
		if r.onDisk {
			counters.DiskReads.Add(1)
		}
	}
	r.Done.OnCacheResponse(l, (*CacheRequest)(r))
}

// readErrorOutcome says what a value is that could not be read from the log.
func (c *cacheStore) readErrorOutcome(err error) Outcome {
	_, corrupt := errors.AsType[*wal.CorruptionError](err)
	_, trimmed := errors.AsType[*wal.TrimmedError](err) // behind damage
	switch {
	case c.shard.deleted:
		return StreamDeleted
	case corrupt || trimmed:
		return PossiblyStale
	}
	return StorageFailed
}
