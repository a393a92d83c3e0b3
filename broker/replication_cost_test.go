//go:build !race

package broker

import (
	"runtime"
	"slices"
	"testing"
)

// The test counts the allocations of the whole process: a client, a leader and two followers. It therefore runs alone,
// and not with the race detector, which makes pools discard their objects.
func TestBudgetsOfAReplicatedPublish(t *testing.T) {
	f := newTestCluster(t)
	f.addNodes("a", "b", "c")
	c := f.dial("a")
	f.publishRange(c, 0, 20)
	f.awaitStable()
	cost := func(n uint64, data []byte) (allocations, bytes uint64) {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for range n {
			_, err := c.Publish(t.Context(), "orders", data)
			f.must(err)
		}
		runtime.ReadMemStats(&after)
		return (after.Mallocs - before.Mallocs) / n, (after.TotalAlloc - before.TotalAlloc) / n
	}

	// The lower quartile excludes the rounds with background work.
	const maxAllocations = 76
	counts := make([]uint64, 100)
	for i := range counts {
		counts[i], _ = cost(2, make([]byte, 256))
	}
	slices.Sort(counts)
	allocations := counts[len(counts)/4]

	// Each replica needs one copy for its Raft log. The remainder allows for the allocator's size classes.
	const recordBytes, maxCopies = 120_000, 3.75
	sizes := make([]uint64, 4)
	for i := range sizes {
		_, sizes[i] = cost(32, make([]byte, recordBytes))
	}
	copies := float64(slices.Min(sizes)) / recordBytes

	t.Logf("a publish makes %d allocations, and %.2f copies in new memory", allocations, copies)
	if allocations > maxAllocations || copies > maxCopies {
		t.Errorf("the budgets are %d allocations and %v copies", maxAllocations, maxCopies)
	}
}
