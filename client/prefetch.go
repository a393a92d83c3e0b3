package client

import (
	"time"

	"felix/netio/flow"
)

const (
	// maxTunedPrefetch limits the growth of the default of Prefetch. It is a fifth of the records that a group may
	// have in flight in one shard by default.
	maxTunedPrefetch = 2000
	// prefetchRoundTrips is the number of round trips whose work a consumer holds. Replacing a record takes up to two
	// of them, because its ack may wait for an earlier batch. The other two let the rate grow.
	prefetchRoundTrips = 4
	// minPrefetchReviewInterval keeps a short pause of the program from lowering the limit.
	minPrefetchReviewInterval = 100 * time.Millisecond
)

// A prefetchLimit is the number of unsettled records that a consumer may hold. It follows the records that the consumer
// finishes per round trip, so it grows only for short jobs on a long link. If the jobs become slower, it shrinks within
// two review intervals, and the surplus returns to the group. Group.mu guards it once the consumer has started.
type prefetchLimit struct {
	group                  *Group
	minRecords, maxRecords int // do not change after the start; equal with the option Prefetch
	records                int

	bdp         flow.BDPEstimator // of the finished records of the current stream
	peakRecords int               // the highest limit that was needed since the last review
	hasShrunk   bool
}

// setRange sets the bounds of the limit before the consumer starts.
func (p *prefetchLimit) setRange(minRecords, maxRecords int) {
	p.minRecords = minRecords
	p.maxRecords = max(minRecords, maxRecords)
	p.records = minRecords
}

// onResponse measures a request that the broker has responded to, and raises the limit if necessary.
func (p *prefetchLimit) onResponse(s *settleRequest) {
	if p.bdp.IsShort() || s.result != nil {
		return
	}
	finished := 0
	if s.finishesRecords() {
		finished = len(s.leases)
	}
	now := p.group.clock.now()
	p.bdp.Add(now, now-s.sentAt, int64(finished))
	needed := int(min(prefetchRoundTrips*p.bdp.Estimate(), int64(p.maxRecords)))
	p.peakRecords = max(p.peakRecords, needed)
	if needed <= p.records {
		return
	}
	if p.records == p.minRecords {
		p.scheduleReview()
	}
	p.records = needed
	p.group.updatePrefetchWindow()
}

// scheduleReview starts the timer that is pending whenever the limit exceeds its minimum.
func (p *prefetchLimit) scheduleReview() {
	p.peakRecords = p.minRecords
	time.AfterFunc(max(2*prefetchRoundTrips*p.bdp.RoundTrip(), minPrefetchReviewInterval), p.review)
}

// review lowers a limit that is much higher than necessary. It locks Group.mu.
func (p *prefetchLimit) review() {
	g := p.group
	if g.ctx.Err() != nil {
		return
	}
	g.mu.Lock()
	defer g.unlockAndFlush(false)
	if p.peakRecords <= max(p.records/2, p.minRecords) {
		p.records = p.peakRecords
		p.hasShrunk = true
		g.updatePrefetchWindow() // first, or the broker would send the same records back
		p.releaseSurplus()
	}
	if p.records > p.minRecords {
		p.scheduleReview()
	}
}

// releaseSurplus returns the newest queued records to the group, as far as they exceed a limit that has shrunk.
func (p *prefetchLimit) releaseSurplus() {
	g := p.group
	count := int(g.receivedRecords-g.releasedRecords) - p.records
	if count <= 0 || !p.hasShrunk {
		return
	}
	var waiting []*lease
	for _, h := range g.deliveryQueue {
		for i := int(h.unreadEvents.BaseOffset - h.baseOffset); i < len(h.leases); i++ {
			if h.leases[i].open {
				waiting = append(waiting, &h.leases[i])
			}
		}
	}
	g.releaseLeases(waiting[max(len(waiting)-count, 0):]...)
}
