package main

import (
	"fmt"
	"math"
	"slices"

	"felix/perf/load"
)

// A cell holds the results of one workload in one layout over one transport.
type cell struct {
	layout, transport, workload string
	brokers                     [len(brokerNames)]summary
}

func (c cell) name() string { return c.layout + "/" + c.transport + "/" + c.workload }

// A summary aggregates the runs of one broker in a cell. Its methods return NaN for a value that
// was not measured, which misses every target.
type summary struct {
	load.Metrics
	invalidRuns int
}

// ack returns the ack latency in microseconds.
func (s summary) ack() load.Latency {
	if s.AckLatency == nil {
		return load.Latency{P50: math.NaN(), P99: math.NaN()}
	}
	return *s.AckLatency
}

func (s summary) cpuMicrosPerRecord() float64 {
	if s.BrokerCPUMicrosPerRecord == nil {
		return math.NaN()
	}
	return *s.BrokerCPUMicrosPerRecord
}

func (s summary) String() string {
	text := fmt.Sprintf("%.0f/s, ack p50 %.0f µs, p99 %.0f µs, CPU %.2f µs per record",
		s.AckedPerSec, s.ack().P50, s.ack().P99, s.cpuMicrosPerRecord())
	if s.ExpectedDeliveries > 0 {
		// Rounding down keeps a small loss from appearing as 100 %.
		text += fmt.Sprintf(", %.1f %% delivered", float64(1000*s.DeliveredRecords/s.ExpectedDeliveries)/10)
	}
	if s.invalidRuns > 0 {
		text += fmt.Sprintf(", %d invalid runs", s.invalidRuns)
	}
	return text
}

// A target is a goal, the figure that was measured for it, and the verdict.
type target struct {
	subject, goal, figure string
	met                   bool
}

// newTarget returns a target that is missed if any of the given summaries includes an invalid run.
func newTarget(subject, goal, figure string, met bool, sources ...summary) target {
	if slices.ContainsFunc(sources, func(s summary) bool { return s.invalidRuns > 0 }) {
		return target{subject, goal, figure + ", with invalid runs", false}
	}
	return target{subject, goal, figure, met}
}

// layoutTargets evaluates every target of a layout whose cells were measured.
func layoutTargets(layoutName string, cells []cell) (targets []target) {
	if len(cells) == 0 {
		return nil
	}
	if layoutName == splitLayout {
		for _, c := range cells {
			targets = append(targets, c.targets(cells)...)
		}
	}
	return append(targets, rateTarget(cells, pinnedBroker, newBroker), rateTarget(cells, newBroker, oldBroker))
}

// targets evaluates the targets that are specific to the workload of c.
func (c cell) targets(cells []cell) (targets []target) {
	old := c.brokers[oldBroker]
	for _, broker := range []int{newBroker, pinnedBroker} {
		s := c.brokers[broker]
		subject := c.name() + ", " + brokerNames[broker]
		add := func(goal string, figure float64, met bool, baseline summary) {
			targets = append(targets, newTarget(subject, goal, fmt.Sprintf("%.2f", figure), met, s, baseline))
		}
		switch {
		case c.workload == loneMemory && broker == pinnedBroker:
			ratio := s.ack().P50 / old.ack().P50
			add("ack p50 at most 0.5 of old", ratio, ratio <= 0.5, old)
		case c.workload == manyConnections:
			ratio := s.cpuMicrosPerRecord() / old.cpuMicrosPerRecord()
			add("CPU per record at most 0.8 of old", ratio, ratio <= 0.8, old)
		case c.workload == saturatedFanOut:
			ratio := s.AckedPerSec / old.AckedPerSec
			add(fmt.Sprintf("rate at least %v of old", minRateRatio), ratio, ratio >= minRateRatio, old)
		case c.workload == manySubscribers:
			add("ack p99 at most 2000 µs", s.ack().P99, s.ack().P99 <= 2000, s)
			isSingle := func(other cell) bool { return other.transport == c.transport && other.workload == oneSubscriber }
			if i := slices.IndexFunc(cells, isSingle); i >= 0 {
				single := cells[i].brokers[broker]
				ratio := s.ack().P50 / single.ack().P50
				add("ack p50 at most 3 times that with one subscriber", ratio, ratio <= 3, single)
			}
		}
	}
	return targets
}

// rateTarget compares the rates of two brokers in all cells of one layout.
func rateTarget(cells []cell, broker, baseline int) target {
	var sources []summary
	lowest, below := math.Inf(1), ""
	for _, c := range cells {
		sources = append(sources, c.brokers[broker], c.brokers[baseline])
		ratio := c.brokers[broker].AckedPerSec / c.brokers[baseline].AckedPerSec
		lowest = min(lowest, ratio)
		if ratio < minRateRatio {
			below += fmt.Sprintf("; %s/%s %.2f", c.transport, c.workload, ratio)
		}
	}
	return newTarget(cells[0].layout+", "+brokerNames[broker],
		fmt.Sprintf("rate at least %v of %s in every cell", minRateRatio, brokerNames[baseline]),
		fmt.Sprintf("lowest %.2f%s", lowest, below), lowest >= minRateRatio, sources...)
}
