package monitor

import (
	"fmt"
	"log/slog"
	"sync"

	"felix/broker/internal/flx"
)

// maxReportedStalledSubscribers limits the stalled subscriptions that a check logs and /ready names
// individually. Any others are only counted.
const maxReportedStalledSubscribers = 10

// A subscriberWatchdog detects stalled subscriptions. A subscription is stalled if it has queued
// records and its client is reading, but nothing was sent since the previous check.
type subscriberWatchdog struct {
	server *flx.Server
	log    *slog.Logger

	mu      sync.Mutex
	stalled []flx.StalledSubscriber // result of the last check; guarded by mu
}

// checkForStalls finds the stalled subscriptions and logs the new ones. The watchdog calls it every
// watchdogInterval.
func (w *subscriberWatchdog) checkForStalls() {
	stalled := w.server.CheckSubscribers()
	logged, omitted := 0, 0
	for _, s := range stalled {
		switch {
		case !s.NewlyStalled:
		case logged < maxReportedStalledSubscribers:
			logged++
			w.log.Error("a subscriber is stalled; `felix subscription ls` shows it",
				"subscriber", s.SubscriberID, "stream", s.Path(), "shard", s.Shard, "client", s.Peer,
				"state", s.State, "frames_queued", s.QueuedFrames, "records_sent", s.DequeuedRecords,
				"next_offset", uint64(s.NextOffset))
		default:
			omitted++
		}
	}
	if omitted > 0 {
		w.log.Error("further subscribers are stalled", "subscribers", omitted)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stalled = stalled
}

// warnings describes the subscriptions that the last check found stalled. They are reported as
// faults, but the broker stays ready because it still serves other clients.
func (w *subscriberWatchdog) warnings() (list []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, s := range w.stalled {
		if i == maxReportedStalledSubscribers {
			return append(list, fmt.Sprintf("%d further subscribers are stalled", len(w.stalled)-i))
		}
		list = append(list, s.String())
	}
	return list
}
