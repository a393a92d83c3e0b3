package lane

import (
	"sync/atomic"
	"time"
)

// diskStallTime is half the interval of the broker's watchdog, so a stall is known before the watchdog asks.
const diskStallTime = time.Second

// A diskTimer measures how long a replica waits for its next write to become durable. All times are loop times.
type diskTimer struct {
	isWaiting    bool
	waitingSince time.Duration
	syncCount    uint64
	longestWait  time.Duration
	isStalled    atomic.Bool // the current wait had reached diskStallTime at the last observation
}

// observe records the results of replicate.Replica.DiskProgress.
func (t *diskTimer) observe(now time.Duration, syncCount uint64, isWaiting bool) {
	if t.isWaiting {
		t.longestWait = max(t.longestWait, now-t.waitingSince, time.Microsecond)
	}
	if !t.isWaiting || syncCount != t.syncCount {
		t.waitingSince = now
	}
	t.isWaiting = isWaiting
	t.syncCount = syncCount
	if isStalled := isWaiting && now-t.waitingSince >= diskStallTime; isStalled != t.isStalled.Load() {
		t.isStalled.Store(isStalled)
	}
}

func (ln *Lane) observeDisk() {
	if ln.replica == nil {
		ln.diskTimer.isWaiting = false
		ln.diskTimer.isStalled.Store(false)
		return
	}
	syncCount, isWaiting := ln.replica.DiskProgress()
	ln.diskTimer.observe(ln.core.loop.Now(), syncCount, isWaiting)
}

// TakeDiskDelay returns the longest time that the local replica has waited for a sync since the previous call,
// including a wait that has not ended. It returns 0 if the replica has not written.
func (ln *Lane) TakeDiskDelay() time.Duration {
	ln.observeDisk()
	delay := ln.diskTimer.longestWait
	ln.diskTimer.longestWait = 0
	return delay
}

// DiskStalledOffCore reports whether the local replica has been waiting for one sync for at least a second. It does not
// block, and returns false on a standalone broker.
func (ln *Lane) DiskStalledOffCore() bool { return ln.diskTimer.isStalled.Load() }
