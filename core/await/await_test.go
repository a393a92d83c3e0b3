package await

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"
)

// A recorder keeps the message of Fatalf instead of ending the test.
type recorder struct {
	testing.TB
	failure string
}

func (r *recorder) Fatalf(format string, args ...any) { r.failure = fmt.Sprintf(format, args...) }

func TestUntilEndsWithTheConditionOrTheTimeout(t *testing.T) {
	tests := []struct {
		trueAfter, wantElapsed time.Duration
		wantFailure            string
	}{
		{0, 0, ""},
		{1500 * time.Millisecond, 2 * time.Second, ""},
		{time.Minute, time.Minute, ""},
		{time.Minute + 1, time.Minute, "timed out after 1m0s: the event"},
	}
	poller := Poller{Interval: time.Second, Timeout: time.Minute}
	for _, test := range tests {
		synctest.Test(t, func(t *testing.T) {
			r := &recorder{TB: t}
			start := time.Now()
			poller.Until(r, "the event", func() bool { return time.Since(start) >= test.trueAfter })
			if elapsed := time.Since(start); elapsed != test.wantElapsed || r.failure != test.wantFailure {
				t.Errorf("%+v: returned after %v with the failure %q", test, elapsed, r.failure)
			}
		})
	}
}

func TestGarbageWaitsForTheLastReference(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		object := new([1024]byte)
		pointer := weak.Make(object)
		Discard(object)
		time.AfterFunc(5*time.Millisecond, func() { runtime.KeepAlive(object) })
		Garbage(t)
		if pointer.Value() != nil {
			t.Error("the object is still reachable")
		}
	})
}
