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

// A keyedAsk is a KeyedRequest on its way.
type keyedAsk KeyedRequest

// AskKeyed answers r, which the shard of a cache takes on its loop. Requests are carried out in the order in which they
// come; an answer waits until what it speaks of is committed, and for nothing else.
func (s *Shard) AskKeyed(l *core.Loop, r *KeyedRequest) {
	l.AssertOwner()
	if hl := s.elsewhere(); hl != nil {
		hl.detour(l, detour{shard: s, keyed: r})
		return
	}
	s.askHere(l, r)
}

func (s *Shard) askHere(l *core.Loop, r *KeyedRequest) {
	r.Outcome, r.Applied, r.Found, r.Current, r.Result, r.Sum, r.Size = Pending, false, false, 0, r.Result[:0], 0, 0
	g := s.ledger()
	r.store, r.noted, r.cold, r.failed = s.store, false, false, nil
	g.ask(l, (*keyedAsk)(r))
}

// Needs implements asker.
func (a *keyedAsk) Needs() (bytes int, frees bool) {
	if a.Op == GetValue || a.Op == GetCounter {
		return 0, false
	}
	if a.Idempotent {
		bytes = changeBytes + writeBytes
	}
	return bytes + len(a.Key) + len(a.Value) + keyedOverhead, a.Op == DeleteValue
}

// Serve implements asker.
func (a *keyedAsk) Serve(l *core.Loop, o Outcome) {
	if o != Pending {
		a.finish(l, o)
		return
	}
	c := a.store
	a.served = c.shard.term()
	digest := uint64(0)
	if a.Idempotent {
		digest = a.digest()
		if w, expected, o := c.writers.judge(a.ProducerID, a.Sequence, digest); o != Appended {
			a.repeat(l, &w, expected, o)
			return
		}
	}
	now := c.shard.host.steadyMicros(l) / 1000
	e := c.Look(a.Op == GetCounter || a.Op == AddCounter, a.Key, now)
	a.Outcome = Answered
	if e.Found && !e.Doubtful {
		a.Found, a.Current, a.Size = true, e.Version+c.shard.versionBase, e.Size
	}
	wait := e.Wait
	change := cache.Change{Key: a.Key}
	switch {
	case e.Doubtful && (a.If != Always || a.Op != PutValue && a.Op != DeleteValue):
		a.Outcome = Doubtful
	case a.If == IfAbsent && e.Found, a.If == IfVersion && (!e.Found || a.Current != a.Version):
		// The answer says what is there instead.
	case !e.Found && (a.Op == PutValue || a.Op == AddCounter) && c.full():
		a.Outcome = KeysFull
	case a.returnsValue() && a.Found && a.MaxResult > 0 && e.Size > a.MaxResult:
		a.finish(l, TooLarge)
		return
	case a.Op == GetValue && e.Found:
		a.take(&e)
	case a.Op == GetCounter, a.Op == GetValue:
		a.Sum = e.Sum
	case a.Op == PutValue:
		change.Op, change.Value = cache.Put, a.Value
		if a.TTL > 0 {
			change.Expires = now + a.TTL.Milliseconds()
			c.expireBy(l, a.TTL)
		}
	case a.Op == DeleteValue:
		a.Applied = true
		if a.Found && a.returnsValue() {
			a.take(&e)
		}
		if e.Found || e.Doubtful {
			change.Op = cache.Delete
		}
	case a.Op == AddCounter:
		change.Op, change.Sum = cache.SetSum, e.Sum+a.Delta
		if (change.Sum > e.Sum) != (a.Delta > 0) && a.Delta != 0 {
			change.Op, a.Outcome = 0, SumOverflow
		}
	}
	if change.Op != 0 {
		at := c.note(l, &change)
		a.noted, a.Applied, a.Sum, wait = true, true, change.Sum, at+1
		if change.Op != cache.Delete {
			a.Current = at + c.shard.versionBase
		}
	}
	if a.Idempotent && (a.Outcome == Answered || a.Outcome == SumOverflow) {
		w := write{digest: digest, value: uint64(a.Current), flags: flag(a.Applied, writeApplied) | flag(a.Found, writeFound) |
			flag(a.Outcome == SumOverflow, writeOverflowed)}
		if a.Op == AddCounter {
			w.value = uint64(a.Sum)
		}
		a.noted, wait = true, c.writers.note(l, c.ledger, a.ProducerID, a.Sequence, w)+1
	}
	if a.cold && !c.Committed(a.at) {
		wait = max(wait, a.at+1) // a copy, which cannot be read before
	}
	if wait == 0 && !a.cold {
		a.finish(l, a.Outcome)
		return
	}
	c.ledger.wait(l, wait, a)
}

