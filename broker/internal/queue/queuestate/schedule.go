package queuestate

import (
	"cmp"
	"slices"

	"felix/wal/record"
)

// This file decides which records a group admits and which it defers. The package comment explains both terms.

// A ScannedRecord holds the attributes of a record that determine when it may be delivered.
type ScannedRecord struct {
	Offset    record.Offset
	KeyHash   uint64 // from KeyHashOf; 0 if the record is not ordered
	DueMicros int64  // the delivery time in Unix microseconds, or 0
}

// KeyHashOf returns the nonzero number by which a group identifies a key, or 0 if key is nil. Two keys
// with the same number are ordered as if they were one key.
func KeyHashOf(key []byte) uint64 {
	if key == nil {
		return 0
	}
	return max(record.KeyHash(key), 1)
}

// Admission holds the input of Group.Admit.
type Admission struct {
	NowMicros int64           // wall-clock time in Unix microseconds
	Scanned   []ScannedRecord // the records that follow the group's NextOffset, in order
	// ScannedTo is the end of the offsets that Scanned covers. The group passes those that Scanned lacks.
	ScannedTo record.Offset
	// RetryOffsetMicros is the time on the clock of leases and retry delays minus NowMicros.
	RetryOffsetMicros int64
	// MaxAdmitted and MaxDeferred limit the records that the call admits and defers. MaxKeyBlocked limits
	// the deferred records that are already due.
	MaxAdmitted, MaxDeferred, MaxKeyBlocked int
	// IsHeld, if not nil, reports whether a record whose key is free in this shard must wait nevertheless.
	// The record is then deferred, and is not admitted before Group.RecheckHeld.
	IsHeld func(keyHash uint64, offset record.Offset) bool
}

// A Plan is the working memory of Group.Admit and Group.DeferRetries. The zero value is ready for use, and
// all groups of an event loop can share it.
type Plan struct {
	admitted, deferred, undeferred []deferredRecord
	redrives                       []record.Offset
	buf                            []byte
}

func (p *Plan) reset() {
	p.admitted = p.admitted[:0]
	p.deferred = p.deferred[:0]
	p.undeferred = p.undeferred[:0]
	p.redrives = p.redrives[:0]
}

// Admit makes records available to polls: first the waiting records whose time and turn have come, and then
// the scanned records. It defers the scanned records that may not be delivered yet, and advances NextOffset
// past all scanned records that it has handled. The group must be part of its State.
//
// isBacklogFull reports that the next scanned record had to be deferred, but a limit prevented that.
func (g *Group) Admit(p *Plan, a Admission, write WriteFunc) (isBacklogFull bool) {
	p.reset()
	x := g.ensureIndex()
	p.planWaitingRecords(x, &a)
	handled := p.planScannedRecords(x, &a)
	isBacklogFull = handled < len(a.Scanned) && a.MaxAdmitted > 0
	next := max(g.NextOffset, a.ScannedTo)
	if handled < len(a.Scanned) {
		next = a.Scanned[handled].Offset
	}

	// Records are added before they are removed, so that their keys never appear to be free.
	if next > g.NextOffset || len(p.admitted) > 0 {
		p.buf = g.appendChange(p.buf[:0], opAdmit, uint64(next))
		p.buf = appendRecordList(p.buf, p.admitted)
		write(g.Partition, p.buf)
	}
	for _, o := range p.redrives {
		p.buf = g.appendImmediateRedrive(p.buf[:0], o)
		write(g.Partition, p.buf)
	}
	g.writeByBlock(p, opDefer, p.deferred, write)
	g.writeByBlock(p, opUndefer, p.undeferred, write)
	g.state.updateTotals(g)
	return isBacklogFull
}

// planWaitingRecords admits the waiting records that are due and whose keys are free. It lowers a.MaxAdmitted.
func (p *Plan) planWaitingRecords(x *index, a *Admission) {
	for ; a.MaxAdmitted > 0; a.MaxAdmitted-- {
		r, isRedrive, ok := x.takeDue(a)
		if !ok {
			break
		}
		if isRedrive {
			p.redrives = append(p.redrives, r.offset)
			continue
		}
		r.dueMicros = 0
		p.undeferred = append(p.undeferred, r)
	}
	slices.SortFunc(p.undeferred, func(a, b deferredRecord) int { return cmp.Compare(a.offset, b.offset) })
	p.admitted = append(p.admitted, p.undeferred...)
}

