package cachestate

import (
	"bytes"
	"cmp"
	"iter"
	"slices"

	"felix/wal/record"
)

// EndCursor is the cursor that follows the last key of a store.
const EndCursor = 1 << 32

// counterPageScanKeys is the approximate number of keys that one page of a listing examines. It
// limits the time that a page takes on the event loop if few keys match.
const counterPageScanKeys = 4096

// A ListedCounter is one entry of a CounterPage.
type ListedCounter struct {
	Key           []byte
	Value         int64
	ExpiresMillis int64 // Unix milliseconds; 0 means never
	PossiblyStale bool  // changes to the counter may have been lost
}

// A CounterPage is one part of a listing of counters.
type CounterPage struct {
	// Encoded holds the counters; see ListedCounters.
	Encoded []byte
	// NextCursor is the cursor of the following page, or EndCursor.
	NextCursor uint64
	// RequiredCommitOffset has the same meaning as in Entry, for the whole page.
	RequiredCommitOffset record.Offset
}

// ListCounters appends to dst a page of the unexpired counters whose keys start with prefix, in hash
// order. cursor is 0 for the first page, and now is the time in Unix milliseconds. A counter that
// exists throughout a listing appears exactly once, even if the store changes between pages. The listed
// expiry times are converted with UnixExpiry.
//
// A page may be empty although more pages follow. It has at most maxBytes, unless its first counter
// is larger. Counters with the same hash count as one, because a cursor cannot point between them.
func (s *Store) ListCounters(
	dst []byte, cursor uint64, prefix []byte, now, clockOffsetMillis int64, maxBytes int,
) CounterPage {
	page := CounterPage{Encoded: dst, NextCursor: EndCursor}
	remainingKeys := counterPageScanKeys
	for next, t := range s.tablesFrom(cursor) {
		matches := s.matchingCounters(t, cursor, prefix)
		hashStart := len(page.Encoded) // start of the counters that have the current hash
		for i, match := range matches {
			if i > 0 && match.keyHash != matches[i-1].keyHash {
				hashStart = len(page.Encoded)
			}
			e := s.entryForSlot(match, now)
			page.RequiredCommitOffset = max(page.RequiredCommitOffset, e.RequiredCommitOffset)
			if e.Found {
				e.ExpiresMillis = UnixExpiry(e.ExpiresMillis, clockOffsetMillis)
				page.Encoded = appendListedCounter(page.Encoded, keyOf(s.entryAt(match.arenaRef)), &e)
			}
			if len(page.Encoded)-len(dst) > maxBytes && hashStart > len(dst) {
				page.Encoded = page.Encoded[:hashStart]
				page.NextCursor = uint64(match.keyHash)
				return page
			}
		}
		remainingKeys -= max(t.keyCount, 1)
		if remainingKeys <= 0 {
			page.NextCursor = next
			break
		}
	}
	return page
}

// matchingCounters returns the slots of the counters in t that have the prefix and a hash of at
// least cursor, sorted by hash.
func (s *Store) matchingCounters(t *table, cursor uint64, prefix []byte) []slot {
	var matches []slot
	for _, candidate := range t.slots {
		if candidate.arenaRef == 0 || uint64(candidate.keyHash) < cursor {
			continue
		}
		entry := s.entryAt(candidate.arenaRef)
		if entry[2]&flagCounter != 0 && bytes.HasPrefix(keyOf(entry), prefix) {
			matches = append(matches, candidate)
		}
	}
	slices.SortFunc(matches, func(a, b slot) int { return cmp.Compare(a.keyHash, b.keyHash) })
	return matches
}

// appendListedCounter appends one counter of a page. Brokers exchange this encoding:
//
//	uvarint key length, key, uvarint value (two's complement), uvarint expiry, flags(possibly stale)
func appendListedCounter(dst, key []byte, e *Entry) []byte {
	dst = record.AppendBytes(dst, key)
	return record.AppendUvarints(dst, uint64(e.Counter), uint64(e.ExpiresMillis), record.PackFlags(e.PossiblyStale))
}

// ListedCounters iterates over CounterPage.Encoded. The keys alias encoded. It stops at a malformed
// entry.
func ListedCounters(encoded []byte) iter.Seq[ListedCounter] {
	return func(yield func(ListedCounter) bool) {
		d := record.NewDecoder(encoded)
		for len(d.Rest()) > 0 {
			var c ListedCounter
			c.Key = d.Bytes()
			c.Value = int64(d.Uvarint())
			c.ExpiresMillis = int64(d.Uvarint())
			d.UnpackFlags(&c.PossiblyStale)
			if d.Failed() || !yield(c) {
				return
			}
		}
	}
}
