package core

import (
	"sync/atomic"
	"testing"
	"time"
)

// A task that never returns counts as a stall. An idle loop and a working loop do not.
func TestStalledSince(t *testing.T) {
	g := startGroup(t, Config{Cores: 1})
	l := g.Loop(0)
	idle(t, l)
	first := l.StatsOffCore()
	if l.StatsOffCore().StalledSince(first) {
		t.Error("an idle loop counts as stalled")
	}
	do(t, l, func(*Loop) {})
	idle(t, l)
	second := l.StatsOffCore()
	if second.StalledSince(first) || second.Tasks != first.Tasks+1 || second.Passes <= first.Passes {
		t.Errorf("after one task: %+v, before %+v", second, first)
	}
	entered, release := make(chan struct{}), make(chan struct{})
	post(t, l, func(*Loop) { close(entered); <-release })
	wait(t, entered, "the task")
	post(t, l, func(*Loop) {})
	third := l.StatsOffCore()
	if !l.StatsOffCore().StalledSince(third) || third.InboxTasks != 1 || !third.Busy {
		t.Errorf("a task that does not end is not seen: %+v", third)
	}
	close(release)
	idle(t, l)
	if l.StatsOffCore().StalledSince(third) {
		t.Error("still stalled")
	}
	// Queued tasks that never run count as a stall, even though passes continue.
	waiting := LoopStats{Passes: 5, Tasks: 7, InboxTasks: 1}
	later := waiting
	later.Passes = 9
	if !later.StalledSince(waiting) {
		t.Error("waiting work is not seen")
	}
}

// A long pass counts as busy time, and it is not a stall as long as its tasks complete.
func TestLongPassIsWorkAndNoStall(t *testing.T) {
	var clock atomic.Int64
	g, err := NewGroup(Config{Cores: 1, Now: func() time.Duration { return time.Duration(clock.Load()) }})
	if err != nil {
		t.Fatal(err)
	}
	var seen []LoopStats
	clock.Add(int64(time.Hour))
	for range 20 {
		g.Loop(0).PostOffCore(Func(func(l *Loop) {
			clock.Add(int64(time.Second))
			seen = append(seen, l.StatsOffCore())
		}))
	}
	g.Start()
	g.Close()
	if first, last := seen[0], seen[19]; last.Passes != first.Passes || last.StalledSince(first) ||
		last.BusyTime != 20*time.Second || !last.StalledSince(last) {
		t.Errorf("%+v, then %+v", first, last)
	}
}
