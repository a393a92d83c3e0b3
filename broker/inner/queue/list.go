package queue

import (
	"slices"

	"felix/wal/record"
)

// An entry describes a record in flight or a dead letter.
type entry struct {
	offset     record.Offset
	delivery   uint64        // ID of the latest delivery; 0 after a redrive
	due        int64         // end of the lease or retry delay in Unix microseconds, or 0
	copyOffset record.Offset // changelog offset of the record's copy, or 0
	member     uint32        // the lease holder, or for a dead letter its charged bytes
	attempts   uint16        // number of deliveries so far
	state      entryState
	mode       Mode // mode of the lease, in the state leased
}

// A Mode is a set of flags that control the effect of a lease's expiry. The values are stored on
// disk.
type Mode uint8

const (
	// Unstarted marks a record that was prefetched and that no program is known to have received. If the lease
	// expires, the record is available at once and the delivery does not count as an attempt.
	Unstarted Mode = 1
	// Backoff applies the default backoff to the record if its group has no retry delays.
	Backoff Mode = 2
)

// An entryState is the delivery state of an entry. The package comment lists the transitions. The
// values are not stored.
type entryState uint8

const (
	removed   entryState = iota // a tombstone, or no entry
	leased                      // a consumer holds the record until the deadline
	delayed                     // waiting for the retry delay
	ready                       // available for redelivery
	isolated                    // available for its last attempt, which is delivered alone
	exhausted                   // out of attempts and waiting to be dead-lettered
	dead                        // a dead letter
	numStates
)

// A list holds entries sorted by offset. Removed entries remain as tombstones until they outnumber
// the live entries.
type list struct {
	entries []entry
	// number of entries in each state
	counts       [numStates]int
	firstReady   int   // no entry before this index is ready or isolated
	nextDeadline int64 // lower bound on the entries' deadlines, or 0 if there are none
	bytes        int64 // charged bytes of the dead letters
}

const (
	// minTombstones is the number of tombstones that never cause a compaction.
	minTombstones = 64
	// spareCapacity is the unused capacity, in entries, that a list keeps after a compaction.
	spareCapacity = 1024
)

func (l *list) len() int { return len(l.entries) - l.counts[removed] }

// find returns the index of the entry for o, or the index at which it would be inserted.
func (l *list) find(o record.Offset) (index int, ok bool) {
	last := len(l.entries) - 1
	if last < 0 || o > l.entries[last].offset {
		return last + 1, false
	}
	if o <= l.entries[0].offset {
		return 0, o == l.entries[0].offset
	}
	// Offsets increase by at least 1 per entry, which narrows the search range. Without gaps, the
	// range is a single index.
	from := last - int(min(l.entries[last].offset-o, record.Offset(last)))
	to := int(min(o-l.entries[0].offset, record.Offset(last)))
	for from < to {
		middle := int(uint(from+to) / 2)
		if l.entries[middle].offset < o {
			from = middle + 1
		} else {
			to = middle
		}
	}
	return from, l.entries[from].offset == o
}

// get returns the entry for o, or an entry in the state removed if none exists.
func (l *list) get(o record.Offset) entry {
	if i, ok := l.find(o); ok {
		return l.entries[i]
	}
	return entry{offset: o}
}

// put stores e and returns the previous entry for its offset. Storing an entry in the state removed
// deletes it.
func (l *list) put(e entry) (previous entry) {
	i, ok := l.find(e.offset)
	switch {
	case ok:
		previous = l.entries[i]
		l.entries[i] = e
		l.count(previous, -1)
	case e.state == removed:
		return e
	case i == len(l.entries):
		if l.counts[removed] > l.len()+minTombstones {
			l.compact()
			i = len(l.entries)
		}
		l.entries = append(l.entries, e)
		previous.offset = e.offset
	default:
		l.entries = slices.Insert(l.entries, i, e)
		previous.offset = e.offset
	}
	l.count(e, 1)
	switch e.state {
	case removed:
		if l.len() == 0 {
			l.compact()
			l.nextDeadline = 0
		}
	case ready, isolated:
		l.firstReady = min(l.firstReady, i)
	case leased, delayed:
		if l.nextDeadline == 0 || e.due < l.nextDeadline {
			l.nextDeadline = e.due
		}
	}
	return previous
}

// count adjusts the totals for adding (delta 1) or removing (delta -1) e.
func (l *list) count(e entry, delta int) {
	l.counts[e.state] += delta
	if e.state == dead {
		l.bytes += int64(delta) * int64(e.member)
	}
}

// compact deletes the tombstones.
func (l *list) compact() {
	l.entries = slices.DeleteFunc(l.entries, func(e entry) bool { return e.state == removed })
	l.counts[removed], l.firstReady = 0, 0
	if cap(l.entries) > 4*len(l.entries)+spareCapacity {
		l.entries = slices.Clone(l.entries)
	}
}

// next returns the first entry at or after the index from whose state is a or b, and its index. If
// there is none, it returns an entry in the state removed.
func (l *list) next(a, b entryState, from int) (e entry, index int) {
	for i := from; i < len(l.entries); i++ {
		if state := l.entries[i].state; state == a || state == b {
			return l.entries[i], i
		}
	}
	return entry{}, len(l.entries)
}

func (l *list) clone() list {
	c := *l
	c.entries = slices.Clone(l.entries)
	return c
}
