package broker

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
	"felix/broker/inner/flx"
	"felix/core"
	"felix/wal"
)

// watchInterval is the time between two snapshots. What had work in both and did none of it in between is stalled.
const watchInterval = 2 * time.Second

// A watchdog reports cores, lanes and queues for slots that are stalled: they have work and do none of it. It does
// nothing else about them. A stalled loop is a fault of ours, and what it holds is best seen in a profile of the living
// process; a lane waits for its disk; a queue for what the publishes in work wait for.
type watchdog struct {
	take    func() snapshot
	onStall func()   // see Config.OnStall
	checks  []func() // called after each snapshot
	logger  *slog.Logger
	quit    chan struct{}
	done    chan struct{}

	loopStalls, queueStalls, laneStalls atomic.Uint64 // times one was found stalled
	damages                             atomic.Uint64 // damaged places found

	mu      sync.Mutex
	stalled map[string]stall // guarded by mu: by what it is, as of the last snapshot
	news    []func()         // what compare is still to tell
}

// A snapshot is the state of what is watched, each list in an order that does not change.
type snapshot struct {
	loops  []core.LoopStats
	queues []flx.QueueStats
	lanes  []LaneStats
	damage []*wal.CorruptionError // found by reads; in no order
}

// A stall is what is logged, and shown by /ready, about something that is stalled.
type stall struct {
	text   string
	code   health.Code // empty where it is no problem by itself, or the store tells of it
	lasted time.Duration
}

// serious reports that the broker is not ready while s lasts.
func (s stall) serious() bool { return s.code == health.CoreStalled || s.code == health.DiskSlow }

// startWatchdog takes a snapshot every watchInterval and calls the checks after it.
func startWatchdog(take func() snapshot, log *slog.Logger, onStall func(), checks ...func()) *watchdog {
	w := &watchdog{take: take, checks: checks, logger: log, quit: make(chan struct{}), done: make(chan struct{}),
		stalled: map[string]stall{}, onStall: onStall}
	go w.run()
	return w
}

func (w *watchdog) run() {
	defer close(w.done)
	ticker := time.NewTicker(watchInterval)
	defer ticker.Stop()
	before := w.take()
	for {
		select {
		case <-w.quit:
			return
		case <-ticker.C:
		}
		now := w.take()
		w.compare(before, now)
		before = now
		for _, check := range w.checks {
			check()
		}
	}
}

// compare notes what is stalled between two snapshots, and what has recovered.
func (w *watchdog) compare(before, now snapshot) {
	w.update(before, now)
	for _, tell := range w.news { // without mu: the log may be on a disk that hangs, and /live must not
		tell()
	}
	w.news = nil
}

func (w *watchdog) log(level slog.Level, text string, args ...any) {
	w.news = append(w.news, func() { w.logger.Log(context.Background(), level, text, args...) })
}

func (w *watchdog) update(before, now snapshot) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, s := range now.loops {
		w.note(fmt.Sprintf("core %d", s.ID), s.StalledSince(before.loops[i]), &w.loopStalls,
			stall{code: health.CoreStalled, text: fmt.Sprintf("core %d is stalled: it has work and does none of it", s.ID)},
			"see", "/debug/pprof/goroutine?debug=2", "inbox", s.Inbox, "rings", s.Rings)
	}
	pending := int64(0)
	for _, s := range now.lanes {
		pending += s.PendingBytes
		var prev LaneStats // copies come and go
		if i := slices.IndexFunc(before.lanes, func(o LaneStats) bool { return o.ID == s.ID }); i >= 0 {
			prev = before.lanes[i]
		}
		w.note(fmt.Sprintf("lane %d", s.ID), s.Failed == nil && s.PendingBytes > 0 && prev.PendingBytes > 0 &&
			s.Batches == prev.Batches && s.Groups == prev.Groups, &w.laneStalls,
			stall{code: health.DiskSlow, text: fmt.Sprintf("lane %d has records to write and its disk does not answer", s.ID)},
			"pending_bytes", s.PendingBytes, "groups", s.Groups, "backend", s.Backend)
	}
	for _, s := range before.lanes {
		if !slices.ContainsFunc(now.lanes, func(o LaneStats) bool { return o.ID == s.ID }) {
			delete(w.stalled, fmt.Sprintf("lane %d", s.ID))
		}
	}
	for i, s := range now.queues {
		// Not serious: a subscriber may hold publishes back for as long as it may.
		w.note(fmt.Sprintf("queue %d", s.Core), s.StalledSince(before.queues[i]), &w.queueStalls,
			stall{text: fmt.Sprintf("%d publishes wait on core %d and none of the %d in work has ended for %v: "+
				"their shards wait for a disk or for a slow subscriber", s.Waiting, s.Core, s.InUse, watchInterval)},
			"lanes_pending_bytes", pending)
	}
	for _, d := range now.damage {
		w.note(d.Error(), true, &w.damages, stall{text: strings.TrimPrefix(d.Error(), "wal: ")})
	}
	for _, d := range before.damage {
		if !slices.Contains(now.damage, d) {
			w.log(slog.LevelInfo, "damaged records are no longer kept", "shard", d.Name, "from", uint64(d.From),
				"to", uint64(d.To))
			delete(w.stalled, d.Error())
		}
	}
}

// note logs once that something is stalled, and once that it has recovered. The caller holds mu.
func (w *watchdog) note(what string, stalled bool, times *atomic.Uint64, s stall, args ...any) {
	before, was := w.stalled[what]
	s.lasted = before.lasted + watchInterval
	switch {
	case stalled && !was:
		times.Add(1)
		w.log(slog.LevelError, s.text, args...)
		if w.stalled[what] = s; s.serious() && w.onStall != nil {
			w.news = append(w.news, w.onStall)
		}
	case stalled:
		w.stalled[what] = s
	case was:
		w.log(slog.LevelInfo, what+" has recovered", args...)
		delete(w.stalled, what)
	}
}

// stalls returns those of the last snapshot.
func (w *watchdog) stalls() (list []stall) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, what := range slices.Sorted(maps.Keys(w.stalled)) {
		list = append(list, w.stalled[what])
	}
	return list
}

// reasons says why the broker is not ready.
func (w *watchdog) reasons() (list []string) {
	for _, s := range w.stalls() {
		if s.serious() {
			list = append(list, s.text)
		}
	}
	return list
}

func (w *watchdog) faults() (list []health.Fault) {
	for _, s := range w.stalls() {
		if s.code != "" {
			list = append(list, health.Fault{Code: s.code, Text: s.text})
		}
	}
	return list
}

// lasted returns how long the oldest stall of a kind has.
func (w *watchdog) lasted(code health.Code) (d time.Duration) {
	for _, s := range w.stalls() {
		if s.code == code {
			d = max(d, s.lasted)
		}
	}
	return d
}

// stop ends the watchdog and waits for it. A nil watchdog is one that was never started.
func (w *watchdog) stop() {
	if w == nil {
		return
	}
	close(w.quit)
	<-w.done
}

// metrics calls emit for the stalls found, with the name that users see.
func (w *watchdog) metrics(emit func(name string, value float64)) {
	emit("felix_core_stalls_total", float64(w.loopStalls.Load()))
	emit("felix_broker_ingress_stalls_total", float64(w.queueStalls.Load()))
	emit("felix_storage_stalls_total", float64(w.laneStalls.Load()))
	emit("felix_storage_corruptions_total", float64(w.damages.Load()))
}
