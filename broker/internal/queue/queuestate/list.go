package queuestate

import (
	"slices"

	"felix/wal/record"
)

// An entry describes a record in flight or a dead letter.
type entry struct {
	offset              record.Offset
	deliveryID          uint64        // ID of the latest delivery; 0 after a redrive
	deadlineMicros      int64         // end of the lease or retry delay in Unix microseconds, or 0
	changelogCopyOffset record.Offset // changelog offset of the record's copy, or 0
	keyHash             uint64        // 0 if the record is not ordered; see KeyHashOf
	leaseMillis         uint32        // duration of the lease in an ordered group, or 0
	member              uint32        // the lease holder; for a dead letter, its DeadLetterQuotaBytes
	attempts            uint16        // number of deliveries so far
	state               entryState
	mode                LeaseMode // mode of the lease, if the state is stateLeased
	isAdmitted          bool      // the record is ready for its first delivery
	isPinned            bool      // the record is leased and belongs to a Pin
	isUnseen            bool      // see Redeliveries.MarkUnseen; not stored
}

// A LeaseMode is a set of flags that control the effect of a lease's expiry. The values are stored on
// disk.
type LeaseMode uint8

const (
	// LeaseUnstarted marks a record that the client has prefetched but is not known to have passed
	// to the application. If the lease expires, the record is available at once and the delivery
	// does not count as an attempt.
	LeaseUnstarted LeaseMode = 1
	// LeaseDefaultBackoff applies the default backoff to the record if its group has no retry delays.
	LeaseDefaultBackoff LeaseMode = 2
)

// An entryState is the delivery state of an entry. The package comment lists the transitions. The
// values are not stored.
type entryState uint8

const (
	stateRemoved           entryState = iota // a tombstone, or no entry
	stateLeased                              // a consumer holds the record until the deadline
	stateRetryDelay                          // waiting for the retry delay
	stateReady                               // available for redelivery
	stateReadySolo                           // available for its last attempt, which is delivered alone
	stateAttemptsExhausted                   // out of attempts and waiting to be dead-lettered
	stateDeadLetter                          // a dead letter
	stateRedriveWaiting                      // a redriven dead letter that waits for its key
	numStates
)

// An entryList holds entries sorted by offset. Removed entries remain as tombstones until they outnumber
// the live entries.
type entryList struct {
	entries []entry
	// number of entries in each state
	countsByState   [numStates]int
	firstReadyIndex int   // no entry before this index is ready or isolated
	nextDeadline    int64 // lower bound on the entries' deadlines, or 0 if there are none
	admittedCount   int   // entries with isAdmitted
	deadLetterBytes int64 // total DeadLetterQuotaBytes of the dead letters
}

const (
	// tombstoneSlack is the number by which tombstones may outnumber live entries before the list
	// drops them.
	tombstoneSlack = 64
	// spareCapacity is the unused capacity, in entries, that a list keeps after dropTombstones.
	spareCapacity = 1024
)

func (l *entryList) len() int { return len(l.entries) - l.countsByState[stateRemoved] }

// find returns the index of the entry for o, or the index at which it would be inserted.
func (l *entryList) find(o record.Offset) (index int, ok bool) {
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

// get returns the entry for o, or an entry with stateRemoved if none exists.
func (l *entryList) get(o record.Offset) entry {
	if i, ok := l.find(o); ok {
		return l.entries[i]
	}
	return entry{offset: o}
}

// put stores e and returns the previous entry for its offset. Storing an entry with stateRemoved
// deletes it. Any other entry keeps the key of the previous entry.
func (l *entryList) put(e entry) (previous entry) {
	i, ok := l.find(e.offset)
	switch {
	case ok:
		previous = l.entries[i]
		if e.state != stateRemoved && e.keyHash == 0 {
			e.keyHash = previous.keyHash
		}
		l.entries[i] = e
		l.adjustCounts(previous, -1)
	case e.state == stateRemoved:
		return e
	case i == len(l.entries):
		if l.countsByState[stateRemoved] > l.len()+tombstoneSlack {
			l.dropTombstones()
			i = len(l.entries)
		}
		l.entries = append(l.entries, e)
		previous.offset = e.offset
	default:
		l.entries = slices.Insert(l.entries, i, e)
		previous.offset = e.offset
	}
	l.adjustCounts(e, 1)
	switch e.state {
	case stateRemoved:
		if l.len() == 0 {
			l.dropTombstones()
			l.nextDeadline = 0
		}
	case stateReady, stateReadySolo:
		l.firstReadyIndex = min(l.firstReadyIndex, i)
	case stateLeased, stateRetryDelay:
		if l.nextDeadline == 0 || e.deadlineMicros < l.nextDeadline {
			l.nextDeadline = e.deadlineMicros
		}
	}
	return previous
}

// adjustCounts adjusts the totals for adding (delta 1) or removing (delta -1) e.
func (l *entryList) adjustCounts(e entry, delta int) {
	l.countsByState[e.state] += delta
	if e.isAdmitted {
		l.admittedCount += delta
	}
	if e.state == stateDeadLetter {
		l.deadLetterBytes += int64(delta) * int64(e.member)
	}
}

// dropTombstones deletes the tombstones.
func (l *entryList) dropTombstones() {
	l.entries = slices.DeleteFunc(l.entries, func(e entry) bool { return e.state == stateRemoved })
	l.countsByState[stateRemoved], l.firstReadyIndex = 0, 0
	if cap(l.entries) > 4*len(l.entries)+spareCapacity {
		l.entries = slices.Clone(l.entries)
	}
}

// nextInState returns the first entry whose state is a or b, and its index, searching from the
// given index. If there is none, it returns an entry with stateRemoved.
func (l *entryList) nextInState(a, b entryState, from int) (e entry, index int) {
	for i := from; i < len(l.entries); i++ {
		if state := l.entries[i].state; state == a || state == b {
			return l.entries[i], i
		}
	}
	return entry{}, len(l.entries)
}

func (l *entryList) clone() entryList {
	c := *l
	c.entries = slices.Clone(l.entries)
	return c
}
