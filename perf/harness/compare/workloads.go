package main

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// benchstatPackage is the pinned version of the comparison tool. The go command downloads it on
// first use.
const benchstatPackage = "golang.org/x/perf/cmd/benchstat@v0.0.0-20260929162123-406019bb8b68"

// A workload is a named benchmark: the defaults of a scenario, modified by configure.
type workload struct {
	name      string
	scenario  load.Scenario
	configure func(c *load.Config)
}

// config returns the workload's configuration with the given durations, which configure may change.
func (w workload) config(duration, warmup time.Duration) load.Config {
	c := load.DefaultConfig(w.scenario)
	c.Duration, c.Warmup = duration, warmup
	w.configure(&c)
	return c
}

func withDefaults(*load.Config) {}

func withFsync(c *load.Config) { c.Durability = load.SyncOnCommit }

// lone selects a single publisher with one record in flight.
func lone(c *load.Config) { c.Publishers, c.InFlightBatches = 1, 1 }

func loneWithFsync(c *load.Config) {
	lone(c)
	withFsync(c)
}

var workloads = []workload{
	{"Pub", load.ScenarioPublish, withDefaults},
	{"Pub/batch=64", load.ScenarioPublish, func(c *load.Config) { c.BatchRecords = 64 }},
	{"Pub/on_commit", load.ScenarioPublish, withFsync},
	{"E2E", load.ScenarioEndToEnd, withDefaults},
	{"FanOut", load.ScenarioFanOut, withDefaults},
	{"Queue", load.ScenarioQueue, withDefaults},
	{"Cache", load.ScenarioCache, withDefaults},
	{"Lone/memory", load.ScenarioPublish, lone},
	{"Lone/on_commit", load.ScenarioPublish, loneWithFsync},
}

// compareWorkloads drives the old and the new broker with the load generator of the working tree. It writes
// old.txt and new.txt after each workload, so an interrupted comparison is still usable.
func compareWorkloads(r run) {
	selected := slices.DeleteFunc(workloads, func(w workload) bool { return !r.selects(w.name) })
	if len(selected) == 0 {
		return
	}
	old, current := r.oldFelixd(), r.Executable("felixd")
	dir := cmp.Or(*outDir, filepath.Join(r.RepoRoot(), "perf-out"))
	texts := map[string]string{"old.txt": load.BenchstatUnitsHeader, "new.txt": load.BenchstatUnitsHeader}
	for _, w := range selected {
		r.Logf("measuring %s", w.name)
		side := func(name, felixd string) func() string {
			return func() string {
				broker := load.ProcessConfig{Command: []string{felixd}}
				config := w.config(r.duration, time.Second)
				metrics, err := scenario.RetryLonger(r.Context(), w.name+", "+name,
					broker, (*load.Process).FelixTarget, config)
				r.Must(err)
				return metrics.FormatBenchmarkLine(w.name)
			}
		}
		lines := scenario.Interleave(r.runs, side("old", old), side("new", current))
		texts["old.txt"] += strings.Join(lines[0], "")
		texts["new.txt"] += strings.Join(lines[1], "")
		r.Must(writeFiles(dir, texts))
	}
	benchstat := exec.CommandContext(r.Context(), "go", "run", benchstatPackage,
		"old="+filepath.Join(dir, "old.txt"), "new="+filepath.Join(dir, "new.txt"))
	benchstat.Stdout, benchstat.Stderr = os.Stdout, os.Stderr
	r.Must(benchstat.Run())
}
