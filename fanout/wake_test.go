package fanout

import (
	"context"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
)

// A writer whose wake-up was claimed consumes the signal when it stops waiting for another reason.
func TestUnparkConsumesClaimedSignal(t *testing.T) {
	s := &Subscription{wakeSignal: make(chan struct{}, 1)}
	s.writerParked.Store(true)
	check(t, "woken", s.wakeIfParked(), true)
	check(t, "woken again", s.wakeIfParked(), false)
	s.unpark()
	check(t, "signals left", len(s.wakeSignal), 0)
	s.writerParked.Store(true)
	s.unpark() // not claimed: does not wait
	check(t, "parked", s.writerParked.Load(), false)
}

// Many writers wait, are cancelled and wait again while the loop pushes. No wake-up is lost, so
// every writer sees every frame.
func TestWakeUpsOfManyWriters(t *testing.T) {
	const writers, frames = 60, 2000
	g := newTestLog(t, Limits{})
	g.local.SetPacer(newTestPacer(t))
	var wg sync.WaitGroup
	var cancels atomic.Int64
	for i := range writers {
		s := g.subscribe(&Subscription{QueueFrames: MaxQueueFrames}, latest)
		rng := rand.New(rand.NewPCG(uint64(i), 3))
		wg.Go(func() {
			for {
				ReleaseAll(s.TakeFrames(nil, 1<<20))
				if _, ended := s.Finished(); ended {
					break
				}
				ctx, cancel := context.WithCancel(t.Context())
				if rng.IntN(3) == 0 {
					cancel()
				}
				if s.Wait(ctx) != nil {
					cancels.Add(1)
				}
				cancel()
			}
			if st := s.Stats(); st.TakenRecords != frames || st.DroppedRecords != 0 {
				t.Errorf("took %d, dropped %d", st.TakenRecords, st.DroppedRecords)
			}
		})
	}
	for range frames {
		g.publish(1, 1)
		runtime.Gosched()
	}
	g.topic.EndAll(g.l, Deleted)
	wg.Wait()
	if cancels.Load() == 0 {
		t.Error("no wait was cancelled")
	}
	g.close()
}
