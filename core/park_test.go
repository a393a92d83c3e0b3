package core

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A poller that did work is polled again immediately, and WakeOffCore always causes a pass.
func TestPollersAndWake(t *testing.T) {
	eachMode(t, func(t *testing.T, cfg Config) {
		g := newGroup(t, cfg)
		l := g.Loop(ID(cfg.Cores - 1))
		var todo atomic.Int64
		collected := make(chan int, 100)
		l.AddPoller(&funcPoller{func(*Loop) int {
			if todo.Load() == 0 {
				return 0
			}
			collected <- int(todo.Add(-1))
			return 1
		}})
		g.Start()
		defer g.Close()
		for range 20 {
			todo.Store(5)
			l.WakeOffCore()
			for want := 4; want >= 0; want-- {
				select {
				case got := <-collected:
					if got != want {
						t.Fatalf("collected %d, want %d", got, want)
					}
				case <-time.After(testTimeout):
					t.Fatal("the agent was not visited")
				}
			}
			idle(t, l)
		}
	})
}

// An idle group runs no passes during an hour of fake time.
func TestIdleMakesNoPasses(t *testing.T) {
	for _, m := range modes[:2] {
		t.Run(m.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := Config{Cores: 4, Now: clock()}
				m.change(&cfg)
				g := newGroup(t, cfg)
				g.Start()
				defer g.Close()
				for _, l := range g.Loops() {
					do(t, l, func(l *Loop) { l.Send((l.id+1)%4, Func(func(*Loop) {})) })
				}
				synctest.Wait()
				var before []uint64
				for _, l := range g.Loops() {
					s := l.StatsOffCore()
					if s.Busy || s.InboxTasks != 0 || s.RingTasks != 0 {
						t.Errorf("not idle: %+v", s)
					}
					before = append(before, s.Passes)
				}
				<-time.After(time.Hour)
				synctest.Wait()
				for i, l := range g.Loops() {
					if s := l.StatsOffCore(); s.Passes != before[i] {
						t.Errorf("core %d: %d passes while idle", i, s.Passes-before[i])
					}
				}
			})
		})
	}
}

// RunOffCore runs an idle loop on the caller's goroutine. Other loops still run on their own
// goroutines.
func TestRunOffCoreUsesCallerGoroutine(t *testing.T) {
	g := startGroup(t, Config{Cores: 2, CheckLoopOwnership: true})
	l := g.Loop(0)
	idle(t, l)
	idle(t, g.Loop(1))
	me, ran, other := goroutineID(), uint64(0), make(chan uint64, 1)
	run(t, l, func(l *Loop) {
		ran = goroutineID()
		l.AssertOwner()
		l.Send(1, Func(func(l *Loop) { l.AssertOwner(); other <- goroutineID() }))
	})
	if s := l.StatsOffCore(); ran != me || s.Busy {
		t.Errorf("ran on goroutine %d, posted by %d; %+v", ran, me, s)
	}
	select {
	case id := <-other:
		if id == me {
			t.Error("the other loop ran on the poster, too")
		}
	case <-time.After(testTimeout):
		t.Fatal("the other loop did not run")
	}
}

// RunOffCore transfers the loop to its own goroutine if the work does not end.
func TestRunOffCoreLimitsItsPasses(t *testing.T) {
	g := startGroup(t, Config{Cores: 1})
	l := g.Loop(0)
	idle(t, l)
	var enough atomic.Bool
	var again Func
	again = func(l *Loop) {
		if !enough.Load() {
			l.Send(0, again)
		}
	}
	returned := make(chan struct{})
	go func() { run(t, l, again); close(returned) }()
	wait(t, returned, "the poster's return")
	before := l.StatsOffCore()
	eventually(t, "passes of the loop's goroutine", func() bool { return l.StatsOffCore().Passes > before.Passes+100 })
	enough.Store(true)
	idle(t, l)
}

// Timers fire even while producers keep the loop busy.
func TestProducersDoNotStarveTimers(t *testing.T) {
	g := startGroup(t, Config{Cores: 1})
	l := g.Loop(0)
	fired := make(chan struct{})
	var tm Timer
	do(t, l, func(l *Loop) { l.Arm(&tm, time.Millisecond, func(*Loop) { close(fired) }) })
	var stop atomic.Bool
	var posters sync.WaitGroup
	for range 4 {
		posters.Go(func() {
			for !stop.Load() {
				run(t, l, func(*Loop) {})
			}
		})
	}
	wait(t, fired, "the timer")
	stop.Store(true)
	posters.Wait()
}

// A task that is posted during WakeInlineOffCore runs on the loop's own goroutine.
func TestLentGoroutineTakesNoPosts(t *testing.T) {
	g := newGroup(t, Config{Cores: 1, CheckLoopOwnership: true})
	l := g.Loop(0)
	var lender atomic.Uint64
	ran := make(chan uint64, 1)
	visited := false
	l.AddPoller(&funcPoller{func(l *Loop) int {
		if visited || lender.Load() != goroutineID() {
			return 0
		}
		visited = true
		posted := make(chan struct{})
		go func() {
			post(t, l, func(*Loop) { ran <- goroutineID() })
			close(posted)
		}()
		<-posted
		return 1
	}})
	g.Start()
	defer g.Close()
	idle(t, l)
	lender.Store(goroutineID())
	l.WakeInlineOffCore()
	select {
	case id := <-ran:
		if id == lender.Load() {
			t.Error("the task ran on the goroutine that was lent")
		}
	case <-time.After(testTimeout):
		t.Fatal("the task did not run")
	}
	do(t, l, func(*Loop) {
		if !visited {
			t.Error("the lender ran nothing")
		}
	})
}
