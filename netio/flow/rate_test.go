package flow

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func TestRequestRate(t *testing.T) {
	var r RequestRateLimiter
	const perSecond, burst = 100, 200
	now := time.Hour
	taken := func() (n int) {
		for r.Take(now, perSecond) == 0 {
			n++
		}
		return n
	}
	if n := taken(); n != burst {
		t.Errorf("%d requests at once, want %d", n, burst)
	}
	if wait := r.Take(now, perSecond); wait != 10*time.Millisecond {
		t.Errorf("the next one in %v", wait)
	}
	for _, tt := range []struct {
		pass time.Duration
		want int
	}{
		{10 * time.Millisecond, 1}, {9 * time.Millisecond, 0}, {time.Millisecond, 1}, {time.Second, 100}, {time.Hour, burst},
	} {
		now += tt.pass
		if n := taken(); n != tt.want {
			t.Errorf("%d after %v, want %d", n, tt.pass, tt.want)
		}
	}
	now += time.Hour
	var n atomic.Int64
	var wait sync.WaitGroup
	for range 8 {
		wait.Go(func() {
			for r.Take(now, perSecond) == 0 {
				n.Add(1)
			}
		})
	}
	wait.Wait()
	if n.Load() != burst {
		t.Errorf("%d requests of 8 goroutines at once, want %d", n.Load(), burst)
	}
}

func TestChargeQueuesTransfersAndSavesNoCredit(t *testing.T) {
	var bucket TokenBucket
	for _, step := range []struct{ start, want time.Duration }{
		{0, 2 * time.Second},
		{time.Second, 4 * time.Second},
		{time.Minute, time.Minute + 2*time.Second},
	} {
		if due := bucket.Charge(step.start, 200, 100); due != step.want {
			t.Errorf("a transfer at %v is due at %v, want %v", step.start, due, step.want)
		}
	}
}
