package queuestate

import (
	"iter"

	"felix/wal/record"
)

// This file finds the retries that the deletion of a range of offsets would lose. A retry is an unsettled record with a
// failed attempt. Redriven dead letters are omitted, because they have their own copy.

// retriesInFlight iterates over the retries in [from, to) that are not deferred, in offset order.
func (g *Group) retriesInFlight(from, to record.Offset) iter.Seq[entry] {
	return func(yield func(entry) bool) {
		first, _ := g.inFlight.find(from)
		for _, e := range g.inFlight.entries[first:] {
			if e.offset >= to {
				return
			}
			hasFailed := e.attempts > 1 || e.attempts == 1 && e.state != stateLeased
			if hasFailed && e.state != stateRemoved && e.changelogCopyOffset == 0 && !yield(e) {
				return
			}
		}
	}
}

// deferredRetries iterates over the deferred retries in [from, to), in offset order.
func (g *Group) deferredRetries(from, to record.Offset) iter.Seq[deferredRecord] {
	return func(yield func(deferredRecord) bool) {
		for _, b := range g.deferred().blocksIn(from, to) {
			for r := range b.all() {
				if r.attempts > 0 && from <= r.offset && r.offset < to && !yield(r) {
					return
				}
			}
		}
	}
}

// FirstRetry returns the offset of the first retry in [from, to), or to if there is none.
func (g *Group) FirstRetry(from, to record.Offset) record.Offset {
	for e := range g.retriesInFlight(from, to) {
		to = e.offset
		break
	}
	for r := range g.deferredRetries(from, to) {
		return r.offset
	}
	return to
}

// AppendIdleRetries appends to dst the offsets of the retries in [from, to) that are in flight and not leased, until
// dst has the length limit. It omits the results of AppendExhaustedOffsets.
func (g *Group) AppendIdleRetries(dst []record.Offset, from, to record.Offset, limit int) []record.Offset {
	for e := range g.retriesInFlight(from, to) {
		if len(dst) >= limit {
			break
		}
		if e.state != stateLeased && e.state != stateAttemptsExhausted {
			dst = append(dst, e.offset)
		}
	}
	return dst
}

// AdmitRetries admits up to limit deferred retries in [from, to) whose keys are free, even if they are not due.
func (g *Group) AdmitRetries(p *Plan, from, to record.Offset, limit int, write WriteFunc) {
	p.reset()
	for r := range g.deferredRetries(from, to) {
		if len(p.admitted) >= limit {
			break
		}
		key := g.ensureIndex().keys[r.keyHash]
		if r.keyHash == 0 || key.holders == 0 && key.waiting[0] == r.offset {
			r.dueMicros = 0
			p.admitted = append(p.admitted, r)
		}
	}
	if len(p.admitted) > 0 {
		p.buf = g.appendChange(p.buf[:0], opAdmit, uint64(g.NextOffset))
		p.buf = appendRecordList(p.buf, p.admitted)
		write(g.Partition, p.buf)
		g.writeByBlock(p, opUndefer, p.admitted, write)
	}
}
