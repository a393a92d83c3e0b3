package core

import (
	"fmt"
	"sync"
	"testing"
	"time"
)

// benchModes adds spinning pinned loops to the modes of the tests.
var benchModes = append(modes[:2:2], mode{"pinned-spin", func(c *Config) {
	c.Pinned, c.SpinDuration = true, 50*time.Microsecond
}})

// BenchmarkWake measures the round trip of a single task to a parked loop. A wakes/op value near 1
// confirms that the loop was parked each time.
func BenchmarkWake(b *testing.B) {
	for _, m := range benchModes {
		b.Run(m.name, func(b *testing.B) {
			cfg := Config{Cores: 1}
			m.change(&cfg)
			l := startGroup(b, cfg).Loop(0)
			ping := &tick{make(chan struct{}, 1)}
			b.ReportAllocs()
			before := l.StatsOffCore().Wakeups
			for b.Loop() {
				if err := l.PostOffCore(ping); err != nil {
					b.Fatal(err)
				}
				<-ping.ran
			}
			b.ReportMetric(float64(l.StatsOffCore().Wakeups-before)/float64(b.N), "wakes/op")
		})
	}
}

// A trip is a task that completes on the loop to which it was posted, optionally after a visit to
// core 1.
type trip struct {
	hop, back bool
	done      chan *trip // buffered for all of the producer's trips
}

func (p *trip) Run(l *Loop) {
	switch {
	case !p.hop:
		p.done <- p
	case l.id == 1:
		p.back = true
		l.Send(0, p)
	case p.back:
		p.back = false
		p.done <- p
	default:
		l.Send(1, p)
	}
}

// BenchmarkHop compares posting directly to the owning core with posting to another core that
// forwards the task and receives the response. It runs with one task, and with 16 producers that
// each keep 64 tasks in flight.
func BenchmarkHop(b *testing.B) {
	for _, m := range benchModes {
		for _, load := range []struct{ posters, flight int }{{1, 1}, {16, 64}} {
			for _, hop := range []bool{false, true} {
				way := map[bool]string{false: "direct", true: "hop"}[hop]
				b.Run(fmt.Sprintf("%s/%dx%d/%s", m.name, load.posters, load.flight, way), func(b *testing.B) {
					cfg := Config{Cores: 2}
					m.change(&cfg)
					g := startGroup(b, cfg)
					target := g.Loop(1)
					if hop {
						target = g.Loop(0)
					}
					b.ReportAllocs()
					var wg sync.WaitGroup
					for i := range load.posters {
						share := b.N / load.posters
						if i < b.N%load.posters {
							share++
						}
						done := make(chan *trip, load.flight)
						for range load.flight {
							done <- &trip{hop: hop, done: done}
						}
						wg.Go(func() {
							for range share {
								if err := target.PostOffCore(<-done); err != nil {
									b.Error(err)
								}
							}
							for range load.flight {
								<-done
							}
						})
					}
					wg.Wait()
				})
			}
		}
	}
}

// BenchmarkSlots measures acquiring and releasing a slot, both without contention and with waiters
// from 16 tenants.
func BenchmarkSlots(b *testing.B) {
	for _, queued := range []bool{false, true} {
		b.Run(map[bool]string{false: "free", true: "queued"}[queued], func(b *testing.B) {
			l, s := bareLoop(b), NewSlots(512)
			entrants := make([]*testWaiter, 1024)
			for i := range entrants {
				entrants[i] = newTestWaiter(uint64(i%16), 256, i, func(*Loop, *testWaiter) {})
			}
			if queued {
				for _, e := range entrants[1:] {
					s.Acquire(l, &e.SlotWaiter)
				}
			}
			b.ReportAllocs()
			i := 0
			for b.Loop() {
				if e := entrants[i]; e.queue == nil {
					s.Acquire(l, &e.SlotWaiter)
				}
				s.Release(l, 1)
				if i++; i == len(entrants) {
					i = 0
				}
			}
		})
	}
}
