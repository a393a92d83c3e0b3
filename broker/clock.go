package broker

import (
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"
)

// clockSlewDivisor bounds how fast the broker's time follows the system's clock: it gains or loses at most one part in so many.
const clockSlewDivisor = 10

const (
	clockCompareInterval  = time.Second // how often the two are compared
	clockWarningThreshold = time.Minute // a difference from which on it is said
)

// A brokerClock is the time that records are stamped with and that their age is measured by. It starts as the system's clock
// and passes as real time does, so that a step of the system's clock neither expires what is young nor keeps what is old; it
// follows a step slowly. A machine that was asleep is such a step, too. Any goroutine may ask it.
type brokerClock struct {
	systemNow func() time.Time
	elapsed   func() time.Duration // real time since the broker started; never goes back
	log       *slog.Logger
	startTime time.Time // of wall, without a monotonic reading

	offsetNanos      atomic.Int64 // nanoseconds that it has followed by
	lastCompareNanos atomic.Int64 // elapsed nanoseconds at the last comparison
	warned           atomic.Bool  // a difference was said
}

func newBrokerClock(wall func() time.Time, elapsed func() time.Duration, log *slog.Logger) *brokerClock {
	return &brokerClock{systemNow: wall, elapsed: elapsed, log: log, startTime: wall().Round(0)}
}

// now is the broker's time.
func (c *brokerClock) now() time.Time {
	elapsed := c.elapsed()
	if last := c.lastCompareNanos.Load(); int64(elapsed)-last >= int64(clockCompareInterval) && c.lastCompareNanos.CompareAndSwap(last, int64(elapsed)) {
		c.slew(elapsed, elapsed-time.Duration(last))
	}
	return c.startTime.Add(elapsed + time.Duration(c.offsetNanos.Load()))
}

// slew brings the broker's time nearer to the system's, after the given time since it last did.
func (c *brokerClock) slew(elapsed, passed time.Duration) {
	limit := passed / clockSlewDivisor
	difference := c.systemNow().Round(0).Sub(c.startTime.Add(elapsed + time.Duration(c.offsetNanos.Load())))
	c.offsetNanos.Add(int64(min(max(difference, -limit), limit)))
	if apart := difference.Abs() >= clockWarningThreshold; c.warned.Swap(apart) != apart && apart {
		direction := "ahead of"
		if difference < 0 {
			direction = "behind"
		}
		c.log.Warn(fmt.Sprintf("the system's clock is %v %s the broker's time, which follows by at most 1 s in %d s so that nothing expires early; restart the broker to take the system's time at once",
			difference.Abs().Round(time.Second), direction, clockSlewDivisor))
	}
}