// repeat answers a write that is not the next one of its producer: with what the first try was told.
func (a *keyedAsk) repeat(l *core.Loop, w *write, expected uint64, o Outcome) {
	if o != Duplicate {
		a.Expected = expected
		a.finish(l, o)
		return
	}
	a.Outcome, a.Applied, a.Found = Answered, w.flags&writeApplied != 0, w.flags&writeFound != 0
	if w.flags&writeOverflowed != 0 {
		a.Outcome = SumOverflow
	}
	if a.Op == AddCounter {
		a.Sum = int64(w.value)
	} else {
		a.Current = record.Offset(w.value)
	}
	a.noted = true
	a.store.ledger.wait(l, w.at+1, a)
}

func flag(set bool, bit uint8) uint8 {
	if set {
		return bit
	}
	return 0
}

// returnsValue says that the answer has the value which was found.
func (a *keyedAsk) returnsValue() bool {
	return a.Op == GetValue || a.Op == DeleteValue && a.If == Always && !a.Idempotent
}

// take has the answer get the value of an entry: now, or from the log once the answer has nothing else to wait for.
func (a *keyedAsk) take(e *cache.Entry) {
	if value, ok := a.store.Value(e); ok {
		a.Result = append(a.Result, value...)
		return
	}
	a.cold, a.at, a.place = true, e.At, len(a.store.reads)
	a.store.reads = append(a.store.reads, a)
}

// OnCommitted implements committer.
func (a *keyedAsk) OnCommitted(l *core.Loop, ok bool) {
	switch {
	case !ok && a.noted:
		a.Outcome = a.store.shard.lost()
	case !ok && !a.store.shard.Here():
		a.Outcome = NotLeader
	case !ok:
		a.Outcome = StorageFailed
	case a.cold:
		a.store.shard.host.readers.submit(a.read)
		return
	}
	a.unpin()
	a.finish(l, a.Outcome)
}

// read waits for the disk in the loop's place.
func (a *keyedAsk) read() {
	change, err := a.store.ledger.ReadOffCore(a.at)
	if c := (cache.Change{}); err == nil && c.Parse(a.at, change) {
		a.Result = append(a.Result, c.Value...)
	} else if err == nil {
		err = fmt.Errorf("the change at %d is not the value that was there", a.at)
	}
	a.failed = err
	_ = a.store.shard.host.loop.PostOffCore(a) // an error means that nobody waits any more
}

// Run takes the value over on the loop.
func (a *keyedAsk) Run(l *core.Loop) {
	a.unpin()
	if a.failed != nil {
		a.Outcome = a.store.readOutcome(a.failed)
	} else if !a.store.ledger.gone {
		a.store.Keep(a.Key, a.at, a.Result)
		a.store.charge()
	}
	a.finish(l, a.Outcome)
}

// unpin ends the claim on a value in the log.
func (a *keyedAsk) unpin() {
	if !a.cold {
		return
	}
	reads := a.store.reads
	last := len(reads) - 1
	reads[a.place], reads[last].place = reads[last], a.place
	reads[last] = nil
	a.store.reads = reads[:last]
}

func (a *keyedAsk) finish(l *core.Loop, o Outcome) {
	s := a.store.shard
	switch a.Outcome = o; {
	case o == NotLeader || o == LeaderLost:
		s.home.Load().detour(l, detour{shard: s, keyed: (*KeyedRequest)(a), unsure: o == LeaderLost})
	case !a.noted && (o == Answered || o == SumOverflow || o == SequenceGap || o == UnknownProducer):
		// A change is confirmed by its commit.
		s.confirm(l, a.served, a)
	default:
		a.OnConfirmed(l, true)
	}
}

// OnConfirmed implements confirmer.
func (a *keyedAsk) OnConfirmed(l *core.Loop, ok bool) {
	if !ok {
		a.finish(l, NotLeader)
		return
	}
	o := a.outcome(a.Outcome)
	a.Outcome = o
	switch counters := &a.store.shard.host.caches; {
	case o == KeysFull:
		counters.KeysFull.Add(1)
	case o == Answered:
		counters.Answered[a.Op].Add(1)
		if a.Op == GetValue && !a.Found {
			counters.Missed.Add(1)
		} else if a.Op == GetValue {
			counters.Hits.Add(1)
		}
		if a.cold {
			counters.Read.Add(1)
		}
	}
	a.Done.OnAnswered(l, (*KeyedRequest)(a))
}

// readOutcome says what a value is that could not be read from the log.
func (c *keyedStore) readOutcome(err error) Outcome {
	_, damaged := errors.AsType[*wal.CorruptionError](err)
	_, trimmed := errors.AsType[*wal.TrimmedError](err) // behind damage
	switch {
	case c.shard.gone:
		return StreamGone
	case damaged || trimmed:
		return Doubtful
	}
	return StorageFailed
}
