package queue

import (
	"slices"

	"felix/wal/record"
)

// An entry is a record that was handed out and is not finished, or a dead letter.
type entry struct {
	offset   record.Offset
	delivery uint64        // names its last hand-out; 0 when it was redriven since
	due      int64         // when it is owed, in microseconds since 1970; 0 at once
	copy     record.Offset // the change that has a copy of the record; 0 for none
	member   uint32        // who holds it, 0 for nobody with a name; of a dead letter the bytes that it counts
	attempts uint16        // times that it was handed out
	state    state
	mode     Mode // of the lease, while the state is held
}

// A Mode says what happens when a lease expires. It is stored on disk.
type Mode uint8

const (
	// Unstarted marks a record that was prefetched and that no program is known to have received. If the lease
	// expires, the record is available at once and the delivery does not count as an attempt.
	Unstarted Mode = 1 << iota
	// Backoff applies the default backoff to the record if its group has no retry delays.
	Backoff
)

// A state is what an entry waits for.
type state uint8

const (
	gone  state = iota // nothing: there is no such entry
	held               // its consumer, until it is due
	later              // until it is due
	owed               // a poll
	alone              // a poll of somebody who holds nothing else: it is the last one, and not the first
	spent              // to become a dead letter
	dead               // somebody who looks at it
	states
)

// A list is entries in order of their offsets. Those that are gone stay until they are the most.
type list struct {
	entries []entry
	n       [states]int
	low     int   // no entry in front of it is owed or alone
	soonest int64 // no entry is due before; 0 when none will be
	bytes   int64 // of dead letters
}

const (
	// spareGone is how many entries that are gone a list keeps whatever its length is.
	spareGone = 64
	// spareRoom is how many entries a list keeps memory for.
	spareRoom = 1024
)

func (l *list) len() int { return len(l.entries) - l.n[gone] }

// find returns the place of an offset, or where it belongs.
func (l *list) find(o record.Offset) (place int, ok bool) {
	last := len(l.entries) - 1
	if last < 0 || o > l.entries[last].offset {
		return last + 1, false
	}
	if o <= l.entries[0].offset {
		return 0, o == l.entries[0].offset
	}
	// Offsets grow by at least one from entry to entry. Where none is missing that gives the place.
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

// get returns the entry of an offset; it is gone when there is none.
func (l *list) get(o record.Offset) entry {
	if i, ok := l.find(o); ok {
		return l.entries[i]
	}
	return entry{offset: o}
}

// put makes e the entry of its offset and returns the one before. Either may be gone.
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

func (l *list) count(e entry, by int) {
	l.n[e.state] += by
	if e.state == dead {
		l.bytes += int64(by) * int64(e.member)
	}
}

// pack drops the entries that are gone.
func (l *list) pack() {
	l.entries = slices.DeleteFunc(l.entries, func(e entry) bool { return e.state == gone })
	l.n[gone], l.low = 0, 0
	if cap(l.entries) > 4*len(l.entries)+spareRoom {
		l.entries = slices.Clone(l.entries)
	}
}

// next returns the first entry from a place on that has one of two states, and its place; one that is gone when there is
// none.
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
