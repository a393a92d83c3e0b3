package queue

import (
	"slices"

	"felix/wal/record"
)

// An entry describes a record in flight or a dead letter.
type entry struct {
	offset   record.Offset
	delivery uint64        // ID of the latest delivery; 0 after a redrive
	due      int64         // end of the lease or retry delay in Unix microseconds, or 0
	copy     record.Offset // changelog offset of the record's copy, or 0
	member   uint32        // the lease holder, or for a dead letter its charged bytes
	attempts uint16        // number of deliveries so far
	state    state
	mode     Mode // mode of the lease, in the state leased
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
type state uint8

const (
	gone  state = iota // a tombstone, or no entry
	held               // a consumer holds the record until the deadline
	later              // waiting for the retry delay
	owed               // available for redelivery
	alone              // available for its last attempt, which is delivered alone
	spent              // out of attempts and waiting to be dead-lettered
	dead               // a dead letter
	states
)

// A list holds entries sorted by offset. Removed entries remain as tombstones until they outnumber
// the live entries.
type list struct {
	entries []entry
	// number of entries in each state
	n       [states]int
	low     int   // no entry before this index is ready or isolated
	soonest int64 // lower bound on the entries' deadlines, or 0 if there are none
	bytes   int64 // charged bytes of the dead letters
}

const (
	// minTombstones is the number of tombstones that never cause a compaction.
	spareGone = 64
	// spareCapacity is the unused capacity, in entries, that a list keeps after a compaction.
	spareRoom = 1024
)

func (l *list) len() int { return len(l.entries) - l.n[gone] }

// find returns the index of the entry for o, or the index at which it would be inserted.
func (l *list) find(o record.Offset) (place int, ok bool) {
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
func (l *list) put(e entry) (was entry) {
	i, ok := l.find(e.offset)
	switch {
	case ok:
		was = l.entries[i]
		l.entries[i] = e
		l.count(was, -1)
	case e.state == gone:
		return e
	case i == len(l.entries):
		if l.n[gone] > l.len()+spareGone {
			l.pack()
			i = len(l.entries)
		}
		l.entries = append(l.entries, e)
		was.offset = e.offset
	default:
		l.entries = slices.Insert(l.entries, i, e)
		was.offset = e.offset
	}
	l.count(e, 1)
	switch e.state {
	case gone:
		if l.len() == 0 {
			l.pack()
			l.soonest = 0
		}
	case owed, alone:
		l.low = min(l.low, i)
	case held, later:
		if l.soonest == 0 || e.due < l.soonest {
			l.soonest = e.due
		}
	}
	return was
}

// count adjusts the totals for adding (delta 1) or removing (delta -1) e.
func (l *list) count(e entry, by int) {
	l.n[e.state] += by
	if e.state == dead {
		l.bytes += int64(by) * int64(e.member)
	}
}

// compact deletes the tombstones.
func (l *list) pack() {
	l.entries = slices.DeleteFunc(l.entries, func(e entry) bool { return e.state == gone })
	l.n[gone], l.low = 0, 0
	if cap(l.entries) > 4*len(l.entries)+spareRoom {
		l.entries = slices.Clone(l.entries)
	}
}

// next returns the first entry at or after the index from whose state is a or b, and its index. If
// there is none, it returns an entry in the state removed.
func (l *list) next(s, or state, from int) (e entry, place int) {
	for i := from; i < len(l.entries); i++ {
		if is := l.entries[i].state; is == s || is == or {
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
