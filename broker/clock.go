package broker

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"
)

// clockSlewDivisor limits how fast the broker's clock converges on the system clock: by at most 1 s
// in every clockSlewDivisor seconds.
const clockSlewDivisor = 10

const (
	clockCompareInterval      = time.Second // how often the two clocks are compared
	clockSkewWarningThreshold = time.Minute // smallest difference that is logged
)

// randomUint64 returns a number from the system's secure source of randomness.
func randomUint64() uint64 {
	var b [8]byte
	rand.Read(b[:]) // never returns an error
	return binary.LittleEndian.Uint64(b[:])
}

// A brokerClock provides record timestamps and the time from which their age is measured. It starts
// at the system time and advances with the monotonic clock. If the system clock jumps, or the
// machine resumes from sleep, it converges gradually, so that retention neither deletes young
// records nor keeps old records. It is safe for concurrent use.
type brokerClock struct {
	systemNow func() time.Time
	uptime    func() time.Duration // monotonic time since the broker started
	log       *slog.Logger
	startTime time.Time // system time at startup, without a monotonic reading

	offsetNanos      atomic.Int64 // total correction so far
	lastCompareNanos atomic.Int64 // value of uptime at the last comparison
	skewLogged       atomic.Bool  // the current difference has been logged
}

func newBrokerClock(wall func() time.Time, elapsed func() time.Duration, log *slog.Logger) *brokerClock {
	return &brokerClock{systemNow: wall, uptime: elapsed, log: log, startTime: wall().Round(0)}
}

// now returns the broker's current time.
func (c *brokerClock) now() time.Time {
	elapsed := c.uptime()
	last := c.lastCompareNanos.Load()
	due := int64(elapsed)-last >= int64(clockCompareInterval)
	if due && c.lastCompareNanos.CompareAndSwap(last, int64(elapsed)) {
		c.slew(elapsed, elapsed-time.Duration(last))
	}
	return c.startTime.Add(elapsed + time.Duration(c.offsetNanos.Load()))
}

// slew moves the broker's clock gradually toward the system clock. elapsed is the time since the
// broker started, and sinceLastCall is the time since the previous call of slew.
func (c *brokerClock) slew(elapsed, sinceLastCall time.Duration) {
	limit := sinceLastCall / clockSlewDivisor
	difference := c.systemNow().Round(0).Sub(c.startTime.Add(elapsed + time.Duration(c.offsetNanos.Load())))
	c.offsetNanos.Add(int64(min(max(difference, -limit), limit)))
	diverged := difference.Abs() >= clockSkewWarningThreshold
	alreadyWarned := c.skewLogged.Swap(diverged)
	if diverged && !alreadyWarned {
		direction := "ahead of"
		if difference < 0 {
			direction = "behind"
		}
		c.log.Warn(fmt.Sprintf("the system's clock is %v %s the broker's time, which adjusts by at most 1 s "+
			"in %d s so that nothing expires early; restart the broker to adopt the system's time at once",
			difference.Abs().Round(time.Second), direction, clockSlewDivisor))
	}
}
