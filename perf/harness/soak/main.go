package main

import (
	"context"
	"flag"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
)

var (
	catchUpSubscriptionCount = flag.Int("joins", 200, "joins: number of subscriptions")
	slowScenarioMinRecords   = flag.Int("records", 1, "slow: minimum number of records to publish")
	churnClients             = flag.Int("clients", 50, "churn: number of clients")
	overloadSeconds          = flag.Int("seconds", 1, "overload: duration of each phase; throughput is checked from 10 on")
	transport                = scenario.TransportFlag("joins, slow: client transport: auto (default), tcp or quic")
)

// A logFunc prints a line of results.
type logFunc func(format string, args ...any)

func main() {
	os.Exit(scenario.Program{
		Name: "soak",
		Description: "Soak puts a broker under sustained load and checks ordering, backpressure and resource usage.\n" +
			"The defaults take seconds; raise them for a real soak test.",
		ScenarioTimeout:     10 * time.Minute,
		CheckGoroutineLeaks: true,
		Scenarios: []scenario.Scenario{
			{Name: "churn",
				Summary: "clients connect and disappear; no resource may leak",
				Run:     scenarioWithCount(runConnectionChurn, churnClients)},
			{Name: "joins",
				Summary: "subscribers move from history to live records at full rate",
				Run:     scenarioWithCount(runCatchUpSubscriptions, catchUpSubscriptionCount)},
			{Name: "slow",
				Summary: "stalled subscribers must not affect the others",
				Run:     scenarioWithCount(runStalledSubscribers, slowScenarioMinRecords)},
			{Name: "overload",
				Summary: "ten times the publishers that saturate the broker",
				Run: func(sc *scenario.Run) {
					sc.Must(runOverload(sc.Context(), sc.Logf, sc.Executable("felixd"), *overloadSeconds))
				}},
		},
	}.Main())
}

// scenarioWithCount turns a workload into a scenario whose size is the value of a flag.
func scenarioWithCount(workload func(context.Context, logFunc, int) error, count *int) func(*scenario.Run) {
	return func(sc *scenario.Run) { sc.Must(workload(sc.Context(), sc.Logf, *count)) }
}
