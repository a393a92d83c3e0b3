package wal

import (
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

// idleCheckInterval is how long an answer of idleCPUDetector holds. A check costs a microsecond.
const idleCheckInterval = 10 * time.Millisecond

// idleCPUDetector says whether the process leaves one of the runtime's processors unused, so that a goroutine may keep
// one while it waits in a system call. One goroutine uses it.
type idleCPUDetector struct {
	cpuTime   func() time.Duration // time that the process has used on all CPUs
	lastCheck time.Time            // of the last check
	lastCPU   time.Duration        // by then
	idle      bool
}

// hasIdleCPU returns the answer for the time since the last check, which is at least idleCheckInterval ago. The first answer is no.
func (s *idleCPUDetector) hasIdleCPU(now time.Time) bool {
	elapsed := now.Sub(s.lastCheck)
	if elapsed >= 0 && elapsed < idleCheckInterval {
		return s.idle
	}
	used := s.cpuTime()
	s.idle = !s.lastCheck.IsZero() && used-s.lastCPU < time.Duration(runtime.GOMAXPROCS(0)-1)*elapsed
	s.lastCheck, s.lastCPU = now, used
	return s.idle
}

// processCPUTime is the CPU time of this process, in user and kernel.
func processCPUTime() time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		panic("BUG: wal: getrusage of this process: " + err.Error())
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
