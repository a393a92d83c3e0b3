package fanout

import (
	"felix/core"
	"felix/wal/record"
)

// This file makes subscriptions give up their queues while their tenant holds too many frames that
// are in no ring (see flow.MemoryLimit.IsLagging). Topics do so when their ring evicts a slab, so
// offering a frame costs nothing extra.

const (
	// A queue with a single frame, or with at most shortQueueBytes, is never shed. Its writer may
	// simply not have run yet.
	shortQueueBytes = 256 << 10
	// A subscription without a topic is also shed if it has more than shortQueueFrames, because
	// each of its frames may hold a different slab.
	shortQueueFrames = 256
)

// A ShedListener is a Log that is notified when a subscription has to give up its queue.
type ShedListener interface {
	// OnQueueShed is called on the loop. It must not call the topic.
	OnQueueShed()
}

// shedQueues empties the long queues that have records below ringStart, which the ring has evicted.
// A subscription with the policy CatchUp reads these records from the log later. For the other
// policies the queue overflows early, except for Block, which must not lose records.
func (t *Topic) shedQueues(l *core.Loop, ringStart record.Offset) {
	for _, s := range t.subs {
		oldest := max(record.Offset(s.takenEndOffset.Load()), s.shedEnd)
		isShort := s.queue.depth() <= 1 || s.queuedBytes() <= shortQueueBytes
		// The result of an archive read continues at the end of the queue.
		if oldest >= ringStart || isShort || s.Policy == Block || s.hasEnded() || s.archiveReadInFlight {
			continue
		}
		t.shedQueue(l, s)
	}
	t.coreState.wakeups.wake()
}

// shedQueue empties the queue of s.
func (t *Topic) shedQueue(l *core.Loop, s *Subscription) {
	first, frames, records, removedOffsets := s.removeQueuedFrames()
	if frames == 0 {
		return
	}
	counters := &t.coreState.Counters
	counters.QueuesShed.Add(1)
	if listener, ok := t.log.(ShedListener); ok {
		listener.OnQueueShed()
	}
	if s.Policy == CatchUp || s.EndOnDrop {
		if s.isLive() {
			t.notLiveCount++
		}
		// Gaps between the removed frames are counted as dropped when s reaches them again.
		gaps := uint64(s.loadNextOffset()-first) - records - removedOffsets
		dropped := min(gaps, s.droppedRecords.Load()) // hidden offsets in the gaps were counted as removed
		s.removedOffsets -= removedOffsets + gaps - dropped
		s.droppedRecords.Add(-dropped)
		s.nextOffset.Store(uint64(first))
		s.state.Store(uint32(CatchingUp))
	} else {
		s.droppedRecords.Add(records)
		counters.FramesDropped.Add(frames)
		counters.EventsDropped.Add(records)
	}
	s.shedEnd = s.loadNextOffset()
	switch {
	case s.Policy != CatchUp && s.EndOnDrop:
		t.endLagged(l, s)
	case !s.isLive():
		// The writer requests a refill when it has finished its current write.
		s.refillAtQueueHead.Store(0)
		s.refillAtTakenBytes.Store(0)
		s.wantsRefill.Store(true)
		t.coreState.wakeups.add(s)
	}
}

// hasLongQueue reports whether a subscription without a topic must end while its tenant is lagging.
func (s *Subscription) hasLongQueue() bool {
	depth := s.queue.depth()
	return depth > shortQueueFrames || depth > 1 && s.queuedBytes() > shortQueueBytes
}

// removeQueuedFrames releases all queued frames, although the writer may be running. It returns the
// start of the first frame, the number of frames and records, and the sum of Frame.RemovedBefore.
func (s *Subscription) removeQueuedFrames() (first record.Offset, frames, records, removedOffsets uint64) {
	s.queue.popAll(func(f *Frame) {
		if frames == 0 {
			first = f.Start()
		}
		frames++
		records += uint64(f.RecordCount)
		removedOffsets += f.RemovedBefore()
		s.countUnsent(f)
		f.Release()
	})
	return first, frames, records, removedOffsets
}

// HeldBytesEstimate estimates the memory that s keeps in use: the slabs of the frames that its
// writer took last, until it waits again, and a typical size for each queued frame. Any goroutine
// may call it.
func (s *Subscription) HeldBytesEstimate() int64 {
	const typicalFrameBytes = 16 << 10
	writing := s.writingSlabBytes.Load()
	if s.writerParked.Load() {
		writing = 0
	}
	return writing + int64(s.queue.depth())*typicalFrameBytes
}
