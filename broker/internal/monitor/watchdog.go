package monitor

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/service"
	"felix/core"
	"felix/wal"
)

// watchdogInterval is the time between two progress snapshots. A component is stalled if it has work
// in both snapshots and has made no progress between them.
const watchdogInterval = 2 * time.Second

// A watchdog detects and reports stalled event loops, lanes and publish queues. It does not try to
// fix them. A stalled loop is a bug that is best diagnosed in the running process, a stalled lane
// is waiting for its disk, and a stalled queue is waiting for the publishes in flight.
type watchdog struct {
	snapshotProgress func() progressSnapshot
	onStall          func()   // see Config.OnStall
	periodicChecks   []func() // called after each snapshot
	logger           *slog.Logger
	quit             chan struct{}
	done             chan struct{}

	loopStalls, queueStalls, laneStalls atomic.Uint64 // stalls detected so far
	corruptionCount                     atomic.Uint64 // corrupt ranges that reads have found

	mu                sync.Mutex
	stallsByComponent map[string]stall // current stalls by component name; guarded by mu

	// deferredNotifications holds the log lines and callbacks that detectStalls runs after it has
	// released mu.
	deferredNotifications []func()
}

// A progressSnapshot is a snapshot of the counters that the watchdog compares.
type progressSnapshot struct {
	loops       []core.LoopStats     // in core order
	queues      []service.QueueStats // in core order
	lanes       []datadir.LaneStats
	corruptions []*wal.CorruptionError // found by reads; unordered
	// replicatingLanes lists the lanes that this broker leads over a slow link that makes progress. Their new records
	// wait for the commit of earlier entries, and not for the disk.
	replicatingLanes []uint64
}

// A stall describes a stalled component for the log and for /ready.
type stall struct {
	description string
	// code classifies the stall in health reports. It is empty if the stall is not reported as a
	// fault here, because it can be normal or because the store already reports it.
	code     health.Code
	duration time.Duration
}

// failsReadiness reports whether the broker is unready while the stall lasts.
func (s stall) failsReadiness() bool {
	return s.code == health.CoreStalled || s.code == health.DiskSlow
}

// snapshotProgress returns the current progress counters. It does not wait for the event loops.
func (m *Monitor) snapshotProgress() progressSnapshot {
	p := progressSnapshot{queues: m.config.Service.QueueStats(), lanes: m.config.Store.Stats()}
	for _, loop := range m.config.Loops {
		p.loops = append(p.loops, loop.StatsOffCore())
	}
	for _, host := range m.config.Hosts {
		p.corruptions = append(p.corruptions, host.Reads().Corruptions()...)
		for _, s := range p.lanes {
			ln := host.FindLaneOffCore(s.ID)
			if ln.SilenceOffCore() < watchdogInterval && ln.Link().LeadsOffCore() && !ln.DiskStalledOffCore() {
				p.replicatingLanes = append(p.replicatingLanes, s.ID)
			}
		}
	}
	return p
}

// LongestCoreStall returns the duration of the longest current stall of an event loop, or 0.
func (m *Monitor) LongestCoreStall() time.Duration {
	return m.watchdog.longestStall(health.CoreStalled)
}

// UnreadyReasons describes the current stalls that make the broker unready.
func (m *Monitor) UnreadyReasons() []string { return m.watchdog.unreadyReasons() }

// startWatchdog starts a goroutine that takes a snapshot every watchdogInterval and then calls checks.
func startWatchdog(snapshotProgress func() progressSnapshot, log *slog.Logger, onStall func(), checks ...func()) *watchdog {
	w := &watchdog{
		snapshotProgress:  snapshotProgress,
		onStall:           onStall,
		periodicChecks:    checks,
		logger:            log,
		quit:              make(chan struct{}),
		done:              make(chan struct{}),
		stallsByComponent: map[string]stall{},
	}
	go w.run()
	return w
}

func (w *watchdog) run() {
	defer close(w.done)
	ticker := time.NewTicker(watchdogInterval)
	defer ticker.Stop()
	previous := w.snapshotProgress()
	for {
		select {
		case <-w.quit:
			return
		case <-ticker.C:
		}
		current := w.snapshotProgress()
		w.detectStalls(previous, current)
		previous = current
		for _, check := range w.periodicChecks {
			check()
		}
	}
}

// detectStalls records and reports the stalls that have begun or ended between two snapshots.
func (w *watchdog) detectStalls(previous, current progressSnapshot) {
	w.updateStalls(previous, current)
	// Logging can block on a hung disk. /live needs mu, so mu must not be held here.
	for _, notify := range w.deferredNotifications {
		notify()
	}
	w.deferredNotifications = nil
}

// logLater queues a log line until mu has been released.
func (w *watchdog) logLater(level slog.Level, text string, args ...any) {
	w.deferredNotifications = append(w.deferredNotifications, func() { w.logger.Log(context.Background(), level, text, args...) })
}

