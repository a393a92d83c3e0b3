package queuestate

import (
	"iter"

	"felix/wal/record"
)

// This file lets the caller order a group's keys across shards.

// isHeld reports whether a.IsHeld holds back the first unsettled record of a key.
func (a *Admission) isHeld(r deferredRecord) bool {
	return a.IsHeld != nil && r.keyHash != 0 && a.IsHeld(r.keyHash, r.offset)
}

// RecheckHeld makes the following calls of Admit pass the records that Admission.IsHeld has held back to
// that function again. It returns their number.
func (g *Group) RecheckHeld() int {
	x := g.index
	if x == nil {
		return 0
	}
	held := x.held
	x.held = nil
	for _, c := range held {
		if r, _, ok := g.waitingRecord(c.offset); ok {
			x.offer(r)
		}
	}
	return len(held)
}

// OldestUnsettledByKey yields the key hash and offset of at least the oldest record of each key that has an
// unsettled record or a blocking dead letter. It yields nothing unless the group is key-ordered.
func (g *Group) OldestUnsettledByKey() iter.Seq2[uint64, record.Offset] {
	return func(yield func(uint64, record.Offset) bool) {
		if g.Config.Ordering != OrderingKey {
			return
		}
		x := g.ensureIndex()
		g.state.updateTotals(g)
		for _, l := range []*entryList{&g.inFlight, &g.deadLetters} {
			for _, e := range l.entries {
				if x.roleOf(e) == roleHolder && !yield(e.keyHash, e.offset) {
					return
				}
			}
		}
		for keyHash, k := range x.keys {
			if len(k.waiting) > 0 && !yield(keyHash, k.waiting[0]) {
				return
			}
		}
	}
}
