package queuestate

import (
	"slices"

	"felix/wal/record"
)

// This file lets a group pass the offsets that compaction by key has removed. They are not lost records.

// UnsettledOffsets returns the lowest offsets in [from, to) that are in flight or deferred, in order and at most limit.
func (g *Group) UnsettledOffsets(from, to record.Offset, limit int) (offsets []record.Offset) {
	for _, b := range g.deferred().blocksIn(from, to) {
		i, _ := b.find(max(from, b.base))
		for ; i < len(b.entries) && len(offsets) < limit; i++ {
			if o := b.record(b.entries[i]).offset; b.entries[i].isLive && o < to {
				offsets = append(offsets, o)
			}
		}
		if len(offsets) == limit {
			break
		}
	}
	deferred, entries := len(offsets), g.inFlight.entries
	i, _ := g.inFlight.find(from)
	for ; i < len(entries) && entries[i].offset < to && len(offsets)-deferred < limit; i++ {
		if entries[i].state != stateRemoved {
			offsets = append(offsets, entries[i].offset)
		}
	}
	slices.Sort(offsets)
	return offsets[:min(len(offsets), limit)]
}

// SettleRemoved settles the records at the given sorted offsets, with at most one change for each. It keeps
// redriven dead letters, which have a copy. It also keeps leased records, which a consumer may be processing, unless
// they belong to the delivery unsentID. That ID is 0 if there is no such delivery.
func (g *Group) SettleRemoved(p *Plan, offsets []record.Offset, unsentID uint64, write WriteFunc) {
	p.reset()
	var inFlight []deferredRecord
	for _, o := range offsets {
		e := g.inFlight.get(o)
		isHeld := e.isPinned || e.state == stateLeased && e.deliveryID != unsentID
		if r, ok := g.deferred().get(o); ok {
			p.undeferred = append(p.undeferred, r)
		} else if e.state != stateRemoved && e.changelogCopyOffset == 0 && !isHeld {
			inFlight = append(inFlight, deferredRecord{offset: o})
		}
	}
	g.writeByBlock(p, opUndefer, p.undeferred, write)
	g.writeSettles(p, inFlight, write)
}

// AppendSkipRemoved appends a change that advances NextOffset to next. Unlike Admit, it keeps LostBeforeNext.
func (g *Group) AppendSkipRemoved(dst []byte, next record.Offset) []byte {
	return g.appendChange(dst, opMarkLost, 0, 0, 0, uint64(next), g.LostRecords, g.LostBeforeNext)
}

// countUnreached returns the number of records in [NextOffset, to), for a report of their loss. It returns 0 if
// the range spans an offset jump after data loss, because the real number is then unknown.
func (g *Group) countUnreached(to record.Offset) uint64 {
	if to <= g.NextOffset {
		return 0
	}
	count := uint64(to - g.NextOffset)
	if g.state.CountRecords != nil {
		count = g.state.CountRecords(g.NextOffset, to)
	}
	if count >= offsetGapAfterDataLoss {
		return 0
	}
	return count
}

// lostBefore returns LostBeforeNext after the loss of the records in [NextOffset, next). A named subscription derives
// its subscriber's position from the result, so its loss includes the removed offsets.
func (g *Group) lostBefore(next record.Offset) uint64 {
	unreached := g.countUnreached(next)
	lost := g.LostBeforeNext + unreached
	isJump := unreached == 0 && next-g.NextOffset >= offsetGapAfterDataLoss
	if lost > 0 && record.IsSubscription(g.Name) && next > g.NextOffset && !isJump {
		return g.LostBeforeNext + uint64(next-g.NextOffset)
	}
	return lost
}
