package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"felix/perf/load"
)

const (
	overloadPublishers = 16 // that saturate a broker
	overloadTimes      = 10 // as many under overload
	overloadBudget     = 256 << 20
	overloadResident   = 320 << 20 // bytes that the broker may take with that budget
	overloadShare      = 0.8       // of the saturated rate that must be left
	overloadShareFrom  = 10        // seconds; shorter runs say nothing about rates
)

// overload publishes for some seconds with as many publishers as saturate a broker and then with many more, each time
// to a broker in a process of its own.
func overload(ctx context.Context, logf logFunc, felixd string, seconds int) error {
	broker := load.ProcessConfig{Command: []string{felixd},
		Args: []string{"--memory-budget", strconv.Itoa(overloadBudget)}}
	var rates []float64
	for _, publishers := range []int{overloadPublishers, overloadPublishers * overloadTimes} {
		c := load.Defaults(load.E2E)
		c.Publishers, c.InFlight, c.Size = publishers, 64, 1<<10
		c.Duration = time.Duration(seconds) * time.Second
		c.Warmup = c.Duration / 10
		r, err := load.Once(ctx, 1, broker, load.FelixAt, c)
		if err != nil {
			return fmt.Errorf("%d publishers: %w", publishers, err)
		}
		logf("%d publishers: %.0f records/s, %d acknowledged, %d refused, broker %.0f MB",
			publishers, r.AckedPerSec, r.Acked, r.Refused, *r.BrokerRSSMB)
		if *r.BrokerRSSMB*1e6 > overloadResident || r.Unknown > 0 {
			return fmt.Errorf("%d publishers: %d records of unknown fate, %.0f MB of memory with a budget of %d",
				publishers, r.Unknown, *r.BrokerRSSMB, overloadBudget/1_000_000)
		}
		rates = append(rates, r.AckedPerSec)
	}
	if seconds >= overloadShareFrom && rates[1] < overloadShare*rates[0] {
		return fmt.Errorf("%.0f records/s under overload are less than %g of %.0f", rates[1], overloadShare, rates[0])
	}
	return nil
}
