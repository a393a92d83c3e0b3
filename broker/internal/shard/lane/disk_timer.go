package lane

import "time"

// A diskTimer measures how long a replica waits for its next write to become durable. All times are loop times.
type diskTimer struct {
	isWaiting    bool
	waitingSince time.Duration
	syncCount    uint64
	longestWait  time.Duration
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
}

func (ln *Lane) observeDisk() {
	if ln.replica == nil {
		ln.diskTimer.isWaiting = false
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
