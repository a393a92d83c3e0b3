// Package parallel runs the iterations of a loop concurrently, for callers that keep a result for each iteration. A
// loop that needs only its first error uses package errgroup instead.
package parallel

import (
	"sync"
	"sync/atomic"
)

// ForEach calls f once for each index below count, and waits for all calls. They run on at most limit goroutines, one
// of which is the caller's, so a single call starts no goroutine.
func ForEach(count, limit int, f func(i int)) {
	var started atomic.Int64
	work := func() {
		for n := int(started.Add(1)); n <= count; n = int(started.Add(1)) {
			f(n - 1)
		}
	}
	var others sync.WaitGroup
	for range min(count, limit) - 1 {
		others.Go(work)
	}
	work()
	others.Wait()
}
