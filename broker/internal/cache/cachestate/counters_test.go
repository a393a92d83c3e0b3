package cachestate

import (
	"fmt"
	"strings"
	"testing"

	"felix/wal/record"
)

// A committedStore commits each change as soon as it is applied.
type committedStore struct {
	*Store
	next record.Offset
}

func (s *committedStore) write(c Change) {
	s.Apply(s.next, c.Append(nil))
	s.next++
	s.Commit(s.next)
}

func TestListingReturnsEachCounterOnceWhileTablesSplit(t *testing.T) {
	const counters, pageBytes = 3000, 512
	s := &committedStore{Store: New(7, NewValueCache(1<<20), false)}
	for i := range counters {
		s.write(Change{Op: SetCounter, Key: fmt.Appendf(nil, "a%d", i), Counter: int64(-i)})
	}
	longKey := "a" + strings.Repeat("x", 2*pageBytes)
	s.write(Change{Op: SetCounter, Key: []byte(longKey)})
	s.write(Change{Op: SetCounter, Key: []byte("a-expired"), ExpiresMillis: 1000})
	s.write(Change{Op: Put, Key: []byte("a-value")})

	seen := map[string]int{}
	for cursor := uint64(0); cursor < EndCursor; {
		page := s.ListCounters(nil, cursor, []byte("a"), 2000, 0, pageBytes)
		entries := 0
		for c := range ListedCounters(page.Encoded) {
			if key := string(c.Key); key != longKey && key != fmt.Sprint("a", -c.Value) {
				t.Errorf("counter %q has the value %d", key, c.Value)
			}
			seen[string(c.Key)]++
			entries++
			s.write(Change{Op: SetCounter, Key: fmt.Append(nil, "b", s.next)})
		}
		if len(page.Encoded) > pageBytes && entries > 1 {
			t.Errorf("a page of %d counters has %d bytes, want at most %d", entries, len(page.Encoded), pageBytes)
		}
		cursor = page.NextCursor
	}
	if len(seen) != counters+1 {
		t.Errorf("listed %d counters, want %d", len(seen), counters+1)
	}
	for key, n := range seen {
		if n != 1 {
			t.Errorf("counter %q was listed %d times", key, n)
		}
	}
}

func TestListingWaitsForAnUncommittedDelete(t *testing.T) {
	s := &committedStore{Store: New(7, NewValueCache(0), false)}
	key := []byte("k")
	s.write(Change{Op: SetCounter, Key: key, Counter: 5, ExpiresMillis: 9123})
	s.Apply(1, (&Change{Op: DeleteCounter, Key: key}).Append(nil))
	if page := s.ListCounters(nil, 0, nil, 0, 0, 100); len(page.Encoded) > 0 || page.RequiredCommitOffset != 2 {
		t.Errorf("got %+v, want an empty page that waits for offset 2", page)
	}
	s.Rollback(1)
	if e := s.Lookup(true, key, 0); !e.Found || e.Counter != 5 || e.ExpiresMillis != 9123 {
		t.Errorf("after the rollback, the counter is %+v", e)
	}
}

func TestExpiryDeletesACounterAndKeepsTheValueWithItsKey(t *testing.T) {
	s := &committedStore{Store: New(7, NewValueCache(1<<20), false)}
	key := []byte("k")
	s.write(Change{Op: SetCounter, Key: key, Counter: 5, ExpiresMillis: 1500})
	s.write(Change{Op: Put, Key: key})
	changes, _, _ := s.AppendExpiryChanges(nil, 0, 2000, 10)
	for encoded := range record.All(changes) {
		var c Change
		c.Parse(0, encoded)
		s.write(c)
	}
	if counts := s.Counts(); counts.Counters != 0 || counts.ExpiringKeys != 0 || counts.Values != 1 {
		t.Errorf("after the expiry, the store has %+v", counts)
	}
}
