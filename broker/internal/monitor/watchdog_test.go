package monitor

import (
	"log/slog"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/flx"
	"felix/broker/internal/service"
	"felix/core"
	"felix/wal"
)

func TestWatchdog(t *testing.T) {
	moving := func() progressSnapshot {
		return progressSnapshot{
			loops:  []core.LoopStats{{ID: 0, Passes: 1, Tasks: 1}, {ID: 1, Passes: 1, Tasks: 1}},
			queues: []service.QueueStats{{Core: 0, WaitingPublishes: 3, SlotsFreed: 1}, {Core: 1}},
			lanes:  []datadir.LaneStats{{ID: 4}, {ID: 5, Stats: wal.Stats{ReservedBytes: 10, Batches: 1}}},
		}
	}
	later := moving() // every component with work has made progress
	later.queues[0].SlotsFreed, later.lanes[1].Batches = 2, 2
	for _, tt := range []struct {
		name, text, end string
		serious         bool
		stuck           func(s *progressSnapshot)
		stalls          func(w *watchdog) uint64
	}{
		{"core", "core 1 is stalled", "core 1 has recovered", true,
			func(s *progressSnapshot) { s.loops[1].InboxTasks, s.loops[1].Busy = 5, true }, func(w *watchdog) uint64 { return w.loopStalls.Load() }},
		{"queue", "3 publishes are queued on core 0, and none of the 7 in flight", "queue 0 has recovered", false,
			func(s *progressSnapshot) { s.queues[0].SlotsFreed, s.queues[0].SlotsInUse = 2, 7 }, func(w *watchdog) uint64 { return w.queueStalls.Load() }},
		{"lane", "lane 5 has records to write, but its disk is not responding", "lane 5 has recovered", true,
			func(s *progressSnapshot) { s.lanes[1].Batches = 2 }, func(w *watchdog) uint64 { return w.laneStalls.Load() }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var log strings.Builder
			w := &watchdog{logger: slog.New(slog.NewTextHandler(&log, nil)), stallsByComponent: map[string]stall{}}
			listed := func(want int) {
				t.Helper()
				list := w.currentStalls()
				if len(list) != want ||
					want > 0 && (!strings.HasPrefix(list[0].description, tt.text) || tt.serious != (w.unreadyReasons() != nil)) {
					t.Errorf("listed %v, want %d", list, want)
				}
			}
			w.detectStalls(moving(), later)
			listed(0)
			stuck, before := later, later
			stuck.loops, stuck.queues, stuck.lanes = slices.Clone(later.loops), slices.Clone(later.queues), slices.Clone(later.lanes)
			// The components that are not under test keep making progress.
			stuck.queues[0].SlotsFreed, stuck.lanes[1].Batches = 3, 3
			tt.stuck(&stuck)
			if tt.name == "core" {
				before = stuck
				before.queues, before.lanes = later.queues, later.lanes
			}
			w.detectStalls(before, stuck)
			listed(1)
			w.detectStalls(before, stuck)
			listed(1)
			w.detectStalls(moving(), later)
			listed(0)
			if n := tt.stalls(w); n != 1 {
				t.Errorf("%d stalls counted", n)
			}
			if text := log.String(); strings.Count(text, tt.text) != 1 || strings.Count(text, tt.end) != 1 {
				t.Errorf("log: %s", text)
			}
		})
	}
}

// The log and OnStall may block on the hung disk, so they must run without the lock. The stalled
// lane's replica may also be removed before it recovers.
func TestWatchdogNotifiesWithoutItsLock(t *testing.T) {
	w, notified := &watchdog{logger: slog.New(slog.DiscardHandler), stallsByComponent: map[string]stall{}}, false
	w.onStall = func() {
		if notified = w.mu.TryLock(); notified {
			w.mu.Unlock()
		}
	}
	hung := progressSnapshot{lanes: []datadir.LaneStats{{ID: 5, Stats: wal.Stats{ReservedBytes: 10}}}}
	if w.detectStalls(hung, hung); !notified || w.unreadyReasons() == nil {
		t.Error("the stall is not told, or with the lock that /live takes")
	}
	if w.detectStalls(hung, progressSnapshot{}); w.unreadyReasons() != nil {
		t.Errorf("without the lane: %s", w.unreadyReasons())
	}
}

// Stalled subscribers are reported while they are stalled, up to a limit.
func TestSubscriberWarnings(t *testing.T) {
	w := &subscriberWatchdog{}
	for i := range maxReportedStalledSubscribers + 5 {
		s := flx.StalledSubscriber{Peer: "127.0.0.1:1", State: "live", QueuedFrames: 3, NewlyStalled: i == 0}
		s.SubscriberID, s.Stream = uint64(i), "orders"
		w.stalled = append(w.stalled, s)
	}
	list := w.warnings()
	if len(list) != maxReportedStalledSubscribers+1 || !strings.Contains(list[0], "orders") || list[maxReportedStalledSubscribers] != "5 further subscribers are stalled" {
		t.Errorf("%q", list)
	}
	w.stalled = nil
	if list := w.warnings(); len(list) != 0 {
		t.Errorf("%q", list)
	}
}
