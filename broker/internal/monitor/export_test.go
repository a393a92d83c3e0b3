package monitor

import (
	"log/slog"
	"testing"
	"time"

	"felix/broker/health"
)

// This file gives the tests in package monitor_test, which run a real broker, access to internals.

// ExhaustLogReadSlots simulates scrapes that are blocked on a hung disk.
func (m *Monitor) ExhaustLogReadSlots() {
	for range cap(m.logReadSemaphore) {
		m.logReadSemaphore <- struct{}{}
	}
}

// StartExtraWatchdog starts a second watchdog that calls check.
func (m *Monitor) StartExtraWatchdog(check func()) (stop func()) {
	return startWatchdog(m.snapshotProgress, m.config.Logger, nil, check).stop
}

// NewTrafficSampler returns a function that takes a traffic sample.
func (m *Monitor) NewTrafficSampler() func() {
	s := newTrafficSampler(m.config)
	return func() { s.sample() }
}

// CheckIdleProgress checks two progress snapshots of an idle broker that has a lane for each core.
func (m *Monitor) CheckIdleProgress(t *testing.T, cores int) {
	first, second := m.snapshotProgress(), m.snapshotProgress()
	if len(first.loops) != cores || len(first.queues) != cores || len(first.lanes) != cores {
		t.Fatalf("%+v", first)
	}
	for i := range first.loops {
		if first.loops[i].ID != second.loops[i].ID || first.queues[i].Core != second.queues[i].Core {
			t.Errorf("%+v, then %+v", first, second)
		}
	}
	w := &watchdog{logger: slog.New(slog.DiscardHandler), stallsByComponent: map[string]stall{}}
	first.loops, second.loops = nil, nil // loops that are starting look stalled over so short a time
	w.detectStalls(first, second)
	if stalls := w.currentStalls(); len(stalls) != 0 {
		t.Errorf("an idle broker has stalls: %v", stalls)
	}
}

// WatchCorruptions returns a function that passes the current corruptions to a separate watchdog. It
// returns that watchdog's current reports and its total count.
func (m *Monitor) WatchCorruptions(log *slog.Logger) func() (texts []string, total uint64) {
	w := &watchdog{logger: log, stallsByComponent: map[string]stall{}}
	var previous progressSnapshot
	return func() (texts []string, total uint64) {
		current := progressSnapshot{corruptions: m.snapshotProgress().corruptions}
		w.detectStalls(previous, current)
		previous = current
		for _, s := range w.currentStalls() {
			texts = append(texts, s.description)
		}
		return texts, w.corruptionCount.Load()
	}
}

// NewSubscriberSampler returns a function that samples the subscribers as if the clock showed the given time.
func (m *Monitor) NewSubscriberSampler(t *testing.T) func(time.Time) []health.Subscriber {
	config := *m.config
	s := newTrafficSampler(&config)
	return func(now time.Time) []health.Subscriber {
		config.Now = func() time.Time { return now }
		snapshot, err := s.sample()
		if err != nil {
			t.Fatal(err)
		}
		return health.Merge(&health.Report{Subscribers: snapshot.subscribers, GroupMembers: snapshot.groupMembers}).Subscribers
	}
}

// StreamProblemsAfter returns the problems that another broker finds in the summary of this broker's streams, if
// they do not change for the given time and one more minute.
func (m *Monitor) StreamProblemsAfter(t *testing.T, wait time.Duration) []health.Problem {
	config := *m.config
	s := newTrafficSampler(&config)
	var evaluator health.Evaluator
	var status *health.Status
	for _, elapsed := range []time.Duration{time.Second, wait + 2*time.Second, wait + time.Minute} {
		config.Elapsed = func() time.Duration { return elapsed }
		snapshot, err := s.sample()
		if err != nil {
			t.Fatal(err)
		}
		status = health.Merge((&health.Report{Streams: snapshot.streams}).Summary())
		evaluator.Evaluate(status, elapsed)
	}
	return status.Problems
}

// NewEvaluationWithFault returns a function that evaluates the health of the broker as if it had the fault. The function
// first advances the uptime by gap, and returns the open problems.
func (m *Monitor) NewEvaluationWithFault(fault health.Fault) func(gap time.Duration) []health.Problem {
	config := *m.config
	var elapsed time.Duration
	config.Elapsed = func() time.Duration { return elapsed }
	config.Faults = func() []health.Fault { return []health.Fault{fault} }
	other := New(config)
	other.watchdog = m.watchdog
	other.history = health.OpenHistory(nil, nil)
	other.hostSampler.init(other, 0)
	other.latestTraffic.Store(new(trafficSnapshot))
	return func(gap time.Duration) []health.Problem {
		elapsed += gap
		return other.evaluateHealth().Problems
	}
}
