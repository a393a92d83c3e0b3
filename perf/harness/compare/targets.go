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
func measureEmptyBroker(r run) {
	node := r.StartNode(load.ProcessConfig{Env: []string{"GOMAXPROCS=32"}})
	size := -1.0
	_, constant := r.Poll(2*time.Second, time.Minute, func() bool {
		previous := size
		size = float64(r.DiskBytes(node.Config.DataDir)) / (1 << 20)
		return size == previous
	})
	result := results.Result{Row: "empty", System: "felix", Values: results.Values{results.DiskMiB: size}}
	if !constant {
		result.Problem = "still changing after a minute"
	}
	recorder.Append(r.Run, result)
}

// measureFio writes 512 MiB to new files, one per CPU, with a sync after each MiB. It saves the higher
// of the median rates of buffered and direct I/O.
func measureFio(r run) {
	if _, err := exec.LookPath("fio"); err != nil {
		r.Skipf("install fio: %v", err)
	}
	dir := r.TempDir()
	write := func(mode string) float64 {
		cmd := exec.CommandContext(r.Context(), "fio", "--name=log", "--directory="+dir, "--rw=write", "--bs=1M",
			"--fdatasync=1", "--end_fsync=1", "--unlink=1", "--group_reporting", "--output-format=json", mode,
			fmt.Sprint("--numjobs=", runtime.NumCPU()), fmt.Sprintf("--size=%dM", max(512/runtime.NumCPU(), 1)))
		cmd.Stderr = os.Stderr
		output, err := cmd.Output()
		r.Must(err)
		var report struct {
			Jobs [1]struct {
				Write struct {
					BytesPerSec float64 `json:"bw_bytes"`
				}
			}
		}
		r.Must(json.Unmarshal(output, &report))
		return report.Jobs[0].Write.BytesPerSec / 1e6
	}
	rates := scenario.Interleave(r.runs,
		func() float64 { return write("--direct=0") },
		func() float64 { return write("--direct=1") })
	buffered, direct := scenario.Median(rates[0]), scenario.Median(rates[1])
	recorder.Append(r.Run, results.Result{Row: "fio", System: "fio",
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
func measureLargeBatches(r run) {
	const row = "large-batches"
	s := &benchmarkSession{run: r}
	pair := &comparisonResult{comparison: comparisonNamed("jetstream-file-4KiB-64")}
	s.chooseNATSVariant(pair)
	sides := []int{0, natsBrokerIndex}
	for round := range r.runs {
		for _, turn := range scenario.Turns(round, len(sides)) {
			s.runOnce(pair, sides[turn])
			r.Must(errors.Join(pair.failures...))
		}
	}
	recorder.Append(r.Run, results.Result{Row: row, System: "felix", Values: pair.medianValues(pair.runsByBroker[0])})
	recorder.Append(r.Run, results.Result{Row: row, System: "nats", Note: pair.describeNATS(pair.variant),
		Values: pair.medianValues(pair.runsByBroker[natsBrokerIndex])})
	brokers := r.startFelix(r.newFelixd(), 1).felix
	recorder.ProfileRepeated(r.Run, row, brokers, func() {
		_, err := pair.runValidated(r.Context(), pair.newTarget(brokers[0], 0), s.timedConfig(pair.comparison))
		r.Must(err)
	})
}

// measureQueueScaling runs the work queue of the nats scenario on one broker and on three, in turns.
func measureQueueScaling(r run) {
	queue := comparisonNamed("queue")
	config := queue.config
	config.Duration = r.duration
	config.Warmup = warmupDuration
	config.MeasureTotals = true
	measure := func(cluster *load.Cluster) load.Metrics {
		metrics, err := queue.runValidated(r.Context(),
			clusterTarget{cluster.Nodes[0].Process().FelixTarget(), cluster}, config)
		r.Must(err)
		return metrics
	}
	one := r.startFelix(r.newFelixd(), 1).cluster
	three := r.startFelix(r.newFelixd(), 3).cluster
	runs := scenario.Interleave(r.runs,
		func() load.Metrics { return measure(one) },
		func() load.Metrics { return measure(three) })
	for side, cluster := range []*load.Cluster{one, three} {
		row := fmt.Sprint("queue/", len(cluster.Nodes))
		recorder.Append(r.Run, results.Result{Row: row, System: "felix", Values: queue.medianValues(runs[side])})
		recorder.ProfileRepeated(r.Run, row, cluster.Processes(), func() { measure(cluster) })
	}
}

// writeSavedResults writes the chart of -results to docs/latency.svg, and its tables between the
// markers in perf/results/sustained.md. With -o, it writes both files below that directory instead.
func writeSavedResults(r run) {
	if recorder.File == "" {
		r.Fatalf("name the file with the results in -results")
	}
	set, err := results.Read(recorder.File)
	r.Must(err)
	page, err := os.ReadFile(filepath.Join(r.RepoRoot(), "perf/results/sustained.md"))
	r.Must(err)
	const begin, end = "<!-- sustained -->\n", "<!-- /sustained -->"
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		r.Fatalf("perf/results/sustained.md does not contain %q followed by %q", begin, end)
	}
	tables := set.Markdown()
	fmt.Print(tables)
	r.Must(writeFiles(cmp.Or(*outDir, r.RepoRoot()), map[string]string{
		"perf/results/sustained.md": before + begin + tables + end + after,
		"docs/latency.svg":          set.Chart(),
	}))
}
