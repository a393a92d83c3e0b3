package fanout

import (
	"context"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
)

func TestWakeListLinksEveryWriterOnce(t *testing.T) {
	for n := range 60 {
		var b wakeList
		subs := make([]Subscription, n)
		for i := range subs {
			subs[i].wakeSignal = make(chan struct{}, 1)
			subs[i].writerParked.Store(i%7 != 6) // some do not wait
			b.add(&subs[i])
			b.add(&subs[i]) // claimed already
		}
		b.wake()
		given := 0
		for more := true; more; {
			more = false
			for i := range subs {
				if len(subs[i].wakeSignal) == 1 {
					<-subs[i].wakeSignal
					subs[i].wakeChildren()
					given++
					more = true
				}
			}
		}
		check(t, "woken", given, n-n/7)
		for i := range subs {
			check(t, "links left", subs[i].wakeTreeChildren, [2]*Subscription{})
			check(t, "parked", subs[i].writerParked.Load(), false)
		}
		check(t, "claimed", len(b.toWake), 0)
	}
}

// A claimed writer that stops waiting for another reason still consumes its token and wakes its
// children.
func TestUnparkWakesChildren(t *testing.T) {
	subs := make([]Subscription, wakeTreeRoots+1)
	var b wakeList
	for i := range subs {
		subs[i].wakeSignal = make(chan struct{}, 1)
		subs[i].writerParked.Store(true)
		b.add(&subs[i])
	}
	left := make(chan struct{})
	go func() {
		subs[0].unpark() // waits for the token
		close(left)
	}()
	b.wake()
	<-left
	check(t, "tokens left", len(subs[0].wakeSignal), 0)
	check(t, "tokens of the last", len(subs[wakeTreeRoots].wakeSignal), 1)
	subs[0].writerParked.Store(true)
	subs[0].unpark() // not claimed: does not wait
	check(t, "parked", subs[0].writerParked.Load(), false)
}

// Many writers wait, are cancelled and wait again while the loop pushes. No wake-up is lost, so
// every writer sees every frame.
func TestWakeUpsOfManyWriters(t *testing.T) {
	const writers, frames = 60, 2000
	g := newTestLog(t, Limits{})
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
	g.topic.Close(g.l)
	wg.Wait()
	if cancels.Load() == 0 {
		t.Error("no wait was cancelled")
	}
	g.close()
}
