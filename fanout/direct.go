package fanout

import "felix/wal/record"

// This file implements subscriptions without a topic, such as cache watches. Their owner decides
// which subscriptions receive each frame. The offsets that a subscription sees therefore have gaps,
// which Stats does not count as drops.

// OpenSubscription initializes a subscription that belongs to no topic, so that Deliver can queue
// frames for it. next is the subscription's start offset.
func (c *CoreState) OpenSubscription(s *Subscription, next record.Offset) {
	s.open(next)
	s.state.Store(uint32(Live))
}

// Deliver queues f for each of the open subscriptions in subs. The caller keeps its own reference
// to f. If a subscription's queue is full, the subscription ends as Lagged after its queued frames,
// and its next offset is that of f. While the tenant of f holds too many frames, a
// subscription with a long queue ends in the same way, but without its queued frames. Call
// WakeWriters afterwards.
func (c *CoreState) Deliver(f *Frame, subs []*Subscription) {
	f.Retain(int32(len(subs)))
	unused, size := int32(0), f.Size()
	isLagging := c.slabs.limit.IsLagging(f.slab.tenant)
	for _, s := range subs {
		switch {
		case s.hasEnded():
			unused++
		case isLagging && s.hasLongQueue():
			unused++
			next, frames, _, _ := s.removeQueuedFrames()
			if frames == 0 {
				next = f.BaseOffset
			}
			s.nextOffset.Store(uint64(next))
			c.Counters.QueuesShed.Add(1)
			c.Counters.LaggedSubscriptions.Add(1)
			c.EndSubscription(s, Lagged)
		case s.hasSpaceFor(size):
			s.push(f)
		default:
			unused++
			s.nextOffset.Store(uint64(f.BaseOffset))
			c.Counters.LaggedSubscriptions.Add(1)
			c.EndSubscription(s, Lagged)
		}
		c.wakeups.add(s)
	}
	pushed := uint64(len(subs)) - uint64(unused)
	c.Counters.FramesDelivered.Add(pushed)
	c.Counters.EventsDelivered.Add(pushed * uint64(f.RecordCount))
	if unused > 0 {
		f.slab.release(unused)
	}
}

// WakeWriters wakes the writer goroutines of the subscriptions that Deliver or EndSubscription has
// changed.
func (c *CoreState) WakeWriters() { c.wakeups.wake() }

// EndSubscription ends s after its queued frames. If s has already ended, it keeps its original reason.
func (c *CoreState) EndSubscription(s *Subscription, reason EndReason) {
	s.state.Store(uint32(Ended))
	s.endReason.CompareAndSwap(uint32(NotEnded), uint32(reason))
	c.wakeups.add(s)
}

// Unsubscribe ends s immediately and discards its queued frames. It is called after the writer has
// stopped.
func (c *CoreState) Unsubscribe(s *Subscription) {
	c.EndSubscription(s, Unsubscribed)
	s.discardQueuedFrames()
	c.wakeups.wake()
}
