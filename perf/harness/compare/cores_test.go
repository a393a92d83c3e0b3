package main

import (
	"slices"
	"testing"

	"felix/perf/load"
)

func TestTargetVerdicts(t *testing.T) {
	measured := func(rate, p50 float64, invalidRuns int) summary {
		return summary{load.Metrics{AckedPerSec: rate, AckLatency: &load.Latency{P50: p50, P99: 2 * p50}}, invalidRuns}
	}
	cells := []cell{
		{splitLayout, "tcp", loneMemory, [...]summary{measured(100, 100, 0), measured(90, 110, 0), measured(200, 50, 0)}},
		{splitLayout, "tcp", oneSubscriber, [...]summary{measured(100, 100, 0), measured(100, 100, 0), measured(100, 100, 0)}},
		{splitLayout, "tcp", manySubscribers, [...]summary{measured(1, 900, 0), measured(5, 400, 0), measured(9, 200, 1)}},
	}
	targets := append(layoutTargets(splitLayout, cells), idleTarget(splitLayout, 2))
	for _, want := range []target{
		{"split/tcp/lone-memory, pinned", "ack p50 at most 0.5 of old", "0.50", true},
		{"split/tcp/500-subscribers, new", "ack p99 at most 2000 µs", "800.00", true},
		{"split/tcp/500-subscribers, new", "ack p50 at most 3 times that with one subscriber", "4.00", false},
		{"split/tcp/500-subscribers, pinned", "ack p50 at most 3 times that with one subscriber",
			"2.00, with invalid runs", false},
		{"split, new", "rate at least 0.95 of old in every cell", "lowest 0.90; tcp/lone-memory 0.90", false},
		{"split/idle, pinned", "at most 1 % of a core", "2.00 %", false},
	} {
		if !slices.Contains(targets, want) {
			t.Errorf("%v is missing in %v", want, targets)
		}
	}
}
