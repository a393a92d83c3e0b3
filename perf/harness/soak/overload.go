package main

import (
	"strconv"
	"time"

	"felix/broker/brokertest"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	saturationPublishers        = 16 // enough to saturate a broker
	overloadFactor              = 10 // multiple of saturationPublishers in the overload phase
	overloadMemoryBudgetBytes   = 256 << 20
	maxResidentBytes            = 320 << 20 // maximum resident memory with that budget, in bytes
	minThroughputRatio          = 0.8       // fraction of the saturated throughput that must remain
	minSecondsToCheckThroughput = 10        // seconds; shorter runs are too noisy to compare
)

// runOverload runs a saturation phase and an overload phase, each for -seconds
// against a new felixd process. It checks the broker's memory and throughput.
func runOverload(sc *scenario.Run) {
	broker := load.ProcessConfig{Command: []string{sc.Executable("felixd")}, Env: brokertest.DaemonEnv(),
		Args: []string{"--memory-budget", strconv.Itoa(overloadMemoryBudgetBytes)}}
	var rates []float64
	for _, publishers := range []int{saturationPublishers, saturationPublishers * overloadFactor} {
		c := load.DefaultConfig(load.ScenarioEndToEnd)
		c.Publishers, c.InFlightBatches, c.PayloadBytes = publishers, 64, 1<<10
		c.Duration = time.Duration(*overloadSeconds) * time.Second
		c.Warmup = c.Duration / 10
		r, err := scenario.RunIsolated(sc.Context(), broker, (*load.Process).FelixTarget, c)
		if err != nil {
			sc.Fatalf("%d publishers: %v", publishers, err)
		}
		sc.Logf("%d publishers: %.0f records/s, %d acknowledged, %d rejected, broker %.0f MB",
			publishers, r.AckedPerSec, r.AckedRecords, r.RejectedRecords, *r.BrokerRSSMB)
		if *r.BrokerRSSMB*1e6 > maxResidentBytes || r.UnknownOutcomeRecords > 0 {
			sc.Fatalf("%d publishers: %d records with unknown outcome, %.0f MB of memory with a budget of %d MB",
				publishers, r.UnknownOutcomeRecords, *r.BrokerRSSMB, overloadMemoryBudgetBytes/1_000_000)
		}
		rates = append(rates, r.AckedPerSec)
	}
	if *overloadSeconds >= minSecondsToCheckThroughput && rates[1] < minThroughputRatio*rates[0] {
		sc.Fatalf("throughput under overload is %.0f records/s, below %g times the saturated %.0f",
			rates[1], minThroughputRatio, rates[0])
	}
}
