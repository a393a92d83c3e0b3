package main

import (
	"cmp"
	"flag"
	"os"
	"regexp"
	"slices"
	"time"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
)

// These flags apply to several scenarios. The others are declared beside their scenarios.
var (
	only      = flag.String("only", "", "measure only the cases whose name matches this `regexp`")
	runs      = flag.Uint("runs", 0, "measured runs of each side of a comparison (default: set by the scenario)")
	duration  = flag.Duration("duration", 0, "measured time of a run (default: set by the scenario)")
	jvmWarmup = flag.Duration("jvm-warmup", 0,
		"unmeasured load on new JVMs (default: 1m for kafka/transactions, 20s for network/kafka,\n"+
			"30s per broker for sustained)")
	outDir = flag.String("o", "", "`directory` for the files of workloads (default: perf-out in the source tree),\n"+
		"and for those of nats and report (default: the source tree)")
	recorder = results.DefineFlags()
)

// define returns a scenario that uses the given defaults for -runs and -duration.
func define(name, summary string, defaultRuns uint, defaultDuration time.Duration, f func(run)) scenario.Scenario {
	return scenario.Scenario{Name: name, Summary: summary, Run: func(sc *scenario.Run) {
		pattern, err := regexp.Compile(*only)
		sc.Must(err)
		r := run{sc, pattern, int(cmp.Or(*runs, defaultRuns)), cmp.Or(*duration, defaultDuration), new(caseCounts)}
		f(r)
		if r.cases.offered > 0 && r.cases.selected == 0 {
			r.Fatalf("no case matches -only %q; an example of a name is %q", *only, r.cases.example)
		}
	}}
}

func main() {
	runChildIfRequested()
	scenarios := slices.Concat([]scenario.Scenario{
		define("workloads", "the working tree against -old, with benchstat", 10, 3*time.Second, compareWorkloads),
		define("baseline", "four metrics against a fixed commit", 10, 3*time.Second, compareWithBaseline),
		define("cores", "pinned and default mode against -old", 10, 200*time.Millisecond, compareCores),
		define("everyday", "CPU time at moderate rates, in both modes against -old", 3, 2*time.Second, compareEveryday),
	}, groupScenarios(), kafkaScenarios(), networkScenarios(), []scenario.Scenario{
		define("nats", "felix over TCP and QUIC against NATS; 12 minutes", 6, time.Second, compareWithNATS),
		define("cells", "queues, caches and tokens against plain streams", 6, time.Second, measureCells),
		define("access", "cost of token exchange, revocation and forged tokens", 6, time.Second, measureAccessControl),
		define("cluster", "three brokers in several conditions against one", 6, time.Second, measureClusters),
		define("limits", "the machine's network and disk without a broker", 6, time.Second, measureMachineLimits),
		define("watch-start", "time until a watch has all values of a cache", 0, 0, measureWatchInitialSync),
		define("idle-connections", "broker memory per idle client", 0, 0, measureIdleConnections),
		define("recovery", "restart time after a crash; writes 4 GiB", 0, 0, measureRecovery),
		define("sustained", "felix, Kafka and NATS at fixed rates; 45 minutes", 0, 0, measureSustained),
		define("empty", "disk space of an empty broker with 32 cores", 0, 0, measureEmptyBroker),
		define("fio", "what fio writes with syncs", 6, 0, measureFio),
		define("large-batches", "4 KiB records, synced later, against NATS", 6, time.Second, measureLargeBatches),
		define("queue-scaling", "a work queue on three brokers against one", 6, time.Second, measureQueueScaling),
		define("report", "write the tables and the chart of -results", 0, 0, writeSavedResults),
	})
	os.Exit(scenario.Program{
		Name: "compare",
		Description: "Compare measures the speed of felix against other commits, Kafka, NATS and the limits of the\n" +
			"machine, which should be idle. The default scenario is workloads. The scenarios nats and report\n" +
			"overwrite the recorded results unless -o is set.",
		Scenarios:           scenarios,
		DefaultArgs:         []string{"workloads"},
		TableHeader:         scenario.TargetColumns,
		CheckGoroutineLeaks: true,
	}.Main())
}
