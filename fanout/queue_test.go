package fanout

import (
	"runtime"
	"sync"
	"testing"

	"felix/wal/record"
)

func TestQueueOrderAndGrowth(t *testing.T) {
	var q frameQueue
	q.init()
	frames := make([]Frame, 1000)
	for i := range frames {
		frames[i].BaseOffset = 10
		frames[i].RecordCount = uint32(i)
	}
	next, taken := 0, 0
	// A sliding window whose size goes up and down, so that growth copies from every place in the slots.
	for round := range 40 {
		for range 25 {
			q.push(&frames[next])
			next++
		}
		for range []int{10, 30, 25}[round%3] {
			f := q.pop()
			if f == nil {
				break
			}
			check(t, "frame", int(f.RecordCount), taken)
			taken++
		}
		check(t, "depth", q.depth(), next-taken)
	}
	for f := q.pop(); f != nil; f = q.pop() {
		check(t, "frame", int(f.RecordCount), taken)
		taken++
	}
	check(t, "taken", taken, next)
}

// The loop pushes and drops the oldest frames while the writer pops. Each frame goes to exactly one
// consumer, in order, and no consumer reads a frame that it does not own.
func TestQueueConsumersNeverShareAFrame(t *testing.T) {
	const total, capacity = 100_000, 20
	p := NewSlabPool(SlabPoolConfig{PoolBytes: 1 << 20})
	var q frameQueue
	q.init()
	done := make(chan struct{})
	var wg sync.WaitGroup
	taken, last := 0, -1
	wg.Go(func() {
		for {
			f := q.pop()
			if f == nil {
				select {
				case <-done:
					if q.depth() == 0 {
						return
					}
				default:
					runtime.Gosched()
				}
				continue
			}
			if int(f.BaseOffset) <= last {
				t.Errorf("frame %d after %d", f.BaseOffset, last)
			}
			last = int(f.BaseOffset)
			taken++
			f.Release()
		}
	})
	dropped, lastDropped := 0, -1
	for i := range total {
		s := p.get(0, 0, nil) // a slab each: a frame used after its release shows as a race
		f := s.beginFrame(0, 0, "", false)
		f.BaseOffset = record.Offset(i)
		for q.depth() >= capacity {
			if f := q.pop(); f != nil {
				if int(f.BaseOffset) <= lastDropped {
					t.Errorf("dropped %d after %d", f.BaseOffset, lastDropped)
				}
				lastDropped = int(f.BaseOffset)
				dropped++
				f.Release()
			}
		}
		q.push(f)
	}
	close(done)
	wg.Wait()
	check(t, "taken + dropped", taken+dropped, total)
	check(t, "held", p.InUseBytes(), 0)
	if taken == 0 {
		t.Error("the writer got nothing")
	}
}
