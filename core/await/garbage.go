package await

import (
	"runtime"
	"sync"
	"testing"
	"time"
	"weak"
)

// discarded has a *func() bool as a key for each object passed to Discard. The function reports whether the object is freed.
var discarded sync.Map

// Discard registers an object that a test no longer uses, so that Garbage waits for it. It does not keep the object alive.
func Discard[T any](object *T) {
	pointer := weak.Make(object)
	isFreed := func() bool { return pointer.Value() == nil }
	discarded.Store(&isFreed, true)
}

// Garbage runs the garbage collector until it has freed all objects passed to Discard, and fails the test if an object is
// still reachable after a minute. A test calls it before it measures the heap. Goroutines and stopped timers can outlast
// an earlier test, whose memory would otherwise be freed during the measurement.
func Garbage(t testing.TB) {
	t.Helper()
	for key := range discarded.Range {
		isFreed := *key.(*func() bool)
		Poller{Interval: time.Millisecond, Timeout: time.Minute}.Until(t, "the objects of earlier tests are freed", func() bool {
			if !isFreed() {
				runtime.GC()
			}
			return isFreed()
		})
		discarded.Delete(key)
	}
}
