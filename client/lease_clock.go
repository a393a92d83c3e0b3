package client

import (
	"sync"
	"sync/atomic"
	"time"
)

// minSuspension is the smallest jump of the wall clock that a leaseClock counts. It is far above the time between the
// two readings of time.Now, and below the margin of the shortest lease.
const minSuspension = 50 * time.Millisecond

// A leaseClock measures leases. Go's monotonic clock stands still while the machine is suspended, so a leaseClock also
// counts each forward jump of the wall clock. Setting the wall clock forward can therefore end a lease early, but
// setting it back cannot prolong a lease. It is safe for concurrent use.
type leaseClock struct {
	start time.Time

	mu             sync.Mutex   // serializes the changes of the following fields
	wallAheadNanos atomic.Int64 // the wall clock minus the monotonic clock after the last jump
	suspendedNanos atomic.Int64 // the total of the forward jumps
}

// now returns the time since c.start.
func (c *leaseClock) now() time.Duration {
	t := time.Now()
	return c.convert(t.Sub(c.start), time.Duration(t.UnixNano()-c.start.UnixNano()))
}

// convert returns the time of c, given the time since c.start on both clocks of the machine.
func (c *leaseClock) convert(monotonic, wall time.Duration) time.Duration {
	ahead := int64(wall - monotonic)
	if time.Duration(ahead-c.wallAheadNanos.Load()).Abs() >= minSuspension {
		c.mu.Lock()
		c.suspendedNanos.Add(max(ahead-c.wallAheadNanos.Load(), 0))
		c.wallAheadNanos.Store(ahead)
		c.mu.Unlock()
	}
	return monotonic + time.Duration(c.suspendedNanos.Load())
}

// A grantBound finds a time on the leaseClock that precedes the grant of a delivery's leases. The arrival of a delivery
// is no such time, because the delivery may have waited in a buffer for longer than its leases.
//
// A broker runs one claim at a time for each transport stream. A claim therefore starts after the broker has sent the
// previous delivery, and thus after it has received every settle frame whose response precedes that delivery. A later
// response proves nothing, because it can overtake a claim that waits for the disk.
type grantBound struct {
	confirmedSentAt time.Duration // the send time of the latest settle frame that has a response
	current, next   time.Duration // precede the claim of the latest delivery, and the following claim
	shard           uint32        // of the latest delivery
	deliveryID      uint64
}

// newGrantBound returns the bound of a stream on which the broker starts to deliver after the given time.
func newGrantBound(start time.Duration) grantBound {
	return grantBound{confirmedSentAt: start, current: start, next: start}
}

// onDelivery returns the bound of a delivery that has arrived. The deliveries of one claim have the same shard and ID.
func (b *grantBound) onDelivery(shard uint32, deliveryID uint64) time.Duration {
	if shard != b.shard || deliveryID != b.deliveryID {
		b.shard, b.deliveryID = shard, deliveryID
		b.current = b.next
		b.next = b.confirmedSentAt
	}
	return b.current
}
