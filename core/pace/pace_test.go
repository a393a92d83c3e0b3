package pace

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestBackoffDoublesWithinItsLimits(t *testing.T) {
	var pause time.Duration
	for _, want := range []time.Duration{5, 10, 20, 30, 30} {
		pause = Backoff{Min: 5, Max: 30}.Next(pause)
		if pause != want {
			t.Fatalf("got %v, want %v", pause, want)
		}
	}
}

func TestCostDoesNotOverflow(t *testing.T) {
	if got := Cost(1<<40, 1<<30); got != 1024*time.Second {
		t.Errorf("1 TiB at 1 GiB/s takes %v, want 1024 s", got)
	}
}

func TestSleepEndsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		start := time.Now()
		first := Sleep(ctx, 2*time.Second)
		second := Sleep(ctx, 2*time.Second)
		if !first || second || time.Since(start) != 3*time.Second {
			t.Errorf("got %v and %v after %v, want true and false after 3 s", first, second, time.Since(start))
		}
	})
}
