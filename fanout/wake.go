package fanout

import "context"

// wakeTreeRoots is the number of writer goroutines that the loop wakes directly. Each woken writer
// wakes two more writers, forming a tree. With 500 subscribers the loop pays for 8 wake-ups, and
// the last writer is seven steps away.
//
// The protocol is as follows:
//
//  1. The writer sets writerParked and checks its queue again. If the queue is empty, it waits on
//     wakeSignal.
//  2. The loop pushes a frame and then clears writerParked. If the flag was set, the loop has
//     claimed the wake-up, and the loop or another writer will send the signal.
//  3. A writer that stops waiting for another reason clears writerParked. If the flag was already
//     clear, its wake-up has been claimed and it must still receive the signal.
//  4. A writer that receives the signal wakes its two children.
//
// Each wait is claimed at most once, and its signal is received before the next wait, so the
// channel never overflows.
const wakeTreeRoots = 8

// Wait blocks until Ready returns true. If ctx is done first, it
// returns ctx.Err(). Only the writer may call it.
func (s *Subscription) Wait(ctx context.Context) error {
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
			s.wakeChildren()
		case <-ctx.Done():
			s.unpark()
			return ctx.Err()
		}
	}
	return nil
}

// unpark ends a wait of the writer that was not ended by wakeSignal. If the loop has concurrently
// decided to wake the writer, unpark waits for that signal and consumes it.
func (s *Subscription) unpark() {
	if !s.writerParked.Swap(false) {
		<-s.wakeSignal
		s.wakeChildren()
	}
}

// wakeChildren wakes the writers below s in the wake-up tree.
func (s *Subscription) wakeChildren() {
	for i, next := range s.wakeTreeChildren {
		if next != nil {
			s.wakeTreeChildren[i] = nil
			next.signalWriter()
		}
	}
}

// signalWriter wakes the parked writer of s. claimWakeup must have returned true for it.
func (s *Subscription) signalWriter() {
	select {
	case s.wakeSignal <- struct{}{}:
	default:
		panic("BUG: fanout: a writer was woken twice")
	}
}

// claimWakeup clears writerParked and reports whether it was set. If so, the caller is responsible
// for waking the writer.
func (s *Subscription) claimWakeup() bool { return s.writerParked.Load() && s.writerParked.Swap(false) }

// A wakeList collects the writers to wake after frames have been pushed. It belongs to the loop and
// is empty between uses.
type wakeList struct{ toWake []*Subscription }

// add adds s to the list if its writer is parked.
func (b *wakeList) add(s *Subscription) {
	if s.claimWakeup() {
		b.toWake = append(b.toWake, s)
	}
}

// wake wakes all collected writers and empties the list.
func (b *wakeList) wake() {
	list := b.toWake
	if len(list) == 0 {
		return
	}
	// Build the entire tree before the first writer starts to run.
	for i := wakeTreeRoots; i < len(list); i++ {
		k := i - wakeTreeRoots
		list[k/2].wakeTreeChildren[k%2] = list[i]
	}
	for _, s := range list[:min(len(list), wakeTreeRoots)] {
		s.signalWriter()
	}
	clear(list)
	b.toWake = list[:0]
}