func (w *watchdog) updateStalls(previous, current progressSnapshot) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, s := range current.loops {
		text := fmt.Sprintf("core %d is stalled: it has work but is making no progress", s.ID)
		w.updateComponentStall(fmt.Sprintf("core %d", s.ID), s.StalledSince(previous.loops[i]), &w.loopStalls,
			stall{code: health.CoreStalled, description: text},
			"see", "/debug/pprof/goroutine?debug=2", "inbox", s.InboxTasks, "rings", s.RingTasks)
	}
	var pendingBytes int64
	for _, s := range current.lanes {
		pendingBytes += s.ReservedBytes
		prev, _ := findLane(previous.lanes, s.ID) // a replica may have been added since
		isStalled := s.Failure == nil && s.ReservedBytes > 0 && prev.ReservedBytes > 0 &&
			s.Batches == prev.Batches && s.Groups == prev.Groups && !slices.Contains(current.replicatingLanes, s.ID)
		text := fmt.Sprintf("lane %d has records to write, but its disk is not responding", s.ID)
		w.updateComponentStall(fmt.Sprintf("lane %d", s.ID), isStalled, &w.laneStalls,
			stall{code: health.DiskSlow, description: text},
			"pending_bytes", s.ReservedBytes, "groups", s.Groups, "backend", s.Backend)
	}
	for _, s := range previous.lanes {
		if _, exists := findLane(current.lanes, s.ID); !exists {
			delete(w.stallsByComponent, fmt.Sprintf("lane %d", s.ID))
		}
	}
	for i, s := range current.queues {
		// This stall has no code, because a slow subscriber may legitimately apply backpressure.
		text := fmt.Sprintf("%d publishes are queued on core %d, and none of the %d in flight has finished "+
			"for %v: their shards are waiting for a disk or a slow subscriber",
			s.WaitingPublishes, s.Core, s.SlotsInUse, watchdogInterval)
		w.updateComponentStall(fmt.Sprintf("queue %d", s.Core), s.StalledSince(previous.queues[i]), &w.queueStalls,
			stall{description: text}, "lanes_pending_bytes", pendingBytes)
	}
	for _, c := range current.corruptions {
		w.updateComponentStall(c.Error(), true, &w.corruptionCount, stall{description: strings.TrimPrefix(c.Error(), "wal: ")})
	}
	for _, c := range previous.corruptions {
		if !slices.Contains(current.corruptions, c) {
			w.logLater(slog.LevelInfo, "corrupt records are no longer retained", "shard", c.ShardName,
				"from", uint64(c.From), "to", uint64(c.To))
			delete(w.stallsByComponent, c.Error())
		}
	}
}

func findLane(lanes []datadir.LaneStats, id uint64) (_ datadir.LaneStats, ok bool) {
	for _, lane := range lanes {
		if lane.ID == id {
			return lane, true
		}
	}
	return datadir.LaneStats{}, false
}

// updateComponentStall updates the state of the named component. It logs and counts a stall once
// when it begins, and logs once when it ends. The caller holds mu.
func (w *watchdog) updateComponentStall(name string, isStalled bool, count *atomic.Uint64, s stall, logArgs ...any) {
	previous, wasStalled := w.stallsByComponent[name]
	s.duration = previous.duration + watchdogInterval
	switch {
	case isStalled && !wasStalled:
		count.Add(1)
		w.logLater(slog.LevelError, s.description, logArgs...)
		w.stallsByComponent[name] = s
		if s.failsReadiness() && w.onStall != nil {
			w.deferredNotifications = append(w.deferredNotifications, w.onStall)
		}
	case isStalled:
		w.stallsByComponent[name] = s
	case wasStalled:
		w.logLater(slog.LevelInfo, name+" has recovered", logArgs...)
		delete(w.stallsByComponent, name)
	}
}

// currentStalls returns the current stalls, sorted by component name.
func (w *watchdog) currentStalls() (list []stall) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(w.stallsByComponent)) {
		list = append(list, w.stallsByComponent[name])
	}
	return list
}

func (w *watchdog) unreadyReasons() (list []string) {
	for _, s := range w.currentStalls() {
		if s.failsReadiness() {
			list = append(list, s.description)
		}
	}
	return list
}

func (w *watchdog) faults() (list []health.Fault) {
	for _, s := range w.currentStalls() {
		if s.code != "" {
			list = append(list, health.Fault{Code: s.code, Text: s.description})
		}
	}
	return list
}

// longestStall returns the duration of the longest current stall with the given code, or 0.
func (w *watchdog) longestStall(code health.Code) (longest time.Duration) {
	for _, s := range w.currentStalls() {
		if s.code == code {
			longest = max(longest, s.duration)
		}
	}
	return longest
}

// stop ends the watchdog's goroutine and waits for it.
func (w *watchdog) stop() {
	close(w.quit)
	<-w.done
}

// emitMetrics emits the numbers of stalls and corruptions detected so far.
func (w *watchdog) emitMetrics(emit emitFunc) {
	emit("felix_core_stalls_total", float64(w.loopStalls.Load()))
	emit("felix_broker_ingress_stalls_total", float64(w.queueStalls.Load()))
	emit("felix_storage_stalls_total", float64(w.laneStalls.Load()))
	emit("felix_storage_corruptions_total", float64(w.corruptionCount.Load()))
}
