//go:build linux

package wal

import (
	"runtime"
	"time"
)

// idleCheckInterval is how long a result is cached. A check costs about 1 us.
const idleCheckInterval = 10 * time.Millisecond

// An idleCPUDetector estimates whether one of the GOMAXPROCS processors is
// idle. If so, the writer can hold its processor during a blocking system call
// without delaying other goroutines. It is not safe for concurrent use.
type idleCPUDetector struct {
	cpuTime     func() time.Duration
	lastCheck   time.Time
	lastCPUTime time.Duration // cpuTime at lastCheck
	idle        bool          // cached result
}

// hasIdleCPU reports whether average CPU use since the previous check was
// below GOMAXPROCS-1 processors. The first call returns false.
func (d *idleCPUDetector) hasIdleCPU(now time.Time) bool {
	elapsed := now.Sub(d.lastCheck)
	if elapsed >= 0 && elapsed < idleCheckInterval {
		return d.idle
	}
	cpu := d.cpuTime()
	threshold := time.Duration(runtime.GOMAXPROCS(0)-1) * elapsed
	d.idle = !d.lastCheck.IsZero() && cpu-d.lastCPUTime < threshold
	d.lastCheck, d.lastCPUTime = now, cpu
	return d.idle
}
