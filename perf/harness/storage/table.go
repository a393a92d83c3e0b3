package main

import (
	"fmt"

	"felix/perf/harness/internal/scenario"
)

// A run is one execution of a scenario.
type run struct{ *scenario.Run }

// wrap turns measure into a scenario. A scenario that ends early gets a row that says so, because
// the table would otherwise look complete.
func wrap(measure func(*run)) func(*scenario.Run) {
	return func(sc *scenario.Run) {
		finished := false
		defer func() {
			if finished {
				return
			}
			verdict := "skipped"
			if sc.Failed() {
				verdict = "FAILED"
			}
			sc.AddRow(sc.Name(), "did not finish; see the log", "", "", verdict)
		}()
		measure(&run{sc})
		finished = true
	}
}

// report adds a row to the table, and fails the scenario unless the target was met.
func (r *run) report(subject, measured, target string, met bool) {
	r.ReportTarget(subject, measured, target, met)
	if !met {
		r.Errorf("%s: %s; the target is %s", subject, measured, target)
	}
}

// latencyTarget is the name of the speed target that reportLatency reports.
const latencyTarget = "latency"

// reportLatency is like report, but a miss does not fail a scenario that is known to miss latencyTarget.
func (r *run) reportLatency(subject, measured, target string, met bool) {
	r.ReportTarget(subject, measured, target, met)
	if !met {
		r.MissTarget(latencyTarget, "%s: %s; the target is %s", subject, measured, target)
	}
}

// formatBytes formats n with a decimal unit.
func formatBytes(n int64) string {
	switch {
	case n >= 1e9:
		return fmt.Sprintf("%.2f GB", float64(n)/1e9)
	case n >= 1e6:
		return fmt.Sprintf("%.1f MB", float64(n)/1e6)
	case n >= 1e3:
		return fmt.Sprintf("%.1f kB", float64(n)/1e3)
	}
	return fmt.Sprintf("%d bytes", n)
}

func ratio(a, b int64) float64 { return float64(a) / float64(b) }
