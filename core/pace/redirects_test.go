package pace

import (
	"testing"
	"time"
)

func TestRedirectsBackOffOnlyWithoutProgress(t *testing.T) {
	var r Redirects
	var now time.Duration
	expect := func(absence time.Duration, progress uint64, want time.Duration) {
		t.Helper()
		r.Record(now, 7)
		now += absence
		if got := r.Delay(now, 7+progress); got != want {
			t.Errorf("the delay is %v, want %v", got, want)
		}
		now += want
		if got := r.Delay(now, 9); got != 0 {
			t.Errorf("%v remain after the delay", got)
		}
	}
	for _, seconds := range []time.Duration{1, 4, 16, 64, 256, 256} {
		expect(30*time.Second, 0, seconds*time.Second)
	}
	expect(0, 1, 0)
	expect(0, 0, time.Second)
	expect(5*time.Minute, 0, 0)
}
