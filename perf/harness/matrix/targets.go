package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// This file has the scenarios for those targets of package results that need no fixed rate.

// measureEmptyBroker measures a new broker's data directory once its size has been constant for 2 s.
func measureEmptyBroker(sc *scenario.Run) {
	node := sc.StartNode(load.ProcessConfig{Env: []string{"GOMAXPROCS=32"}})
	size := -1.0
	_, constant := sc.Poll(2*time.Second, time.Minute, func() bool {
		previous := size
		size = allocatedMiB(sc, node.Config.DataDir)
		return size == previous
	})
	result := results.Result{Row: "empty", System: "felix", Values: results.Values{results.DiskMiB: size}}
	if !constant {
		result.Problem = "still changing after a minute"
	}
	recorder.Append(sc, result)
}

// measureFio writes 512 MiB to new files, one per CPU, with a sync after each MiB. It saves the higher
// of the median rates of buffered and direct I/O.
func measureFio(sc *scenario.Run) {
	if _, err := exec.LookPath("fio"); err != nil {
		sc.Skipf("install fio: %v", err)
	}
	dir := sc.TempDir()
	write := func(mode string) float64 {
		cmd := exec.CommandContext(sc.Context(), "fio", "--name=log", "--directory="+dir, "--rw=write", "--bs=1M",
			"--fdatasync=1", "--end_fsync=1", "--unlink=1", "--group_reporting", "--output-format=json", mode,
			fmt.Sprint("--numjobs=", runtime.NumCPU()), fmt.Sprintf("--size=%dM", max(512/runtime.NumCPU(), 1)))
		cmd.Stderr = os.Stderr
		output, err := cmd.Output()
		sc.Must(err)
		var report struct {
			Jobs [1]struct {
				Write struct {
					BytesPerSec float64 `json:"bw_bytes"`
				}
			}
		}
		sc.Must(json.Unmarshal(output, &report))
		return report.Jobs[0].Write.BytesPerSec / 1e6
	}
	rates := scenario.Interleave(opts.runs,
		func() float64 { return write("--direct=0") },
		func() float64 { return write("--direct=1") })
	buffered, direct := scenario.Median(rates[0]), scenario.Median(rates[1])
	recorder.Append(sc, results.Result{Row: "fio", System: "fio",
		Values: results.Values{results.MBPerSec: max(buffered, direct)},
		Note:   fmt.Sprintf("buffered %.0f MB/s, direct %.0f MB/s", buffered, direct)})
}

func comparisonNamed(name string) comparison {
	all := allComparisons()
	return all[slices.IndexFunc(all, func(c comparison) bool { return c.name == name })]
}

// medianValues returns the median rate and CPU time of the runs.
func (c comparison) medianValues(runs []load.Metrics) results.Values {
	medians := load.AggregateMetrics(runs)
	return results.Values{
		results.RecordsPerSec: *c.metric.extractValue(&medians), results.CPUMicros: *medians.BrokerCPUMicrosPerRecord,
	}
}

// measureLargeBatches runs one pair of the nats scenario, without QUIC.
func measureLargeBatches(sc *scenario.Run) {
	const row = "large-batches"
	s := &benchmarkSession{options: opts, felixdPath: sc.Executable("felixd")}
	r := &comparisonResult{comparison: comparisonNamed("jetstream-file-4KiB-64")}
	s.chooseNATSVariant(sc.Context(), r)
	sides := []int{0, natsBrokerIndex}
	for round := range opts.runs {
		for _, turn := range scenario.Turns(round, len(sides)) {
			s.runOnce(sc.Context(), r, sides[turn])
			sc.Must(errors.Join(r.failures...))
		}
	}
	recorder.Append(sc, results.Result{Row: row, System: "felix", Values: r.medianValues(r.runsByBroker[0])})
	recorder.Append(sc, results.Result{Row: row, System: "nats", Note: r.describeNATS(r.variant),
		Values: r.medianValues(r.runsByBroker[natsBrokerIndex])})
	cluster, _ := startFelix(sc, 1)
	recorder.ProfileRepeated(sc, row, cluster.Brokers, func() {
		_, err := r.runValidated(sc.Context(), r.newTarget(cluster.Brokers[0], 0), s.timedConfig(r.comparison))
		sc.Must(err)
	})
}

// measureQueueScaling runs the work queue of the nats scenario on one broker and on three, in turns.
func measureQueueScaling(sc *scenario.Run) {
	queue := comparisonNamed("queue")
	config := queue.config
	config.Duration = opts.runDuration
	config.Warmup = warmupDuration
	config.MeasureTotals = true
	measure := func(cluster *load.Cluster) load.Metrics {
		metrics, err := queue.runValidated(sc.Context(),
			clusterTarget{cluster.Brokers[0].FelixTarget(), cluster}, config)
		sc.Must(err)
		return metrics
	}
	one, _ := startFelix(sc, 1)
	three, _ := startFelix(sc, 3)
	runs := scenario.Interleave(opts.runs,
		func() load.Metrics { return measure(one) },
		func() load.Metrics { return measure(three) })
	for side, cluster := range []*load.Cluster{one, three} {
		row := fmt.Sprint("queue/", len(cluster.Brokers))
		recorder.Append(sc, results.Result{Row: row, System: "felix", Values: queue.medianValues(runs[side])})
		recorder.ProfileRepeated(sc, row, cluster.Brokers, func() { measure(cluster) })
	}
}

// writeSavedResults writes the chart of -results to docs/latency.svg, and its tables between the
// markers in perf/results/sustained.md. With -o, it writes both files below that directory instead.
func writeSavedResults(sc *scenario.Run) {
	if recorder.File == "" {
		sc.Fatalf("name the file with the results in -results")
	}
	set, err := results.Read(recorder.File)
	sc.Must(err)
	page, err := os.ReadFile(filepath.Join(sc.RepoRoot(), "perf/results/sustained.md"))
	sc.Must(err)
	const begin, end = "<!-- sustained -->\n", "<!-- /sustained -->"
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		sc.Fatalf("perf/results/sustained.md does not contain %q followed by %q", begin, end)
	}
	tables := set.Markdown()
	fmt.Print(tables)
	for name, content := range map[string]string{
		"perf/results/sustained.md": before + begin + tables + end + after,
		"docs/latency.svg":          set.Chart(),
	} {
		file := filepath.Join(cmp.Or(opts.outDir, sc.RepoRoot()), name)
		sc.Must(os.MkdirAll(filepath.Dir(file), 0o755))
		sc.Must(os.WriteFile(file, []byte(content), 0o644))
	}
}
