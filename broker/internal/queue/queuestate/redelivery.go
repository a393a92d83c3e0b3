package queuestate

import "felix/wal/record"

// Redeliveries is the view of a Group that tells first deliveries from repeated ones.
type Redeliveries Group

// Redeliveries returns the view of g.
func (g *Group) Redeliveries() *Redeliveries { return (*Redeliveries)(g) }

// FirstNewOffset returns an offset from which on all records of runs are delivered for the first time. runs
// is a result of SelectRecords that the caller leases next.
func (g *Redeliveries) FirstNewOffset(runs []RecordRange) record.Offset {
	first := record.Offset(0)
	for _, run := range runs {
		for o := run.From; o < min(run.To, g.NextOffset); o++ {
			if e := g.inFlight.get(o); !e.isAdmitted && !e.isUnseen {
				first = max(first, o+1)
			}
		}
	}
	g.redeliveredBelow = max(g.redeliveredBelow, first)
	return first
}

// MarkUnseen makes the next delivery of released records count as their first, which saves its consumer one round trip
// per record. The caller knows that their last delivery has not reached an application. MarkUnseen skips the records
// that may have had an earlier delivery, because it may have crashed a consumer. Only the leader keeps the mark, until
// the next change of the record.
func (g *Redeliveries) MarkUnseen(from, to record.Offset) {
	for o := max(from, g.redeliveredBelow); o < to; o++ {
		if i, ok := g.inFlight.find(o); ok {
			e := &g.inFlight.entries[i]
			e.isUnseen = e.attempts == 0 && e.changelogCopyOffset == 0
		}
	}
}
