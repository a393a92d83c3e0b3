package core

import (
	"sync/atomic"
	"time"
)

// loopCounters holds a loop's statistics, which any goroutine may read. The loop's owner writes them,
// except for wakes, which the signalling goroutine increments.
type loopCounters struct {
	passes, tasks, progressTicks atomic.Uint64
	busyTime                     atomic.Int64
	wakeups                      atomic.Uint64
}

// setBusy starts or stops the measurement of the loop's busy time. While a measurement runs, the
// lowest bit of stats.busyTime is set and the other bits hold the accumulated time minus the start
// time, so a reader must add the current time. Consecutive passes do not update the counter.
func (l *Loop) setBusy(working bool, now time.Duration) {
	l.measuringBusyTime = working
	if working {
		l.stats.busyTime.Add(1 - int64(now)<<1)
	} else {
		l.stats.busyTime.Add(int64(now)<<1 - 1)
	}
}

// recordProgress increments the progress counter after every eighth task; i is the task's index in
// its batch. The watchdog uses the counter to distinguish a long pass from a stuck pass.
func (l *Loop) recordProgress(i int) {
	if i%8 == 7 {
		l.stats.progressTicks.Add(1)
	}
}

// LoopStats is a snapshot of a loop's counters for metrics and for the watchdog.
type LoopStats struct {
	ID            ID
	Passes        uint64        // passes started
	Tasks         uint64        // tasks run; updated at the end of each pass
	ProgressTicks uint64        // increases during a pass that runs many tasks
	Wakeups       uint64        // wake-ups of the loop's goroutine
	BusyTime      time.Duration // time spent in passes, excluding spinning
	InboxTasks    int           // tasks waiting in the inbox
	RingTasks     int           // tasks waiting in the inbound rings
	Busy          bool          // a pass is running or about to start
}

// StatsOffCore returns the loop's counters. The fields are read separately, so they may be slightly
// inconsistent with each other.
func (l *Loop) StatsOffCore() LoopStats {
	s := LoopStats{
		ID:            l.id,
		Passes:        l.stats.passes.Load(),
		Tasks:         l.stats.tasks.Load(),
		Wakeups:       l.stats.wakeups.Load(),
		ProgressTicks: l.stats.progressTicks.Load(),
		InboxTasks:    l.inbox.len(),
		Busy:          l.state.Load() != stateParked,
	}
	worked := l.stats.busyTime.Load()
	s.BusyTime = time.Duration(worked >> 1)
	if worked&1 != 0 {
		s.BusyTime += l.group.cfg.Now()
	}
	for i := range l.inboundRings {
		s.RingTasks += l.inboundRings[i].ring.Len()
	}
	return s
}

// StalledSince reports whether the loop had work but made no progress between the snapshots prev
// and s. This detects a pass that never ends, a goroutine that is not scheduled, and queued tasks
// that never run. The broker's watchdog takes snapshots 2 s apart.
func (s LoopStats) StalledSince(prev LoopStats) bool {
	if s.ProgressTicks != prev.ProgressTicks {
		return false // overloaded, but making progress
	}
	if s.Busy && prev.Busy && s.Passes == prev.Passes {
		return true
	}
	waits := s.InboxTasks+s.RingTasks > 0 && prev.InboxTasks+prev.RingTasks > 0
	return waits && s.Tasks == prev.Tasks
}

// EmitMetrics calls emit with the exported name and the value of each metric in s.
func (s LoopStats) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_core_passes_total", float64(s.Passes))
	emit("felix_core_tasks_total", float64(s.Tasks))
	emit("felix_core_wakes_total", float64(s.Wakeups))
	emit("felix_core_inbox", float64(s.InboxTasks))
	emit("felix_core_rings", float64(s.RingTasks))
}
