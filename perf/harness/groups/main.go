package main

import (
	"flag"
	"fmt"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
)

var (
	oldFelixd    = scenario.OldFelixdFlags("")
	payloadBytes = flag.Int("payload", 100, "size of a payload in bytes, at least 8")
	keyCount     = flag.Int("keys", 10_000, "number of keys")
	workerCount  = flag.Int("workers", 256, "number of concurrent handlers")
	jobDuration  = flag.Duration("job", 10*time.Millisecond, "workers: duration of a job")
	jobCount     = flag.Int("jobs", 300_000, "number of records in each measurement of a rate")
	rounds       = flag.Int("rounds", 5, "number of measured rounds of a comparison")
	waitingCount = flag.Int("waiting", 100_000, "stuck-key: number of records that wait for the stuck key")
	delayedCount = flag.Int("delayed", 5_000_000, "delayed: number of records that stay delayed")
	dueCount     = flag.Int("due", 5000, "delayed: number of records that become due")
	duePeriod    = flag.Duration("due-period", 5*time.Second, "delayed: period in which those records become due")
	leadTime     = flag.Duration("lead", 40*time.Second,
		"delayed/disk: time for publishing and for a restart, before the first record is due")
)

// A run is one execution of a scenario.
type run struct{ *scenario.Run }

// compare alternates between two measurements of a rate, and reports whether the median of candidate
// reaches minRatio of the median of baseline.
func (r run) compare(subject string, minRatio float64, candidate, baseline func() float64) {
	rates := scenario.Interleave(*rounds, candidate, baseline)
	r.Logf("%s: all rates: %.0f", subject, rates)
	got, base := scenario.Median(rates[0]), scenario.Median(rates[1])
	r.ReportTarget(subject, fmt.Sprintf("%.0f/s against %.0f/s (%.0f %%)", got, base, 100*got/base),
		fmt.Sprintf("at least %.0f %%", 100*minRatio), got >= minRatio*base)
}

func (r run) checkFlags() {
	if min(*keyCount, *jobCount, *rounds, *waitingCount, *delayedCount, *dueCount) < 1 || *payloadBytes < numberBytes {
		r.Fatalf("every count must be at least 1, and -payload must be at least %d", numberBytes)
	}
}

func main() {
	define := func(name, summary string, measure func(run)) scenario.Scenario {
		return scenario.Scenario{Name: name, Summary: summary, Run: func(sc *scenario.Run) {
			r := run{sc}
			r.checkFlags()
			measure(r)
		}}
	}
	os.Exit(scenario.Program{
		Name: "groups",
		Description: "Groups measures key-ordered groups, delayed records and message IDs, and prints a table that\n" +
			"compares the results with their targets.",
		ScenarioTimeout: 3 * time.Minute,
		TableHeader:     scenario.TargetColumns,
		Scenarios: []scenario.Scenario{
			define("workers", "rate of a key-ordered group whose jobs take time", measureWorkers),
			define("ordering", "key-ordered against unordered, with no work per job", measureOrdering),
			define("stuck-key", "rate of the other keys and memory while one key is stuck", measureStuckKey),
			define("delayed/memory", "memory of delayed records, and latency of recent records", measureDelayed),
			define("delayed/disk", "lateness of due records that must be read from the disk", measureDelayedOnDisk),
			define("ids", "publishing with message IDs against plain publishing", measureIDs),
			define("regression", "plain publishing and a plain queue against the old broker", measureRegression),
		},
	}.Main())
}
