package pace

import (
	"context"
	"runtime"
	"time"
)

// A Backoff describes pauses that double from Min up to Max. It adds no jitter.
type Backoff struct{ Min, Max time.Duration }

// Next returns the pause that follows previous, which is zero before the first retry.
func (b Backoff) Next(previous time.Duration) time.Duration {
	return min(max(2*previous, b.Min), b.Max)
}

// Cost returns the time that the bytes take at the given rate, which must be positive.
func Cost(bytes, bytesPerSec int64) time.Duration {
	return time.Duration(float64(bytes) * float64(time.Second) / float64(bytesPerSec))
}

// Sleep blocks for d or until ctx ends, and reports whether ctx is still active.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// Wake signals a goroutine that waits on c, and never blocks. If c has a buffer of one, the signals that arrive while
// that goroutine is busy are merged into one. If c has no buffer, they are dropped.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// StepBytes is the amount of data that background work may copy, compress or checksum between two calls of Yield. That
// takes up to 0.4 ms.
const StepBytes = 256 << 10

// Yield lets the goroutines that wait for the network run, after a step of background work on that many bytes.
// runtime.Gosched is not enough after a large step, because a processor does not poll the network while it has a runnable
// goroutine. Yield then sleeps for 0.1 ms, which an idle process rounds up to 1 ms.
func Yield(bytes int) {
	if bytes < StepBytes/2 {
		runtime.Gosched()
		return
	}
	time.Sleep(100 * time.Microsecond)
}
