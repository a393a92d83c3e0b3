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
		"unmeasured load on new JVMs (default: 20s for network/kafka, 30s per broker for sustained)")
	outDir = flag.String("o", "", "`directory` for the files of workloads (default: perf-out in the source tree),\n"+
		"and for those of report (default: the source tree)")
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
		define("sustained", "felix, Kafka and NATS at fixed rates; 45 minutes", 0, 0, measureSustained),
		define("report", "write the tables and the chart of -results", 0, 0, writeSavedResults),
	}, networkScenarios())
	os.Exit(scenario.Program{
		Name: "compare",
		Description: "Compare measures the speed of felix against other commits, Kafka and NATS, on an idle machine.\n" +
			"The default scenario is workloads. The scenario report overwrites the recorded results unless -o is set.",
		Scenarios:           scenarios,
		DefaultArgs:         []string{"workloads"},
		TableHeader:         scenario.TargetColumns,
		CheckGoroutineLeaks: true,
	}.Main())
}
