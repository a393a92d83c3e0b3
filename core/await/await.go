// Package await lets a test wait for a condition that no channel signals. The tests of a package
// usually declare their limits once:
//
//	var eventually = await.Poller{Interval: time.Millisecond, Timeout: testTimeout}.Until
//
// The condition runs on the caller's goroutine, so it may end the test. In a synctest bubble, the
// interval and the timeout pass on the bubble's clock.
package await

import (
	"runtime"
	"sync"
	"testing"
	"time"
	"weak"
)

// A Poller checks a condition at once, and then repeatedly until it holds or the time is up.
type Poller struct {
	// Interval is the pause between two checks. It may be zero if the condition itself blocks. In a
	// synctest bubble, such a condition must also let time pass, or the timeout never expires.
	Interval time.Duration
	// Timeout is the time after which a failed check is final. It does not interrupt a check.
	Timeout time.Duration
}

// Until blocks until condition returns true. At the timeout, it ends the test with a message that
// includes description.
func (p Poller) Until(t testing.TB, description string, condition func() bool) {
	t.Helper()
	if !p.Poll(condition) {
		t.Fatalf("timed out after %v: %s", p.Timeout, description)
	}
}

// Poll blocks until condition returns true, and returns false at the timeout. It is for tests that
// report the last observed state when they fail.
func (p Poller) Poll(condition func() bool) bool {
	start := time.Now()
	for !condition() {
		if time.Since(start) >= p.Timeout {
			return false
		}
		time.Sleep(p.Interval)
	}
	return true
}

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
