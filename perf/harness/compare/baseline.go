package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	// baselineRevision is the fixed commit. Replace it only with a commit that is at least as fast.
	baselineRevision = "1fe6e8129687"
	// maxSlowdown is the factor by which a metric may be worse than the baseline's.
	maxSlowdown = 1.1
)

var baselineFelix = flag.String("baseline-felix", "", "baseline: `path` of a prebuilt felix of "+baselineRevision)

// A baselineMetric is one number in the report of a felix bench command.
type baselineMetric struct {
	name, label    string
	args           string // valid for both commits
	higherIsBetter bool
	extract        func(load.Metrics) float64
}

var baselineMetrics = []baselineMetric{
	{"Pub/on_commit", "Broker CPU per durable publish, µs", "pub --durability on_commit", false,
		func(m load.Metrics) float64 { return *m.BrokerCPUMicrosPerRecord }},
	{"Lone/on_commit", "Median latency of a lone publish with fsync, µs",
		"pub --publishers 1 --in-flight 1 --durability on_commit", false, medianAckMicros},
	{"Lone/none", "Median latency of a lone publish without fsync, µs",
		"pub --publishers 1 --in-flight 1 --durability none", false, medianAckMicros},
	{"FanOut", "Deliveries to 10 subscribers, millions per second", "fanout --subscribers 10", true,
		func(m load.Metrics) float64 { return *m.DeliveredPerSec / 1e6 }},
}

func medianAckMicros(m load.Metrics) float64 { return m.AckLatency.P50 }

// compareWithBaseline compares the working tree with a fixed commit, because small regressions add up unnoticed
// if each commit is compared only with its parent. The current client cannot connect to that commit's broker, so
// each side runs its own "felix bench". A significant slowdown beyond maxSlowdown fails the scenario.
func compareWithBaseline(r run) {
	old := *baselineFelix
	if old == "" {
		old = r.BuildRevision(baselineRevision, "cmd/felix")
	}
	for _, metric := range baselineMetrics {
		if r.selects(metric.name) {
			r.inSubscope(func(r run) { metric.compare(r, r.Executable("felix"), old) })
		}
	}
}

func (f baselineMetric) compare(r run, current, old string) {
	sides := scenario.Interleave(r.runs,
		func() float64 { return f.measure(r, current) },
		func() float64 { return f.measure(r, old) })
	r.Logf("%s: all rounds: %.3g", f.name, sides)
	got, base := scenario.Median(sides[0]), scenario.Median(sides[1])
	r.Report(f.label, "%s", against(fmt.Sprintf("%.4g", got), fmt.Sprintf("%.4g", base), got/base))
	slowdown := got / base
	if f.higherIsBetter {
		slowdown = base / got
	}
	if scenario.Differ(sides[0], sides[1]) && slowdown > maxSlowdown {
		r.MissTarget(f.name, "%s: %.4g, against %.4g at %s", f.label, got, base, baselineRevision)
	}
	if dir := recorder.ProfilePath("baseline/" + f.name); dir != "" {
		f.measure(r, current, "--profile", dir)
	}
}

// measure runs felix bench once. The command starts its own broker.
func (f baselineMetric) measure(r run, felix string, extraArgs ...string) float64 {
	args := strings.Fields(fmt.Sprintf("bench %s --duration %v --warmup %v -o json", f.args, r.duration, r.duration/3))
	cmd := exec.CommandContext(r.Context(), felix, append(args, extraArgs...)...)
	cmd.Env = scenario.MinimalEnviron("HOME="+r.TempDir(), "TMPDIR="+os.TempDir())
	var stderr strings.Builder
	cmd.Stderr = &stderr
	output, err := cmd.Output()
	var metrics load.Metrics
	if err == nil {
		err = json.Unmarshal(output, &metrics)
	}
	if err != nil || metrics.Invalid {
		r.Fatalf("%v failed or its run is void: %v\n%s%s", cmd, err, &stderr, output)
	}
	return f.extract(metrics)
}
