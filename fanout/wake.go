package fanout

import "context"

// A writer is woken as follows:
//
//  1. The writer sets writerParked and checks its queue again. If the queue is empty, it waits on
//     wakeSignal.
//  2. The loop pushes a frame and then reads writerParked. If the flag is set, the loop either
//     wakes the writer or passes the subscription to the Pacer, which wakes the writer later.
//  3. The goroutine that clears writerParked has claimed the wake-up and sends the signal. The Pacer
//     claims a wake-up only when its turn comes, so the loop can still wake the writer earlier.
//  4. A writer that stops waiting for another reason clears writerParked. If the flag was already
//     clear, its wake-up has been claimed and it must still receive the signal.
//
// Each wait is claimed at most once, and its signal is received before the next wait, so the
// channel never overflows.

// maxUnpacedSubscriptions is the largest audience whose writers the loop wakes itself. Such an
// audience fits into one slice, so the Pacer would only add latency.
const maxUnpacedSubscriptions = minSliceWriters

// Wait blocks until Ready returns true. If ctx is done first, it
// returns ctx.Err(). With a DirectWriter, the queue may be empty again when it returns. Only the writer may call it.
func (s *Subscription) Wait(ctx context.Context) error {
	if s.DirectWriter != nil {
		s.setWaiting(true)
		defer s.setWaiting(false)
	}
	for !s.Ready() {
		// Set the flag before the final check. The loop pushes before it reads the flag, so at
		// least one side sees the other side's write.
		s.writerParked.Store(true)
		if s.Ready() {
			s.unpark()
			return nil
		}
		select {
		case <-s.wakeSignal:
		case <-ctx.Done():
			s.unpark()
			return ctx.Err()
		}
	}
	return nil
}

// unpark ends a wait of the writer that was not ended by wakeSignal. If the wake-up has been
// claimed concurrently, unpark waits for that signal and consumes it.
func (s *Subscription) unpark() {
	if !s.writerParked.Swap(false) {
		<-s.wakeSignal
	}
}

// wakeIfParked wakes the writer of s if it is parked, and reports whether it did. It never blocks,
// and any goroutine may call it.
func (s *Subscription) wakeIfParked() bool {
	if !s.writerParked.Swap(false) {
		return false
	}
	select {
	case s.wakeSignal <- struct{}{}:
	default:
		panic("BUG: fanout: a writer was woken twice")
	}
	return true
}

// isUrgent reports whether the writer of s must not wait for its turn. That is the case if s has
// ended, reads from the log or blocks appends, or if a further delay could cost it records: a
// quarter of its queue is in use, or the queue is halfway to the length at which it may be shed.
func (s *Subscription) isUrgent() bool {
	return !s.isLive() ||
		s.queue.depth() >= min(s.QueueFrames/4, shortQueueFrames/2) ||
		s.queuedBytes() >= min(s.QueueBytes/4, shortQueueBytes/2)
}

// A wakeList collects the writers to wake after frames have been pushed. It belongs to the loop and
// is empty between uses.
type wakeList struct {
	pacer    *Pacer // nil if the loop wakes all writers itself
	parked   []*Subscription
	frames   []*Frame // a buffer for writeDirectly
	audience int      // number of calls to add, including those for running writers
}

// add adds s to the list if its writer is parked.
func (b *wakeList) add(s *Subscription) {
	b.audience++
	if s.writerParked.Load() {
		b.parked = append(b.parked, s)
	}
}

// wake wakes the collected writers, or passes them to the pacer, and empties the list.
func (b *wakeList) wake() {
	wakeAll := b.pacer == nil || b.audience <= maxUnpacedSubscriptions
	paced := b.parked[:0]
	for _, s := range b.parked {
		switch {
		case b.audience <= maxUnpacedSubscriptions && b.writeDirectly(s):
		case wakeAll || s.isUrgent():
			s.wakeIfParked()
		case !s.awaitsTurn.Load():
			s.awaitsTurn.Store(true)
			paced = append(paced, s)
		}
	}
	if len(paced) > 0 {
		b.pacer.enqueue(paced)
	}
	clear(b.parked)
	b.parked, b.audience = b.parked[:0], 0
}
