package core

import (
	"sync/atomic"
	"time"
)

// counters are written by the owner of a loop (all but wakes) or by whoever signals it (wakes),
// and read from anywhere.
type counters struct {
	passes, tasks, steps atomic.Uint64
	progress             atomic.Int64 // start of the last pass that did something
	worked               atomic.Int64
	wakes                atomic.Uint64
}

// setWorking starts or stops the count of the time worked. While it runs, the counter lacks the time of the reader's
// clock, and its lowest bit says so. Passes that follow each other do not touch it.
func (l *Loop) setWorking(working bool, now time.Duration) {
	if l.working = working; working {
		l.stats.worked.Add(1 - int64(now)<<1)
	} else {
		l.stats.worked.Add(int64(now)<<1 - 1)
	}
}

// step is called after the task i of a batch. It shows that a long pass moves.
func (l *Loop) step(i int) {
	if i%8 == 7 {
		l.stats.steps.Add(1)
	}
}

// LoopStats is a snapshot of a loop's counters for metrics and for the watchdog.
type LoopStats struct {
	ID     ID
	Passes uint64        // begun
	Tasks  uint64        // run, counted at the end of a pass
	Steps  uint64        // rises within a pass that runs many tasks
	Wakes  uint64        // signals to the loop's goroutine
	Worked time.Duration // in passes; not parked or spinning
	// LastProgress is the start of the last pass that ran, fired, did or sent anything, on the group's clock.
	LastProgress time.Duration
	Inbox        int  // tasks posted and not drained
	Rings        int  // tasks in the rings to this core
	Busy         bool // a pass runs, or its goroutine is about to run one
}

// StatsOffCore returns a snapshot. The fields are read one by one, not at one moment.
func (l *Loop) StatsOffCore() LoopStats {
	s := LoopStats{
		ID:           l.id,
		Passes:       l.stats.passes.Load(),
		Tasks:        l.stats.tasks.Load(),
		Wakes:        l.stats.wakes.Load(),
		Steps:        l.stats.steps.Load(),
		LastProgress: time.Duration(l.stats.progress.Load()),
		Inbox:        int(l.inbox.length.Load()),
		Busy:         l.state.Load() != parked,
	}
	worked := l.stats.worked.Load()
	if s.Worked = time.Duration(worked >> 1); worked&1 != 0 {
		s.Worked += l.g.cfg.Now()
	}
	for i := range l.in {
		s.Rings += l.in[i].ring.Len()
	}
	return s
}

// StalledSince reports whether work waited and nothing moved between prev and s, two snapshots of one loop
// that the caller took some time apart (the broker's watchdog: 2 s): a pass that does not end, a
// goroutine that does not get to run, or tasks that wait while none runs.
func (s LoopStats) StalledSince(prev LoopStats) bool {
	if s.Steps != prev.Steps {
		return false // swamped, and a restart would not help
	}
	if s.Busy && prev.Busy && s.Passes == prev.Passes {
		return true
	}
	waits := s.Inbox+s.Rings > 0 && prev.Inbox+prev.Rings > 0
	return waits && s.Tasks == prev.Tasks
}

// Metrics calls emit for each figure of s, with the name that users see.
func (s LoopStats) Metrics(emit func(name string, value float64)) {
	emit("felix_core_passes_total", float64(s.Passes))
	emit("felix_core_tasks_total", float64(s.Tasks))
	emit("felix_core_wakes_total", float64(s.Wakes))
	emit("felix_core_inbox", float64(s.Inbox))
	emit("felix_core_rings", float64(s.Rings))
}
