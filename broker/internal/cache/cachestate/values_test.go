package cachestate

import (
	"fmt"
	"testing"

	"felix/netio/flow"
	"felix/wal/record"
)

// NewValueCache returns the cache of the only tenant of a new pool.
func NewValueCache(budgetBytes int64) *ValueCache { return NewValuePool(budgetBytes).CacheFor(nil) }

// applyCommitted applies c at the next offset and commits it.
func applyCommitted(s *Store, c Change) {
	s.Apply(s.committedOffset, c.Append(nil))
	s.Commit(s.committedOffset + 1)
}

func TestValuesAreEvictedFromTheLargestTenant(t *testing.T) {
	const budget = 2 << 20
	for _, valueBytes := range []int{1000, 100 << 10, 2 * budget} {
		pool, process := NewValuePool(budget), new(flow.Meter)
		fill := func(s *Store, count, bytes int) {
			for i := range count {
				applyCommitted(s, Change{Op: Put, Key: fmt.Append(nil, i), Value: make([]byte, bytes)})
			}
		}
		greedy := New(1, pool.CacheFor(process.NewChild()), true)
		greedy.OnEvicted = func() {}
		fill(greedy, 2*budget/valueBytes, valueBytes)
		stores := []*Store{greedy}
		for range 50 {
			modest := New(1, pool.CacheFor(process.NewChild()), true)
			modest.OnEvicted = func() { t.Fatalf("values of %d bytes evicted a value of another tenant", valueBytes) }
			fill(modest, 10, 1000)
			stores = append(stores, modest)
		}
		fill(greedy, 4*budget/valueBytes, valueBytes)
		if got := process.TotalBytes(); got != pool.allocatedBytes || got > int64(budget+valueBytes) {
			t.Errorf("values of %d bytes: %d bytes are charged and %d allocated", valueBytes, got, pool.allocatedBytes)
		}
		for _, s := range stores {
			s.Close()
		}
		if got := process.TotalBytes(); got != 0 {
			t.Errorf("%d bytes are charged after Close", got)
		}
	}
}

func TestDeletedKeysFreeTheirBlocks(t *testing.T) {
	s := New(1, NewValueCache(0), false)
	key := func(i int) []byte { return fmt.Appendf(nil, "%01000d", i) }
	for i := range 5000 {
		applyCommitted(s, Change{Op: Put, Key: key(i)})
		applyCommitted(s, Change{Op: Delete, Key: key(i)})
	}
	if got := s.KeyMemoryBytes(); got > 2*blockBytes {
		t.Errorf("an empty store uses %d bytes", got)
	}
	s.Shrink()
	if got := s.KeyMemoryBytes(); got != 0 {
		t.Errorf("an empty store uses %d bytes after Shrink", got)
	}
}

func TestScanAfterTheFirstBlockWasReleased(t *testing.T) {
	s := New(1, NewValueCache(0), false)
	key := func(i int) []byte { return fmt.Appendf(nil, "%01000d", i) }
	for i := range 400 {
		applyCommitted(s, Change{Op: Put, Key: key(i)})
	}
	for i := range 300 {
		applyCommitted(s, Change{Op: Delete, Key: key(i)})
	}
	var oldest record.Offset = 400
	s.Scan(0, nil, 0, 1000, func(_ []byte, e Entry) { oldest = min(oldest, e.Version) })
	if oldest != 300 {
		t.Errorf("the oldest value has the version %d, want 300", oldest)
	}
}