// planScannedRecords admits or defers scanned records until a limit is reached, and returns their number. It
// lowers the limits in a.
func (p *Plan) planScannedRecords(x *index, a *Admission) (handled int) {
	for i, scanned := range a.Scanned {
		r := deferredRecord{offset: scanned.Offset, keyHash: scanned.KeyHash}
		_, isKeyBusy := x.keys[r.keyHash]
		switch isDelayed := scanned.DueMicros > a.NowMicros; {
		case a.MaxAdmitted <= 0:
			return i
		case !isDelayed && !isKeyBusy && !a.isHeld(r):
			p.admitted = append(p.admitted, r)
			a.MaxAdmitted--
		case a.MaxDeferred <= 0 || !isDelayed && a.MaxKeyBlocked <= 0:
			return i
		default:
			if isDelayed {
				r.dueMicros = scanned.DueMicros
			} else {
				a.MaxKeyBlocked--
			}
			p.deferred = append(p.deferred, r)
			a.MaxDeferred--
		}
		if r.keyHash != 0 && !isKeyBusy {
			x.storeKey(r.keyHash, keyState{isPlanned: true})
		}
	}
	return len(a.Scanned)
}

// DeferRetries moves up to max records that are in a retry delay from the records in flight to the deferred
// records.
func (g *Group) DeferRetries(p *Plan, max int, write WriteFunc) {
	p.reset()
	for _, e := range g.inFlight.entries {
		// A redriven record stays, because only an entry in flight can refer to its copy.
		if e.state == stateRetryDelay && e.changelogCopyOffset == 0 && len(p.deferred) < max {
			p.deferred = append(p.deferred, deferredRecord{e.offset, e.deadlineMicros, e.keyHash, e.attempts})
		}
	}
	g.writeByBlock(p, opDefer, p.deferred, write)
	g.writeSettles(p, p.deferred, write)
}

// writeSettles removes sorted records from the records in flight, with one change for each consecutive range.
func (g *Group) writeSettles(p *Plan, records []deferredRecord, write WriteFunc) {
	for rest := records; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].offset == rest[n-1].offset+1 {
			n++
		}
		p.buf = g.AppendSettle(p.buf[:0], rest[0].offset, rest[n-1].offset+1)
		write(g.Partition, p.buf)
		rest = rest[n:]
	}
}

// waitingRecord returns the redriven dead letter or the deferred record at o, and whether there is either.
func (g *Group) waitingRecord(o record.Offset) (r deferredRecord, isRedrive, ok bool) {
	if e := g.deadLetters.get(o); e.state == stateRedriveWaiting {
		return deferredRecord{offset: o, keyHash: e.keyHash}, true, true
	}
	r, ok = g.deferred().get(o)
	return r, false, ok
}

// waitingCount returns the number of deferred records and of redriven dead letters that wait for their key.
func (g *Group) waitingCount() int {
	return g.deferred().len() + g.deadLetters.countsByState[stateRedriveWaiting]
}

// HasWaitingRecords reports whether the group has records that only Admit can make available.
func (g *Group) HasWaitingRecords() bool { return g.waitingCount() > 0 }

// IsWaiting reports whether the record at o is deferred, or is a redriven dead letter that waits for its key.
func (g *Group) IsWaiting(o record.Offset) bool {
	_, _, ok := g.waitingRecord(o)
	return ok
}

// NextDueMicros returns a wall-clock time before which no waiting record becomes due, in Unix microseconds.
// ok is false if the passing of time cannot make any record available. It requires a preceding Admit.
// See Admission for retryOffsetMicros.
func (g *Group) NextDueMicros(retryOffsetMicros int64) (micros int64, ok bool) {
	if g.index == nil {
		return 0, false
	}
	q, micros := g.index.nextDue(retryOffsetMicros)
	return micros, q != nil
}

// UncommittedDeferrals returns the number of records that uncommitted changes have deferred. Each needs
// an undo record.
func (s *State) UncommittedDeferrals() int { return s.uncommittedDeferrals }

// RestartLeases makes every lease that has a duration run for that duration from now on. A new leader calls
// it, because a standalone broker cannot tell downtime from a clock that was set forward, and a lease that
// ended early would let two consumers work on one key.
func (g *Group) RestartLeases(nowMicros int64) {
	for _, e := range g.inFlight.entries {
		if e.state == stateLeased && e.leaseMillis != 0 {
			e.deadlineMicros = nowMicros + 1000*int64(e.leaseMillis)
			g.inFlight.put(e)
		}
	}
}
