package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// minRateRatio is the lowest ratio of two rates that does not count as a regression. Short runs vary by
// about that much.
const minRateRatio = 0.95

// A run is one execution of a scenario.
type run struct {
	*scenario.Run

	// These are the common flags, with the scenario's defaults applied.
	only     *regexp.Regexp
	runs     int
	duration time.Duration

	cases *caseCounts
}

// caseCounts records the calls of selects, so that a pattern that matches nothing is an error.
type caseCounts struct {
	offered, selected int
	example           string
}

// selects reports whether -only selects the named case.
func (r run) selects(name string) bool {
	r.cases.offered++
	r.cases.example = name
	matches := r.only.MatchString(name)
	if matches {
		r.cases.selected++
	}
	return matches
}

// inSubscope is like [scenario.Run.RunInSubscope].
func (r run) inSubscope(f func(run)) {
	r.RunInSubscope(func(inner *scenario.Run) { f(run{inner, r.only, r.runs, r.duration, r.cases}) })
}

// alternate measures each side once per round, and returns the medians by side.
func (r run) alternate(subject string, sides ...func() results.Values) (medians []results.Values) {
	measured := scenario.Interleave(r.runs, sides...)
	r.Logf("%s: all rounds: %v", subject, measured)
	for _, rounds := range measured {
		medians = append(medians, results.Medians(rounds))
	}
	return medians
}

// report adds a figure that has no target to the table.
func (r run) report(subject, format string, args ...any) {
	measured := fmt.Sprintf(format, args...)
	r.Logf("%s: %s", subject, measured)
	r.AddRow(r.Name(), subject, measured, "", "")
}

// against formats the two sides of a comparison and their ratio.
func against(got, base string, ratio float64) string {
	return fmt.Sprintf("%s against %s: %.2f×", got, base, ratio)
}

// writeFiles writes texts, indexed by their relative paths, below dir.
func writeFiles(dir string, texts map[string]string) error {
	for name, text := range texts {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// must returns v, or panics if err is not nil. A panic fails the scenario.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func microsSince(start time.Time) float64 { return float64(time.Since(start).Nanoseconds()) / 1e3 }

// A metric selects the measurement, such as throughput or median latency, by which benchmark runs
// are compared.
type metric struct {
	unit          string // appended to the number
	lowerIsBetter bool
	extractValue  func(f *load.Metrics) *float64
}

var (
	ackedRate          = metric{"/s", false, func(f *load.Metrics) *float64 { return &f.AckedPerSec }}
	deliveredRate      = metric{"/s", false, func(f *load.Metrics) *float64 { return f.DeliveredPerSec }}
	ackLatencyP50      = medianOf(func(f *load.Metrics) *load.Latency { return f.AckLatency })
	endToEndLatencyP50 = medianOf(func(f *load.Metrics) *load.Latency { return f.UncorrectedEndToEndLatency })
	jobAckLatencyP50   = medianOf(func(f *load.Metrics) *load.Latency { return f.JobAckLatency })
)

// medianOf returns the metric for the median of a distribution, which is nil if it was not measured.
func medianOf(distribution func(*load.Metrics) *load.Latency) metric {
	return metric{" µs", true, func(f *load.Metrics) *float64 {
		if l := distribution(f); l != nil {
			return &l.P50
		}
		return nil
	}}
}

// formatNumber formats v with three significant digits.
func formatNumber(v float64) string {
	switch {
	case v >= 999_500:
		return fmt.Sprintf("%.3g M", v/1e6)
	case v >= 999.5:
		return fmt.Sprintf("%.3g k", v/1e3)
	}
	return fmt.Sprintf("%.3g", v)
}

// format formats a value with its unit.
func (f metric) format(v float64) string {
	return strings.Replace(formatNumber(v)+f.unit, " k µs", " ms", 1)
}
