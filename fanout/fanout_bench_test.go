package fanout

import (
	"fmt"
	"runtime"
	"sync"
	"testing"
)

func TestAllocations(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector allocates")
	}
	g := newTestLog(t, Limits{RingBytes: 2 << 20})
	records := batchOf(1, 256)
	// More than the ring keeps, so that slabs come from the pool.
	for range 20_000 {
		g.Append(records, 1, 0, "", false)
		g.pass()
	}
	budget := func(what string, runs int, f func()) {
		if n := testing.AllocsPerRun(runs, f); n != 0 {
			t.Errorf("%s: %v allocations", what, n)
		}
	}
	budget("append, seal and trim", 20_000, func() {
		g.Append(records, 1, 0, "", false)
		g.pass()
	})
	for _, policy := range []Policy{DropNew, DropOld, Block, CatchUp} {
		s := g.subscribe(&Subscription{QueueFrames: 8, Policy: policy}, latest)
		for range 100 {
			g.Append(records, 1, 0, "", false)
			g.pass()
		}
		var dst []*Frame
		take := func() {
			dst = s.TakeFrames(dst[:0], 1<<20)
			ReleaseAll(dst)
			if s.NeedsRefill() {
				g.topic.Refill(g.l, s)
			}
		}
		for range 100 {
			take()
		}
		budget("offer and take, "+policy.String(), 5000, func() {
			g.Append(records, 1, 0, "", false)
			g.pass()
			take()
		})
		budget("offer to a full queue, "+policy.String(), 5000, func() {
			for range 12 {
				g.Append(records, 1, 0, "", false)
				g.pass()
			}
			for range 4 {
				take()
			}
		})
		g.topic.Unsubscribe(g.l, s)
	}
}

// pass is like flush, but does not allocate.
func (g *testLog) pass() {
	g.Seal()
	for g.offeredEnd < g.SealedEnd() {
		g.frames = g.Ring.ReadFrames(g.frames[:0], g.offeredEnd, 64, 1<<30)
		g.topic.OfferAll(g.l, g.frames)
		g.MarkOffered(g.frames[len(g.frames)-1].End())
		ReleaseAll(g.frames)
	}
	if g.Trim(g.micros) {
		g.topic.BlockAppends(g.l)
	}
}

// Batches of 256 B records, one frame each.
func BenchmarkRingAppend(b *testing.B) {
	for _, n := range []int{1, 64} {
		b.Run(fmt.Sprintf("batch=%d", n), func(b *testing.B) {
			g := newTestLog(b, Limits{})
			records := batchOf(n, 256)
			b.SetBytes(int64(256 * n))
			b.ReportAllocs()
			for b.Loop() {
				g.Append(records, uint32(n), 0, "", false)
				g.pass()
			}
		})
	}
}

// BenchmarkOffer offers a frame to n subscriptions and drains their queues on the same goroutine,
// which excludes the cost of wake-ups.
func BenchmarkOffer(b *testing.B) {
	for _, n := range []int{1, 10, 500} {
		for _, records := range []int{1, 64} {
			b.Run(fmt.Sprintf("subs=%d/batch=%d", n, records), func(b *testing.B) {
				g := newTestLog(b, Limits{})
				var subs []*Subscription
				for range n {
					subs = append(subs, g.subscribe(&Subscription{}, latest))
				}
				batch := batchOf(records, 256)
				var dst []*Frame
				b.ReportAllocs()
				for b.Loop() {
					g.Append(batch, uint32(records), 0, "", false)
					g.pass()
					for _, s := range subs {
						dst = s.TakeFrames(dst[:0], 1<<20)
						ReleaseAll(dst)
					}
				}
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(n), "ns/delivery")
			})
		}
	}
}

// BenchmarkDeliver is like BenchmarkOffer, but each subscription has a writer goroutine and the
// policy Block.
func BenchmarkDeliver(b *testing.B) {
	for _, n := range []int{1, 10, 500} {
		b.Run(fmt.Sprintf("subs=%d", n), func(b *testing.B) {
			g := newTestLog(b, Limits{})
			feed := make(chan *Subscription, n)
			var wg sync.WaitGroup
			for range n {
				s := g.subscribe(&Subscription{Policy: Block}, latest)
				wg.Go(func() {
					var dst []*Frame
					for {
						dst = s.TakeFrames(dst[:0], 64<<10)
						ReleaseAll(dst)
						if s.NeedsRefill() {
							feed <- s
						}
						if len(dst) > 0 {
							continue
						}
						if _, ended := s.Finished(); ended {
							return
						}
						s.Wait(b.Context())
					}
				})
			}
			records := batchOf(1, 256)
			b.ReportAllocs()
			for b.Loop() {
				for g.topic.BlocksAppends() {
					g.topic.Refill(g.l, <-feed)
				}
				g.Append(records, 1, 0, "", false)
				g.pass()
				if len(feed) > 0 {
					g.topic.Refill(g.l, <-feed)
				}
				if n > 1 {
					runtime.Gosched()
				}
			}
			g.topic.EndAll(g.l, Deleted)
			wg.Wait()
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(n), "ns/delivery")
		})
	}
}
