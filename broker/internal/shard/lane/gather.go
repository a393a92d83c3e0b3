package lane

import (
	"slices"
	"time"
)

// The constants were chosen with `felix bench queue` on three brokers that share two CPUs.
const (
	// minQueueingDelay is the queueing delay from which a lane counts as congested. The Go runtime
	// cannot time a shorter wait in an idle process.
	minQueueingDelay = time.Millisecond
	// maxGatherTime limits how long a congested lane holds a batch back.
	maxGatherTime = 16 * time.Millisecond
	// maxDelaySample limits the effect of one commit on the queueing delay, so that a single stall does not
	// count as congestion.
	maxDelaySample = 8 * time.Millisecond
	// largeGroupBytes is the size from which a congested lane does not hold a group back, because the cost
	// of its bytes outweighs the fixed cost of an entry.
	largeGroupBytes = 64 << 10

	// A group that opens while another is in flight adds overlapPoints to the score, and any other group
	// subtracts 1. From concurrentScore, the lane is assumed to have several writers.
	overlapPoints   = 2
	concurrentScore = 6
	maxScore        = 10
)

// A gatherer decides how long the open commit group keeps collecting batches. The package documentation
// describes the policy. All times are on the loop's clock.
type gatherer struct {
	isOpen   bool          // the open group has a batch
	openedAt time.Duration // when it got its first batch
	// delayedUntil is the earliest time at which the commit delay allows the open group to close.
	delayedUntil time.Duration

	// The remaining fields are used only by a leader.
	proposedAt    []time.Duration // of the groups in flight, oldest first; at most wal.MaxProposedGroups
	committedAt   time.Duration   // of the latest group
	baseLatency   time.Duration   // lowest recent time from a proposal to its commit
	queueingDelay time.Duration   // moving average of the time by which commits exceed baseLatency
	overlapScore  int
}

// holdTime returns how much longer the open group, which holds openBytes, should stay open. It must be
// called in every loop pass that appends a batch or commits a group.
func (g *gatherer) holdTime(now time.Duration, openBytes int) time.Duration {
	if openBytes == 0 {
		return 0
	}
	if !g.isOpen {
		g.onOpened(now)
	}
	var until time.Duration
	if g.queueingDelay >= minQueueingDelay && g.overlapScore >= concurrentScore && openBytes < largeGroupBytes {
		until = g.openedAt + min(4*g.queueingDelay, maxGatherTime)
		if len(g.proposedAt) == 0 {
			until = min(until, g.committedAt+g.queueingDelay*3/2)
		}
	}
	return max(until, g.delayedUntil, now) - now
}

func (g *gatherer) onOpened(now time.Duration) {
	g.isOpen = true
	g.openedAt = now
	if len(g.proposedAt) > 0 {
		g.overlapScore = min(g.overlapScore+overlapPoints, maxScore)
	} else {
		g.overlapScore = max(g.overlapScore-1, 0)
	}
}

// onClosed records that the open group has been submitted or proposed.
func (g *gatherer) onClosed(now, commitDelay time.Duration) {
	g.isOpen = false
	g.delayedUntil = now + commitDelay
}

// onProposed records the proposal of count groups.
func (g *gatherer) onProposed(now time.Duration, count int) {
	for range count {
		g.proposedAt = append(g.proposedAt, now)
	}
}

// onCommitted records the commit of the oldest proposed group.
func (g *gatherer) onCommitted(now time.Duration) {
	latency := now - g.proposedAt[0]
	g.proposedAt = slices.Delete(g.proposedAt, 0, 1)
	g.committedAt = now
	if g.baseLatency == 0 || latency < g.baseLatency {
		g.baseLatency = latency
	}
	excess := latency - g.baseLatency
	// The base rises slowly, so that a quorum that has become slower does not look congested forever.
	g.baseLatency += excess / 1024
	g.queueingDelay += (min(excess, maxDelaySample) - g.queueingDelay) / 16
}
