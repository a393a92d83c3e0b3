package queuestate

import "felix/wal/record"

// A Trim describes the unsettled records that a group loses because its shard has deleted them. It is valid until
// the group changes.
type Trim struct {
	// LostRecords is the number of these records. Redriven dead letters have their own copy, and are not lost.
	LostRecords uint64
	// HasKeptLeases reports that deleted records remain leased. They need another Trim after their leases have ended.
	HasKeptLeases bool

	start  record.Offset
	ranges []RecordRange // one per change; they cover the lost records in flight, and may be empty
}

// Changes returns how many changes [Group.WriteTrim] writes in addition to those of [Group.DropDeferred]. It is 0 if
// there is nothing to write.
func (t Trim) Changes() int { return len(t.ranges) }

// PlanTrim returns what the group loses if its shard starts at the given offset. If keepsLeases is true, leased records
// stay in flight, so that they continue to hold back their successors. Pinned records always stay. PlanTrim visits
// each record in flight below start, and at most one block of deferred records.
func (g *Group) PlanTrim(start record.Offset, keepsLeases bool) Trim {
	t := Trim{start: start}
	t.LostRecords = g.countUnreached(start) + uint64(g.deferred().countIn(0, start))
	needsNewRange := true
	end, _ := g.inFlight.find(start)
	for _, e := range g.inFlight.entries[:end] {
		if e.state == stateRemoved || e.changelogCopyOffset != 0 {
			continue
		}
		if e.isPinned || keepsLeases && e.state == stateLeased {
			t.HasKeptLeases = true
			needsNewRange = true
			continue
		}
		if needsNewRange {
			t.ranges = append(t.ranges, RecordRange{From: e.offset})
			needsNewRange = false
		}
		t.ranges[len(t.ranges)-1].To = e.offset + 1
		t.LostRecords++
	}
	if len(t.ranges) == 0 && (t.LostRecords > 0 || g.NextOffset < start) {
		t.ranges = []RecordRange{{}} // This change updates only the counters.
	}
	return t
}

// WriteTrim writes the changes that make the group skip the records of t and count them as lost.
func (g *Group) WriteTrim(t Trim, write WriteFunc) {
	next := max(g.NextOffset, t.start)
	lost := g.LostRecords + t.LostRecords
	skipped := g.lostBefore(next)
	for _, r := range t.ranges {
		write(g.Partition, g.appendChange(nil, opMarkLost, uint64(r.From), uint64(r.To), 0, uint64(next), lost, skipped))
	}
	g.DropDeferred(0, t.start, write)
}
