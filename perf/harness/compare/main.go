// Compare benchmarks the broker of another commit against the broker of the working tree, and
// compares the results with benchstat.
//
//	go run -C perf/harness ./compare -old HEAD~1     # all workloads, about 15 minutes
//	go run -C perf/harness ./compare -old v0.1.0-rc.1 -only Lone -runs 20
//
// Both brokers are driven by the load generator of the working tree. Each run uses a new felixd
// process with an empty data directory. The two brokers take turns on each workload, after a
// warm-up round that is discarded.
//
// The command fails if a run is void three times in a row, because the speed of a broker that loses
// records is meaningless. The results are written to old.txt and new.txt in the Go benchmark format
// after each workload, so an interrupted comparison is still usable.
//
// Small regressions add up unnoticed if each commit is compared only with its parent. The scenario
// baseline therefore compares the working tree with a fixed commit:
//
//	go run -C perf/harness ./compare baseline
//
// The current client cannot connect to that commit's broker, so each side runs its own "felix bench".
// The scenario fails if a metric is more than 10 % worse and the difference is significant.
package main

import (
	"cmp"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// benchstatPackage is the pinned version of the comparison tool. The go command downloads it on
// first use.
const benchstatPackage = "golang.org/x/perf/cmd/benchstat@v0.0.0-20260908200009-22c9c6c9d4da"

// A workload is a named benchmark: the defaults of a scenario, modified by conmetric. The "Lone"
// workloads have a single publisher with one record in flight.
type workload struct {
	name      string
	scenario  load.Scenario
	conmetric func(c *load.Config)
}

var workloads = []workload{
	{"Pub", load.ScenarioPublish, func(*load.Config) {}},
	{"Pub/batch=64", load.ScenarioPublish, func(c *load.Config) { c.BatchRecords = 64 }},
	{"Pub/on_commit", load.ScenarioPublish, func(c *load.Config) { c.Durability = load.SyncOnCommit }},
	{"E2E", load.ScenarioEndToEnd, func(*load.Config) {}},
	{"FanOut", load.ScenarioFanOut, func(*load.Config) {}},
	{"Queue", load.ScenarioQueue, func(*load.Config) {}},
	{"Cache", load.ScenarioCache, func(*load.Config) {}},
	{"Lone/memory", load.ScenarioPublish, func(c *load.Config) { c.Publishers, c.InFlightBatches = 1, 1 }},
	{"Lone/on_commit", load.ScenarioPublish,
		func(c *load.Config) { c.Publishers, c.InFlightBatches, c.Durability = 1, 1, load.SyncOnCommit }},
}

var (
	oldFelixd = scenario.OldFelixdFlags("HEAD")
	only      = flag.String("only", "", "run only workloads whose name matches this regular expression")
	runs      = flag.Int("runs", 10, "measured runs per broker and workload; benchstat needs at least 6")
	duration  = flag.Duration("duration", 3*time.Second, "measured duration of each run")
	outDir    = flag.String("o", "", "`directory` for old.txt and new.txt (default: perf-out in the source tree)")
)

func main() {
	os.Exit(scenario.Program{
		Name:        "compare",
		Description: "Compare benchmarks the broker of the working tree against the broker of another commit.",
		Scenarios: []scenario.Scenario{
			{Name: "workloads", Summary: "those that -only selects", Run: compareBrokers},
			{Name: "baseline", Summary: "four metrics against a fixed commit", Run: compareWithBaseline,
				OnlyIfNamed: true},
		},
		TableHeader: []string{"Metric", "Working tree", "Baseline", "Ratio"},
	}.Main())
}

func compareBrokers(r *scenario.Run) {
	pattern, err := regexp.Compile(*only)
	r.Must(err)
	old, current := oldFelixd(r), r.Executable("felixd")
	dir := cmp.Or(*outDir, filepath.Join(r.RepoRoot(), "perf-out"))
	r.Must(os.MkdirAll(dir, 0o755))
	files := [2]string{filepath.Join(dir, "old.txt"), filepath.Join(dir, "new.txt")}
	text := [2]string{load.BenchstatUnitsHeader, load.BenchstatUnitsHeader}
	selected := slices.DeleteFunc(workloads, func(w workload) bool { return !pattern.MatchString(w.name) })
	if len(selected) == 0 {
		r.Fatalf("no workload matches -only %q", *only)
	}
	for _, w := range selected {
		r.Logf("measuring %s", w.name)
		lines := scenario.Interleave(*runs,
			func() string { return w.measure(r, "old", old) },
			func() string { return w.measure(r, "new", current) })
		for side, file := range files {
			text[side] += strings.Join(lines[side], "")
			r.Must(os.WriteFile(file, []byte(text[side]), 0o644))
		}
	}
	benchstat := exec.CommandContext(r.Context(), "go", "run", benchstatPackage, "old="+files[0], "new="+files[1])
	benchstat.Stdout, benchstat.Stderr = os.Stdout, os.Stderr
	r.Must(benchstat.Run())
}

// measure runs the workload on a new broker process, and returns a line in the Go benchmark format.
func (w workload) measure(r *scenario.Run, side, felixd string) string {
	c := load.DefaultConfig(w.scenario)
	c.Duration, c.Warmup = *duration, time.Second
	w.conmetric(&c)
	broker := load.ProcessConfig{Command: []string{felixd}}
	metrics, err := scenario.RetryLonger(r.Context(), w.name+", "+side, c, func(c load.Config) (load.Metrics, error) {
		return scenario.RunIsolated(r.Context(), broker, (*load.Process).FelixTarget, c)
	})
	r.Must(err)
	return metrics.FormatBenchmarkLine(w.name)
}
